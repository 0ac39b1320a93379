//! Limits for the number of processes, so that no pod can use up the host's process IDs.

use std::fs;
use std::path::Path;

use super::{CgroupManager, below};

/// Share of the host's processes that one pod may have, like a systemd unit (`DefaultTasksMax`).
const POD_PERCENT: i64 = 15;
/// Share of the host's processes that all containers may have together. The rest is for the host.
const ALL_PERCENT: i64 = 90;

const FILE: &str = "pids.max";

impl CgroupManager {
    /// Limits the processes of all nodes on this host together. `cgroup_root` is the existing
    /// cgroup of any of these nodes. Returns the default limit for a pod. `None` if this host
    /// cannot limit processes.
    pub fn limit_processes(&self, cgroup_root: &str) -> Option<i64> {
        let max = self.max_processes()?;
        let shared_cgroup = cgroup_root
            .trim_start_matches('/')
            .split('/')
            .next()
            .unwrap_or_default();
        if let Err(error) = self.write_file(
            "pids",
            shared_cgroup,
            FILE,
            &percent(max, ALL_PERCENT).to_string(),
        ) {
            tracing::warn!(%error, "cannot limit the number of processes in pods");
            return None;
        }

        Some(percent(max, POD_PERCENT))
    }

    /// Returns how many processes and threads this host can have. Inside a container, that is the
    /// container's limit.
    pub(crate) fn max_processes(&self) -> Option<i64> {
        let number = |file: &Path| fs::read_to_string(file).ok()?.trim().parse::<i64>().ok();
        let cgroup_limit = self
            .dir_of("pids", "")
            .and_then(|dir| number(&dir.join(FILE)));
        let kernel_limits = ["pid_max", "threads-max"]
            .map(|name| number(&below(Path::new("/proc/sys/kernel"), name)));
        kernel_limits
            .into_iter()
            .chain([cgroup_limit])
            .flatten()
            .min()
    }
}

fn percent(total: i64, share: i64) -> i64 {
    (total.saturating_mul(share) / 100).max(1)
}
