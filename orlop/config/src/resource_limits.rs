//! Raises and reads the resource limits of this process. Sessions, `sudo` and CI jobs often allow only 1024 open files, which is not
//! enough for a server with many watches, or a node with many containers.

use std::path::Path;

use nix::sys::resource::{Resource, getrlimit, rlim_t, setrlimit};

/// Minimum limits of a daemon and its containers: the limits of common container runtimes.
const LIMITS: [(Resource, rlim_t); 2] = [
    (Resource::RLIMIT_NOFILE, 1 << 20),
    (Resource::RLIMIT_MEMLOCK, 64 << 20),
];

/// Raises the limits as far as the kernel allows.
pub fn raise() {
    for (resource, wanted) in LIMITS {
        let (soft, hard) = match getrlimit(resource) {
            Ok(limits) => limits,
            Err(error) => {
                tracing::warn!(%error, ?resource, "cannot read a resource limit; not raising it");
                continue;
            }
        };
        if soft >= wanted {
            continue;
        }

        // Only a process with CAP_SYS_RESOURCE can raise the hard limit.
        let Err(error) = setrlimit(resource, wanted, hard.max(wanted)) else {
            continue;
        };
        tracing::debug!(%error, ?resource, "cannot raise a hard limit; raising the soft limit");
        if let Err(error) = setrlimit(resource, hard.min(wanted), hard) {
            tracing::debug!(?resource, %error, "cannot raise a resource limit");
        }
    }
}

/// Returns the number of files that this process may open; 0 if it is unknown.
pub fn open_files() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft)
}

/// Returns the memory in bytes that the host and the cgroups of this process allow; 0 if it is unknown.
pub fn memory_bytes() -> u64 {
    let host = nix::sys::sysinfo::sysinfo().map_or(0, |info| info.ram_total());
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_memory_limit(&cgroups, Path::new("/sys/fs/cgroup")).map_or(host, |limit| limit.min(host))
}

/// Returns the lowest limit of the cgroup and its ancestors. `cgroups` is the text of `/proc/self/cgroup`.
fn cgroup_memory_limit(cgroups: &str, mount: &Path) -> Option<u64> {
    let v1 = cgroups
        .lines()
        .find_map(|line| Some(line.split_once(":memory:/")?.1));
    let (root, own, file) = match v1 {
        Some(own) => (mount.join("memory"), own, "memory.limit_in_bytes"),
        None => (
            mount.to_owned(),
            cgroups.lines().find_map(|line| line.strip_prefix("0::/"))?,
            "memory.max",
        ),
    };

    // A cgroup without a limit lacks the file, or the file contains `max`. Neither is a failure.
    let limit = |cgroup: &Path| {
        std::fs::read_to_string(root.join(cgroup).join(file))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    Path::new(own).ancestors().filter_map(limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_memory_limit_counts_in_both_versions_of_cgroups() -> std::io::Result<()> {
        let mount = tempfile::tempdir()?;
        for (cgroup, file, limit) in [
            ("a/b", "memory.max", "max\n"),
            ("a", "memory.max", "2000\n"),
            ("memory/a", "memory.limit_in_bytes", "5000\n"),
            ("memory", "memory.limit_in_bytes", "3000\n"),
        ] {
            std::fs::create_dir_all(mount.path().join(cgroup))?;
            std::fs::write(mount.path().join(cgroup).join(file), limit)?;
        }
        let limits = ["0::/a/b", "4:memory:/a\n0::/", "0::/c"]
            .map(|it| cgroup_memory_limit(it, mount.path()));
        assert_eq!(limits, [Some(2000), Some(3000), None]);
        Ok(())
    }
}
