//! Gives up the privileges that the gateway process has inherited from the agent, before it reads
//! from any client.

use std::fs::File;
use std::io;

use gateway_core::USER_ID;
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::unistd::setsid;

use super::{ServeError, failed};
use crate::control::{Launch, SocketDir};

/// Enters the network namespace of the node and an empty root directory, and becomes a user without
/// capabilities and with a seccomp filter. Must be called while the process has only one thread.
pub(super) fn enter(launch: &Launch) -> Result<(), ServeError> {
    prctl::set_name(c"orlop-gateway").map_err(failed("set its name"))?;
    setsid().map_err(failed("leave the session of the agent"))?;
    if let Some(path) = &launch.netns {
        let netns = File::open(path).map_err(failed("open the network namespace of the node"))?;
        setns(netns, CloneFlags::CLONE_NEWNET)
            .map_err(failed("enter the network namespace of the node"))?;
    }

    let entered = hostnet::sandbox::enter(&SocketDir::path(&launch.state_dir), USER_ID);
    entered
        .map_err(io::Error::other)
        .map_err(failed("give up its privileges"))
}
