//! Detects the capacity and the free resources of the host.

use std::collections::BTreeMap;
use std::path::Path;

use cri::NodeLimits;
use k8s_openapi::api::core::v1::NodeSystemInfo;
use nodeagent_core::eviction::{Observation, Signal};
use nodeagent_core::node_status::MachineInfo;

use crate::config::KubeletConfig;

fn read_trimmed(path: &str) -> String {
    std::fs::read_to_string(path)
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// Sets the capacity in a configuration that has none, if the node may use only a part of the host.
pub(crate) fn apply_limits(config: &mut KubeletConfig, limits: &NodeLimits) {
    config.cpu_milli = config.cpu_milli.or(limits.cpu_milli);
    // With lxcfs, /proc/meminfo also shows limits of cgroups that are not visible.
    let memory = limits
        .memory_bytes
        .map(|limit| meminfo("MemTotal:").map_or(limit, |total| total.min(limit)));
    config.memory_bytes = config.memory_bytes.or(memory);
}

/// Detects CPU, memory, disk and operating system of the host.
pub(crate) fn machine_info(config: &KubeletConfig, runtime_version: &str) -> MachineInfo {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let memory = config
        .memory_bytes
        .or_else(|| meminfo("MemTotal:"))
        .unwrap_or(0);
    let threshold = config
        .eviction
        .hard
        .amount(Signal::MemoryAvailable, memory.unsigned_abs());
    let bytes = disk(&config.data_dir).map_or(0, |disk| disk.capacity);
    let release = read_trimmed("/etc/os-release");
    let name = release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let uname = nix::sys::utsname::uname().ok();
    let kernel = uname
        .as_ref()
        .map(|it| it.release().to_string_lossy().into_owned());
    MachineInfo {
        name: config.node_name.clone(),
        cpu_milli: config
            .cpu_milli
            .unwrap_or_else(|| i64::try_from(cores).unwrap_or(1) * 1000),
        memory_bytes: memory,
        disk_bytes: i64::try_from(bytes).unwrap_or(i64::MAX),
        max_pods: config.max_pods,
        reserved_cpu_milli: config.reserved.cpu_milli,
        reserved_memory_bytes: config
            .reserved
            .memory_bytes
            .saturating_add_unsigned(threshold),
        reserved_disk_bytes: config.reserved.disk_bytes,
        addresses: [&config.addresses[..], &config.further_addresses].concat(),
        external_addresses: config.external_addresses.clone(),
        port: config.port,
        info: NodeSystemInfo {
            architecture: api::component::platform::go_arch(std::env::consts::ARCH).to_owned(),
            boot_id: read_trimmed("/proc/sys/kernel/random/boot_id"),
            container_runtime_version: runtime_version.to_owned(),
            kernel_version: kernel.unwrap_or_default(),
            kube_proxy_version: String::new(),
            kubelet_version: format!("v1.37.0+orlop.{}", env!("CARGO_PKG_VERSION")),
            machine_id: read_trimmed("/etc/machine-id"),
            operating_system: "linux".to_owned(),
            os_image: name.unwrap_or("Linux").trim_matches('"').to_owned(),
            system_uuid: read_trimmed("/sys/class/dmi/id/product_uuid"),
            ..NodeSystemInfo::default()
        },
    }
}

fn meminfo(field: &str) -> Option<i64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    line.trim()
        .trim_end_matches("kB")
        .trim()
        .parse::<i64>()
        .ok()
        .map(|kib| kib * 1024)
}

/// Observes the resources that can run out. Leaves out those that cannot be read. `below_limits` is the memory in
/// bytes that is left below the limits of the node and its pods.
pub(crate) fn observe(
    config: &KubeletConfig,
    below_limits: Option<u64>,
) -> BTreeMap<Signal, Observation> {
    let memory = || {
        let capacity = config
            .memory_bytes
            .or_else(|| meminfo("MemTotal:"))?
            .unsigned_abs();
        let available = meminfo("MemAvailable:")?
            .unsigned_abs()
            .min(below_limits.unwrap_or(u64::MAX));
        Some(Observation {
            capacity,
            available,
        })
    };
    // Btrfs has no fixed number of inodes, and reports 0.
    let inodes = nix::sys::statvfs::statvfs(&config.data_dir)
        .ok()
        .filter(|found| found.files() > 0);
    let observed = [
        (Signal::MemoryAvailable, memory()),
        (Signal::NodeFsAvailable, disk(&config.data_dir)),
        (
            Signal::NodeFsInodesFree,
            inodes.map(|it| Observation {
                capacity: it.files(),
                available: it.files_available(),
            }),
        ),
        (Signal::PidAvailable, process_ids()),
    ];
    observed
        .into_iter()
        .filter_map(|(signal, observation)| Some((signal, observation?)))
        .collect()
}

fn process_ids() -> Option<Observation> {
    let limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"].map(read_trimmed);
    let capacity: u64 = limits.iter().filter_map(|limit| limit.parse().ok()).min()?;
    // The fourth field is `RUNNABLE/ALL`.
    let used = read_trimmed("/proc/loadavg")
        .split_whitespace()
        .nth(3)?
        .split_once('/')?
        .1
        .parse()
        .ok()?;
    Some(Observation {
        capacity,
        available: capacity.saturating_sub(used),
    })
}

/// Returns capacity and free space of the file system with a directory, in bytes. `None` if unknown.
pub(crate) fn disk(dir: &Path) -> Option<Observation> {
    let found = nix::sys::statvfs::statvfs(dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    Some(Observation {
        capacity: bytes(found.blocks()),
        available: bytes(found.blocks_available()),
    })
}
