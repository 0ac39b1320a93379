//! Listening sockets that the agent keeps open, so that the kernel queues new connections even
//! while no gateway process runs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;

use hostnet::firewall::Transport;
use hostnet::{netns, port_owner};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tracing::{debug, warn};

use crate::tcp;

/// Length of the queue of connections. The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 65535;

pub(super) struct Sockets {
    netns: Option<PathBuf>,
    bound: BTreeMap<SocketAddr, TcpListener>,
    /// Addresses that could not be bound, each with the error and its explanation.
    failed: BTreeMap<SocketAddr, (io::ErrorKind, String)>,
}

impl Sockets {
    pub(super) fn new(netns: Option<PathBuf>) -> Sockets {
        Sockets {
            netns,
            bound: BTreeMap::new(),
            failed: BTreeMap::new(),
        }
    }

    /// Adds the sockets of a running gateway process.
    pub(super) fn adopt(&mut self, sockets: Vec<TcpListener>) {
        for socket in sockets {
            if sockopt::socket_acceptconn(&socket) != Ok(true) {
                debug!(?socket, "an adopted socket does not listen; closing it");
                continue;
            }

            // A previous version may have set other options.
            if let Err(error) = tcp::set_options(&socket) {
                warn!(%error, ?socket, "cannot update an adopted socket; keeping its options");
            }
            match socket.local_addr() {
                Ok(address) => {
                    self.bound.insert(address, socket);
                }
                Err(error) => warn!(%error, "an adopted socket has no address; closing it"),
            }
        }
    }

    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.bound.keys().copied().collect()
    }

    pub(super) fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.bound.values().map(AsFd::as_fd).collect()
    }

    /// Binds the missing addresses, and closes the sockets of all others. Returns why addresses
    /// could not be bound.
    pub(super) async fn update(
        &mut self,
        addresses: BTreeSet<SocketAddr>,
    ) -> BTreeMap<SocketAddr, String> {
        let mut previous_failures = std::mem::take(&mut self.failed);
        for &address in &addresses {
            if self.bound.contains_key(&address) {
                continue;
            }
            match self.bind(address) {
                Ok(socket) => {
                    self.bound.insert(address, socket);
                }
                Err(error) => {
                    // Finding the owner of a port is slow, so reuse the explanation of a repeated
                    // error.
                    let failure = match previous_failures.remove(&address) {
                        Some((kind, reason)) if kind == error.kind() => (kind, reason),
                        _ => (error.kind(), self.explain_bind_error(address, &error).await),
                    };
                    self.failed.insert(address, failure);
                }
            }
        }

        self.bound.retain(|address, _| addresses.contains(address));
        self.failed
            .iter()
            .map(|(address, (_, reason))| (*address, reason.clone()))
            .collect()
    }

    fn bind(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let family = if address.is_ipv4() {
            AddressFamily::INET
        } else {
            AddressFamily::INET6
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let create = || rustix::net::socket_with(family, SocketType::STREAM, flags, None);
        let socket = TcpListener::from(netns::run_in(self.netns.as_deref(), create)??);
        tcp::set_options(&socket)?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        // Allow binding a floating address that this node does not have yet.
        sockopt::set_ip_freebind(&socket, true)?;
        if address.is_ipv6() {
            sockopt::set_ipv6_v6only(&socket, true)?;
        }

        // A wildcard address and a specific address can have the same port only with SO_REUSEPORT.
        // It is set just for these sockets and this moment: otherwise the gateway would share the
        // port with any other program that sets it.
        let mut port_sharers = Vec::new();
        for (bound_address, bound_socket) in &self.bound {
            if overlap(*bound_address, address) {
                port_sharers.push(bound_socket);
            }
        }
        if !port_sharers.is_empty() {
            port_sharers.push(&socket);
        }
        let set_reuse_port = |value| {
            port_sharers
                .iter()
                .try_for_each(|socket| sockopt::set_socket_reuseport(socket, value))
        };

        set_reuse_port(true)?;
        let listen_result = rustix::net::bind(&socket, &address)
            .and_then(|()| rustix::net::listen(&socket, BACKLOG));
        set_reuse_port(false)?;
        listen_result?;
        Ok(socket)
    }

    /// Returns the message for a failure to bind. If the port is in use, it names the program.
    async fn explain_bind_error(&self, address: SocketAddr, error: &io::Error) -> String {
        if error.kind() != io::ErrorKind::AddrInUse {
            return error.to_string();
        }

        let netns = self.netns.clone();
        let owner = tokio::task::spawn_blocking(move || {
            port_owner::find(netns.as_deref(), Transport::Tcp, address)
        });
        let owner = match owner.await {
            Ok(Some(owner)) => owner.to_string(),
            Ok(None) => "another program".to_owned(),
            Err(error) => {
                debug!(%error, %address, "cannot find the owner of a port; omitting its name");
                "another program".to_owned()
            }
        };
        format!("the port is in use by {owner}; stop that program, or choose another port")
    }
}

/// Returns whether one of two addresses is a wildcard that includes the other address.
fn overlap(first: SocketAddr, second: SocketAddr) -> bool {
    first.port() == second.port()
        && first.is_ipv4() == second.is_ipv4()
        && (first.ip().is_unspecified() || second.ip().is_unspecified())
}
