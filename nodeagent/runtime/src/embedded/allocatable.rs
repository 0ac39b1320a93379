//! Limits of the cgroup that contains all pods of a node.

use cri::{CgroupParent, CgroupResources, RuntimeError};

use super::metadata::parent_cgroup;
use super::{EmbeddedRuntime, blocking};

/// CPU shares of a new cgroup.
const DEFAULT_CPU_SHARES: u64 = 1024;

impl EmbeddedRuntime {
    /// Sets the limits of all pods together, and removes those that `resources` does not have.
    pub(super) async fn limit_pods_inner(&self, resources: CgroupResources) -> Result<(), RuntimeError> {
        *self.pods_memory_limit.lock() = resources.memory_limit_bytes.map(i64::unsigned_abs);
        let cgroups = self.cgroups.clone();
        let path = self.pods_cgroup();
        blocking(move || {
            cgroups.create(&path, &CgroupResources { cpu_shares: None, ..resources })?;
            Ok(cgroups.set_cpu_shares(&path, resources.cpu_shares.unwrap_or(DEFAULT_CPU_SHARES))?)
        })
        .await
    }

    /// Returns the bytes that are left below the memory limit of the node and that of its pods, if there is one.
    pub(super) fn available_memory_inner(&self) -> Option<u64> {
        let limit = *self.pods_memory_limit.lock();
        let for_pods = limit.map(|bytes| bytes.saturating_sub(self.cgroups.working_set(&self.pods_cgroup())));
        for_pods.into_iter().chain(self.resources.available_memory()).min()
    }

    fn pods_cgroup(&self) -> String {
        parent_cgroup(&self.config.cgroup_root, CgroupParent::Kubepods)
    }
}
