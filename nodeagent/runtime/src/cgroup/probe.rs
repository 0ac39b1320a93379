//! Finds out which limits this host can enforce, by setting each limit on a temporary cgroup.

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
    /// Returns the path of a temporary cgroup: `prefix` and a random number. A process ID would not
    /// be unique, because several PID namespaces can share one hierarchy.
    pub fn temporary_path(prefix: &str) -> String {
        format!("{prefix}-{:016x}", rand::random::<u64>())
    }

    /// Creates a temporary cgroup, and sets each limit and the device filter once.
    ///
    /// # Errors
    /// If no container can run: the cgroup or the device filter cannot be created.
    pub fn probe(&self) -> Result<CgroupProbe, CgroupError> {
        let path = Self::temporary_path("/orlop-probe");
        let outcome = self.try_limits(&path);
        if let Err(error) = self.remove(&path) {
            tracing::debug!(path, %error, "cannot remove the temporary cgroup");
        }
        outcome
    }

    fn try_limits(&self, path: &str) -> Result<CgroupProbe, CgroupError> {
        self.create_dirs(path)?;

        let limits = [
            CgroupResources {
                cpu_quota_us: Some(100_000),
                cpu_shares: Some(1024),
                ..CgroupResources::default()
            },
            CgroupResources {
                memory_limit_bytes: Some(64 << 20),
                ..CgroupResources::default()
            },
            CgroupResources {
                pids_limit: Some(100),
                ..CgroupResources::default()
            },
        ];
        let missing = limits
            .iter()
            .filter_map(|limit| self.set_limits(path, limit).err())
            .collect();

        self.restrict_devices(path, &[])?;
        Ok(CgroupProbe {
            version: self.version(),
            missing,
        })
    }
}
