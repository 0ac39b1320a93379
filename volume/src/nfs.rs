//! The kernel's NFS 4.2 server and client, without the programs of nfs-utils:
//! `docs/adr/077-shared-volumes.md`.
//!
//! The server is configured through the file system `nfsd` and the caches in `/proc/net/rpc`:
//! nfsd(7). All functions block.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxAttributes, StatxFlags};
use rustix::mount::{FsOpenFlags, fsopen};

use hostfs::mounts::{self, is_mount_point};

/// TCP port of the server.
const PORT: u16 = 2049;

/// Mount points in the directory of a server: its control files, and the root of what it exports.
const CONTROL: &str = "nfsd";
const ROOT: &str = "root";
/// Name of the group of clients in the caches.
const DOMAIN: &str = "orlop";
/// Time at which the entries of the caches expire. Older kernels accept no later one.
const NEVER: i32 = i32::MAX;
/// Flags of exports, from `linux/nfsd/export.h`.
const READ_ONLY: u32 = 0x1;
const SQUASH_ALL: u32 = 0x4 | 0x8;
const NO_SUBTREE_CHECK: u32 = 0x400;
const HAS_FSID: u32 = 0x2000;
const NOBODY: u32 = 65534;
/// Types of the part of a file handle that identifies its export, from the kernel's
/// `fs/nfsd/nfsfh.h`.
const FSID_NUM: u8 = 1;
const FSID_UUID16: u8 = 6;
const FSID_UUID16_INUM: u8 = 7;
const THREADS: &str = "8";
const MIN_GRACE_SECONDS: u32 = 10;
const MAX_HOSTNAME_BYTES: usize = 64;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Mounts a directory.
    Client,
    /// Exports it.
    Server,
}

/// Host that a client or server appears as.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    /// Network namespace. `None` means the namespace of this process.
    pub netns: Option<&'a Path>,
    /// Unique name by which the other side recognizes this host. The real host name may not be
    /// unique.
    pub name: &'a str,
}

/// Returns whether the kernel supports a role, built in or as a module. It does not load the
/// module.
///
/// # Errors
/// If the kernel's lists of file systems or modules cannot be read.
pub fn is_supported(role: Role) -> io::Result<bool> {
    let (file_system, module) = match role {
        Role::Client => ("nfs4", "/nfsv4.ko"),
        Role::Server => ("nfsd", "/nfsd.ko"),
    };
    if fs::read_to_string("/proc/filesystems")?
        .split_whitespace()
        .any(|name| name == file_system)
    {
        return Ok(true);
    }

    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let modules = fs::read_to_string(format!("/lib/modules/{}/modules.dep", release.trim()));
    Ok(atomic_file::if_exists(modules)?.is_some_and(|modules| modules.contains(module)))
}

/// Loads the module of a role if necessary. Returns `false` if the kernel cannot load the module,
/// for example because the host forbids that.
///
/// # Errors
/// If fsopen(2) fails for another reason.
pub fn load(role: Role) -> io::Result<bool> {
    let file_system = match role {
        Role::Client => "nfs4",
        Role::Server => "nfsd",
    };
    match fsopen(file_system, FsOpenFlags::FSOPEN_CLOEXEC) {
        Ok(_) => Ok(true),
        Err(rustix::io::Errno::NODEV) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Exports `source` to exactly these `clients`, until [`stop`]. Starts a server unless it runs; it
/// outlives this process, and has its mounts in `dir`.
///
/// The path of the export and its file handles contain `key`, so that a client also has to know
/// that.
///
/// # Errors
/// If the namespace cannot be entered, or the kernel refuses a mount, an export or the start of the
/// server.
pub fn serve(
    host: Host<'_>,
    dir: &Path,
    source: &Path,
    key: u128,
    clients: &BTreeSet<IpAddr>,
) -> io::Result<()> {
    if clients.is_empty() {
        return stop(dir);
    }

    let control = dir.join(CONTROL);
    let root = dir.join(ROOT);
    let export = root.join(format!("{key:032x}"));

    host.run(|| {
        // Start over if the export is missing, or if this network namespace knows no clients. A
        // server that still runs is then in the namespace of an earlier sandbox, and unreachable.
        if !is_mount_point(&export)? || read_clients()?.is_empty() {
            stop(dir)?;
            mount_new("nfsd", &control, "")?;
            // Clients can look up a name in the root, but not list it.
            mount_new("tmpfs", &root, "mode=0711,size=4k")?;
            fs::create_dir(&export)?;
            mounts::bind_mount(source, &export)?;
        }

        set_clients(clients)?;
        add_exports(&root, &export, key)?;
        start(&control)
    })
}

/// Stops the server with the directory `dir`, and removes that. Succeeds if there is none.
///
/// # Errors
/// If the server cannot be stopped, or its directories cannot be unmounted and removed.
pub fn stop(dir: &Path) -> io::Result<()> {
    if !dir.try_exists()? {
        return Ok(());
    }
    let control = dir.join(CONTROL);
    if is_mount_point(&control)? {
        // This also closes the files of the clients, and empties the caches, which keep the
        // exported mounts busy.
        fs::write(control.join("threads"), "0\n")?;
    }

    for path in [control, dir.join(ROOT), dir.to_owned()] {
        mounts::unmount(&path)?;
        atomic_file::ignore_not_found(fs::remove_dir(path))?;
    }
    Ok(())
}

/// Mounts the export with `key` at `target`. Operations wait while the server is away, until
/// [`abort`].
///
/// All mounts of an export on a host must have the same `flags`, so that they share a superblock.
/// The server delegates a file to the host as a whole, so a second superblock would see neither the
/// locks nor the writes of the first.
///
/// # Errors
/// If the server cannot be reached, or the mount is refused.
pub fn mount(
    host: Host<'_>,
    server: IpAddr,
    key: u128,
    target: &Path,
    flags: MsFlags,
) -> io::Result<()> {
    let (name, protocol) = if server.is_ipv6() {
        (format!("[{server}]"), "tcp6")
    } else {
        (server.to_string(), "tcp")
    };
    let source = format!("{name}:/{key:032x}");

    // - `lookupcache=positive` finds a file that another node has just created.
    // - `timeo` ends the connection to a vanished server after 30 seconds instead of 180.
    let options = format!(
        "vers=4.2,addr={server},port={PORT},proto={protocol},hard,timeo=100,lookupcache=positive"
    );

    host.run(|| {
        // Check the connection first, because the kernel would keep trying for minutes.
        TcpStream::connect_timeout(&(server, PORT).into(), CONNECT_TIMEOUT)?;
        let flags = flags | MsFlags::MS_NODEV;
        Ok(nix::mount::mount(
            Some(source.as_str()),
            target,
            Some("nfs4"),
            flags,
            Some(options.as_str()),
        )?)
    })
}

/// Makes a mount read-only, but not its superblock. `flags` are the flags of [`mount`].
///
/// # Errors
/// If nothing is mounted at `target`.
pub fn make_read_only(target: &Path, flags: MsFlags) -> io::Result<()> {
    let remount = MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
    let flags = flags | remount | MsFlags::MS_NODEV | MsFlags::MS_RDONLY;
    Ok(nix::mount::mount(
        None::<&str>,
        target,
        None::<&str>,
        flags,
        None::<&str>,
    )?)
}

/// Returns the major and minor number of the superblock that is mounted at `target`, if any. Does
/// not wait for the server.
///
/// # Errors
/// If statx(2) fails for another reason than a missing path.
pub fn superblock(target: &Path) -> io::Result<Option<(u32, u32)>> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
    match rustix::fs::statx(CWD, target, flags, StatxFlags::empty()) {
        Ok(stat) if stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) => {
            Ok(Some((stat.stx_dev_major, stat.stx_dev_minor)))
        }
        Ok(_) | Err(rustix::io::Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns the address from which a host connects to a server. Sends no packet.
///
/// # Errors
/// If the host has no route to the server.
pub fn source_address(host: Host<'_>, server: IpAddr) -> io::Result<IpAddr> {
    let unspecified = match server {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    host.run(|| {
        let socket = UdpSocket::bind((unspecified, 0))?;
        socket.connect((server, PORT))?;
        Ok(socket.local_addr()?.ip())
    })
}

/// Fails the operations that wait for the server, on all mounts with the [`superblock`] of
/// `target`. They stay mounted, and later operations wait again.
///
/// # Errors
/// If `target` cannot be opened, or the kernel refuses a forced unmount.
pub fn abort(target: &Path) -> io::Result<()> {
    // A forced unmount aborts the operations. The open descriptor then makes the unmount fail.
    let _busy = rustix::fs::open(target, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    match umount2(target, MntFlags::MNT_FORCE | MntFlags::UMOUNT_NOFOLLOW) {
        Err(nix::Error::EBUSY | nix::Error::EINVAL) => Ok(()),
        result => Ok(result?),
    }
}

/// Sends what was written to the server, and unmounts `target`. If the server is away, that needs
/// [`abort`].
///
/// # Errors
/// If `target` cannot be unmounted, or no thread can be started. Lost writes are only logged.
pub fn unmount(target: &Path) -> io::Result<()> {
    if !is_mount_point(target)? {
        return Ok(());
    }
    let last_use = rustix::fs::open(target, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;

    // Writes that were aborted or refused are lost in any case, and the mount must not stay.
    if let Err(error) = File::open(target).and_then(|dir| Ok(rustix::fs::syncfs(dir)?)) {
        tracing::warn!(%error, ?target, "cannot flush a shared volume; unmounting it anyway");
    }
    mounts::unmount(target)?;

    // Closing the last descriptor ends the session, which takes minutes if the server is away. So
    // another thread closes it.
    std::thread::Builder::new()
        .name("nfs-unmount".into())
        .spawn(move || drop(last_use))
        .map(drop)
}

fn mount_new(file_system: &str, target: &Path, options: &str) -> io::Result<()> {
    fs::create_dir_all(target)?;
    Ok(nix::mount::mount(
        Some(file_system),
        target,
        Some(file_system),
        MsFlags::empty(),
        Some(options),
    )?)
}

/// Starts the threads of the server, unless they run. Changes the root directory of the calling
/// thread.
fn start(control: &Path) -> io::Result<()> {
    // The server would otherwise find the socket of the host's rpcbind, and remove the entries of
    // the host's server.
    nix::unistd::chroot(control)?;
    if fs::read_to_string("/threads")?.trim() != "0" {
        return Ok(());
    }

    if fs::read_to_string("/portlist")?.is_empty() {
        fs::write("/versions", "-3 +4 -4.0\n")?;
        fs::write("/nfsv4gracetime", format!("{MIN_GRACE_SECONDS}\n"))?;
        fs::write("/portlist", format!("tcp {PORT}\n"))?;
    }
    fs::write("/threads", format!("{THREADS}\n"))?;

    // No state is kept that clients could reclaim, so they need not wait to open a file. Recent
    // kernels insist on the grace period unless a program keeps such state.
    match fs::write("/v4_end_grace", "Y\n") {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => Ok(()),
        result => result,
    }
}

fn write_cache(cache: &str, entry: &str) -> io::Result<()> {
    let written = fs::write(
        format!("/proc/thread-self/net/rpc/{cache}/channel"),
        format!("{entry}\n"),
    );
    written.map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot write to the cache {cache}: {error}"),
        )
    })
}

fn read_clients() -> io::Result<BTreeSet<IpAddr>> {
    let content = fs::read_to_string("/proc/thread-self/net/rpc/auth.unix.ip/content")?;
    let addresses = content
        .lines()
        .filter_map(|line| line.strip_prefix("nfsd ")?.strip_suffix(DOMAIN));
    addresses
        .map(|address| address.trim().parse().map_err(io::Error::other))
        .collect()
}

/// Permits exactly these clients. An entry without a domain revokes the access of its address.
fn set_clients(clients: &BTreeSet<IpAddr>) -> io::Result<()> {
    let known = read_clients()?;
    for address in known.difference(clients) {
        write_cache("auth.unix.ip", &format!("nfsd {address} {NEVER}"))?;
    }
    for address in clients.difference(&known) {
        write_cache("auth.unix.ip", &format!("nfsd {address} {NEVER} {DOMAIN}"))?;
    }
    Ok(())
}

fn add_exports(root: &Path, export: &Path, key: u128) -> io::Result<()> {
    let inode = fs::metadata(export)?.ino();
    for (cache, entry) in export_entries(root, export, inode, key) {
        write_cache(cache, &entry)?;
    }
    Ok(())
}

/// Encodes a field of a cache entry in hexadecimal, for example `\x2f61` for `/a`.
fn encode(bytes: &[u8]) -> String {
    let mut text = r"\x".to_owned();
    for byte in bytes {
        text.push_str(&format!("{byte:02x}"));
    }
    text
}

/// Returns the entries that export the directory with this inode, each after the name of its cache.
///
/// Every file handle that the kernel can issue needs an entry. For a missing entry the kernel asks
/// `rpc.mountd`, which does not run, and the client waits forever.
fn export_entries(
    root: &Path,
    export: &Path,
    inode: u64,
    key: u128,
) -> [(&'static str, String); 5] {
    let root = encode(root.as_os_str().as_encoded_bytes());
    let export = encode(export.as_os_str().as_encoded_bytes());
    let uuid = encode(&key.to_be_bytes());
    let inode_and_uuid = encode(&[inode.to_ne_bytes().as_slice(), &key.to_be_bytes()].concat());
    let root_flags = READ_ONLY | SQUASH_ALL | NO_SUBTREE_CHECK | HAS_FSID;

    [
        // Clients begin at the export with the number 0.
        (
            "nfsd.export",
            format!("{DOMAIN} {root} {NEVER} {root_flags} {NOBODY} {NOBODY} 0"),
        ),
        (
            "nfsd.fh",
            format!(r"{DOMAIN} {FSID_NUM} \x00000000 {NEVER} {root}"),
        ),
        (
            "nfsd.export",
            format!("{DOMAIN} {export} {NEVER} {NO_SUBTREE_CHECK} {NOBODY} {NOBODY} 0 uuid {uuid}"),
        ),
        // The UUID identifies the root of a file system. A subdirectory, as in a thin volume, also
        // needs its inode.
        (
            "nfsd.fh",
            format!("{DOMAIN} {FSID_UUID16} {uuid} {NEVER} {export}"),
        ),
        (
            "nfsd.fh",
            format!("{DOMAIN} {FSID_UUID16_INUM} {inode_and_uuid} {NEVER} {export}"),
        ),
    ]
}

// === impl Host ===

impl Host<'_> {
    /// Runs `work` on a new thread, which has the network namespace and the name of the host, and
    /// its own root directory.
    fn run<T: Send>(self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let enter_and_work = move || {
            if let Some(netns) = self.netns {
                setns(File::open(netns)?, CloneFlags::CLONE_NEWNET)?;
            }
            unshare(CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_FS)?;
            nix::unistd::sethostname(self.name.get(..MAX_HOSTNAME_BYTES).unwrap_or(self.name))?;
            work()
        };

        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new()
                .name("nfs".into())
                .spawn_scoped(scope, enter_and_work)?;
            thread
                .join()
                .map_err(|_| io::Error::other("the thread for NFS panicked"))?
        })
    }
}

#[cfg(test)]
mod tests;
