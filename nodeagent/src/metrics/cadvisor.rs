//! `/metrics/cadvisor`: resource usage with the metric names and labels of cAdvisor, which
//! dashboards and alerts use.

use cri::metrics::{CgroupMetrics, CpuLimitMetrics, DiskMetrics, TrafficMetrics};
use cri::{ContainerState, ContainerStatus, SandboxStatus};
use jiff::Timestamp;
use metrics::{Labels, Snapshot};
use nodeagent_core::node_status::MachineInfo;

/// Name without prefix, help text, and value of a metric.
type Metric<T> = (&'static str, &'static str, fn(&T) -> f64);

const CGROUP: &[Metric<CgroupMetrics>] = &[
    (
        "memory_usage_bytes",
        "Used memory, including the page cache",
        |cgroup| cgroup.memory_usage as f64,
    ),
    ("memory_working_set_bytes", "Working set", |cgroup| {
        cgroup.memory_working_set as f64
    }),
    ("memory_rss", "Anonymous memory in bytes", |cgroup| {
        cgroup.memory_rss as f64
    }),
    ("memory_cache", "Page cache in bytes", |cgroup| {
        cgroup.memory_cache as f64
    }),
    ("memory_swap", "Used swap space in bytes", |cgroup| {
        cgroup.memory_swap as f64
    }),
    ("spec_memory_limit_bytes", "Memory limit, or 0", |cgroup| {
        cgroup.memory_limit as f64
    }),
    (
        "oom_events_total",
        "Processes killed for lack of memory",
        |cgroup| cgroup.oom_kills as f64,
    ),
    ("threads", "Number of threads", |cgroup| {
        cgroup.threads as f64
    }),
];

const CPU: &[Metric<CgroupMetrics>] = &[("usage_seconds_total", "Used CPU time", |cgroup| {
    cgroup.cpu_usage.as_secs_f64()
})];

const CPU_LIMIT: &[Metric<CpuLimitMetrics>] = &[
    (
        "spec_cpu_quota",
        "CPU time per period in microseconds",
        |limit| limit.quota_us as f64,
    ),
    (
        "spec_cpu_period",
        "Length of a period in microseconds",
        |limit| limit.period_us as f64,
    ),
    ("cpu_cfs_periods_total", "Elapsed periods", |limit| {
        limit.periods as f64
    }),
    (
        "cpu_cfs_throttled_periods_total",
        "Throttled periods",
        |limit| limit.throttled_periods as f64,
    ),
    (
        "cpu_cfs_throttled_seconds_total",
        "Throttled time",
        |limit| limit.throttled.as_secs_f64(),
    ),
];

const DISK: &[Metric<DiskMetrics>] = &[
    ("reads_total", "Completed reads", |disk| disk.reads as f64),
    ("reads_bytes_total", "Bytes read", |disk| {
        disk.read_bytes as f64
    }),
    ("writes_total", "Completed writes", |disk| {
        disk.writes as f64
    }),
    ("writes_bytes_total", "Bytes written", |disk| {
        disk.written_bytes as f64
    }),
];

const TRAFFIC: &[Metric<TrafficMetrics>] = &[
    ("bytes_total", "Bytes", |traffic| traffic.bytes as f64),
    ("packets_total", "Packets", |traffic| traffic.packets as f64),
    ("errors_total", "Errors", |traffic| traffic.errors as f64),
    ("packets_dropped_total", "Dropped packets", |traffic| {
        traffic.dropped as f64
    }),
];

const MACHINE: &[Metric<MachineInfo>] = &[
    ("cpu_cores", "Number of logical CPU cores", |machine| {
        machine.cpu_milli as f64 / 1000.0
    }),
    ("memory_bytes", "Installed memory", |machine| {
        machine.memory_bytes as f64
    }),
];

const START: &[Metric<Timestamp>] = &[("start_time_seconds", "Unix time of the start", |time| {
    time.as_second() as f64
})];
const LAST_SEEN: &[Metric<Timestamp>] = &[("last_seen", "Unix time of the sample", |time| {
    time.as_second() as f64
})];

/// Returns the metrics in the Prometheus text format.
///
/// The series of a whole pod have no `container` and no `image`, and the series of the node have
/// `id="/"`: queries rely on this to count nothing twice. Cgroups of unknown containers are left
/// out.
pub(crate) fn render(
    machine: &MachineInfo,
    sandboxes: &[SandboxStatus],
    containers: &[ContainerStatus],
    metrics: &[CgroupMetrics],
    now: Timestamp,
) -> String {
    let mut cgroups = Vec::new();
    let mut cpus = Vec::new();
    let mut limits = Vec::new();
    let mut starts = Vec::new();
    let mut disks = Vec::new();
    let mut received = Vec::new();
    let mut transmitted = Vec::new();

    for cgroup in metrics {
        let container = containers.iter().find(|status| status.id.0 == cgroup.id);
        let Some(labels) = labels(cgroup, container, sandboxes) else {
            continue;
        };
        cpus.push((labels.with("cpu", "total"), cgroup));
        if let Some(limit) = &cgroup.cpu_limit {
            limits.push((labels.clone(), limit));
        }
        for (device, disk) in &cgroup.disks {
            disks.push((labels.with("device", device), disk));
        }
        for (name, interface) in &cgroup.interfaces {
            received.push((labels.with("interface", name), &interface.received));
            transmitted.push((labels.with("interface", name), &interface.transmitted));
        }
        if let Some(ContainerState::Running { started_at }) = container.map(|status| &status.state)
        {
            starts.push((labels.clone(), started_at));
        }
        cgroups.push((labels, cgroup));
    }
    let seen: Vec<_> = cgroups
        .iter()
        .map(|(labels, _)| (labels.clone(), &now))
        .collect();

    let mut out = Snapshot::default();
    add_families(&mut out, "container", CGROUP, &cgroups);
    add_families(&mut out, "container", CPU_LIMIT, &limits);
    add_families(&mut out, "container", START, &starts);
    add_families(&mut out, "container", LAST_SEEN, &seen);
    add_families(&mut out, "container_cpu", CPU, &cpus);
    add_families(&mut out, "container_fs", DISK, &disks);
    add_families(&mut out, "container_network_receive", TRAFFIC, &received);
    add_families(
        &mut out,
        "container_network_transmit",
        TRAFFIC,
        &transmitted,
    );
    add_families(
        &mut out,
        "machine",
        MACHINE,
        &[(Labels::new([("boot_id", &machine.info.boot_id)]), machine)],
    );
    out.text()
}

/// Returns the labels for the cgroup of a container, a pod or the node, or `None` if its pod is
/// unknown.
fn labels(
    cgroup: &CgroupMetrics,
    container: Option<&ContainerStatus>,
    sandboxes: &[SandboxStatus],
) -> Option<Labels> {
    let sandbox_id = match container {
        Some(status) => &status.sandbox.0,
        None => &cgroup.id,
    };
    let [id, namespace, pod] = match sandboxes.iter().find(|sandbox| sandbox.id.0 == *sandbox_id) {
        Some(sandbox) => [&*cgroup.cgroup, &sandbox.pod_namespace, &sandbox.pod_name],
        None if cgroup.id.is_empty() => ["/", "", ""],
        None => return None,
    };
    let [container, image, name] = match container {
        Some(status) => [status.name.as_str(), &status.image, &status.id.0],
        None => ["", "", ""],
    };

    Some(Labels::new([
        ("container", container),
        ("id", id),
        ("image", image),
        ("name", name),
        ("namespace", namespace),
        ("pod", pod),
    ]))
}

fn add_families<T>(
    out: &mut Snapshot,
    prefix: &str,
    families: &[Metric<T>],
    series: &[(Labels, &T)],
) {
    for (name, help, value) in families {
        let series = series
            .iter()
            .map(|(labels, source)| (labels.clone(), value(source)));
        out.add(&format!("{prefix}_{name}"), help, series);
    }
}

#[cfg(test)]
mod tests {
    use cri::{ContainerId, SandboxId};

    use super::*;

    #[test]
    fn labels_distinguish_node_pod_and_container() {
        let now = Timestamp::UNIX_EPOCH;
        let sandbox = SandboxStatus {
            id: SandboxId("s".into()),
            pod_uid: "u".into(),
            pod_name: "p".into(),
            pod_namespace: "d".into(),
            attempt: 0,
            ready: true,
            created_at: now,
            ips: vec![],
            labels: [].into(),
        };
        let container = ContainerStatus {
            id: ContainerId("c".into()),
            sandbox: sandbox.id.clone(),
            name: "web".into(),
            attempt: 0,
            image: "x:1".into(),
            image_id: String::new(),
            state: ContainerState::Running { started_at: now },
            log_path: "".into(),
            labels: [].into(),
        };
        let metrics = ["", "s", "c", "unknown"].map(|id| CgroupMetrics {
            id: id.into(),
            cgroup: format!("/pods/{id}"),
            memory_rss: 7,
            ..CgroupMetrics::default()
        });
        let text = render(
            &MachineInfo::default(),
            &[sandbox],
            &[container],
            &metrics,
            now,
        );
        let series: Vec<_> = text
            .lines()
            .filter_map(|line| line.strip_prefix("container_memory_rss"))
            .collect();
        let expected = [
            r#"{container="",id="/",image="",name="",namespace="",pod=""} 7"#,
            r#"{container="",id="/pods/s",image="",name="",namespace="d",pod="p"} 7"#,
            r#"{container="web",id="/pods/c",image="x:1",name="c",namespace="d",pod="p"} 7"#,
        ];
        assert_eq!(series, expected);
        assert!(
            text.contains("# TYPE container_cpu_usage_seconds_total counter\n"),
            "{text}"
        );
    }
}
