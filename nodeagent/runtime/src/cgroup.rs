//! Cgroups of one node, for cgroup v1 (several hierarchies) and v2: creation, limits, device
//! filter, usage and removal.
//!
//! A cgroup is named by its *path* below the mount point, such as `/orlop/node-1/kubepods`. On v2,
//! a path is one directory; on v1, it is one directory in each hierarchy.
//!
//! A limit that cannot be enforced is an error, so that no container runs without a limit that it
//! asks for.

mod devices;
mod limits;
mod metrics;
mod node;
mod probe;
mod processes;
mod tree;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cri::{CgroupResources, ContainerId, ContainerStats, CpuPeriods, Device, RuntimeError};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, TMPFS_MAGIC, statfs};

pub use node::NodeResources;
pub use probe::CgroupProbe;
pub(crate) use tree::kill as kill_processes;

/// Where every distribution mounts the cgroups that are in use.
const MOUNT_POINT: &str = "/sys/fs/cgroup";

/// Lowest memory limit of a container or pod, the same as Docker's. With less, the kernel kills the
/// process that prepares the container.
const MIN_MEMORY: i64 = 6 << 20;

/// Creates, limits and removes cgroups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CgroupManager {
    version: CgroupVersion,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum CgroupVersion {
    V1(Vec<Hierarchy>),
    /// Mount point.
    V2(PathBuf),
}

/// Hierarchy of cgroup v1.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Hierarchy {
    controllers: Vec<String>,
    mount_point: PathBuf,
}

impl Hierarchy {
    fn has_controller(&self, controller: &str) -> bool {
        self.controllers.iter().any(|name| name == controller)
    }
}

/// Error of creating or changing a cgroup.
#[derive(Debug, thiserror::Error)]
pub enum CgroupError {
    /// The cgroup could not be created.
    #[error("cannot create the cgroup {path}: {source}")]
    Create {
        /// Directory of the cgroup.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// The memory limit is below [`MIN_MEMORY`], or the parent's limit leaves no room for another
    /// cgroup.
    #[error("the memory limit is too low to start a container: at least {} MiB are needed", MIN_MEMORY >> 20)]
    MemoryLimitTooLow,
    /// The host has no controller for a limit.
    #[error(
        "cannot set the {limit}: this host has no cgroup controller {controller:?}; `orlop doctor` says more"
    )]
    MissingController {
        /// Name of the limit.
        limit: &'static str,
        /// Name of the controller.
        controller: &'static str,
    },
    /// The kernel rejected a limit.
    #[error("cannot set the {limit} to {value}: {source}")]
    Limit {
        /// Name of the limit.
        limit: &'static str,
        /// Rejected value.
        value: String,
        /// Cause.
        source: io::Error,
    },
    /// A new memory limit is below the current usage, so processes would be killed.
    #[error(
        "new memory limit ({limit}) below current usage ({usage}); it is set as soon as enough memory is free"
    )]
    MemoryInUse {
        /// New limit in bytes.
        limit: i64,
        /// Used memory in bytes that the kernel cannot reclaim.
        usage: u64,
    },
    /// The device filter could not be put in force.
    #[error("cannot restrict access to devices: {0}")]
    Devices(io::Error),
}

impl From<CgroupError> for RuntimeError {
    fn from(error: CgroupError) -> RuntimeError {
        RuntimeError::Internal(error.to_string())
    }
}

// === impl CgroupManager ===

impl CgroupManager {
    /// Determines which cgroup version is in use, and the mount points.
    ///
    /// The file system on `/sys/fs/cgroup` decides, as in runc and libcontainer: with cgroup2
    /// there, a v1 hierarchy mounted elsewhere (some VPN clients mount `net_cls`) does not matter.
    /// Hybrid hosts use v1.
    ///
    /// # Errors
    /// If no cgroup file system is mounted there.
    pub fn detect() -> io::Result<CgroupManager> {
        let kind = statfs(MOUNT_POINT)
            .map(|stat| stat.filesystem_type())
            .map_err(io::Error::from);
        let version = match kind {
            Ok(CGROUP2_SUPER_MAGIC) => CgroupVersion::V2(PathBuf::from(MOUNT_POINT)),
            Ok(TMPFS_MAGIC) => {
                CgroupVersion::V1(hierarchies(&fs::read_to_string("/proc/self/mountinfo")?))
            }
            Ok(_) => {
                let text =
                    format!("no cgroups are mounted: run `mount -t cgroup2 cgroup2 {MOUNT_POINT}`");
                return Err(io::Error::new(io::ErrorKind::NotFound, text));
            }
            Err(error) => return Err(error),
        };
        Ok(CgroupManager { version })
    }

    /// Returns `v1` or `v2`.
    pub fn version(&self) -> &'static str {
        match self.version {
            CgroupVersion::V1(_) => "v1",
            CgroupVersion::V2(_) => "v2",
        }
    }

    /// Returns the directories of a cgroup, one per hierarchy.
    pub fn dirs(&self, path: &str) -> Vec<PathBuf> {
        match &self.version {
            CgroupVersion::V1(hierarchies) => hierarchies
                .iter()
                .map(|hierarchy| below(&hierarchy.mount_point, path))
                .collect(),
            CgroupVersion::V2(mount_point) => vec![below(mount_point, path)],
        }
    }

    fn dir_of(&self, controller: &str, path: &str) -> Option<PathBuf> {
        let mount_point = match &self.version {
            CgroupVersion::V1(hierarchies) => {
                let hierarchy = hierarchies
                    .iter()
                    .find(|hierarchy| hierarchy.has_controller(controller))?;
                &hierarchy.mount_point
            }
            CgroupVersion::V2(mount_point) => mount_point,
        };
        Some(below(mount_point, path))
    }

    fn create_dirs(&self, path: &str) -> Result<(), CgroupError> {
        match self.try_create_dirs(path) {
            // Another process, such as `orlop doctor`, has removed a parent while it was empty.
            Err(CgroupError::Create { source, .. })
                if source.kind() == std::io::ErrorKind::NotFound =>
            {
                self.try_create_dirs(path)
            }
            result => result,
        }
    }

    fn try_create_dirs(&self, path: &str) -> Result<(), CgroupError> {
        match &self.version {
            CgroupVersion::V1(hierarchies) => {
                for hierarchy in hierarchies {
                    let cpuset = hierarchy.has_controller("cpuset");
                    tree::create_v1(&hierarchy.mount_point, path, cpuset)?;
                }
                Ok(())
            }
            CgroupVersion::V2(mount_point) => tree::create_v2(mount_point, path),
        }
    }

    /// Creates a cgroup and its parents, and sets its limits.
    ///
    /// # Errors
    /// If a limit cannot be put in force.
    pub fn create(&self, path: &str, resources: &CgroupResources) -> Result<(), CgroupError> {
        if resources
            .memory_limit_bytes
            .is_some_and(|bytes| (0..MIN_MEMORY).contains(&bytes))
        {
            return Err(CgroupError::MemoryLimitTooLow);
        }

        self.create_dirs(path)?;
        self.set_limits(path, resources)
    }

    /// Creates the cgroup of a container. It may use the default devices and `devices`, or all
    /// devices if `devices` is `None`.
    ///
    /// # Errors
    /// If a limit or the device filter cannot be put in force.
    pub fn create_container(
        &self,
        path: &str,
        resources: &CgroupResources,
        devices: Option<&[Device]>,
    ) -> Result<(), CgroupError> {
        self.create(path, resources)?;
        if let Some(devices) = devices {
            self.restrict_devices(path, devices)?;
        }
        Ok(())
    }

    /// Kills every process in a cgroup.
    pub fn kill(&self, path: &str) {
        for dir in self.dirs(path) {
            tree::kill(&dir);
        }
    }

    /// Kills all processes in a cgroup and its children, and removes the cgroups. Blocks until the
    /// processes have exited, at most one second per cgroup.
    ///
    /// # Errors
    /// If a directory cannot be removed. The other hierarchies are still cleaned up.
    pub fn remove(&self, path: &str) -> io::Result<()> {
        let mut outcome = Ok(());
        for dir in self.dirs(path) {
            if let Err(error) = tree::remove(&dir) {
                outcome = Err(error);
            }
        }
        outcome
    }

    /// Returns the content of a file of a cgroup, or an empty string if the file is missing.
    fn read_file(&self, controller: &str, path: &str, file: &str) -> String {
        self.dir_of(controller, path)
            .and_then(|dir| fs::read_to_string(dir.join(file)).ok())
            .unwrap_or_default()
    }

    /// Changes a file of a cgroup. The error has the kind `NotFound` if the controller is missing.
    fn write_file(&self, controller: &str, path: &str, file: &str, value: &str) -> io::Result<()> {
        let dir = self
            .dir_of(controller, path)
            .ok_or(io::ErrorKind::NotFound)?;
        tree::write(&dir.join(file), value)
    }

    /// Returns the resource usage of the container with the cgroup `path`; zero for missing
    /// controllers.
    pub fn usage(&self, id: ContainerId, path: &str) -> ContainerStats {
        let stat = self.read_file("cpu", path, "cpu.stat");
        let cpu_throttled = match self.version {
            CgroupVersion::V1(_) => Duration::from_nanos(field(&stat, "throttled_time")),
            CgroupVersion::V2(_) => Duration::from_micros(field(&stat, "throttled_usec")),
        };
        let memory = self.memory_usage(path);

        ContainerStats {
            id,
            cpu_usage: self.cpu_time(path),
            cpu_throttled,
            cpu_periods: CpuPeriods {
                total: field(&stat, "nr_periods"),
                throttled: field(&stat, "nr_throttled"),
            },
            memory_working_set_bytes: memory.working_set,
            memory_usage_bytes: memory.total,
            memory_rss_bytes: memory.rss,
        }
    }

    fn cpu_time(&self, path: &str) -> Duration {
        match self.version {
            CgroupVersion::V1(_) => {
                Duration::from_nanos(number(&self.read_file("cpuacct", path, "cpuacct.usage")))
            }
            CgroupVersion::V2(_) => Duration::from_micros(field(
                &self.read_file("cpu", path, "cpu.stat"),
                "usage_usec",
            )),
        }
    }

    /// Returns the used memory of a cgroup without inactive page cache, in bytes.
    pub(crate) fn working_set(&self, path: &str) -> u64 {
        self.memory_usage(path).working_set
    }

    fn memory_usage(&self, path: &str) -> MemoryUsage {
        let read = |file: &str| self.read_file("memory", path, file);
        let stat = read("memory.stat");
        let (total, inactive_file, rss) = match self.version {
            CgroupVersion::V1(_) => (
                number(&read("memory.usage_in_bytes")),
                "total_inactive_file",
                "total_rss",
            ),
            CgroupVersion::V2(_) => {
                let current = read("memory.current");
                // The root cgroup has no `memory.current`.
                let total = if current.is_empty() {
                    field(&stat, "anon") + field(&stat, "file")
                } else {
                    number(&current)
                };
                (total, "inactive_file", "anon")
            }
        };

        let working_set = total.saturating_sub(field(&stat, inactive_file));
        MemoryUsage {
            total,
            working_set,
            rss: field(&stat, rss),
        }
    }
}

/// Memory of a cgroup in bytes, as cAdvisor defines it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// All memory, including the page cache.
    pub total: u64,
    /// All memory except the inactive page cache.
    pub working_set: u64,
    /// Anonymous memory.
    pub rss: u64,
}

fn number(text: &str) -> u64 {
    text.trim().parse().unwrap_or(0)
}

/// Returns the number in the line `NAME NUMBER` of a file, or 0.
fn field(text: &str, name: &str) -> u64 {
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
        .map_or(0, number)
}

fn below(mount_point: &Path, path: &str) -> PathBuf {
    mount_point.join(path.trim_start_matches('/'))
}

/// Returns the v1 hierarchies with controllers in a mount table. A hierarchy that is mounted twice
/// counts once, at its usual place.
fn hierarchies(mountinfo: &str) -> Vec<Hierarchy> {
    const CONTROLLERS: [&str; 13] = [
        "cpu",
        "cpuacct",
        "cpuset",
        "memory",
        "devices",
        "freezer",
        "blkio",
        "pids",
        "hugetlb",
        "net_cls",
        "net_prio",
        "perf_event",
        "rdma",
    ];

    let mut mounted = Vec::new();
    for (mount_point, options) in mountinfo.lines().filter_map(parse_v1_mount) {
        let controllers = options
            .split(',')
            .filter(|option| CONTROLLERS.contains(option))
            .map(str::to_owned)
            .collect();
        mounted.push(Hierarchy {
            controllers,
            mount_point,
        });
    }

    // Put the usual mount points first, because the first mount of each hierarchy is used.
    mounted.sort_by_key(|hierarchy| !hierarchy.mount_point.starts_with(MOUNT_POINT));
    let mut hierarchies: Vec<Hierarchy> = Vec::new();
    for hierarchy in mounted {
        let is_duplicate = hierarchies
            .iter()
            .any(|earlier| earlier.controllers == hierarchy.controllers);
        if !hierarchy.controllers.is_empty() && !is_duplicate {
            hierarchies.push(hierarchy);
        }
    }
    hierarchies
}

/// Returns the mount point and the superblock options in a line of `/proc/self/mountinfo`, or
/// `None` if the file system is not cgroup v1.
fn parse_v1_mount(line: &str) -> Option<(PathBuf, &str)> {
    let (mount, file_system) = line.split_once(" - ")?;
    let mount_point = PathBuf::from(mount.split(' ').nth(4)?);

    // The fields are the type, the source and the options.
    let mut fields = file_system.split(' ');
    if fields.next()? != "cgroup" {
        return None;
    }
    Some((mount_point, fields.nth(1)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hierarchy_mounted_twice_counts_once() {
        let table = "29 28 0:26 / /mnt/cpu rw - cgroup cgroup rw,cpu,cpuacct\n\
                     30 29 0:26 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
                     31 29 0:27 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n\
                     32 29 0:28 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let cgroups = CgroupManager {
            version: CgroupVersion::V1(hierarchies(table)),
        };
        assert_eq!(
            cgroups.dirs("/orlop/a"),
            [PathBuf::from("/sys/fs/cgroup/cpu,cpuacct/orlop/a")]
        );
        assert_eq!(cgroups.dir_of("memory", "/a"), None);
    }
}
