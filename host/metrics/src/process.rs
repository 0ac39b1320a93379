//! The `process_*` metrics that all Prometheus clients export, from `/proc/self`.

use procfs::process::{LimitValue, Process};

use crate::snapshot::Snapshot;

/// Measures this process. What cannot be read is left out.
pub(crate) fn snapshot() -> Snapshot {
    let mut snapshot = Snapshot::default();
    let Ok(process) = Process::myself() else {
        return snapshot;
    };
    if let Ok(stat) = process.stat() {
        let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
        let resident = stat.rss * procfs::page_size();
        snapshot.add_value(
            "process_cpu_seconds_total",
            "Used CPU time",
            seconds(stat.utime + stat.stime),
        );
        snapshot.add_value(
            "process_resident_memory_bytes",
            "Resident memory",
            resident as f64,
        );
        snapshot.add_value(
            "process_virtual_memory_bytes",
            "Virtual memory",
            stat.vsize as f64,
        );
        snapshot.add_value(
            "process_threads",
            "Number of threads",
            stat.num_threads as f64,
        );
        if let Ok(boot) = procfs::boot_time_secs() {
            let start = boot as f64 + seconds(stat.starttime);
            snapshot.add_value(
                "process_start_time_seconds",
                "Unix time of the start",
                start,
            );
        }
    }
    if let Ok(open) = process.fd_count() {
        snapshot.add_value(
            "process_open_fds",
            "Number of open file descriptors",
            open as f64,
        );
    }
    if let Ok(LimitValue::Value(limit)) = process
        .limits()
        .map(|limits| limits.max_open_files.soft_limit)
    {
        snapshot.add_value(
            "process_max_fds",
            "Maximum number of open file descriptors",
            limit as f64,
        );
    }
    snapshot
}
