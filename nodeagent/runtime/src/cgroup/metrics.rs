//! Reads the detailed metrics of a cgroup.

use std::collections::BTreeMap;
use std::time::Duration;

use cri::metrics::{CgroupMetrics, CpuLimitMetrics, DiskMetrics};

use super::{CgroupManager, CgroupVersion, field, number};

/// In cgroup v1, a memory limit above this means that there is none.
const UNLIMITED: u64 = 1 << 62;

impl CgroupManager {
    /// Returns the metrics of a cgroup; zero for missing controllers.
    pub fn metrics(&self, path: &str) -> CgroupMetrics {
        // The name of each file starts with the name of its controller.
        let read =
            |file: &str| self.read_file(file.split('.').next().unwrap_or_default(), path, file);
        let metrics = match self.version {
            CgroupVersion::V1(_) => read_v1(read),
            CgroupVersion::V2(_) => read_v2(read),
        };

        CgroupMetrics {
            cgroup: path.to_owned(),
            cpu_usage: self.cpu_time(path),
            memory_working_set: self.working_set(path),
            threads: number(&read("pids.current")),
            disks: metrics
                .disks
                .into_iter()
                .map(|(numbers, disk)| (device_path(numbers), disk))
                .collect(),
            ..metrics
        }
    }
}

fn read_v1(read: impl Fn(&str) -> String) -> CgroupMetrics {
    let cpu = read("cpu.stat");
    let memory = read("memory.stat");

    let bytes = read("blkio.throttle.io_service_bytes_recursive");
    let operations = read("blkio.throttle.io_serviced_recursive");
    let disk = |line: &str| {
        let (device, read_bytes) = line.split_once(" Read ")?;
        let disk = DiskMetrics {
            reads: field(&operations, &format!("{device} Read")),
            read_bytes: number(read_bytes),
            writes: field(&operations, &format!("{device} Write")),
            written_bytes: field(&bytes, &format!("{device} Write")),
        };
        Some((device.to_owned(), disk))
    };

    let memory_limit = number(&read("memory.limit_in_bytes"));
    let throttled = Duration::from_nanos(field(&cpu, "throttled_time"));
    CgroupMetrics {
        cpu_limit: cpu_limit(
            &read("cpu.cfs_quota_us"),
            &read("cpu.cfs_period_us"),
            &cpu,
            throttled,
        ),
        memory_usage: number(&read("memory.usage_in_bytes")),
        memory_rss: field(&memory, "total_rss"),
        memory_cache: field(&memory, "total_cache"),
        memory_swap: field(&memory, "total_swap"),
        memory_limit: if memory_limit < UNLIMITED {
            memory_limit
        } else {
            0
        },
        oom_kills: field(&read("memory.oom_control"), "oom_kill"),
        disks: bytes.lines().filter_map(disk).collect(),
        ..CgroupMetrics::default()
    }
}

fn read_v2(read: impl Fn(&str) -> String) -> CgroupMetrics {
    let cpu = read("cpu.stat");
    let memory = read("memory.stat");
    let cpu_max = read("cpu.max");
    let (quota, period) = cpu_max.split_once(' ').unwrap_or_default();
    let memory_rss = field(&memory, "anon");
    let memory_cache = field(&memory, "file");

    CgroupMetrics {
        cpu_limit: cpu_limit(
            quota,
            period,
            &cpu,
            Duration::from_micros(field(&cpu, "throttled_usec")),
        ),
        // The root cgroup has no `memory.current`.
        memory_usage: read("memory.current")
            .trim()
            .parse()
            .unwrap_or(memory_rss + memory_cache),
        memory_rss,
        memory_cache,
        memory_swap: number(&read("memory.swap.current")),
        memory_limit: number(&read("memory.max")),
        oom_kills: field(&read("memory.events"), "oom_kill"),
        disks: read("io.stat").lines().filter_map(parse_io_stat).collect(),
        ..CgroupMetrics::default()
    }
}

/// Parses a line of `io.stat`, such as `8:0 rbytes=4096 wbytes=0 rios=1 wios=0`.
fn parse_io_stat(line: &str) -> Option<(String, DiskMetrics)> {
    let (device, pairs) = line.split_once(' ')?;
    let values: BTreeMap<_, _> = pairs
        .split(' ')
        .filter_map(|pair| pair.split_once('='))
        .collect();
    let counter = |name: &str| values.get(name).copied().map_or(0, number);

    let disk = DiskMetrics {
        reads: counter("rios"),
        read_bytes: counter("rbytes"),
        writes: counter("wios"),
        written_bytes: counter("wbytes"),
    };
    Some((device.to_owned(), disk))
}

/// Returns the CPU limit and its throttling counters, or `None` if the quota is `-1` or `max`.
fn cpu_limit(
    quota: &str,
    period: &str,
    stat: &str,
    throttled: Duration,
) -> Option<CpuLimitMetrics> {
    Some(CpuLimitMetrics {
        quota_us: quota.trim().parse().ok()?,
        period_us: number(period),
        periods: field(stat, "nr_periods"),
        throttled_periods: field(stat, "nr_throttled"),
        throttled,
    })
}

/// Converts `MAJOR:MINOR` to the path of the block device, if the kernel has it.
fn device_path(numbers: String) -> String {
    let device = std::fs::read_link(format!("/sys/dev/block/{numbers}")).unwrap_or_default();
    match device.file_name() {
        Some(name) => format!("/dev/{}", name.to_string_lossy()),
        None => numbers,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_versions_give_the_same_metrics() {
        let v1 = read_v1(|file| {
            String::from(match file {
                "cpu.stat" => "nr_periods 9\nnr_throttled 4\nthrottled_time 2000\n",
                "cpu.cfs_quota_us" => "50\n",
                "cpu.cfs_period_us" => "100\n",
                "memory.stat" => "rss 1\ntotal_rss_huge 0\ntotal_rss 5\ntotal_cache 6\n",
                "memory.usage_in_bytes" => "11\n",
                "memory.limit_in_bytes" => "9223372036854771712\n",
                "blkio.throttle.io_service_bytes_recursive" => {
                    "8:0 Read 10\n8:0 Write 20\nTotal 30\n"
                }
                "blkio.throttle.io_serviced_recursive" => "8:0 Read 1\n8:0 Write 2\nTotal 3\n",
                _ => "",
            })
        });
        let v2 = read_v2(|file| {
            String::from(match file {
                "cpu.stat" => "nr_periods 9\nnr_throttled 4\nthrottled_usec 2\n",
                "cpu.max" => "50 100\n",
                "memory.stat" => "anon 5\nfile 6\n",
                "memory.max" => "max\n",
                "io.stat" => "8:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n",
                _ => "",
            })
        });
        assert_eq!(v1, v2);
        assert_eq!(
            (
                v1.memory_rss,
                v1.disks["8:0"].writes,
                v1.cpu_limit.unwrap().throttled_periods
            ),
            (5, 2, 4)
        );
    }
}
