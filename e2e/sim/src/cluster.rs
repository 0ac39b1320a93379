//! Simulated cluster: servers, network, checkers, and requests to the servers.

mod membership;

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use apiserver_core::ApiServerConfig;
use apiserver_core::jwt::SigningKey;
use futures::channel::oneshot;
use futures::future::{Either, select};
use raft::eraftpb::ConfState;
use store_core::raft_node::RaftSettings;

use crate::checkers::Checkers;
use crate::event_loop::{MS, ProcessId, SECOND, Sim, Time};
use crate::network::{HostId, Network};
use crate::server::{Environment, SimServer};
use membership::MembershipState;

/// Future that handles a request on a server.
pub type RequestFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// Function that is called when a server process has started.
type OnStart = Box<dyn Fn(&Rc<SimServer>, ProcessId)>;

/// Simulated cluster.
pub struct SimCluster {
    /// Event loop.
    pub sim: Sim,
    /// Network.
    pub network: Network,
    /// Checkers.
    pub checkers: Checkers,
    /// Configuration of the API servers; `None` if it is invalid.
    pub config: Option<ApiServerConfig>,
    /// Raft settings of all members. Each one sets its own ID.
    settings: RaftSettings,
    /// Share of requests that servers reject with 429.
    rejection_rate: Cell<f64>,
    servers: RefCell<Vec<Rc<SimServer>>>,
    membership_state: RefCell<MembershipState>,
    on_start: RefCell<Vec<OnStart>>,
}

// === impl SimCluster ===

impl SimCluster {
    /// Creates a cluster without servers.
    pub fn new(sim: &Sim) -> Rc<Self> {
        Rc::new(Self {
            sim: sim.clone(),
            network: Network::new(sim),
            checkers: Checkers::new(sim),
            config: api_server_config(),
            settings: membership::settings(sim),
            rejection_rate: Cell::new(0.0),
            servers: RefCell::default(),
            membership_state: RefCell::default(),
            on_start: RefCell::default(),
        })
    }

    /// Returns all servers: members, and servers that are joining.
    pub fn servers(&self) -> Vec<Rc<SimServer>> {
        self.servers.borrow().clone()
    }

    /// Returns a random server.
    pub fn any(&self) -> Option<Rc<SimServer>> {
        let servers = self.servers.borrow();
        servers.get(self.sim.index(servers.len())).cloned()
    }

    /// Returns the server with this member ID.
    pub fn server(&self, member: u64) -> Option<Rc<SimServer>> {
        self.servers
            .borrow()
            .iter()
            .find(|server| server.member == member)
            .cloned()
    }

    /// Registers a function that is called whenever a server process starts.
    pub fn on_start(&self, run: impl Fn(&Rc<SimServer>, ProcessId) + 'static) {
        self.on_start.borrow_mut().push(Box::new(run));
    }

    /// Isolates a server from the others. The partition ends after a random time of at most `within`.
    pub fn cut_off(self: &Rc<Self>, server: &SimServer, within: Time) {
        for other in self.servers() {
            self.network.cut(server.host_id(), other.host_id());
            self.network.cut(other.host_id(), server.host_id());
        }
        self.heal_later(within);
    }

    /// Sets the share of requests that servers reject with 429.
    pub fn set_rejection_rate(&self, share: f64) {
        self.rejection_rate.set(share);
    }

    /// Decides randomly whether to reject a request.
    pub fn should_reject(&self) -> bool {
        let share = self.rejection_rate.get();
        share > 0.0 && self.sim.chance(share)
    }

    /// Ends all partitions after a random time of at most `within`.
    pub fn heal_later(self: &Rc<Self>, within: Time) {
        let cluster = self.clone();
        self.sim
            .after(self.sim.between(SECOND / 2, within), move || {
                cluster.network.heal()
            });
    }

    /// Sends a request to a server over the network. Returns `None` if there is no response; then the outcome is
    /// unknown.
    pub fn send_request<T: 'static, S: FnOnce(Rc<SimServer>) -> RequestFuture<T> + 'static>(
        self: &Rc<Self>,
        from: HostId,
        member: u64,
        timeout: Time,
        serve: S,
    ) -> impl Future<Output = Option<T>> + use<T, S> {
        let (sender, receiver) = oneshot::channel::<T>();
        let sim = self.sim.clone();
        let deadline = sim.now() + timeout;
        if let Some(server) = self.server(member) {
            let host_id = server.host_id();
            match self.network.delay_in_order(from, host_id) {
                Some(delay) => {
                    let cluster = self.clone();
                    sim.after(delay, move || {
                        cluster.serve(from, &server, deadline, serve, sender)
                    });
                }
                // Keep the channel open until the client's timeout.
                None => sim.at(deadline, move || drop(sender)),
            }
        }
        async move {
            let sleep = sim.sleep(timeout);
            match select(receiver, sleep).await {
                Either::Left((response, _)) => response.ok(),
                Either::Right(_) => None,
            }
        }
    }

    fn serve<T: 'static>(
        self: &Rc<Self>,
        from: HostId,
        server: &Rc<SimServer>,
        deadline: Time,
        serve: impl FnOnce(Rc<SimServer>) -> RequestFuture<T>,
        sender: oneshot::Sender<T>,
    ) {
        let host_id = server.host_id();
        let Some(process_id) = server.process_id() else {
            // Connection refused: the client notices this immediately.
            self.sim.after(MS, move || drop(sender));
            return;
        };
        let future = serve(server.clone());
        let cluster = self.clone();
        self.sim.spawn(process_id, async move {
            let response = future.await;
            match cluster.network.delay_in_order(host_id, from) {
                Some(delay) => cluster.sim.after(delay, move || {
                    // Fails if the client has timed out.
                    let _ = sender.send(response);
                }),
                None => cluster.sim.at(deadline, move || drop(sender)),
            }
        });
    }
}

impl Environment for SimCluster {
    fn network(&self) -> &Network {
        &self.network
    }

    fn checkers(&self) -> &Checkers {
        &self.checkers
    }

    fn settings(&self) -> RaftSettings {
        self.settings
    }

    fn peer(&self, member: u64) -> Option<Rc<SimServer>> {
        self.server(member)
    }

    fn started(&self, server: &Rc<SimServer>, process_id: ProcessId) {
        self.on_start
            .borrow()
            .iter()
            .for_each(|run| run(server, process_id));
    }

    fn config_applied(&self, member: u64, applied: u64, config: &ConfState) {
        self.observe(member, applied, config);
    }

    fn config_synced(&self, member: u64, config: &ConfState) {
        self.remember(member, config);
    }

    fn retire_if_leaving(&self, server: &SimServer) -> bool {
        let is_leaving = self.is_leaving(server.member);
        if is_leaving {
            self.retire(server);
        }
        is_leaving
    }

    fn restart_after_failure(&self, server: &Rc<SimServer>) {
        server.cut_power();
        let server = server.clone();
        let longest = if self.sim.chance(0.5) {
            SECOND
        } else {
            10 * SECOND
        };
        self.sim
            .after(self.sim.between(SECOND / 100, longest), move || {
                server.start()
            });
    }

    fn isolate(self: Rc<Self>, server: &SimServer, within: Time) {
        self.cut_off(server, within);
    }
}

/// Returns the configuration of the simulated API servers.
fn api_server_config() -> Option<ApiServerConfig> {
    let mut config = ApiServerConfig::new(vec![SigningKey::from_seed(&[7; 32]).ok()?]);
    // Small ranges, so that addresses and ports are reused often.
    config.service_cidrs = vec!["10.96.0.0/26".parse().ok()?];
    config.node_ports = (30000, 30007);
    config.event_ttl = jiff::SignedDuration::from_secs(60);
    config.component_roles = controller_core::registry::roles();
    Some(config)
}
