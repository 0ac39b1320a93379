//! Detailed resource usage for monitoring. Counters are cumulative, and sizes are in bytes.

use std::collections::BTreeMap;
use std::time::Duration;

/// Metrics of the cgroup of a node, sandbox or container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CgroupMetrics {
    /// Id of the sandbox or container. Empty for the node.
    pub id: String,
    /// Path of the cgroup.
    pub cgroup: String,
    /// Used CPU time.
    pub cpu_usage: Duration,
    /// CPU limit and its effects, if there is one.
    pub cpu_limit: Option<CpuLimitMetrics>,
    /// Used memory, including the page cache.
    pub memory_usage: u64,
    /// Memory that cannot be reclaimed easily.
    pub memory_working_set: u64,
    /// Anonymous memory.
    pub memory_rss: u64,
    /// Page cache.
    pub memory_cache: u64,
    /// Used swap space.
    pub memory_swap: u64,
    /// Memory limit; 0 if there is none.
    pub memory_limit: u64,
    /// Number of processes that were killed for lack of memory.
    pub oom_kills: u64,
    /// Number of threads.
    pub threads: u64,
    /// Block I/O by device, such as `/dev/sda`.
    pub disks: BTreeMap<String, DiskMetrics>,
    /// Traffic by network interface. Empty without an own network namespace.
    pub interfaces: BTreeMap<String, InterfaceMetrics>,
}

/// CPU limit of a cgroup, and its throttling.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuLimitMetrics {
    /// CPU time per period, in microseconds.
    pub quota_us: u64,
    /// Length of a period, in microseconds.
    pub period_us: u64,
    /// Number of periods in which the cgroup ran.
    pub periods: u64,
    /// Number of periods in which it reached its quota.
    pub throttled_periods: u64,
    /// Time for which it was throttled.
    pub throttled: Duration,
}

/// I/O of a cgroup on one block device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskMetrics {
    /// Number of reads.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Number of writes.
    pub writes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

/// Traffic of one network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InterfaceMetrics {
    /// Incoming traffic.
    pub received: TrafficMetrics,
    /// Outgoing traffic.
    pub transmitted: TrafficMetrics,
}

/// Traffic in one direction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficMetrics {
    /// Number of bytes.
    pub bytes: u64,
    /// Number of packets.
    pub packets: u64,
    /// Number of errors.
    pub errors: u64,
    /// Number of dropped packets.
    pub dropped: u64,
}
