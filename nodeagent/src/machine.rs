//! Detects the capacity and the free resources of the host.

use std::collections::BTreeMap;
use std::path::Path;

use cri::NodeLimits;
use k8s_openapi::api::core::v1::NodeSystemInfo;
use nodeagent_core::eviction::{self, Observation, Signal};
use nodeagent_core::node_status::MachineInfo;

use crate::config::KubeletConfig;

/// Reads a file that describes the host. Not every host has each file, so an error gives an empty
/// text.
fn read_trimmed(path: &str) -> String {
    std::fs::read_to_string(path)
        .inspect_err(|error| tracing::debug!(path, %error, "cannot read a property of the host"))
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// Sets the capacity in a configuration that has none, if the node may use only a part of the host.
pub(crate) fn apply_limits(config: &mut KubeletConfig, limits: &NodeLimits) {
    config.cpu_milli = config.cpu_milli.or(limits.cpu_milli);

    if config.memory_bytes.is_none()
        && let Some(limit) = limits.memory_bytes
    {
        // With lxcfs, /proc/meminfo also shows limits of cgroups that are not visible.
        let total = meminfo("MemTotal:").unwrap_or(limit);
        config.memory_bytes = Some(total.min(limit));
    }
}

/// Detects CPU, memory, disk and operating system of the host.
pub(crate) fn machine_info(config: &KubeletConfig, runtime_version: &str) -> MachineInfo {
    let cores = std::thread::available_parallelism()
        .inspect_err(|error| tracing::warn!(%error, "cannot count the CPUs; assuming one"))
        .map_or(1, std::num::NonZero::get);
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
    let kernel_version = match nix::sys::utsname::uname() {
        Ok(uname) => uname.release().to_string_lossy().into_owned(),
        Err(error) => {
            tracing::warn!(%error, "cannot read the kernel version; reporting none");
            String::new()
        }
    };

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
            kernel_version,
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

/// Returns a field of `/proc/meminfo` in bytes.
fn meminfo(field: &str) -> Option<i64> {
    let text = read_trimmed("/proc/meminfo");
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    line.trim()
        .trim_end_matches("kB")
        .trim()
        .parse::<i64>()
        .ok()
        .map(|kib| kib * 1024)
}

/// Observes the resources that can run out. Leaves out those that cannot be read. `cgroup_headroom`
/// is the memory in bytes that is left below the limits of the node and its pods.
pub(crate) fn observe(
    config: &KubeletConfig,
    cgroup_headroom: Option<u64>,
) -> BTreeMap<Signal, Observation> {
    let observed = [
        (
            Signal::MemoryAvailable,
            memory(config, cgroup_headroom, usable_swap()),
        ),
        (Signal::NodeFsAvailable, disk(&config.data_dir)),
        (Signal::NodeFsInodesFree, inodes(&config.data_dir)),
        (Signal::PidAvailable, process_ids()),
    ];
    observed
        .into_iter()
        .filter_map(|(signal, observation)| Some((signal, observation?)))
        .collect()
}

/// Returns the bytes of the host's swap that count as available memory.
fn usable_swap() -> u64 {
    match meminfo("SwapFree:") {
        None | Some(0) => 0,
        Some(free) => {
            eviction::usable_swap(free.unsigned_abs(), &read_trimmed("/proc/pressure/memory"))
        }
    }
}

/// Observes the memory. `swap` bytes add to the host's memory, but not to `cgroup_headroom`,
/// because pods below a limit cannot swap.
pub(crate) fn memory(
    config: &KubeletConfig,
    cgroup_headroom: Option<u64>,
    swap: u64,
) -> Option<Observation> {
    let capacity = config.memory_bytes.or_else(|| meminfo("MemTotal:"))?;
    let available_on_host = meminfo("MemAvailable:")?.unsigned_abs() + swap;
    Some(Observation {
        capacity: capacity.unsigned_abs(),
        available: available_on_host.min(cgroup_headroom.unwrap_or(u64::MAX)),
    })
}

fn inodes(dir: &Path) -> Option<Observation> {
    let stats = file_system_stats(dir)?;
    // Btrfs has no fixed number of inodes, and reports 0.
    if stats.files() == 0 {
        return None;
    }
    Some(Observation {
        capacity: stats.files(),
        available: stats.files_available(),
    })
}

fn file_system_stats(dir: &Path) -> Option<nix::sys::statvfs::Statvfs> {
    match nix::sys::statvfs::statvfs(dir) {
        Ok(stats) => Some(stats),
        // The log archive, for example, does not exist before the first pod.
        Err(nix::errno::Errno::ENOENT) => None,
        Err(error) => {
            tracing::warn!(?dir, %error, "cannot measure a disk; its usage is not checked");
            None
        }
    }
}

fn process_ids() -> Option<Observation> {
    let limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"].map(read_trimmed);
    let capacity: u64 = limits.iter().filter_map(|limit| limit.parse().ok()).min()?;

    // The fourth field is `RUNNABLE/ALL`.
    let load = read_trimmed("/proc/loadavg");
    let (_runnable, threads) = load.split_whitespace().nth(3)?.split_once('/')?;
    let used = threads.parse().ok()?;
    Some(Observation {
        capacity,
        available: capacity.saturating_sub(used),
    })
}

/// Returns capacity and free space of the file system with a directory, in bytes. `None` if
/// unknown.
pub(crate) fn disk(dir: &Path) -> Option<Observation> {
    let stats = file_system_stats(dir)?;
    let bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
    Some(Observation {
        capacity: bytes(stats.blocks()),
        available: bytes(stats.blocks_available()),
    })
}
