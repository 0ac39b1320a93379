//! Reports changes of the nf_tables ruleset, so that rules which another program removed can be restored at once.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket,
};
use tokio::io::unix::AsyncFd;

use crate::netns;

/// Bit of the multicast group `NFNLGRP_NFTABLES`.
const NFTABLES_GROUP: u32 = 1 << 6;
/// Message types (`NFT_MSG_*`) for new and deleted tables, chains and rules. Changes of set elements are too frequent
/// to report.
const STRUCTURE_CHANGES: [u8; 6] = [0, 2, 3, 5, 6, 8];

/// Receives notifications about the ruleset of one network namespace.
pub struct RulesetMonitor {
    socket: AsyncFd<OwnedFd>,
}

impl RulesetMonitor {
    /// Starts to receive notifications in the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>) -> io::Result<RulesetMonitor> {
        let socket = netns::run_in(netns, || {
            let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
            let protocol = SockProtocol::NetlinkNetFilter;
            let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
            bind(socket.as_raw_fd(), &NetlinkAddr::new(0, NFTABLES_GROUP))?;
            Ok::<_, io::Error>(socket)
        })
        .flatten()?;
        // SAFETY: `OwnedFd` owns a valid file descriptor, which nothing replaces or closes while `AsyncFd` has it.
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(RulesetMonitor { socket })
    }

    /// Waits until tables, chains or rules change. Changes since the last call count too.
    pub async fn changed(&mut self) -> io::Result<()> {
        loop {
            let mut ready = self.socket.readable().await?;
            let mut changed = false;
            let mut buffer = [0; 1 << 13];
            loop {
                match recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                    Ok(length) => {
                        changed |= has_structure_change(buffer.get(..length).unwrap_or_default())
                    }
                    Err(Errno::EAGAIN) => break,
                    // Notifications were lost.
                    Err(Errno::ENOBUFS) => changed = true,
                    Err(Errno::EINTR) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            ready.clear_ready();
            if changed {
                return Ok(());
            }
        }
    }
}

fn has_structure_change(mut bytes: &[u8]) -> bool {
    while let Some(header) = bytes.first_chunk::<6>() {
        if STRUCTURE_CHANGES.contains(&header[4]) {
            return true;
        }
        let length = u32::from_ne_bytes([header[0], header[1], header[2], header[3]]) as usize;
        bytes = bytes
            .get(length.max(16).next_multiple_of(4)..)
            .unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_set_elements_are_ignored() {
        let message = |kind: u8| {
            let mut bytes = vec![20, 0, 0, 0, kind, 10];
            bytes.resize(20, 0);
            bytes
        };
        const NEW_RULE: u8 = 6;
        const NEW_ELEMENTS: u8 = 12;
        assert!(!has_structure_change(&message(NEW_ELEMENTS)));
        assert!(has_structure_change(
            &[message(NEW_ELEMENTS), message(NEW_RULE)].concat()
        ));
    }
}
