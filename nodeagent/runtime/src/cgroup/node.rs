//! The part of the host that is a node: its limits, and its usage including processes outside of
//! pods (ADR 032).
//!
//! A node is the whole host, unless the agent's cgroup or the node's cgroup has a limit, or the
//! agent may use only some CPUs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use cri::NodeStats;
use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;
use parking_lot::Mutex;

use super::{CgroupManager, CgroupVersion, field, number};

/// Unit of CPU times in `/proc` (`USER_HZ`), in milliseconds.
const TICK_MILLIS: u64 = 10;

/// Limits of a node, and the sources of its usage.
#[derive(Debug)]
pub struct NodeResources {
    cgroups: CgroupManager,
    cpu_millis: u64,
    cpu: CpuSource,
    /// Memory limit in bytes, and the cgroups that share it.
    memory_limit: Option<(u64, Vec<String>)>,
    /// Cgroups whose memory adds up to the node's usage.
    memory: Vec<String>,
}

#[derive(Debug)]
enum CpuSource {
    Cgroups(Vec<String>),
    /// All work on these CPUs.
    Cpus(BTreeSet<usize>),
    /// The processes in `limited`, and the cgroup `root`. On cgroup v1, a cgroup with a quota has
    /// no CPU time of its own if the controller `cpuacct` is in another hierarchy.
    Processes {
        limited: String,
        root: String,
        times: Mutex<ProcessTimes>,
    },
}

/// CPU time of a changing set of processes, in ticks.
#[derive(Debug, Default)]
struct ProcessTimes {
    by_pid: BTreeMap<String, u64>,
    total: u64,
}

/// Properties of the host and of the agent's process.
struct HostFacts {
    /// Content of `/proc/self/cgroup`.
    own_cgroups: String,
    allowed_cpus: BTreeSet<usize>,
    online_cpus: usize,
    memory_bytes: u64,
}

// === impl NodeResources ===

impl NodeResources {
    /// Finds the limits of the node whose cgroup is `root`. A node that shares its host with others
    /// (`orlop up`) counts only the usage of that cgroup.
    pub fn detect(cgroups: &CgroupManager, root: &str, shares_host: bool) -> NodeResources {
        let online = busy_ticks(&fs::read_to_string("/proc/stat").unwrap_or_default());
        let allowed_cpus = match sched_getaffinity(Pid::from_raw(0)) {
            Ok(set) => (0..CpuSet::count())
                .filter(|cpu| set.is_set(*cpu).unwrap_or(false))
                .collect(),
            Err(error) => {
                tracing::warn!(%error, "cannot read the CPU affinity; counting all online CPUs");
                online.keys().copied().collect()
            }
        };

        let host = HostFacts {
            own_cgroups: fs::read_to_string("/proc/self/cgroup").unwrap_or_default(),
            allowed_cpus,
            online_cpus: online.len(),
            memory_bytes: nix::sys::sysinfo::sysinfo().map_or(0, |info| info.ram_total()),
        };
        Self::of_host(cgroups, &host, root, shares_host)
    }

    fn of_host(
        cgroups: &CgroupManager,
        host: &HostFacts,
        root: &str,
        shares_host: bool,
    ) -> NodeResources {
        let agent_cgroup = |controller: &str| cgroups.own_path(&host.own_cgroups, controller);
        let with_root = |path: &str| {
            let mut paths = vec![path.to_owned()];
            if !Path::new(root).starts_with(path) {
                paths.push(root.to_owned());
            }
            paths
        };

        // A CPU quota counts only if the allowed CPUs can use it up.
        let affinity_millis = 1000 * host.allowed_cpus.len().max(1) as u64;
        let quota = lowest_limit([agent_cgroup("cpu"), root], |path| {
            cgroups.cpu_quota_millis(path)
        });
        let quota = quota.filter(|(millis, _)| *millis <= affinity_millis);
        let is_accounted = |path: &str| {
            [agent_cgroup("cpuacct"), root]
                .iter()
                .any(|cgroup| Path::new(cgroup).starts_with(path))
        };
        let cpu = match quota {
            _ if shares_host => CpuSource::Cgroups(vec![root.to_owned()]),
            Some((_, path)) if is_accounted(path) => CpuSource::Cgroups(with_root(path)),
            Some((_, path)) => CpuSource::Processes {
                limited: path.to_owned(),
                root: root.to_owned(),
                times: Mutex::default(),
            },
            // Before Linux 5.8, the root of cgroup v2 has no CPU time.
            None if host.allowed_cpus.len() < host.online_cpus
                || cgroups.cpu_time("/").is_zero() =>
            {
                CpuSource::Cpus(host.allowed_cpus.clone())
            }
            None => CpuSource::Cgroups(with_root("/")),
        };

        // Likewise, a memory limit counts only if it is below the host's memory.
        let limit = lowest_limit([agent_cgroup("memory"), root], |path| {
            cgroups.memory_limit(path)
        });
        let limit = limit.filter(|(bytes, _)| *bytes < host.memory_bytes);
        let memory_cgroup = if shares_host {
            root
        } else {
            limit.map_or("/", |(_, path)| path)
        };

        NodeResources {
            cgroups: cgroups.clone(),
            cpu_millis: quota.map_or(affinity_millis, |(millis, _)| millis),
            cpu,
            memory_limit: limit.map(|(bytes, path)| (bytes, with_root(path))),
            memory: with_root(memory_cgroup),
        }
    }

    /// Returns the CPU that the node may use, in millicores.
    pub fn cpu_millis(&self) -> u64 {
        self.cpu_millis
    }

    /// Returns the memory that the node may use, in bytes, or `None` if it may use all memory of
    /// the host.
    pub fn memory_limit(&self) -> Option<u64> {
        self.memory_limit.as_ref().map(|(bytes, _)| *bytes)
    }

    /// Returns the bytes that are left of [`Self::memory_limit`].
    pub fn available_memory(&self) -> Option<u64> {
        self.memory_limit
            .as_ref()
            .map(|(bytes, paths)| bytes.saturating_sub(self.working_set(paths)))
    }

    /// Returns the usage of the node.
    pub fn usage(&self) -> NodeStats {
        let ticks_to_duration =
            |ticks: u64| Duration::from_millis(ticks.saturating_mul(TICK_MILLIS));
        let cpu_usage = match &self.cpu {
            CpuSource::Cgroups(paths) => paths.iter().map(|path| self.cgroups.cpu_time(path)).sum(),
            CpuSource::Cpus(cpus) => {
                let busy = busy_ticks(&fs::read_to_string("/proc/stat").unwrap_or_default());
                ticks_to_duration(cpus.iter().filter_map(|cpu| busy.get(cpu)).sum())
            }
            CpuSource::Processes {
                limited,
                root,
                times,
            } => {
                let mut times = times.lock();
                let mut current = BTreeMap::new();
                if let Some(dir) = self.cgroups.dir_of("cpu", limited) {
                    read_process_ticks(&dir, &mut current);
                }
                ticks_to_duration(times.update(current)) + self.cgroups.cpu_time(root)
            }
        };

        let mut stats = NodeStats {
            cpu_usage,
            ..NodeStats::default()
        };
        for path in &self.memory {
            let memory = self.cgroups.memory_usage(path);
            stats.memory_working_set_bytes += memory.working_set;
            stats.memory_usage_bytes += memory.total;
            stats.memory_rss_bytes += memory.rss;
        }
        stats
    }

    fn working_set(&self, paths: &[String]) -> u64 {
        paths
            .iter()
            .map(|path| self.cgroups.working_set(path))
            .sum()
    }
}

/// Returns the lowest limit of some cgroups and their ancestors, with the outermost cgroup that has
/// it.
fn lowest_limit(paths: [&str; 2], limit: impl Fn(&str) -> Option<u64>) -> Option<(u64, &str)> {
    let ancestors = paths
        .into_iter()
        .flat_map(|path| Path::new(path).ancestors())
        .filter_map(Path::to_str);
    ancestors
        .filter_map(|path| Some((limit(path)?, path)))
        .min_by_key(|(limit, path)| (*limit, path.len()))
}

/// Returns the time for which each CPU was busy, given the content of `/proc/stat`.
fn busy_ticks(stat: &str) -> BTreeMap<usize, u64> {
    let parse = |line: &str| {
        let (cpu, times) = line.strip_prefix("cpu")?.split_once(' ')?;
        let times: Vec<u64> = times.split_whitespace().map(number).collect();
        let &[user, nice, system, _idle, _iowait, irq, softirq] = times.first_chunk()?;
        Some((cpu.parse().ok()?, user + nice + system + irq + softirq))
    };
    stat.lines().filter_map(parse).collect()
}

/// Adds the CPU time of each process in a cgroup and its children.
fn read_process_ticks(dir: &Path, ticks: &mut BTreeMap<String, u64>) {
    let pids = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    for pid in pids.lines() {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // `utime` and `stime` are the 12th and 13th field after the name, which may contain any
        // character.
        if let Some((_, fields)) = stat.rsplit_once(')') {
            ticks.insert(
                pid.to_owned(),
                fields.split_whitespace().skip(11).take(2).map(number).sum(),
            );
        }
    }

    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            read_process_ticks(&entry.path(), ticks);
        }
    }
}

// === impl ProcessTimes ===

impl ProcessTimes {
    /// Adds the time that processes have used since the previous call, and returns the total.
    fn update(&mut self, current: BTreeMap<String, u64>) -> u64 {
        for (pid, ticks) in &current {
            if let Some(previous_ticks) = self.by_pid.get(pid) {
                self.total += ticks.saturating_sub(*previous_ticks);
            }
        }
        self.by_pid = current;
        self.total
    }
}

// === impl CgroupManager ===

impl CgroupManager {
    /// Returns the cgroup of a process for a controller, given its `/proc/PID/cgroup`.
    fn own_path<'a>(&self, table: &'a str, controller: &str) -> &'a str {
        let wanted = if matches!(self.version, CgroupVersion::V2(_)) {
            ""
        } else {
            controller
        };

        // Each line has the form `ID:CONTROLLERS:PATH`.
        for line in table.lines() {
            if let Some((_id, fields)) = line.split_once(':')
                && let Some((controllers, path)) = fields.split_once(':')
                && controllers.split(',').any(|name| name == wanted)
            {
                // A cgroup outside of the cgroup namespace has a path that begins with `/..`.
                return if path.starts_with("/..") { "/" } else { path };
            }
        }
        "/"
    }

    /// Returns the CPU quota of a cgroup in millicores, if it has one.
    fn cpu_quota_millis(&self, path: &str) -> Option<u64> {
        let read = |file: &str| self.read_file("cpu", path, file);
        let text = match self.version {
            CgroupVersion::V1(_) => read("cpu.cfs_quota_us") + &read("cpu.cfs_period_us"),
            CgroupVersion::V2(_) => read("cpu.max"),
        };

        // Without a limit, the quota is `-1` or `max`, and does not parse.
        let mut fields = text.split_whitespace();
        let quota_us: u64 = fields.next()?.parse().ok()?;
        let period_us: u64 = fields.next()?.parse().ok()?;
        quota_us.saturating_mul(1000).checked_div(period_us)
    }

    /// Returns the memory limit of a cgroup in bytes. On cgroup v1, it includes the limits of
    /// ancestors that are not visible, and is huge if there is none.
    fn memory_limit(&self, path: &str) -> Option<u64> {
        let read = |file: &str| self.read_file("memory", path, file);
        let bytes = match self.version {
            CgroupVersion::V1(_) => field(&read("memory.stat"), "hierarchical_memory_limit"),
            CgroupVersion::V2(_) => number(&read("memory.max")),
        };
        (bytes > 0).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Hierarchy;
    use super::*;

    /// Checks the node `/orlop/n` on a host with 4 CPUs and 1000 bytes of memory. `files` are its
    /// cgroup files; with a line for the controller `cpu` in `own_cgroups`, each controller has a
    /// hierarchy of its own.
    #[track_caller]
    fn check(
        own_cgroups: &str,
        cpus: usize,
        shares_host: bool,
        files: &[(&str, &str)],
        expected: &str,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let roots = [
            ("cpu.stat", "usage_usec 1\n"),
            ("cpuacct/cpuacct.usage", "1\n"),
        ];
        for (name, content) in roots.iter().chain(files) {
            let file = dir.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, content).unwrap();
        }
        let hierarchy = |name: &str| Hierarchy {
            controllers: vec![name.to_owned()],
            mount_point: dir.path().join(name),
        };
        let version = if own_cgroups.contains(":cpu:") {
            CgroupVersion::V1(["cpu", "cpuacct", "memory"].map(hierarchy).into())
        } else {
            CgroupVersion::V2(dir.path().to_owned())
        };
        let host = HostFacts {
            own_cgroups: own_cgroups.to_owned(),
            allowed_cpus: (0..cpus).collect(),
            online_cpus: 4,
            memory_bytes: 1000,
        };
        let node =
            NodeResources::of_host(&CgroupManager { version }, &host, "/orlop/n", shares_host);
        let cpu = match &node.cpu {
            CpuSource::Cgroups(paths) => paths.join("+"),
            CpuSource::Cpus(cpus) => format!("{cpus:?}"),
            CpuSource::Processes { limited, .. } => format!("processes in {limited}"),
        };
        let found = format!(
            "{}m of {cpu}; {:?} of {}",
            node.cpu_millis,
            node.memory_limit(),
            node.memory.join("+")
        );
        assert_eq!(found, expected);
    }

    #[test]
    fn node_is_the_host_or_its_limited_part() {
        let unlimited = [
            ("a/cpu.max", "max 100000\n"),
            ("a/memory.max", "max\n"),
            ("memory.max", "2000\n"),
        ];
        check("0::/a\n", 4, false, &unlimited, "4000m of /; None of /");
        check(
            "0::/a\n",
            2,
            false,
            &unlimited,
            "2000m of {0, 1}; None of /",
        );
        let container = [("cpu.max", "150000 100000\n"), ("memory.max", "500\n")];
        check(
            "0::/init\n",
            4,
            false,
            &container,
            "1500m of /; Some(500) of /",
        );
        check(
            "0::/init\n",
            1,
            false,
            &container,
            "1000m of {0}; Some(500) of /",
        );
        check(
            "0::/init\n",
            4,
            true,
            &container,
            "1500m of /orlop/n; Some(500) of /orlop/n",
        );
        let slice = [
            ("a/cpu.max", "50000 100000\n"),
            ("a/memory.max", "500\n"),
            ("a/b/memory.max", "600\n"),
        ];
        check(
            "0::/a/b\n",
            4,
            false,
            &slice,
            "500m of /a+/orlop/n; Some(500) of /a+/orlop/n",
        );
    }

    #[test]
    fn cgroup_v1_has_one_path_per_controller() {
        let files = [
            ("cpu/cpu.cfs_quota_us", "-1\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
            ("cpu/a/cpu.cfs_quota_us", "50000\n"),
            ("cpu/a/cpu.cfs_period_us", "100000\n"),
            (
                "memory/memory.stat",
                "hierarchical_memory_limit 9223372036854771712\n",
            ),
            ("memory/m/memory.stat", "hierarchical_memory_limit 500\n"),
            ("memory/m/x/memory.stat", "hierarchical_memory_limit 500\n"),
        ];
        let own = "3:memory:/m/x\n2:cpuacct:/a\n1:cpu:/a\n0::/\n";
        check(
            own,
            4,
            false,
            &files,
            "500m of /a+/orlop/n; Some(500) of /m+/orlop/n",
        );
        check(
            "3:memory:/\n2:cpuacct:/\n1:cpu:/a\n",
            4,
            false,
            &files,
            "500m of processes in /a; None of /",
        );
    }

    #[test]
    fn idle_time_is_not_busy() {
        let stat =
            "cpu  9 9 9 9 9 9 9 9\ncpu0 1 2 3 400 500 6 7 800 0 0\ncpu2 1 0 0 0 0 0 0 0\nintr 5\n";
        assert_eq!(busy_ticks(stat), BTreeMap::from([(0, 19), (2, 1)]));
    }

    #[test]
    fn time_of_processes_never_decreases() {
        let mut times = ProcessTimes::default();
        let mut update = |all: &[(&str, u64)]| {
            times.update(
                all.iter()
                    .map(|(pid, ticks)| ((*pid).to_owned(), *ticks))
                    .collect(),
            )
        };
        assert_eq!(update(&[("1", 100), ("2", 100)]), 0);
        assert_eq!(update(&[("1", 105), ("2", 110)]), 15);
        assert_eq!(update(&[("1", 106), ("3", 900)]), 16);
    }
}
