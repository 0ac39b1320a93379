//! Clients of the relays: one for each server, or a single one for any server while none is known.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use overlay::peers::{HostId, PeerList, Server};
use overlay::protocol::encode_packet;
use overlay::status::ServerReport;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use wireguard_core::servers::addresses;

use crate::control::ServerStatus;
use crate::relay_client::{self, Context, Link, Target};

/// Key of the client for any server. No member has this id.
const ANY_SERVER: u64 = 0;

/// All clients.
pub(super) struct Servers {
    context: Context,
    clients: BTreeMap<u64, Client>,
    /// Addresses from the agent, which can belong to any server.
    pub(super) given: Vec<String>,
    /// Address outside the overlay network at which each member was last reached.
    pub(super) last_direct: BTreeMap<u64, String>,
}

struct Client {
    /// Name of the server.
    name: String,
    target: watch::Sender<Target>,
    link: Option<Link>,
    /// Address of the last connection.
    reached_at: Option<String>,
    _task: AbortOnDropHandle<()>,
}

// === impl Servers ===

impl Servers {
    pub(super) fn new(context: Context, last_direct: BTreeMap<u64, String>) -> Servers {
        Servers {
            context,
            clients: BTreeMap::new(),
            given: Vec::new(),
            last_direct,
        }
    }

    /// Starts and stops clients, and gives them their current addresses.
    pub(super) fn update(&mut self, list: &PeerList) {
        let any = [Server {
            member: ANY_SERVER,
            ..Server::default()
        }];
        let servers = if list.servers.is_empty() {
            &any[..]
        } else {
            &list.servers
        };
        let is_listed = |member: &u64| servers.iter().any(|server| server.member == *member);
        self.clients.retain(|member, _| is_listed(member));
        self.last_direct
            .retain(|member, _| list.servers.is_empty() || is_listed(member));
        for server in servers {
            let target = self.target(list, server);
            if let Some(client) = self.clients.get(&server.member) {
                client.target.send_replace(target);
            } else if !target.addresses.direct.is_empty() {
                let (target, receiver) = watch::channel(target);
                let task = tokio::spawn(relay_client::run(
                    server.member,
                    self.context.clone(),
                    receiver,
                ));
                let client = Client {
                    name: server.name.clone(),
                    target,
                    link: None,
                    reached_at: None,
                    _task: AbortOnDropHandle::new(task),
                };
                self.clients.insert(server.member, client);
            }
        }
    }

    fn target(&self, list: &PeerList, server: &Server) -> Target {
        let mut addresses = addresses(
            list,
            server,
            self.last_direct.get(&server.member).map(String::as_str),
        );
        let routed = &self.context.settings.routed_cidrs;
        let is_overlay = |address: &str| {
            address.parse().is_ok_and(|address: SocketAddr| {
                routed.iter().any(|cidr| cidr.contains(&address.ip()))
            })
        };
        for given in &self.given {
            let is_of_other = self
                .links()
                .any(|(key, link)| key != server.member && link.address == *given);
            if !is_of_other && !is_overlay(given) && !addresses.direct.contains(given) {
                addresses.direct.push(given.clone());
            }
        }
        let others = list
            .servers
            .iter()
            .map(|other| other.member)
            .filter(|other| *other != server.member);
        Target {
            addresses,
            other_members: others.collect(),
        }
    }

    /// Records that a client is connected, or is not. Returns whether it was connected before.
    pub(super) fn set_link(&mut self, key: u64, link: Option<Link>) -> bool {
        let Some(client) = self.clients.get_mut(&key) else {
            return false;
        };
        if let Some(link) = &link {
            client.reached_at = Some(link.address.clone());
            if link.packets.is_some() {
                self.last_direct.insert(link.member, link.address.clone());
            }
        }
        std::mem::replace(&mut client.link, link).is_some()
    }

    /// Returns the open connections, with the keys of their clients.
    pub(super) fn links(&self) -> impl Iterator<Item = (u64, &Link)> {
        self.clients
            .iter()
            .filter_map(|(key, client)| Some((*key, client.link.as_ref()?)))
    }

    /// Returns the connection to the server `name`, unless it runs through the overlay network.
    pub(super) fn direct_link(&self, name: &str) -> Option<&Link> {
        self.clients
            .values()
            .find(|client| client.name == name)?
            .link
            .as_ref()
            .filter(|link| link.packets.is_some())
    }

    /// Sends a packet through a relay. It is dropped if the queue is full.
    pub(super) fn send(&self, relay: u64, to: HostId, packet: &[u8]) {
        let queue = self
            .clients
            .get(&relay)
            .and_then(|client| client.link.as_ref()?.packets.as_ref());
        if let Some(permit) = queue.and_then(|queue| queue.try_reserve().ok()) {
            permit.send(encode_packet(to, packet).into());
        }
    }

    pub(super) fn report(&self, server: &Server) -> ServerReport {
        let link = self
            .clients
            .get(&server.member)
            .and_then(|client| client.link.as_ref());
        ServerReport {
            name: server.name.clone(),
            address: link.map(|link| link.address.clone()),
            through_overlay: link.is_some_and(|link| link.packets.is_none()),
        }
    }

    pub(super) fn status(&self, list: &PeerList, server: &Server) -> ServerStatus {
        let last = self.last_direct.get(&server.member);
        let reached_at = self
            .clients
            .get(&server.member)
            .and_then(|client| client.reached_at.as_ref());
        ServerStatus {
            member: server.member,
            announced: server.address.clone(),
            is_own: list
                .node_of_server(&server.name)
                .is_some_and(|(node, _)| node == self.context.settings.node),
            reached_at: reached_at.or(last).cloned(),
            addresses: addresses(list, server, last.map(String::as_str)),
        }
    }
}
