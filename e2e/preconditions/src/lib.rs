//! Preconditions of tests: root, kernel features, programs and clients of other projects.
//!
//! A test declares what it needs, and never returns early because something is missing. With Rust's test harness, the
//! declaration is the attribute `#[ignore = "needs root, loop devices"]`, with the names of the constants in this
//! crate: `cargo xtask test --all` runs the test if the host has all of them. A program with `harness = false` passes the
//! constants to `harness::Test::new`.
//!
//! [`timeouts`] adapts the timeouts of tests to the speed of the host.
//!
//! This crate depends on no other crate of the workspace, so that a bug in Orlop cannot turn a test off.

#[cfg(feature = "harness")]
pub mod harness;
pub mod kernel;
pub mod programs;
pub mod timeouts;
#[cfg(feature = "harness")]
pub mod wait;

use std::collections::BTreeMap;
use std::fmt;

use parking_lot::Mutex;

/// Beginning of a declaration.
const PREFIX: &str = "needs ";

/// Something that a test needs from its host.
#[derive(Clone, Copy, Debug)]
pub struct Need {
    /// Name in declarations and reports.
    pub name: &'static str,
    /// How to get it.
    pub remedy: &'static str,
    /// Returns whether the host has it. The argument is the name.
    probe: fn(&str) -> bool,
}

/// Name in a declaration that is not the name of a [`Need`].
#[derive(Debug, PartialEq, Eq)]
pub struct UnknownNeed(pub String);

/// Declares the constants of needs, and the list of all of them.
macro_rules! needs {
    ($($(#[$doc:meta])* $constant:ident = $name:literal, $probe:expr, $remedy:expr;)*) => {
        $($(#[$doc])* pub const $constant: Need = Need { name: $name, remedy: $remedy, probe: $probe };)*
        const ALL: &[Need] = &[$($constant),*];
    };
}

const PREPARE: &str = "run e2e/clients/prepare";
const PREPARE_BACKUPS: &str = "run e2e/clients/prepare-backups";

needs! {
    /// The host's root user, with the capabilities to create namespaces, mounts and devices.
    ROOT = "root", |_| kernel::is_root(), "run the tests as root, and not in an unprivileged container";
    /// Loop devices, and ext4 to mount them.
    LOOP_DEVICES = "loop devices", |_| kernel::has_loop_devices(), "modprobe -a loop ext4";
    /// The file system of the kernel's trace events.
    TRACEFS = "tracefs", |_| kernel::has_tracefs(), "use a kernel with CONFIG_FTRACE";
    /// Writable cgroups of either version.
    CGROUPS = "cgroups", |_| kernel::has_cgroups(), "mount /sys/fs/cgroup writable";
    /// Controllers that are mounted as cgroup v1.
    CGROUP_V1 = "cgroup v1", |_| kernel::has_cgroup_v1(), "boot with systemd.unified_cgroup_hierarchy=0";
    /// Overlay mounts of directories in the temporary directory.
    OVERLAYFS = "overlayfs", |_| kernel::has_overlayfs(), "modprobe overlay, and set TMPDIR to a directory on ext4 or XFS";
    /// The packet filter of the kernel.
    NF_TABLES = "nf_tables", |_| kernel::has_nf_tables(), "modprobe nf_tables";
    /// Filtering of bridged frames by the chains for IP packets.
    BR_NETFILTER = "br_netfilter", |_| kernel::has_br_netfilter(), "modprobe br_netfilter";
    /// Permission to create user namespaces.
    USER_NAMESPACES = "user namespaces", |_| kernel::has_user_namespaces(), "set user.max_user_namespaces, and do not use chroot";
    /// `O_DIRECT` in the temporary directory.
    DIRECT_IO = "direct I/O", |_| kernel::has_direct_io(), "set TMPDIR to a directory on ext4 or XFS";

    /// The shell of the transcripts.
    BASH = "bash", programs::is_installed, "apt-get install bash";
    /// C compiler.
    CC = "cc", programs::is_installed, "apt-get install gcc libc6-dev";
    /// Web browser.
    CHROMIUM = "chromium", programs::is_installed, "apt-get install chromium";
    /// HTTP client.
    CURL = "curl", programs::is_installed, "apt-get install curl";
    /// Checker of ext4 file systems.
    E2FSCK = "e2fsck", programs::is_installed, "apt-get install e2fsprogs";
    /// The Go toolchain.
    GO = "go", programs::is_installed, "install Go from https://go.dev/dl";
    /// `ip`, and `bridge` of the same package.
    IP = "ip", programs::is_installed, "apt-get install iproute2";
    /// iptables with both of its backends.
    IPTABLES = "iptables-nft", programs::is_installed, "apt-get install iptables";
    /// Command for loop devices.
    LOSETUP = "losetup", programs::is_installed, "apt-get install mount";
    /// The MariaDB server, and its client.
    MARIADB = "mariadbd", programs::is_installed, "apt-get install mariadb-server-core mariadb-client-core";
    /// Formatter of ext4 file systems.
    MKFS_EXT4 = "mkfs.ext4", programs::is_installed, "apt-get install e2fsprogs";
    /// Command for mounts.
    MOUNT = "mount", programs::is_installed, "apt-get install mount";
    /// Command for nf_tables.
    NFT = "nft", programs::is_installed, "apt-get install nftables";
    /// Node.js.
    NODE = "node", programs::is_installed, "apt-get install nodejs";
    /// PostgreSQL, in the directories of Debian.
    PGBENCH = "pgbench", programs::is_installed, "apt-get install postgresql";
    /// The Redis server, and its client.
    REDIS = "redis-server", programs::is_installed, "apt-get install redis-server";
    /// Command for keys and certificates.
    OPENSSL = "openssl", programs::is_installed, "apt-get install openssl";
    /// Reader of executables.
    READELF = "readelf", programs::is_installed, "apt-get install binutils";
    /// Archiver.
    TAR = "tar", programs::is_installed, "apt-get install tar";
    /// `unshare`, and `nsenter` of the same package.
    UNSHARE = "unshare", programs::is_installed, "apt-get install util-linux";

    /// The DNS server BIND.
    BIND = "named", programs::is_installed, "apt-get install bind9";
    /// Shell and tools of the images of the conformance suite.
    BUSYBOX = "busybox", programs::is_installed, "apt-get install busybox-static";
    /// C++ compiler.
    CXX = "c++", programs::is_installed, "apt-get install g++";
    /// Installer of Debian's root file system.
    DEBOOTSTRAP = "debootstrap", programs::is_installed, "apt-get install debootstrap";
    /// DNS client.
    DIG = "dig", programs::is_installed, "apt-get install bind9-dnsutils";
    /// Git.
    GIT = "git", programs::is_installed, "apt-get install git";
    /// HTTP load generator.
    H2LOAD = "h2load", programs::is_installed, "apt-get install nghttp2-client";
    /// Build tool of jemalloc.
    MAKE = "make", programs::is_installed, "apt-get install make";
    /// OpenBSD's netcat.
    NETCAT = "nc.openbsd", programs::is_installed, "apt-get install netcat-openbsd";
    /// Web server and proxy.
    NGINX = "nginx", programs::is_installed, "apt-get install nginx";
    /// Authentication server for reverse proxies.
    OAUTH2_PROXY = "oauth2-proxy", programs::is_installed, "install it from conda-forge, or run .ci/install nginx";
    /// Python.
    PYTHON = "python3", programs::is_installed, "apt-get install python3";
    /// Python 3.11 or later that can create the virtual environment of `e2e/python`.
    PYTHON_VENV = "python3-venv", |_| programs::has_python_venv(), "apt-get install python3-venv (3.11 or later)";
    /// Builder of Debian root file systems.
    MMDEBSTRAP = "mmdebstrap", programs::is_installed, "apt-get install mmdebstrap";
    /// Copier of directory trees.
    RSYNC = "rsync", programs::is_installed, "apt-get install rsync";
    /// Emulator of the virtual machine.
    QEMU = "qemu-system-x86_64", programs::is_installed, "apt-get install qemu-system-x86";
    /// Reader of the repositories of backups.
    RESTIC = "restic", programs::is_installed, PREPARE_BACKUPS;
    /// OpenSSH's server, and its client.
    SSHD = "sshd", programs::is_installed, PREPARE_BACKUPS;
    /// S3 server.
    MINIO = "MinIO", |_| programs::has_clients(&["minio/bin/minio"]), PREPARE_BACKUPS;
    /// Client of image registries.
    SKOPEO = "skopeo", programs::is_installed, "apt-get install skopeo";
    /// Relay between sockets.
    SOCAT = "socat", programs::is_installed, "apt-get install socat";
    /// Generator of CPU and memory load.
    STRESS = "stress", programs::is_installed, "apt-get install stress";
    /// GNU Wget.
    WGET = "wget", programs::is_installed, "apt-get install wget";
    /// dnsmasq, a DNS server.
    DNSMASQ = "dnsmasq", programs::is_installed, "apt-get install dnsmasq-base";

    /// Any version of kubectl: see [`programs::kubectl`].
    KUBECTL = "kubectl", |_| programs::kubectl().is_some(), PREPARE;
    /// helm, and the kubectl beside it.
    HELM = "helm", |_| programs::has_clients(&["bin/helm", "bin/kubectl"]), PREPARE;
    /// Virtual environment with the Kubernetes clients for Python.
    PYTHON_CLIENTS = "Python clients", |_| programs::has_clients(&["python/bin/python", "python/bin/kopf"]), PREPARE;
    /// The Kubernetes client for Node.js.
    NODE_CLIENT = "Node.js client", |_| programs::has_clients(&["node/node_modules"]), PREPARE;
    /// The packages for Node.js that control a browser and check accessibility.
    PLAYWRIGHT = "Playwright", |_| programs::has_clients(&["browser/node_modules"]), PREPARE;
    /// The ACME server for tests.
    PEBBLE = "Pebble", |_| programs::has_clients(&["pebble/pebble"]), PREPARE;
    /// The container images of the endurance test.
    ENDURANCE_IMAGES = "endurance images", |_| programs::has_clients(&["endurance"]), "run e2e/endurance/prepare";
    /// The controllers, the HTTP-01 solver and the CRDs of cert-manager.
    CERT_MANAGER = "cert-manager", |_| programs::has_clients(&["cert-manager/.versions"]), "run e2e/clients/prepare-cert-manager";
}

/// What containers and their network need.
pub const CONTAINERS: &[Need] = &[ROOT, CGROUPS, OVERLAYFS, NF_TABLES];

/// What `e2e/pytest` needs to start. The Python tests check their other needs themselves.
pub const PYTEST: &[Need] = &[ROOT, BASH, IP, PYTHON_VENV, UNSHARE];

// === impl Need ===

impl Need {
    /// Returns whether this host has it. A process probes each need once.
    pub fn is_met(&self) -> bool {
        static KNOWN: Mutex<BTreeMap<&str, bool>> = Mutex::new(BTreeMap::new());
        let mut known = KNOWN.lock();
        *known
            .entry(self.name)
            .or_insert_with(|| (self.probe)(self.name))
    }
}

impl PartialEq for Need {
    fn eq(&self, other: &Need) -> bool {
        self.name == other.name
    }
}

// === impl UnknownNeed ===

impl fmt::Display for UnknownNeed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "unknown precondition {:?}; e2e/preconditions/src/lib.rs has the names",
            self.0
        )
    }
}

impl std::error::Error for UnknownNeed {}

// === declarations ===

/// Returns the needs that this host does not meet. If root is one of them, it is the only one that is returned: most
/// kernel features cannot be probed without it.
pub fn missing(needs: &[Need]) -> Vec<Need> {
    if needs.contains(&ROOT) && !ROOT.is_met() {
        return vec![ROOT];
    }
    needs
        .iter()
        .filter(|need| !need.is_met())
        .copied()
        .collect()
}

/// Returns the declaration of needs, such as `needs root, nft`.
pub fn declaration(needs: &[Need]) -> String {
    format!(
        "{PREFIX}{}",
        needs
            .iter()
            .map(|need| need.name)
            .collect::<Vec<_>>()
            .join(", ")
    )
}

/// Parses the reason why a test is ignored. Returns `None` if it is not a declaration of needs.
///
/// # Errors
/// If the declaration has an unknown name.
pub fn parse(reason: &str) -> Result<Option<Vec<Need>>, UnknownNeed> {
    let find = |name: &str| {
        ALL.iter()
            .find(|need| need.name == name)
            .copied()
            .ok_or_else(|| UnknownNeed(name.to_owned()))
    };
    reason
        .strip_prefix(PREFIX)
        .map(|names| names.split(", ").map(find).collect())
        .transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declarations_are_parsed() {
        assert_eq!(parse(&declaration(ALL)), Ok(Some(ALL.to_vec())));
        assert_eq!(
            parse("needs root, loop devices"),
            Ok(Some(vec![ROOT, LOOP_DEVICES]))
        );
        assert_eq!(
            parse("needs root and nft"),
            Err(UnknownNeed("root and nft".to_owned()))
        );
        assert_eq!(parse("long tier"), Ok(None));
    }

    #[test]
    fn only_absent_programs_are_missing() {
        let program = |name| Need {
            name,
            remedy: "",
            probe: programs::is_installed,
        };
        assert_eq!(
            missing(&[program("sh"), program("no-such-program")]),
            [program("no-such-program")]
        );
    }
}
