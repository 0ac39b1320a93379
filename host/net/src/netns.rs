//! Network and other namespaces: creates, joins and pins them.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use hostfs::mounts::{bind_mount, unmount};
use nix::sched::{CloneFlags, setns, unshare};

/// Runs `work` in a network namespace (`None`: the current one), on a new thread.
///
/// A thread of a pool must not change its namespace, because the next task on it would run in the wrong one.
pub fn run_in<T: Send>(netns: Option<&Path>, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let Some(path) = netns else { return Ok(work()) };
    let file = File::open(path)?;
    run_on_new_thread(move || {
        setns(file.as_fd(), CloneFlags::CLONE_NEWNET)?;
        Ok(work())
    })
}

/// Runs `work` on a new thread and waits for it.
pub fn run_on_new_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .name("netns".to_owned())
            .spawn_scoped(scope, work)?;
        thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the thread in another namespace panicked")))
    })
}

/// Creates namespaces on a new thread, pins each at its path with a bind mount, and runs `work` in them.
pub fn create<T: Send>(
    pins: &[(CloneFlags, &Path)],
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let flags = pins
        .iter()
        .fold(CloneFlags::empty(), |flags, (flag, _)| flags | *flag);
    run_on_new_thread(move || {
        unshare(flags)?;
        for (flag, path) in pins {
            File::create(path)?;
            let source = format!("/proc/thread-self/ns/{}", proc_name(*flag));
            bind_mount(Path::new(&source), path)?;
        }
        work()
    })
}

/// Returns the name of a namespace in `/proc/PID/ns`.
pub fn proc_name(flag: CloneFlags) -> &'static str {
    match flag {
        CloneFlags::CLONE_NEWNET => "net",
        CloneFlags::CLONE_NEWIPC => "ipc",
        CloneFlags::CLONE_NEWUTS => "uts",
        CloneFlags::CLONE_NEWPID => "pid",
        CloneFlags::CLONE_NEWUSER => "user",
        _ => "mnt",
    }
}

/// Unmounts and deletes a pinned namespace.
pub fn remove_pin(path: &Path) -> io::Result<()> {
    unmount(path)?;
    atomic_file::ignore_not_found(std::fs::remove_file(path))
}
