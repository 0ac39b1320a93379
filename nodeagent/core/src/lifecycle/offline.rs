//! Pods during an outage of the API servers, and after it.

use k8s_openapi::api::core::v1::Pod;

use super::retry::RetryState;
use super::status::container_id;
use super::{PodStateMachine, PodWorkerState};
use crate::offline::LocalPod;
use crate::pod;

impl PodStateMachine {
    /// Marks the pod as one from the disk cache, which may be outdated. Until the first update from the API, no status is
    /// sent, and running containers are neither replaced nor resized to match the spec.
    #[must_use]
    pub fn unconfirmed(mut self) -> Self {
        self.is_unconfirmed = true;
        self
    }

    /// Returns the state of the pod for its endpoints. `None` if it does not run.
    pub fn local_pod(&self) -> Option<LocalPod> {
        if self.state == PodWorkerState::Restoring {
            return Some(LocalPod::Unknown);
        }
        let sandbox = self.current_sandbox()?;
        let ips = if pod::host_network(&self.pod) {
            &self.settings.host_ips
        } else {
            &sandbox.status.ips
        };
        let address = *ips.first()?;
        let is_ready = self
            .containers
            .iter()
            .all(|managed| managed.ready || !managed.affects_readiness());
        Some(LocalPod::Running {
            address,
            is_ready: is_ready && self.readiness_gates().0,
        })
    }

    /// Replaces what was restored from the saved status with the status of `latest`, which comes from the API.
    pub(super) fn confirm(&mut self, latest: &Pod) {
        if !std::mem::take(&mut self.is_unconfirmed) {
            return;
        }
        let status = pod::status(latest);
        if let Some(total) = &status.resources {
            self.actuated_total = total.clone().into();
        }
        for reported in status
            .container_statuses
            .iter()
            .chain(&status.init_container_statuses)
            .flatten()
        {
            for managed in &mut self.containers {
                let id = managed.current.as_ref().and_then(container_id);
                if id.is_some() && id == reported.container_id {
                    managed.resize.restore(reported, &self.actuated_total);
                }
            }
        }
    }

    pub(super) fn server_returned(&mut self) {
        self.volumes_outdated = true;
        let of_pod = [
            &mut self.volumes,
            &mut self.run_sandbox,
            &mut self.patch,
            &mut self.delete,
        ];
        let of_containers = self
            .containers
            .iter_mut()
            .map(|managed| &mut managed.create);
        of_pod
            .into_iter()
            .chain(of_containers)
            .for_each(RetryState::end_backoff);
    }
}
