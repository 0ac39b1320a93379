//! Finds out what this host can limit, by doing it.

use cri::CgroupResources;

use super::{CgroupError, CgroupManager};

/// What the cgroups of this host can do.
#[derive(Debug)]
pub struct CgroupProbe {
    /// `v1` or `v2`.
    pub version: &'static str,
    /// Limits that cannot be put in force. Containers that ask for them are refused.
    pub missing: Vec<CgroupError>,
}

impl CgroupManager {
    /// Returns the path of a temporary cgroup: `prefix` and a random number. A process ID would not be unique, because
    /// several PID namespaces can share one hierarchy.
    pub fn temporary_path(prefix: &str) -> String {
        format!("{prefix}-{:016x}", rand::random::<u64>())
    }

    /// Creates a temporary cgroup, and sets each limit and the device filter once.
    ///
    /// # Errors
    /// If no container can run: the cgroup or the device filter cannot be created.
    pub fn probe(&self) -> Result<CgroupProbe, CgroupError> {
        let path = Self::temporary_path("/orlop-probe");
        let outcome = self.create_dirs(&path).and_then(|()| {
            let none = CgroupResources::default;
            let limits = [
                CgroupResources {
                    cpu_quota_us: Some(100_000),
                    cpu_shares: Some(1024),
                    ..none()
                },
                CgroupResources {
                    memory_limit_bytes: Some(64 << 20),
                    ..none()
                },
                CgroupResources {
                    pids_limit: Some(100),
                    ..none()
                },
            ];
            let missing = limits
                .iter()
                .filter_map(|limit| self.set_limits(&path, limit).err())
                .collect();
            self.restrict_devices(&path, &[]).map(|()| CgroupProbe {
                version: self.version(),
                missing,
            })
        });
        if let Err(error) = self.remove(&path) {
            tracing::debug!(path, %error, "cannot remove the temporary cgroup");
        }
        outcome
    }
}
