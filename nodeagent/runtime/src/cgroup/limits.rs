//! CPU, memory and process limits of a cgroup.

use std::fs;
use std::io;
use std::path::Path;

use cri::CgroupResources;
use cri::MIN_CPU_SHARES;

use super::{CgroupError, CgroupManager, CgroupVersion, tree};

const CPU_REQUEST: &str = "CPU request";
const CPU_LIMIT: &str = "CPU limit";
const MEMORY_LIMIT: &str = "memory limit";
const PROCESS_LIMIT: &str = "process limit";

/// Largest value of `cpu.shares` that the kernel accepts.
const MAX_CPU_SHARES: u64 = 262_144;
const DEFAULT_PERIOD_US: u64 = 100_000;

/// File of a cgroup and its new value.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Setting {
    /// Name of the limit, for error messages.
    limit: &'static str,
    controller: &'static str,
    file: &'static str,
    value: String,
    /// Whether the setting limits nothing, so that the controller may be missing.
    is_default: bool,
}

impl CgroupManager {
    /// Sets the limits of a cgroup. A limit that `resources` leaves unset is removed.
    ///
    /// # Errors
    /// If the host lacks the controller for a limit, the kernel rejects it, or a new memory limit
    /// is below the current usage.
    pub fn set_limits(&self, path: &str, resources: &CgroupResources) -> Result<(), CgroupError> {
        for setting in settings(matches!(self.version, CgroupVersion::V2(_)), resources) {
            self.apply(path, &setting)?;
        }

        let bytes = resources.memory_limit_bytes.filter(|bytes| *bytes >= 0);
        let dir = self.dir_of("memory", path);
        let dir_with_file = |file: &str| dir.as_ref().filter(|dir| dir.join(file).exists());
        match (&self.version, bytes) {
            (CgroupVersion::V1(_), _) if let Some(dir) = dir_with_file("memory.limit_in_bytes") => {
                set_memory_v1(dir, bytes)
            }
            (CgroupVersion::V2(_), _) if let Some(dir) = dir_with_file("memory.max") => {
                set_memory_v2(dir, bytes)
            }
            (_, None) => Ok(()),
            (_, Some(_)) => Err(CgroupError::MissingController {
                limit: MEMORY_LIMIT,
                controller: "memory",
            }),
        }
    }

    /// Sets only the relative CPU weight of a cgroup, in CPU shares. Does nothing without a CPU
    /// controller, because the weight limits nothing.
    ///
    /// # Errors
    /// If the kernel rejects the weight.
    pub fn set_cpu_shares(&self, path: &str, shares: u64) -> Result<(), CgroupError> {
        let is_v2 = matches!(self.version, CgroupVersion::V2(_));
        self.apply(
            path,
            &Setting {
                is_default: true,
                ..cpu_shares(is_v2, shares)
            },
        )
    }

    /// Removes the CPU limit of a cgroup without processes. Cgroup v1 rejects a limit below the
    /// limit of any child.
    ///
    /// # Errors
    /// If the kernel rejects the change.
    pub fn remove_cpu_limit(&self, path: &str) -> Result<(), CgroupError> {
        let unlimited = settings(
            matches!(self.version, CgroupVersion::V2(_)),
            &CgroupResources::default(),
        );
        for setting in &unlimited {
            if setting.limit == CPU_LIMIT {
                self.apply(path, setting)?;
            }
        }
        Ok(())
    }

    /// Makes the OOM killer kill all processes of a container together, like the kubelet. Only
    /// cgroup v2 can do that.
    pub(crate) fn kill_together(&self, path: &str) {
        if let (CgroupVersion::V2(_), Some(dir)) = (&self.version, self.dir_of("memory", path)) {
            // Fails only without a memory controller.
            let _ = tree::write(&dir.join("memory.oom.group"), "1");
        }
    }

    fn apply(&self, path: &str, setting: &Setting) -> Result<(), CgroupError> {
        let Setting {
            limit,
            controller,
            file,
            ref value,
            is_default,
        } = *setting;
        match self.write_file(controller, path, file, value) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(rejected(limit, value, error))
            }
            Err(_) if !is_default => Err(CgroupError::MissingController { limit, controller }),
            _ => Ok(()),
        }
    }
}

fn rejected(limit: &'static str, value: &str, source: io::Error) -> CgroupError {
    CgroupError::Limit {
        limit,
        value: value.to_owned(),
        source,
    }
}

/// Returns the CPU and process limits. The memory limit needs several steps (see
/// [`CgroupManager::set_limits`]).
fn settings(is_v2: bool, resources: &CgroupResources) -> Vec<Setting> {
    let mut settings = Vec::new();
    if let Some(shares) = resources.cpu_shares {
        settings.push(cpu_shares(is_v2, shares));
    }
    let mut set = |limit, controller, file, value: String, is_default| {
        settings.push(Setting {
            limit,
            controller,
            file,
            value,
            is_default,
        });
    };

    let quota = resources.cpu_quota_us.filter(|quota| *quota > 0);
    let period = resources.cpu_period_us.unwrap_or(DEFAULT_PERIOD_US);
    let or_max = |value: Option<i64>| value.map_or("max".to_owned(), |value| value.to_string());
    if is_v2 {
        set(
            CPU_LIMIT,
            "cpu",
            "cpu.max",
            format!("{} {period}", or_max(quota)),
            quota.is_none(),
        );
    } else {
        set(
            CPU_LIMIT,
            "cpu",
            "cpu.cfs_period_us",
            period.to_string(),
            quota.is_none(),
        );
        set(
            CPU_LIMIT,
            "cpu",
            "cpu.cfs_quota_us",
            quota.unwrap_or(-1).to_string(),
            quota.is_none(),
        );
    }

    let processes = resources.pids_limit.filter(|limit| *limit > 0);
    set(
        PROCESS_LIMIT,
        "pids",
        "pids.max",
        or_max(processes),
        processes.is_none(),
    );
    settings
}

fn cpu_shares(is_v2: bool, shares: u64) -> Setting {
    let shares = shares.clamp(2, MAX_CPU_SHARES);
    let (file, value) = if is_v2 {
        ("cpu.weight", shares_to_weight(shares))
    } else {
        ("cpu.shares", shares)
    };
    Setting {
        limit: CPU_REQUEST,
        controller: "cpu",
        file,
        value: value.to_string(),
        is_default: shares <= MIN_CPU_SHARES,
    }
}

/// Converts `cpu.shares` of v1 (2..=262144) to `cpu.weight` of v2 (1..=10000). Like in runc, the
/// curve leads through the minimum, the default (1024 shares, weight 100) and the maximum.
fn shares_to_weight(shares: u64) -> u64 {
    match shares {
        0..=2 => 1,
        3..MAX_CPU_SHARES => {
            let log = (shares as f64).log2();
            let exponent = (log * log + 125.0 * log) / 612.0 - 7.0 / 34.0;
            10f64.powf(exponent).ceil() as u64
        }
        _ => 10_000,
    }
}

/// Returns the number in a file, or `u64::MAX` if the file is unreadable or contains no number.
fn read_number(file: &Path) -> u64 {
    fs::read_to_string(file)
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(u64::MAX)
}

/// Sets memory.limit_in_bytes, and the same limit for memory and swap together, so that the cgroup
/// cannot swap.
fn set_memory_v1(dir: &Path, bytes: Option<i64>) -> Result<(), CgroupError> {
    let value = bytes.unwrap_or(-1).to_string();
    let memory = "memory.limit_in_bytes";
    let with_swap = "memory.memsw.limit_in_bytes";
    let current = read_number(&dir.join(memory));
    let shrinks = bytes.is_some_and(|bytes| bytes.unsigned_abs() < current);

    // The memory limit must never exceed the combined limit, not even between the two writes.
    let files = if shrinks {
        [memory, with_swap]
    } else {
        [with_swap, memory]
    };
    for file in files {
        match tree::write(&dir.join(file), &value) {
            // Without swap accounting, the kernel has no limit for swap.
            Err(error) if file == with_swap && error.kind() == io::ErrorKind::NotFound => {}
            // The kernel could not reclaim enough memory.
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                let usage = read_number(&dir.join("memory.usage_in_bytes"));
                return Err(CgroupError::MemoryInUse {
                    limit: bytes.unwrap_or(-1),
                    usage,
                });
            }
            outcome => outcome.map_err(|error| rejected(MEMORY_LIMIT, &value, error))?,
        }
    }
    Ok(())
}

/// Sets memory.max, and forbids swapping if there is a limit.
fn set_memory_v2(dir: &Path, bytes: Option<i64>) -> Result<(), CgroupError> {
    let value = bytes.map_or("max".to_owned(), |bytes| bytes.to_string());
    let set = |file: &str, value: &str| {
        tree::write(&dir.join(file), value).map_err(|error| rejected(MEMORY_LIMIT, value, error))
    };

    let usage = || read_number(&dir.join("memory.current"));
    let Some(limit) = bytes.filter(|bytes| bytes.unsigned_abs() < usage()) else {
        set("memory.max", &value)?;
        return set_swap(dir, bytes);
    };

    // The kernel would kill processes until the usage is below the new `memory.max`. `memory.high`
    // only makes it reclaim memory, and slows the processes down meanwhile.
    set("memory.high", &value)?;
    let usage = usage();
    let outcome = if usage > limit.unsigned_abs() {
        Err(CgroupError::MemoryInUse { limit, usage })
    } else {
        set("memory.max", &value).and_then(|()| set_swap(dir, bytes))
    };
    set("memory.high", "max")?;
    outcome
}

fn set_swap(dir: &Path, limit: Option<i64>) -> Result<(), CgroupError> {
    let value = if limit.is_some() { "0" } else { "max" };
    // The file is missing if the kernel does not support swap.
    atomic_file::ignore_not_found(tree::write(&dir.join("memory.swap.max"), value))
        .map_err(|error| rejected(MEMORY_LIMIT, value, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_shares_convert_to_weight() {
        // The values of runc's own test.
        for (shares, expected) in [
            (1, 1),
            (2, 1),
            (3, 2),
            (1024, 100),
            (262_143, 10_000),
            (262_144, 10_000),
        ] {
            assert_eq!(shares_to_weight(shares), expected, "{shares}");
        }
    }

    #[test]
    fn each_version_has_its_own_files() {
        let check = |is_v2: bool, resources: &CgroupResources, expected: &[&str]| {
            let found: Vec<String> = settings(is_v2, resources)
                .iter()
                .map(|it| {
                    format!(
                        "{}={}{}",
                        it.file,
                        it.value,
                        if it.is_default { "?" } else { "" }
                    )
                })
                .collect();
            assert_eq!(found, expected);
        };
        let limited = CgroupResources {
            cpu_shares: Some(512),
            cpu_quota_us: Some(50_000),
            cpu_period_us: Some(100_000),
            pids_limit: Some(10),
            ..CgroupResources::default()
        };
        let files = [
            "cpu.shares=512",
            "cpu.cfs_period_us=100000",
            "cpu.cfs_quota_us=50000",
            "pids.max=10",
        ];
        check(false, &limited, &files);
        check(
            true,
            &limited,
            &["cpu.weight=59", "cpu.max=50000 100000", "pids.max=10"],
        );
        // A missing controller matters only to a pod that needs it.
        let best_effort = CgroupResources {
            cpu_shares: Some(2),
            ..CgroupResources::default()
        };
        check(
            true,
            &best_effort,
            &["cpu.weight=1?", "cpu.max=max 100000?", "pids.max=max?"],
        );
    }
}
