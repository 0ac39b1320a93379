//! Event loop of the WireGuard process, and its state.

mod data_path;
mod peer;
mod reports;
mod servers;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gotatun::noise::index_table::IndexTable;
use hostnet::links::watch_addresses;
use overlay::peers::{HostId, PeerList};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tun_rs::SyncDevice;
use wireguard_core::endpoints::Endpoints;
use wireguard_core::ordering::ListOrder;
use wireguard_core::paths::TICK;
use wireguard_core::rotation::{KeyState, Rotation, Step};
use wireguard_core::routes::AllowedIps;

use crate::helper::{Helper, Request};
use crate::relay_client::{self, Event};
use crate::sessions::{KeyPair, OwnKey};
use crate::settings::Settings;
use crate::socket::Socket;
use crate::state::{Key, Keys, SavedPeers};
use crate::{Error, control, device, socket};
use peer::Peer;
use reports::Outputs;
use servers::Servers;

/// User and group of the process. The id follows the gateway's id.
const USER_ID: u32 = 65521;
/// Maximum number of events and relayed packets that wait for the loop.
const EVENT_QUEUE: usize = 256;
/// Maximum number of reads from one source before the others get their turn.
const MAX_READS: usize = 16;
/// Maximum number of handshake initiations by UDP that are processed in one tick. Those through a
/// relay are not limited, so a flood does not keep peers from connecting.
const HANDSHAKES_PER_TICK: u32 = 200;
/// Number of ticks between two rounds of everything that is not urgent.
const TICKS_PER_ROUND: u32 = 5;

/// What the process has opened before its loop starts.
pub(crate) struct Start {
    pub(crate) settings: Settings,
    pub(crate) launch: String,
    pub(crate) device: SyncDevice,
    pub(crate) socket: Socket,
    pub(crate) listener: UnixListener,
    pub(crate) keys: Keys,
    pub(crate) helper: Vec<UnixStream>,
}

struct Engine<'a> {
    started_at: Instant,
    /// Time of the current event, since `started_at`.
    now: Duration,
    ticks: u32,
    list: Arc<PeerList>,
    list_order: ListOrder,
    own_id: Option<HostId>,
    allowed_ips: AllowedIps,
    peers: BTreeMap<HostId, Peer>,
    device: &'a SyncDevice,
    to_device: device::Writer,
    handshake_budget: u32,
    rotation: Rotation,
    /// Keys that are being saved.
    saving: JoinSet<io::Result<Keys>>,
    helper: Helper,
    host: Host<'a>,
    outputs: Outputs,
}

/// State of this host that the handling of each peer needs.
struct Host<'a> {
    settings: Arc<Settings>,
    /// Oldest first.
    keys: Vec<OwnKey>,
    endpoints: Endpoints,
    servers: Servers,
    socket: &'a Socket,
    to_socket: socket::Writer,
    index_table: IndexTable,
    /// Peer and keys of each session, by the index that its packets carry.
    indexes: HashMap<u32, (HostId, KeyPair)>,
}

/// Runs until the network device fails, or the helper exits.
pub(crate) async fn run(start: Start) -> Result<(), Error> {
    let failed = |error: io::Error| Error::Io("wait for packets", error);
    let settings = Arc::new(start.settings);

    // SAFETY: the device keeps its descriptor open, and always names the same one.
    let device = unsafe { AsyncFd::register_with_interest(start.device, Interest::READABLE) }
        .map_err(|error| failed(error.into()))?;
    // SAFETY: the same holds for the socket.
    let socket = unsafe { AsyncFd::register_with_interest(start.socket, Interest::READABLE) }
        .map_err(|error| failed(error.into()))?;

    let mut local = watch_addresses(None).await?;
    let outputs = Outputs::new(start.launch, SavedPeers::load(&settings.dir));
    let mut applied = outputs.applied.subscribe();
    let mut given_servers = watch::channel(Vec::new());

    // Start the tasks that serve the agent, configure the kernel, and save the peers.
    let listener = tokio::net::UnixListener::from_std(start.listener).map_err(failed)?;
    let helper = Helper::new(start.helper).map_err(failed)?;
    tokio::spawn(control::serve(
        listener,
        outputs.status.subscribe(),
        given_servers.0.clone(),
        helper.clone(),
    ));
    let mut configuring = outputs.keep_configured(helper.clone());
    outputs.keep_saved(helper.clone(), settings.dir.clone());

    // All files and netlink sockets are open, and nothing has been read from the network.
    hostnet::sandbox::enter(&settings.dir, USER_ID)?;

    let (sender, mut events) = mpsc::channel(EVENT_QUEUE);
    let registration = outputs.registration.subscribe();
    let report = outputs.report.subscribe();
    let context = relay_client::Context {
        settings,
        helper,
        events: sender,
        registration,
        report,
        local: local.clone(),
    };
    let mut engine = Engine::new(
        context,
        start.keys,
        device.get_ref(),
        socket.get_ref(),
        outputs,
    );
    engine.host.endpoints.set_local(&local.borrow());
    engine.set_list(engine.list.clone());

    let mut from_device = device::Reader::new();
    let mut from_socket = socket::Reader::new();
    let mut tick = tick_timer(tick_period(engine.peers.len()));
    loop {
        if tick.period() != tick_period(engine.peers.len()) {
            tick = tick_timer(tick_period(engine.peers.len()));
        }
        tokio::select! {
            ready = device.readable() => if engine.at_present().read_device(&mut from_device)? {
                ready.map_err(failed)?.clear_ready();
            },
            ready = socket.readable() => if engine.at_present().read_socket(&mut from_socket) {
                ready.map_err(failed)?.clear_ready();
            },
            Some(first) = events.recv() => {
                let waiting = std::iter::from_fn(|| events.try_recv().ok());
                let engine = engine.at_present();
                std::iter::once(first).chain(waiting).for_each(|(key, event)| engine.handle_event(key, event));
            }
            _ = tick.tick() => engine.at_present().handle_tick(&mut from_device)?,
            Ok(()) = local.changed() => engine.at_present().handle_addresses(&local.borrow()),
            Ok(()) = given_servers.1.changed() => {
                engine.host.servers.given = given_servers.1.borrow().clone();
                engine.at_present().publish();
            }
            Ok(()) = applied.changed() => engine.at_present().publish(),
            Some(Ok(saved)) = engine.saving.join_next() => engine.at_present().handle_saved_keys(saved),
            ended = &mut configuring => return Err(Error::Io("reach its helper", ended.unwrap_or_else(io::Error::other))),
        }

        engine.to_device.flush(engine.device);
        engine.host.to_socket.flush(engine.host.socket);
        // The connections to the relays run on this thread too.
        tokio::task::yield_now().await;
    }
}

/// Returns the time between two ticks. A host without peers needs only the rounds.
fn tick_period(peers: usize) -> Duration {
    if peers == 0 {
        TICK * TICKS_PER_ROUND
    } else {
        TICK
    }
}

/// Returns whether the tick with this number also does what is not urgent.
fn is_round(tick: u32, peers: usize) -> bool {
    peers == 0 || tick.is_multiple_of(TICKS_PER_ROUND)
}

fn tick_timer(period: Duration) -> tokio::time::Interval {
    // The first tick of a host with peers is immediate.
    let mut timer = tokio::time::interval_at(tokio::time::Instant::now() + (period - TICK), period);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    timer
}

// === impl Engine ===

impl<'a> Engine<'a> {
    fn new(
        context: relay_client::Context,
        keys: Keys,
        device: &'a SyncDevice,
        socket: &'a Socket,
        outputs: Outputs,
    ) -> Engine<'a> {
        let settings = context.settings.clone();
        let helper = context.helper.clone();
        let list = outputs.saved.borrow().list.clone();
        let host = Host {
            keys: keys.0.into_iter().map(OwnKey::new).collect(),
            endpoints: Endpoints::new(
                settings.port,
                [&settings.routed_cidrs[..], &settings.service_cidrs].concat(),
            ),
            servers: Servers::new(context, outputs.saved.borrow().servers.clone()),
            socket,
            to_socket: socket::Writer::default(),
            index_table: IndexTable::from_os_rng(),
            indexes: HashMap::new(),
            settings,
        };

        Engine {
            started_at: Instant::now(),
            now: Duration::ZERO,
            ticks: 0,
            list,
            list_order: ListOrder::default(),
            own_id: None,
            allowed_ips: AllowedIps::default(),
            peers: BTreeMap::new(),
            device,
            to_device: device::Writer::new(),
            handshake_budget: HANDSHAKES_PER_TICK,
            rotation: Rotation::default(),
            saving: JoinSet::new(),
            helper,
            host,
            outputs,
        }
    }

    fn at_present(&mut self) -> &mut Self {
        self.now = self.started_at.elapsed();
        self
    }

    fn handle_event(&mut self, key: u64, event: Event) {
        match event {
            Event::Packet(from, packet) => return self.receive_relayed(key, from, packet),
            Event::Peers(list, is_linearizable) => {
                if self
                    .list_order
                    .accepts(key, self.list.revision, list.revision, is_linearizable)
                {
                    self.set_list(list);
                }
                return;
            }
            Event::Connected(link) => {
                self.list_order.handle_connected(key, self.list.revision);
                if link.packets.is_some() {
                    self.host
                        .endpoints
                        .observe_at_server(link.member, link.observed);
                }
                self.host.servers.set_link(key, Some(link));
            }
            Event::Disconnected(reason) => {
                tracing::debug!(member = key, reason, "no connection to a server");
                self.outputs.connect_error = Some(reason);
                if !self.host.servers.set_link(key, None) {
                    return;
                }
            }
            Event::Rejected(reason) => self.outputs.rejection = Some(reason),
            Event::Revoked => self.handle_revocation(),
        }

        self.update_peers();
    }

    /// Forgets the peers, and replaces the keys: if the host joins again, its revoked key must not
    /// become valid.
    fn handle_revocation(&mut self) {
        self.outputs.rejection = Some("the Node of this host was deleted".to_owned());
        if self
            .list
            .hosts
            .values()
            .all(|host| host.registration.keys.is_empty())
        {
            return;
        }

        tracing::warn!("the Node of this host was deleted, so it is cut off from the other nodes");
        self.save_keys(Keys(vec![Key::generate(self.list.key_generation)]));

        // The host keeps its addresses: an agent that restarts waits for them before it stops the
        // deleted pods.
        let mut list = PeerList::clone(&self.list);
        list.hosts
            .retain(|name, _| *name == self.host.settings.node);
        list.hosts
            .values_mut()
            .for_each(|own| own.registration.keys.clear());
        self.set_list(Arc::new(list));
    }

    fn set_list(&mut self, list: Arc<PeerList>) {
        self.own_id = list.hosts.get(&self.host.settings.node).map(|host| host.id);
        self.allowed_ips = AllowedIps::new(list.hosts.values());

        // Peers that stay in the list keep their sessions.
        let mut previous = std::mem::take(&mut self.peers);
        for (name, host) in list
            .hosts
            .iter()
            .filter(|(_, host)| Some(host.id) != self.own_id)
        {
            let kept = previous.remove(&host.id).filter(|peer| peer.name == *name);
            let last_endpoint = || self.outputs.saved.borrow().endpoints.get(name).copied();
            let mut peer = kept.unwrap_or_else(|| Peer::new(name.clone(), last_endpoint()));
            peer.host = host.clone();
            self.peers.insert(host.id, peer);
        }

        self.list = list;
        self.update_peers();
    }

    /// Applies a change of keys, endpoints or relays to all peers.
    fn update_peers(&mut self) {
        let is_small = self.peers.len() <= peer::MAX_ALWAYS_ACTIVE;
        for peer in self.peers.values_mut() {
            peer.update(&mut self.host, is_small, self.now);
        }
        self.publish();
    }

    fn handle_addresses(&mut self, addresses: &std::collections::BTreeSet<std::net::IpAddr>) {
        if self.host.endpoints.set_local(addresses) {
            self.peers
                .values_mut()
                .for_each(|peer| peer.handle_network_change(self.now));
            self.update_peers();
        }
    }

    fn handle_tick(&mut self, from_device: &mut device::Reader) -> Result<(), Error> {
        self.handshake_budget = HANDSHAKES_PER_TICK;
        let is_small = self.peers.len() <= peer::MAX_ALWAYS_ACTIVE;
        let mut has_changed = false;
        for peer in self.peers.values_mut() {
            has_changed |= peer.tick(&mut self.host, is_small, self.now);
        }

        self.ticks = self.ticks.wrapping_add(1);
        if is_round(self.ticks, self.peers.len()) {
            // A device that was deleted never becomes readable.
            self.read_device(from_device)?;
            let Host {
                indexes,
                index_table,
                keys,
                endpoints,
                ..
            } = &mut self.host;
            indexes.retain(|index, _| index_table.in_use(*index));
            keys.iter()
                .for_each(|key| key.rate_limiter.try_reset_count());
            endpoints.expire(
                &Vec::from_iter(self.list.servers.iter().map(|server| server.member)),
                self.now,
            );
            self.rotate_keys();
            has_changed = true;
        }

        if has_changed {
            self.publish();
        }
        Ok(())
    }

    /// Returns whether the peer list has exactly the keys of this host.
    fn is_published(&self) -> bool {
        let own = self.list.hosts.get(&self.host.settings.node);
        own.is_some_and(|own| {
            own.registration
                .keys
                .iter()
                .eq(self.host.keys.iter().map(|key| &key.public))
        })
    }

    fn rotate_keys(&mut self) {
        if !self.saving.is_empty() {
            return;
        }
        let Some(newest) = self.host.keys.last() else {
            return;
        };
        let state = KeyState {
            keys: self.host.keys.len(),
            generation: newest.key.generation,
            requested_generation: self.list.key_generation,
            age_seconds: newest.key.age_seconds(),
            is_published: self.is_published(),
            is_previous_key_needed: self
                .peers
                .values()
                .any(|peer| peer.needs_earlier_key(newest.public)),
        };

        let newest = newest.key.clone();
        match self.rotation.poll(state, self.now) {
            Some(Step::AddKey) => {
                self.save_keys(Keys(vec![newest, Key::generate(self.list.key_generation)]))
            }
            Some(Step::RemovePreviousKey) => self.save_keys(Keys(vec![newest])),
            None => {}
        }
    }

    fn save_keys(&mut self, keys: Keys) {
        let helper = self.helper.clone();
        self.saving.spawn(async move {
            helper
                .call::<()>(Request::SaveKeys(keys.clone()))
                .await
                .map(|()| keys)
        });
    }

    fn handle_saved_keys(&mut self, saved: io::Result<Keys>) {
        self.outputs.key_error = saved
            .as_ref()
            .err()
            .map(|error| format!("cannot save a new WireGuard key: {error}"));
        if let Ok(keys) = saved {
            self.host.keys = keys.0.into_iter().map(OwnKey::new).collect();
            self.update_peers();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_without_peers_has_fewer_ticks_and_as_many_rounds() {
        let in_ten_seconds = |peers| {
            let ticks =
                (1..).take_while(|tick| tick_period(peers) * *tick <= Duration::from_secs(10));
            (
                ticks.clone().count(),
                ticks.filter(|tick| is_round(*tick, peers)).count(),
            )
        };
        assert_eq!([in_ten_seconds(0), in_ten_seconds(1)], [(10, 10), (50, 10)]);
    }
}
