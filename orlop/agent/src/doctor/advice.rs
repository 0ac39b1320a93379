//! How to fix a missing requirement, depending on the kind of host.

use std::path::Path;

/// Kind of host, as far as the fixes differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKind {
    /// Container of Docker, Podman or a CI service.
    Container,
    /// System container of Proxmox, Incus or LXC.
    Lxc,
    /// Raspberry Pi, which boots without GRUB.
    RaspberryPi,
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
        // Each file exists only on its kind of host.
        let begins_with = |path: &str, prefix: &str| {
            std::fs::read_to_string(path).is_ok_and(|text| text.starts_with(prefix))
        };
        let mut variables = init.split(|byte| *byte == 0);
        if begins_with("/run/systemd/container", "lxc")
            || variables.any(|variable| variable.starts_with(b"container=lxc"))
        {
            return HostKind::Lxc;
        }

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
        if begins_with("/proc/device-tree/model", "Raspberry Pi")
            || Path::new("/etc/rpi-issue").exists()
        {
            return HostKind::RaspberryPi;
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
            HostKind::Lxc => format!("{load} on this container's host"),
            HostKind::RaspberryPi => format!(
                "{load}; if the kernel has no such module, reboot to finish a kernel update, or on \
                 Ubuntu run `sudo apt install linux-modules-extra-raspi`"
            ),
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
            HostKind::Lxc => {
                "use a virtual machine, or a privileged container with nesting (on Proxmox: create \
                 it with `--unprivileged 0 --features nesting=1`)"
            }
            _ => "run with sudo in a normal session, outside of containers and user namespaces",
        }
    }

    /// How to get cgroups that this process can change.
    pub fn fix_cgroups(self) -> &'static str {
        match self {
            HostKind::Container | HostKind::Lxc => self.fix_privileges(),
            _ => {
                "mount cgroup2 writable on /sys/fs/cgroup, and use a kernel with CONFIG_CGROUP_BPF"
            }
        }
    }

    /// How to get a missing cgroup controller.
    pub fn fix_controller(self, name: &str) -> String {
        match self {
            HostKind::Container | HostKind::Lxc => format!(
                "enable the {name} controller on this container's host, where `sudo orlop doctor` \
                 says how; if the host has it, {}",
                self.fix_privileges()
            ),
            // The firmware passes `cgroup_disable`, which only this vendor's kernel can override.
            HostKind::RaspberryPi => format!(
                "append `cgroup_enable={name}` to the only line of /boot/firmware/cmdline.txt (on \
                 older systems: /boot/cmdline.txt), and reboot"
            ),
            _ => format!(
                "{}; if /proc/cmdline has no such option, use a kernel with this controller",
                self.remove_boot_option(&format!("cgroup_disable={name}"))
            ),
        }
    }

    /// How to get loop devices.
    pub fn fix_loop_devices(self) -> String {
        match self {
            HostKind::Container => {
                format!("{} and the option `-v /dev:/dev`", self.fix_modules("loop"))
            }
            HostKind::Lxc => format!(
                "{}, and pass /dev/loop-control and the /dev/loopN devices to the container (on \
                 Proxmox: Resources, Add, Device Passthrough); or use a virtual machine",
                self.fix_modules("loop")
            ),
            _ => self.fix_modules("loop"),
        }
    }

    /// How to get tracefs with block events.
    pub fn fix_tracefs(self) -> String {
        let kernel = "a kernel with CONFIG_FTRACE and CONFIG_EVENT_TRACING";
        match self {
            HostKind::Container => format!(
                "start this container with `docker run --privileged`, on a host that has {kernel}"
            ),
            HostKind::Lxc => format!(
                "use a virtual machine, or add `lxc.apparmor.profile: unconfined` to the \
                 container's file (on Proxmox: in /etc/pve/lxc), on a host that has {kernel}"
            ),
            _ => format!(
                "{}; if /proc/cmdline has no such option, use {kernel}",
                self.remove_boot_option("lockdown=confidentiality")
            ),
        }
    }

    /// How to install `apparmor_parser`.
    pub fn fix_app_armor_parser(self) -> &'static str {
        match self {
            HostKind::Debian | HostKind::Ubuntu | HostKind::RaspberryPi => {
                "run `sudo apt install apparmor`"
            }
            _ => "install the package that contains apparmor_parser",
        }
    }

    /// How to boot without an option of the kernel.
    fn remove_boot_option(self, option: &str) -> String {
        match self {
            HostKind::Debian | HostKind::Ubuntu => format!(
                "remove `{option}` from /etc/default/grub, run `sudo update-grub` and reboot"
            ),
            HostKind::Fedora => {
                format!("run `sudo grubby --update-kernel=ALL --remove-args={option}` and reboot")
            }
            HostKind::RaspberryPi => {
                format!("remove `{option}` from /boot/firmware/cmdline.txt, and reboot")
            }
            _ => format!("remove `{option}` from the kernel's command line, and reboot"),
        }
    }

    /// How to allow user namespaces.
    pub fn fix_user_namespaces(self) -> &'static str {
        match self {
            HostKind::Container | HostKind::Lxc => {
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
