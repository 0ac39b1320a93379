//! Listening sockets that the agent holds. While it does, the kernel queues connections even if no process accepts them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;

use hostnet::firewall::Transport;
use hostnet::{netns, port_owner};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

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
        let listening = sockets
            .into_iter()
            .filter(|socket| sockopt::socket_acceptconn(socket) == Ok(true));
        // A previous version may have set other options. If this fails, they stay.
        let listening = listening.inspect(|socket| drop(tcp::set_options(socket)));
        self.bound
            .extend(listening.filter_map(|socket| Some((socket.local_addr().ok()?, socket))));
    }

    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.bound.keys().copied().collect()
    }

    pub(super) fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.bound.values().map(AsFd::as_fd).collect()
    }

    /// Binds the missing addresses, and closes the sockets of all others. Returns why addresses could not be bound.
    pub(super) async fn update(
        &mut self,
        addresses: BTreeSet<SocketAddr>,
    ) -> BTreeMap<SocketAddr, String> {
        let mut previous = std::mem::take(&mut self.failed);
        for &address in &addresses {
            if self.bound.contains_key(&address) {
                continue;
            }
            match self.bind(address) {
                Ok(socket) => drop(self.bound.insert(address, socket)),
                Err(error) => {
                    let failure = match previous
                        .remove(&address)
                        .filter(|(kind, _)| *kind == error.kind())
                    {
                        Some(known) => known,
                        None => (error.kind(), self.explain(address, &error).await),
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
        sockopt::set_ip_freebind(&socket, true)?;
        if address.is_ipv6() {
            sockopt::set_ipv6_v6only(&socket, true)?;
        }
        // A wildcard address and a specific one can have the same port only with SO_REUSEPORT. It is set just for these
        // sockets and this moment: otherwise the gateway would share the port with any other program that sets it.
        let overlaps = |other: &SocketAddr| {
            (other.port(), other.is_ipv4()) == (address.port(), address.is_ipv4())
                && (other.ip().is_unspecified() || address.ip().is_unspecified())
        };
        let mut sharing: Vec<_> = self
            .bound
            .iter()
            .filter(|(other, _)| overlaps(other))
            .map(|(_, it)| it)
            .collect();
        if !sharing.is_empty() {
            sharing.push(&socket);
        }
        let share = |value| {
            sharing
                .iter()
                .try_for_each(|socket| sockopt::set_socket_reuseport(socket, value))
        };
        share(true)?;
        let listening = rustix::net::bind(&socket, &address)
            .and_then(|()| rustix::net::listen(&socket, BACKLOG));
        share(false)?;
        listening?;
        Ok(socket)
    }

    async fn explain(&self, address: SocketAddr, error: &io::Error) -> String {
        if error.kind() != io::ErrorKind::AddrInUse {
            return error.to_string();
        }
        let netns = self.netns.clone();
        let owner = tokio::task::spawn_blocking(move || {
            port_owner::find(netns.as_deref(), Transport::Tcp, address)
        });
        // Error ignored: the name of the program only adds detail to the message.
        let owner = owner
            .await
            .ok()
            .flatten()
            .map_or("another program".to_owned(), |owner| owner.to_string());
        format!("the port is in use by {owner}; stop that program, or choose another port")
    }
}
