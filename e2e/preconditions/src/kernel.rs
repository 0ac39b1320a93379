//! Probes of privileges and kernel features, and private namespaces. A probe uses the feature, and leaves nothing
//! behind.

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr;

const CGROUPS: &str = "/sys/fs/cgroup";

/// Moves the calling thread to a mount namespace that shares no mount events with others. Only makes system calls, so it
/// can be called between `fork` and `exec`.
///
/// # Errors
/// If the thread lacks the permission, or its root directory is not a mount point.
pub fn unshare_mounts() -> io::Result<()> {
    unshare(libc::CLONE_NEWNS)?;
    let flags = libc::MS_REC | libc::MS_PRIVATE;
    // SAFETY: the target is a C string, and a change of propagation ignores the other pointers.
    check(unsafe { libc::mount(ptr::null(), c"/".as_ptr(), ptr::null(), flags, ptr::null()) })
}

/// Moves the calling thread to a new network namespace that has only a loopback device.
///
/// # Errors
/// If the thread lacks the permission.
pub fn unshare_network() -> io::Result<()> {
    unshare(libc::CLONE_NEWNET)?;

    let mut ifr_name = [0; libc::IFNAMSIZ];
    ifr_name[..2].copy_from_slice(&b"lo".map(|byte| byte as libc::c_char));
    // SAFETY: zero is a valid value for all fields of the request.
    let mut request = libc::ifreq {
        ifr_name,
        ..unsafe { std::mem::zeroed() }
    };
    request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;

    let socket = UnixDatagram::unbound()?;
    // SAFETY: the socket is open, and the request has the type that this command expects.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as _, &request) })
}

/// Mounts a file system that has no device, such as tmpfs. Only makes a system call.
///
/// # Errors
/// Those of `mount(2)`.
pub fn mount(file_system: &CStr, target: &CStr, options: &CStr) -> io::Result<()> {
    let name = file_system.as_ptr();
    // SAFETY: all pointers are C strings.
    check(unsafe { libc::mount(name, target.as_ptr(), name, 0, options.as_ptr().cast()) })
}

pub(crate) fn is_root() -> bool {
    // SAFETY: the function has no preconditions.
    let is_user_zero = unsafe { libc::geteuid() } == 0;
    // The root user of a user namespace can create namespaces too, but no devices.
    let users = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    is_user_zero
        && users.split_whitespace().eq(["0", "0", "4294967295"])
        && succeeds_on_thread(|| unshare_mounts().and_then(|()| unshare(libc::CLONE_NEWNET)))
}

pub(crate) fn has_loop_devices() -> bool {
    let has_ext4 =
        fs::read_to_string("/proc/filesystems").is_ok_and(|names| names.contains("\text4\n"));
    has_ext4 && File::open("/dev/loop-control").is_ok()
}

pub(crate) fn has_tracefs() -> bool {
    fs::read_to_string("/proc/filesystems").is_ok_and(|names| names.contains("\ttracefs\n"))
}

pub(crate) fn has_cgroup_v1() -> bool {
    Path::new(CGROUPS).join("memory/cgroup.procs").exists()
}

pub(crate) fn has_cgroups() -> bool {
    let root = Path::new(CGROUPS).join(if has_cgroup_v1() { "memory" } else { "" });
    in_new_directory(&root, |cgroup| {
        cgroup.join("cgroup.procs").metadata().map(drop)
    })
}

pub(crate) fn has_overlayfs() -> bool {
    let mount_overlay = |directory: &Path| {
        unshare_mounts()?;
        // The working directory belongs to this thread now.
        std::env::set_current_dir(directory)?;
        ["lower", "upper", "work", "merged"]
            .into_iter()
            .try_for_each(fs::create_dir)?;
        mount(
            c"overlay",
            c"merged",
            c"lowerdir=lower,upperdir=upper,workdir=work",
        )?;
        let merged = CString::new(directory.join("merged").as_os_str().as_bytes())?;
        // SAFETY: the argument is a C string.
        check(unsafe { libc::umount(merged.as_ptr()) })
    };
    in_new_directory(&std::env::temp_dir(), mount_overlay)
}

pub(crate) fn has_direct_io() -> bool {
    /// Block with the alignment that direct I/O needs.
    #[repr(align(4096))]
    struct Block([u8; 4096]);

    in_new_directory(&std::env::temp_dir(), |directory| {
        let mut options = File::options();
        options
            .write(true)
            .create_new(true)
            .custom_flags(libc::O_DIRECT);
        options
            .open(directory.join("file"))?
            .write_all(&Block([0; 4096]).0)
    })
}

/// Asks for the generation of the rule set. The kernel responds with an error if it has no nf_tables.
pub(crate) fn has_nf_tables() -> bool {
    const NFT_MSG_GETGEN: u16 = (libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_GETGEN) as u16;
    succeeds_on_thread(|| {
        unshare(libc::CLONE_NEWNET)?;
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC;
        // SAFETY: a system call with integer arguments.
        let descriptor = unsafe { libc::socket(libc::AF_NETLINK, kind, libc::NETLINK_NETFILTER) };
        check(descriptor)?;
        // SAFETY: the descriptor is open, and has no other owner.
        let mut socket = unsafe { File::from_raw_fd(descriptor) };
        let flags = libc::NLM_F_REQUEST as u16;
        let request = [
            &20u32.to_ne_bytes()[..],
            &NFT_MSG_GETGEN.to_ne_bytes(),
            &flags.to_ne_bytes(),
            &[0; 12],
        ];
        socket.write_all(&request.concat())?;
        let mut header = [0; 6];
        socket.read_exact(&mut header)?;
        let is_error = i32::from(u16::from_ne_bytes([header[4], header[5]])) == libc::NLMSG_ERROR;
        if is_error {
            Err(io::ErrorKind::Unsupported.into())
        } else {
            Ok(())
        }
    })
}

pub(crate) fn has_br_netfilter() -> bool {
    Path::new("/proc/sys/net/bridge/bridge-nf-call-iptables").exists()
}

/// Uses a child process, because a process with several threads cannot create a user namespace.
pub(crate) fn has_user_namespaces() -> bool {
    let mut command = Command::new("/bin/true");
    // SAFETY: the closure only makes a system call.
    unsafe { command.pre_exec(|| unshare(libc::CLONE_NEWUSER)) };
    command.status().is_ok_and(|status| status.success())
}

/// Whether a probe succeeds in a new directory below `parent`, on a thread of its own.
fn in_new_directory(parent: &Path, probe: impl FnOnce(&Path) -> io::Result<()> + Send) -> bool {
    let directory: PathBuf = parent.join(format!("precondition-{}", std::process::id()));
    let succeeded =
        fs::create_dir_all(&directory).is_ok() && succeeds_on_thread(|| probe(&directory));
    // The files of a cgroup cannot be deleted. A directory that remains does not change the result.
    let _ = fs::remove_dir(&directory).or_else(|_| fs::remove_dir_all(&directory));
    succeeded
}

/// Whether a probe succeeds on a new thread. The namespaces that it creates end with the thread.
fn succeeds_on_thread(probe: impl FnOnce() -> io::Result<()> + Send) -> bool {
    std::thread::scope(|scope| matches!(scope.spawn(probe).join(), Ok(Ok(()))))
}

fn unshare(namespaces: libc::c_int) -> io::Result<()> {
    // SAFETY: a system call with an integer argument.
    check(unsafe { libc::unshare(namespaces) })
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}
