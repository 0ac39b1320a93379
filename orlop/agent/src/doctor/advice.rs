//! How to fix a missing requirement, depending on the kind of host.

use std::path::Path;

/// Kind of host, as far as the fixes differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKind {
    /// Container of Docker, Podman or a CI service.
    Container,
    /// Debian and its derivatives.
    Debian,
    /// Ubuntu and its derivatives.
    Ubuntu,
    /// Fedora, RHEL and their derivatives.
    Fedora,
    /// Any other distribution.
    Other,
}

// === impl HostKind ===

impl HostKind {
    /// Detects the kind of this host.
    pub fn detect() -> HostKind {
        let init = std::fs::read("/proc/1/environ").unwrap_or_default();
        let marked = [
            "/.dockerenv",
            "/run/.containerenv",
            "/run/systemd/container",
        ];
        if marked.iter().any(|file| Path::new(file).exists())
            || init
                .split(|byte| *byte == 0)
                .any(|variable| variable.starts_with(b"container="))
        {
            return HostKind::Container;
        }
        Self::of_distribution(&std::fs::read_to_string("/etc/os-release").unwrap_or_default())
    }

    /// Returns the kind of host for the content of `/etc/os-release`.
    fn of_distribution(os_release: &str) -> HostKind {
        let ids = os_release.lines().filter_map(|line| {
            line.strip_prefix("ID=")
                .or_else(|| line.strip_prefix("ID_LIKE="))
                .map(|ids| ids.trim_matches('"'))
        });
        let ids: Vec<&str> = ids.flat_map(str::split_whitespace).collect();
        let known = [
            ("ubuntu", HostKind::Ubuntu),
            ("debian", HostKind::Debian),
            ("fedora", HostKind::Fedora),
            ("rhel", HostKind::Fedora),
        ];
        known
            .iter()
            .find(|(id, _)| ids.contains(id))
            .map_or(HostKind::Other, |(_, kind)| *kind)
    }

    /// How to load kernel modules.
    pub fn fix_modules(self, modules: &str) -> String {
        let load = format!("run `sudo modprobe -a {modules}`");
        match self {
            HostKind::Container => {
                format!(
                    "{load} on the host, and start this container with `docker run --privileged`"
                )
            }
            HostKind::Debian => format!(
                "{load}; if the kernel has no such module, run `sudo apt install linux-image-$(dpkg --print-architecture)` and reboot"
            ),
            HostKind::Ubuntu => format!(
                "{load}; if the kernel has no such module, run `sudo apt install linux-modules-extra-$(uname -r)`"
            ),
            HostKind::Fedora => format!(
                "{load}; if the kernel has no such module, run `sudo dnf install kernel-modules-$(uname -r)`"
            ),
            HostKind::Other => format!("{load}, or use a kernel with these modules"),
        }
    }

    /// How to run as root.
    pub fn fix_user(self) -> String {
        let hollow = "or use `orlop up --runtime hollow` for a cluster with simulated nodes";
        match self {
            HostKind::Container => {
                format!(
                    "run with sudo, or start this container with `docker run --privileged --user root`, {hollow}"
                )
            }
            _ => format!("run as root or with sudo, {hollow}"),
        }
    }

    /// How to get all privileges as root.
    pub fn fix_privileges(self) -> &'static str {
        match self {
            HostKind::Container => {
                "start this container with `docker run --privileged`; rootless Docker and Podman are not sufficient"
            }
            _ => "run with sudo in a normal session, outside of containers and user namespaces",
        }
    }

    /// How to get missing cgroup controllers.
    pub fn fix_cgroups(self) -> &'static str {
        match self {
            HostKind::Container => {
                "start this container with `docker run --privileged`; its host must have these controllers too"
            }
            HostKind::Debian | HostKind::Ubuntu => {
                "add `cgroup_enable=memory` to GRUB_CMDLINE_LINUX in /etc/default/grub (on a Raspberry Pi: to cmdline.txt), run `sudo update-grub` and reboot"
            }
            HostKind::Fedora => {
                "run `sudo grubby --update-kernel=ALL --args=cgroup_enable=memory` and reboot"
            }
            HostKind::Other => {
                "mount cgroup2 on /sys/fs/cgroup, and enable these controllers in the kernel"
            }
        }
    }

    /// How to allow user namespaces.
    pub fn fix_user_namespaces(self) -> &'static str {
        match self {
            HostKind::Container => {
                "run `sudo sysctl -w user.max_user_namespaces=15000` on the host"
            }
            _ => "run `sudo sysctl -w user.max_user_namespaces=15000`",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distribution_is_detected() {
        let check = |text: &str, expected: HostKind| {
            assert_eq!(HostKind::of_distribution(text), expected, "{text}");
        };
        check("PRETTY_NAME=\"Debian\"\nID=debian\n", HostKind::Debian);
        check(
            "ID=linuxmint\nID_LIKE=\"ubuntu debian\"\n",
            HostKind::Ubuntu,
        );
        check(
            "ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n",
            HostKind::Fedora,
        );
        check("ID=arch\n", HostKind::Other);
        check("", HostKind::Other);
    }
}
