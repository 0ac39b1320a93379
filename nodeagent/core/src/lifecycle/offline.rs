//! Pods during an outage of the API servers, and after it.

use k8s_openapi::api::core::v1::Pod;

use super::status::container_id;
use super::{PodStateMachine, PodWorkerState};
use crate::offline::LocalPod;
use crate::pod;

impl PodStateMachine {
    /// Marks the pod as read from the disk cache, which may be outdated. Until the first update
    /// from the API, no status is sent, and running containers are neither replaced nor resized to
    /// match the spec.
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
            is_ready: is_ready && self.unmet_readiness_gates().is_empty(),
        })
    }

    /// Replaces what was restored from the saved status with the status of `latest`, which comes
    /// from the API.
    pub(super) fn confirm(&mut self, latest: &Pod) {
        if !self.is_unconfirmed {
            return;
        }
        self.is_unconfirmed = false;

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

    /// Retries at once the actions that may have failed because no API server was available.
    pub(super) fn server_returned(&mut self) {
        self.volumes_outdated = true;

        self.mount.end_backoff();
        self.run_sandbox.end_backoff();
        self.patch.end_backoff();
        self.delete.end_backoff();
        for managed in &mut self.containers {
            managed.create.end_backoff();
        }
    }
}
