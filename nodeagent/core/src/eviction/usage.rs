//! Measurements on which evictions are based.

use std::collections::BTreeMap;
use std::iter::Sum;

use super::thresholds::Signal;

/// Size and free part of a resource of the node, in the unit of its [`Signal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// Total amount.
    pub capacity: u64,
    /// Free amount.
    pub available: u64,
}

/// Part of the node's disk that some files use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Allocated bytes.
    pub bytes: u64,
    /// Number of inodes.
    pub inodes: u64,
}

/// Resources that a pod uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodUsage {
    /// Working set and swap in bytes, including volumes in memory.
    pub memory: u64,
    /// Number of processes and threads.
    pub processes: u64,
    /// Containers by name.
    pub containers: BTreeMap<String, ContainerUsage>,
    /// Volumes that count as ephemeral storage, by name.
    pub volumes: BTreeMap<String, DiskUsage>,
    /// Files that the agent mounts into containers, such as `/etc/hosts`.
    pub managed_files: DiskUsage,
}

/// Resources that a container uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContainerUsage {
    /// Working set and swap in bytes.
    pub memory: u64,
    /// Writable layer and logs.
    pub disk: DiskUsage,
}

impl Sum for DiskUsage {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            bytes: sum.bytes.saturating_add(part.bytes),
            inodes: sum.inodes.saturating_add(part.inodes),
        })
    }
}

impl PodUsage {
    /// Returns the pod's usage of the resource of a signal.
    pub(super) fn amount(&self, signal: Signal) -> u64 {
        let containers = self.containers.values().map(|container| container.disk);
        let disk = containers
            .chain(self.volumes.values().copied())
            .chain([self.managed_files]);
        match signal {
            Signal::MemoryAvailable => self.memory,
            Signal::NodeFsAvailable => disk.sum::<DiskUsage>().bytes,
            Signal::NodeFsInodesFree => disk.sum::<DiskUsage>().inodes,
            Signal::PidAvailable => self.processes,
        }
    }
}
