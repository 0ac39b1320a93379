//! Gives up the privileges that the gateway process has inherited from the agent, before it reads from any client.

use std::fs::{self, File};
use std::io;

use gateway_core::USER_ID;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::unistd::{Gid, Uid, chdir, chroot, setgid, setgroups, setsid, setuid};

use super::{ServeError, failed, seccomp};
use crate::control::{Launch, SocketDir};

/// Enters the network namespace of the node and an empty root directory, and becomes a user without capabilities and with a
/// seccomp filter. Must be called while the process has only one thread.
pub(super) fn enter(launch: &Launch) -> Result<(), ServeError> {
    prctl::set_name(c"orlop-gateway").map_err(failed("set its name"))?;
    setsid().map_err(failed("leave the session of the agent"))?;
    if let Some(path) = &launch.netns {
        let netns = File::open(path).map_err(failed("open the network namespace of the node"))?;
        setns(netns, CloneFlags::CLONE_NEWNET).map_err(failed("enter the network namespace of the node"))?;
    }
    let root = SocketDir::path(&launch.state_dir).join("empty");
    fs::create_dir_all(&root).map_err(failed("create its root directory"))?;
    chroot(&root).and_then(|()| chdir("/")).map_err(failed("change its root directory"))?;
    // Changing the user clears all capabilities, and forbids processes of the same user to read this one's memory.
    let user = Uid::from_raw(USER_ID);
    let group = Gid::from_raw(USER_ID);
    setgroups(&[])
        .and_then(|()| setgid(group))
        .and_then(|()| setuid(user))
        .map_err(failed("change its user"))?;
    prctl::set_no_new_privs().map_err(failed("forbid new privileges"))?;
    seccomp::apply().map_err(io::Error::other).map_err(failed("install its seccomp filter"))
}
