//! Limits of the cgroups that contain all pods and all builds of a node.

use cri::{CgroupParent, CgroupResources, MIN_CPU_SHARES, RuntimeError};

use super::metadata::parent_cgroup;
use super::{EmbeddedRuntime, blocking};

/// CPU shares of a new cgroup.
const DEFAULT_CPU_SHARES: u64 = 1024;
/// Lowest memory limit of all builds together. If the node has less memory to spare, it evicts the
/// builds.
const MIN_BUILDS_MEMORY: u64 = 64 << 20;

impl EmbeddedRuntime {
    /// Sets the limits of all pods together. A limit that `resources` leaves unset is removed.
    pub(super) async fn limit_pods_inner(
        &self,
        resources: CgroupResources,
    ) -> Result<(), RuntimeError> {
        *self.pods_memory_limit.lock() = resources.memory_limit_bytes.map(i64::unsigned_abs);

        let cgroups = self.cgroups.clone();
        let path = self.pods_cgroup();
        blocking(move || {
            // The weight is set separately, because it must not fail without a CPU controller.
            let cpu_shares = resources.cpu_shares.unwrap_or(DEFAULT_CPU_SHARES);
            let limits = CgroupResources {
                cpu_shares: None,
                ..resources
            };
            cgroups.create(&path, &limits)?;
            cgroups.set_cpu_shares(&path, cpu_shares)?;
            Ok(())
        })
        .await
    }

    /// Limits all builds together to their current memory usage plus `spare` bytes. Returns the new
    /// limit in bytes.
    pub(super) async fn limit_builds_inner(&self, spare: u64) -> Result<u64, RuntimeError> {
        let cgroups = self.cgroups.clone();
        let path = parent_cgroup(&self.config.cgroup_root, CgroupParent::Builds);
        blocking(move || {
            let limit = cgroups
                .working_set(&path)
                .saturating_add(spare)
                .max(MIN_BUILDS_MEMORY);
            let resources = CgroupResources {
                cpu_shares: Some(MIN_CPU_SHARES),
                memory_limit_bytes: i64::try_from(limit).ok(),
                ..CgroupResources::default()
            };
            cgroups.set_limits(&path, &resources)?;
            Ok(limit)
        })
        .await
    }

    /// Returns the bytes that are left until the node or its pods reach their memory limit, or
    /// `None` if neither is limited.
    pub(super) fn available_memory_inner(&self) -> Option<u64> {
        let limit = *self.pods_memory_limit.lock();
        let for_pods =
            limit.map(|bytes| bytes.saturating_sub(self.cgroups.working_set(&self.pods_cgroup())));
        match (for_pods, self.resources.available_memory()) {
            (Some(for_pods), Some(for_node)) => Some(for_pods.min(for_node)),
            (for_pods, for_node) => for_pods.or(for_node),
        }
    }

    fn pods_cgroup(&self) -> String {
        parent_cgroup(&self.config.cgroup_root, CgroupParent::Kubepods)
    }
}
