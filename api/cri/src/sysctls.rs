//! Sysctls that a pod may set: namespaced ones that cannot affect other pods.
//!
//! <https://kubernetes.io/docs/tasks/administer-cluster/sysctl-cluster/>

use std::path::{Path, PathBuf};

const SAFE: &[&str] = &["kernel.shm_rmid_forced"];

/// Sysctls of the network namespace: not allowed with `hostNetwork`.
const SAFE_WITHOUT_HOST_NETWORK: &[&str] = &[
    "net.core.somaxconn",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// Returns the path of a sysctl in `/proc/sys`, or `None` if a pod may not set it. Names can have slashes instead of
/// dots.
pub fn safe_sysctl_path(name: &str, host_network: bool) -> Option<PathBuf> {
    let dotted = name.replace('/', ".");
    let find = |list: &[&'static str]| list.iter().copied().find(|safe| *safe == dotted);
    let safe = match find(SAFE) {
        Some(safe) => safe,
        None if host_network => return None,
        None => find(SAFE_WITHOUT_HOST_NETWORK)?,
    };
    Some(Path::new("/proc/sys").join(safe.replace('.', "/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_safe_sysctls_are_allowed() {
        let path =
            |name: &str, host| safe_sysctl_path(name, host).map(|path| path.display().to_string());
        let port_start = "/proc/sys/net/ipv4/ip_unprivileged_port_start";
        assert_eq!(
            path("net.ipv4.ip_unprivileged_port_start", false).as_deref(),
            Some(port_start)
        );
        assert_eq!(
            path("net/ipv4/ip_unprivileged_port_start", false).as_deref(),
            Some(port_start)
        );
        assert_eq!(path("net.ipv4.ip_unprivileged_port_start", true), None);
        for unsafe_name in [
            "/etc/passwd",
            "kernel.core_pattern",
            "net.ipv4../../../../etc/passwd",
            "vm.swappiness",
            "",
        ] {
            assert_eq!(path(unsafe_name, false), None, "{unsafe_name}");
        }
    }
}
