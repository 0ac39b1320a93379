//! Relay of the overlay network (ADR 048).
//!
//! The WireGuard process of each node, called a *host* here, connects to the relay. The relay
//!
//! - stores the host's *registration*, which contains its public keys and endpoints;
//! - sends it the *peer list*, which describes all hosts and servers;
//! - forwards encrypted packets between hosts that cannot reach each other directly;
//! - keeps the host's last *report* about its paths to the other hosts.
//!
//! Packets are forwarded without a quorum, because the servers may need the overlay to form one.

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
/// Time without a report after which a server's overlay address is no longer an endpoint of the
/// API.
const OVERLAY_TIMEOUT: Duration = Duration::from_secs(20);

/// Peer list and connected hosts.
pub(crate) struct Relay {
    config: OverlayConfig,
    store: Store,
    /// Notified when the peer list may have changed and must be read again.
    changed: Arc<Notify>,
    /// Current peer list. It is replaced only when its content changes, so the revision at which it
    /// was last read is kept in `revisions`.
    peers: watch::Sender<Arc<PeerList>>,
    revisions: Arc<Mutex<ListRevisions>>,
    last_update: Mutex<LastUpdate>,
    /// Queue of the frames for each host whose connection carries packets.
    queues: RwLock<HashMap<HostId, mpsc::Sender<Bytes>>>,
    /// Last report of each node, by node name.
    reports: Mutex<HashMap<String, ReceivedReport>>,
    /// Signal that closes the current connection of each node when the node connects again.
    connections: Mutex<HashMap<String, Arc<Notify>>>,
    started_at: Instant,
}

struct ReceivedReport {
    report: HostReport,
    received_at: Instant,
}

/// Watches the store for writes that may change the peer list.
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
        // Read the state under the lock of the channel, so that an old list never replaces a newer
        // list.
        let has_changed = self.peers.send_if_modified(|current| {
            let snapshot = self.store.snapshot();
            let servers = self.servers();
            let revision = snapshot.revision();

            let hosts_are_unchanged = self.revisions.lock().is_unchanged_at(revision);
            if hosts_are_unchanged && servers == current.servers {
                self.revisions.lock().current = Some(revision);
                return false;
            }

            let list = overlay_hosts::peer_list(&snapshot, &self.config, servers);
            self.revisions.lock().current = Some(revision);
            if list.has_content_of(current) {
                return false;
            }
            *current = Arc::new(list);
            true
        });

        // Forget the reports of removed hosts.
        if has_changed {
            let list = self.peers.borrow().clone();
            self.reports
                .lock()
                .retain(|name, _| list.hosts.contains_key(name));
        }
    }

    fn servers(&self) -> Vec<Server> {
        let members = self.store.membership();
        members
            .iter()
            .map(|(id, member)| Server {
                member: id,
                name: member.name.clone(),
                address: member.address.clone(),
            })
            .collect()
    }

    /// Schedules an update if the members have changed. [`ChangeObserver`] misses such changes,
    /// because they produce no events.
    fn check_servers(&self) {
        if self.peers.borrow().servers != self.servers() {
            self.changed.notify_one();
        }
    }

    /// Forwards a packet. It is dropped if the receiver is not connected, or is too slow.
    fn forward(&self, from: HostId, to: HostId, packet: &[u8]) {
        if let Some(queue) = self.queues.read().get(&to)
            && let Ok(permit) = queue.try_reserve()
        {
            permit.send(encode_packet(from, packet).into());
        }
    }

    /// Returns the hosts of the overlay network, with their last reports to this server.
    pub(crate) fn status(&self) -> NetworkStatus {
        let list = self.peers.borrow().clone();
        let reports = self.reports.lock();

        let hosts = list.hosts.iter().map(|(name, host)| {
            let last_report = reports.get(name);
            let report_age = match last_report {
                Some(entry) => entry.received_at.elapsed(),
                None => Duration::ZERO,
            };
            HostStatus {
                name: name.clone(),
                server: host.server.clone(),
                addresses: host.addresses.clone(),
                endpoints: host.registration.endpoints.clone(),
                key_generation: host.registration.key_generation,
                report: last_report.map(|entry| entry.report.clone()),
                report_age_ms: report_age.as_millis() as u64,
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
        let members: Vec<_> = self
            .servers()
            .into_iter()
            .map(|server| server.name)
            .collect();
        let hosts_had_time_to_report = self.started_at.elapsed() >= OVERLAY_TIMEOUT;
        server_nodes::protected(&self.status(), &members, hosts_had_time_to_report)
    }

    /// Returns the address of the server `name` in the overlay network, if its node's WireGuard
    /// process runs.
    pub(crate) fn api_address(&self, name: &str) -> Option<SocketAddr> {
        let list = self.peers.borrow().clone();
        let (node, host) = list.node_of_server(name)?;

        // After this server's start, each host is assumed to run until it had time to report.
        let seen_at = match self.reports.lock().get(node) {
            Some(entry) => entry.received_at,
            None => self.started_at,
        };
        if seen_at.elapsed() >= OVERLAY_TIMEOUT {
            return None;
        }
        host.api_address()
    }
}

/// Updates the peer list, and the overlay addresses in the server's certificate. Never returns.
pub(crate) async fn run(relay: &Relay, tls: &TlsConfig) {
    loop {
        let list = relay.peers.borrow().clone();
        let member = relay.store.leadership().borrow().member;
        if let Some(this_server) = list.servers.iter().find(|server| server.member == member)
            && let Some((_, host)) = list.node_of_server(&this_server.name)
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
