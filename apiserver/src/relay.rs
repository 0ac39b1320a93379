//! Relay of the overlay network: sends the peer list to the nodes, forwards their encrypted packets, and keeps their
//! reports (ADR 048). Only storing a key needs a quorum.

mod connection;
mod peer_updates;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use apiserver_core::overlay_hosts::{self, OverlayConfig};
use apiserver_core::server_nodes::{self, ProtectedNodes};
use bytes::Bytes;
use overlay::peers::{HostId, PeerList, Server};
use overlay::protocol::encode_packet;
use overlay::status::{HostReport, HostStatus, NetworkStatus};
use parking_lot::{Mutex, RwLock};
use store::{KvEvent, Observer, Snapshot, Store};
use tokio::sync::{Notify, mpsc, watch};

use self::peer_updates::{LastUpdate, ListRevisions};
use crate::tls::TlsConfig;

pub(crate) use connection::serve;

/// Minimum time between two updates of the peer list.
const UPDATE_DELAY: Duration = Duration::from_millis(50);
/// Time without a report after which a server's overlay address is no longer an endpoint of the API.
const OVERLAY_TIMEOUT: Duration = Duration::from_secs(20);

/// Peer list and connected hosts.
pub(crate) struct Relay {
    config: OverlayConfig,
    store: Store,
    /// Notified when the store has a change of the peer list.
    changed: Arc<Notify>,
    /// The list is replaced only when its content changes. Its revision is in `revisions`.
    peers: watch::Sender<Arc<PeerList>>,
    revisions: Arc<Mutex<ListRevisions>>,
    last_update: Mutex<LastUpdate>,
    /// Queue of the frames for each host whose connection carries packets.
    queues: RwLock<HashMap<HostId, mpsc::Sender<Bytes>>>,
    /// Last report of each node, with the time of its arrival.
    reports: Mutex<HashMap<String, (HostReport, Instant)>>,
    /// Wakes the connection of each node when a later one replaces it.
    connections: Mutex<HashMap<String, Arc<Notify>>>,
    started_at: Instant,
}

struct ChangeObserver {
    changed: Arc<Notify>,
    revisions: Arc<Mutex<ListRevisions>>,
}

// === impl Relay ===

impl Relay {
    pub(crate) fn new(config: OverlayConfig, store: Store) -> Relay {
        let changed = Arc::new(Notify::new());
        let revisions = Arc::<Mutex<ListRevisions>>::default();
        store.observe(Box::new(ChangeObserver {
            changed: changed.clone(),
            revisions: revisions.clone(),
        }));

        let relay = Relay {
            config,
            store,
            changed,
            peers: watch::Sender::default(),
            revisions,
            last_update: Mutex::default(),
            queues: RwLock::default(),
            reports: Mutex::default(),
            connections: Mutex::default(),
            started_at: Instant::now(),
        };
        relay.update();
        relay
    }

    /// Reads the peer list from this server's state.
    fn update(&self) {
        // The state is read under the lock of the channel, so that an earlier list never replaces a later one.
        let has_changed = self.peers.send_if_modified(|current| {
            let snapshot = self.store.snapshot();
            let servers = self.servers();
            let is_unchanged = self.revisions.lock().is_unchanged_at(snapshot.revision());
            let list = (!is_unchanged || servers != current.servers)
                .then(|| overlay_hosts::peer_list(&snapshot, &self.config, servers));
            self.revisions.lock().current = Some(snapshot.revision());

            let Some(list) = list.filter(|list| !list.has_content_of(current)) else {
                return false;
            };
            *current = Arc::new(list);
            true
        });

        if has_changed {
            let list = self.peers.borrow().clone();
            self.reports
                .lock()
                .retain(|name, _| list.hosts.contains_key(name));
        }
    }

    fn servers(&self) -> Vec<Server> {
        let members = self.store.membership();
        let members = members.iter();
        members
            .map(|(member, it)| Server {
                member,
                name: it.name.clone(),
                address: it.address.clone(),
            })
            .collect()
    }

    /// Notices changes of the members, which are no events of the store.
    fn check_servers(&self) {
        if self.peers.borrow().servers != self.servers() {
            self.changed.notify_one();
        }
    }

    /// Forwards a packet. It is dropped if the receiver is not connected, or is too slow.
    fn forward(&self, from: HostId, to: HostId, packet: &[u8]) {
        if let Some(permit) = self
            .queues
            .read()
            .get(&to)
            .and_then(|queue| queue.try_reserve().ok())
        {
            permit.send(encode_packet(from, packet).into());
        }
    }

    /// Returns the hosts of the overlay network, with their last reports to this server.
    pub(crate) fn status(&self) -> NetworkStatus {
        let list = self.peers.borrow().clone();
        let reports = self.reports.lock();

        let hosts = list.hosts.iter().map(|(name, host)| {
            let report = reports.get(name);
            HostStatus {
                name: name.clone(),
                server: host.server.clone(),
                addresses: host.addresses.clone(),
                endpoints: host.registration.endpoints.clone(),
                key_generation: host.registration.key_generation,
                report: report.map(|(report, _)| report.clone()),
                report_age_ms: report.map_or(0, |(_, at)| at.elapsed().as_millis() as u64),
            }
        });

        NetworkStatus {
            hosts: hosts.collect(),
            key_generation: list.key_generation,
            pod_cidrs: self.config.pod_cidrs.clone(),
            overlay_cidrs: self.config.overlay_cidrs.clone(),
        }
    }

    /// Returns the Nodes whose keys the servers may need to reach each other.
    pub(crate) fn protected_nodes(&self) -> ProtectedNodes {
        let members = Vec::from_iter(self.servers().into_iter().map(|server| server.name));
        server_nodes::protected(
            &self.status(),
            &members,
            self.started_at.elapsed() >= OVERLAY_TIMEOUT,
        )
    }

    /// Returns the address of the server `name` in the overlay network, if its node's WireGuard process runs.
    pub(crate) fn api_address(&self, name: &str) -> Option<SocketAddr> {
        let list = self.peers.borrow().clone();
        let (node, host) = list.node_of_server(name)?;
        let seen_at = self
            .reports
            .lock()
            .get(node)
            .map_or(self.started_at, |(_, at)| *at);
        host.api_address()
            .filter(|_| seen_at.elapsed() < OVERLAY_TIMEOUT)
    }
}

/// Updates the peer list, and the overlay addresses in the server's certificate. Never returns.
pub(crate) async fn run(relay: &Relay, tls: &TlsConfig) {
    loop {
        let list = relay.peers.borrow().clone();
        let member = relay.store.leadership().borrow().member;
        let own = list.servers.iter().find(|server| server.member == member);
        if let Some((_, host)) = own.and_then(|server| list.node_of_server(&server.name))
            && let Err(error) = tls.set_overlay_addresses(&host.addresses)
        {
            tracing::warn!(%error, "cannot add the overlay addresses to the server certificate");
        }

        relay.changed.notified().await;
        relay.update();
        tokio::time::sleep(UPDATE_DELAY).await;
    }
}

// === impl ChangeObserver ===

impl Observer for ChangeObserver {
    fn on_apply(&self, events: &[Arc<KvEvent>], snapshot: &Arc<Snapshot>) {
        let may_change_list = events
            .iter()
            .any(|event| overlay_hosts::affects_peer_list(event));
        self.revisions
            .lock()
            .observe(snapshot.revision(), may_change_list);
        if may_change_list {
            self.changed.notify_one();
        }
    }

    fn reset(&self, snapshot: &Arc<Snapshot>) {
        self.revisions.lock().observe(snapshot.revision(), true);
        self.changed.notify_one();
    }
}
