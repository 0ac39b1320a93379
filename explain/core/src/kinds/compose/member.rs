//! A container of a Compose service, and what can be read about it.

use std::collections::BTreeMap;

use api_typed::anonymous_volume::RENEWS_VOLUMES;
use api_typed::app::DEPENDS_ON;
use api_typed::object::Object as _;
use api_typed::pod::container_statuses;
use explain_types::{Finding, ObjectId, Permission};
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod};

use super::origin::Origin;
use crate::context::Context;

/// Container of a Compose service.
pub(super) struct Member<'a> {
    pub cx: &'a Context<'a>,
    pub pod: &'a Pod,
    pub container: &'a Container,
    pub origin: Origin,
    pub workload: &'a ObjectId,
    index: usize,
}

// === impl Member ===

impl<'a> Member<'a> {
    /// Returns the containers of a pod; none if it is not from a Compose file.
    pub fn all(cx: &'a Context<'a>, pod: &'a Pod, workload: &'a ObjectId) -> Vec<Self> {
        let (Some(origin), Some(spec)) = (Origin::of_pod(pod), &pod.spec) else {
            return Vec::new();
        };
        let members = spec
            .containers
            .iter()
            .enumerate()
            .map(|(index, container)| {
                let origin = origin.of_container(index, &container.name);
                Self {
                    cx,
                    pod,
                    container,
                    origin,
                    workload,
                    index,
                }
            });
        members.collect()
    }

    /// Returns the path of the container in the pod.
    pub fn path(&self) -> String {
        format!("spec.containers[{}]", self.index)
    }

    pub fn status(&self) -> Option<&'a ContainerStatus> {
        container_statuses(self.pod).find(|status| status.name == self.container.name)
    }

    /// Returns for how many seconds the container has been running; `None` if it does not run.
    pub fn uptime(&self) -> Option<i64> {
        let since = self
            .status()?
            .state
            .as_ref()?
            .running
            .as_ref()?
            .started_at
            .as_ref()?;
        Some(self.cx.age(since.0).as_secs())
    }

    /// Returns a broken finding about a key of the service.
    pub fn broken(&self, reason: &str, key: &str, message: String) -> Finding {
        Finding::broken(reason, self.workload.clone(), message).field(self.origin.key(key))
    }

    /// Whether the caller may read the log, and what else comes from the data of the program.
    pub fn may_read_log(&self) -> bool {
        self.cx.may(
            &Permission::new("get", "", "pods/log", self.pod.namespace()),
            self.pod.name(),
        )
    }

    /// Returns the last lines of the log that are not empty. The answer says why if it cannot be read.
    pub fn log(&self, previous: bool) -> Vec<String> {
        let Ok(mut lines) = self.cx.log(self.pod, &self.container.name, previous) else {
            return Vec::new();
        };
        lines.retain(|line| !line.trim().is_empty());
        lines
    }

    /// Returns `environment`, if the caller may read its Secret. Of a value, only a host and a port may be shown.
    pub fn environment(&self) -> Option<BTreeMap<String, String>> {
        let mut values = BTreeMap::new();
        for source in self.container.env_from.iter().flatten() {
            let name = &source.secret_ref.as_ref()?.name;
            let data = self
                .cx
                .readable_secret(self.pod.namespace(), name)?
                .data
                .into_iter()
                .flatten();
            values.extend(
                data.map(|(name, value)| (name, String::from_utf8_lossy(&value.0).into_owned())),
            );
        }
        Some(values)
    }

    /// Returns the claims that the container mounts, each with its path.
    pub fn claims(&self) -> Vec<(&'a str, &'a str)> {
        let volumes = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.volumes.as_deref())
            .unwrap_or_default();
        let claims = self
            .container
            .volume_mounts
            .iter()
            .flatten()
            .filter_map(|mount| {
                let claim = volumes
                    .iter()
                    .find(|volume| volume.name == mount.name)?
                    .persistent_volume_claim
                    .as_ref()?;
                Some((claim.claim_name.as_str(), mount.mount_path.as_str()))
            });
        claims.collect()
    }

    /// Returns whether the service is known to have `x-orlop.renewAnonVolumes`.
    pub fn renews_volumes(&self) -> bool {
        // Error ignored: a caller who cannot read the workload gets a notice that may be needless.
        let Ok(Some(workload)) = self.cx.get_json(self.workload) else {
            return false;
        };
        workload["metadata"]["annotations"][RENEWS_VOLUMES].is_string()
    }

    /// Returns the services in `depends_on`.
    pub fn dependencies(&self) -> Vec<String> {
        let Ok(Some(workload)) = self.cx.get_json(self.workload) else {
            return Vec::new();
        };
        let listed = workload["metadata"]["annotations"][DEPENDS_ON]
            .as_str()
            .unwrap_or_default();
        listed
            .split_terminator(',')
            .filter_map(|item| item.split('=').next())
            .map(str::to_owned)
            .collect()
    }
}
