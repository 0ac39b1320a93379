//! Shim: the process that holds one container. It owns the container's streams, reaps its
//! processes, and writes the log and the exit record.
//!
//! Shims are forked by the *zygote*: this executable, started again as a small single-threaded
//! process. So all shims share the pages that the dynamic loader has written, and a container start
//! needs a fork instead of an exec of a large binary. Shims and zygote must never start threads or
//! an async runtime.
//!
//! They have no log subscriber either. An error reaches the agent as text, in a response or in the
//! exit record; an ignored error has a comment that says what happens instead.

mod app_armor;
pub mod bundle;
mod console;
mod container_init;
mod copy_tree;
mod credentials;
mod cri_log;
mod error_log;
mod exec;
pub mod executable;
mod fork;
mod idmap;
mod mount_points;
mod mounts;
mod os_strings;
mod pause;
mod pid_namespace;
pub mod protocol;
mod reaper;
pub(crate) mod rlimits;
pub mod seccomp;
pub(crate) mod seed;
mod server;
mod start;
mod syscalls;
mod user_namespace;
pub mod zygote;

use std::process::ExitCode;

pub(crate) use mount_points::check_proc_mount;
pub(crate) use syscalls::kill_if_running;
pub use syscalls::start_time as sys_start_time;
pub use user_namespace::UserNamespace;

/// First arguments of the zygote process.
pub const ARGV: [&str; 2] = ["internal", "shim"];

/// Runs the zygote if the arguments say so, and returns its exit code; returns `None` for any other
/// command. Call it first in `main`, before any thread starts.
///
/// Child processes do not inherit the descriptors that this process has inherited.
pub fn dispatch() -> Option<ExitCode> {
    // This fails before Linux 5.11. The zygote closes its inherited descriptors in any case.
    let _ = syscalls::close_all_on_exec();

    let mut args = std::env::args_os().skip(1);
    if args.next()? != ARGV[0] || args.next()? != ARGV[1] {
        return None;
    }
    match args.next().as_deref().and_then(|arg| arg.to_str()) {
        Some("zygote") => Some(zygote::run(args)),
        _ => {
            eprintln!("this command is only for internal use by the node agent");
            Some(ExitCode::from(2))
        }
    }
}
