//! Simulated process that takes part in the leader election, and runs controllers and scheduler while it is leader.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use api_typed::object::ObjectKey;
use apiserver_core::User;
use client_core::error::ClientError;
use client_core::leader_election::{
    ElectionAction, ElectionEvent, LeaderElectionConfig, LeaderElector, LeaderRole, LeaderTerm,
};
use client_core::object::RestMapping;
use futures::future::{Either, select};
use http::Method;
use k8s_openapi::api::coordination::v1::Lease;
use serde::Serialize;

use crate::api_client::ApiClient;
use crate::clock::Clock;
use crate::cluster::SimCluster;
use crate::event_loop::{MS, Notify, ProcessId, SECOND, Sim, Time};
use crate::network::HostId;
use crate::{controllers, scheduler};

/// User of the shared informers.
const INFORMER_USER: &str = "system:kube-controller-manager";

/// Time after which another process may take over a lease that is not renewed.
const LEASE_DURATION: Duration = Duration::from_secs(8);
/// Time after which a leader that cannot renew its lease stops its components.
const RENEW_DEADLINE: Duration = Duration::from_secs(5);
/// Interval of attempts to renew or acquire the lease.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// Process with an elected controller manager and scheduler. It may be running or not.
pub struct ElectedManager {
    /// Number of the process, and member ID of the server on the same host.
    pub number: u64,
    /// Clocks.
    pub clock: Rc<Clock>,
    lease: ObjectKey,
    cluster: Rc<SimCluster>,
    process: Cell<Option<ProcessId>>,
    components_process: Cell<Option<ProcessId>>,
    starts: Cell<u64>,
    /// Whether the process has received SIGTERM.
    is_terminating: Cell<bool>,
    termination: Rc<Notify>,
    components: RefCell<Option<ManagerComponents>>,
}

/// Components that run while the process is leader.
struct ManagerComponents {
    controllers: Rc<controllers::SimControllerManager>,
    scheduler: Rc<scheduler::SimScheduler>,
}

// === impl ElectedManager ===

impl ElectedManager {
    /// Creates a process on the host of a server. It is not started.
    pub fn new(cluster: &Rc<SimCluster>, number: u64) -> Rc<Self> {
        Rc::new(Self {
            number,
            clock: Rc::new(Clock::new(&cluster.sim)),
            lease: ObjectKey::new("kube-system", "orlop-control-plane"),
            cluster: cluster.clone(),
            process: Cell::new(None),
            components_process: Cell::new(None),
            starts: Cell::new(0),
            is_terminating: Cell::new(false),
            termination: Rc::default(),
            components: RefCell::default(),
        })
    }

    /// Starts the process, unless it is running. Kills it first if it is shutting down.
    pub fn start(self: &Rc<Self>) {
        if self.is_terminating.get() {
            self.kill();
        }
        if self.process.get().is_some() {
            return;
        }
        let sim = &self.cluster.sim;
        let process_id = sim.new_process();
        self.process.set(Some(process_id));
        self.starts.set(self.starts.get() + 1);
        sim.trace(format_args!("manager {} starts", self.number));
        sim.spawn(process_id, run_election(self.clone()));
    }

    /// Sends SIGTERM: the process stops controllers and scheduler, and releases the lease.
    pub fn terminate(&self) {
        if self.process.get().is_some() && !self.is_terminating.replace(true) {
            self.cluster
                .sim
                .trace(format_args!("manager {} receives SIGTERM", self.number));
            self.termination.notify_all();
        }
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&self) {
        self.is_terminating.set(false);
        self.stop_components();
        if let Some(process_id) = self.process.take() {
            self.cluster
                .sim
                .trace(format_args!("manager {} exits", self.number));
            self.cluster.sim.kill(process_id);
        }
    }

    /// Pauses the process, like SIGSTOP.
    pub fn pause(&self) {
        [self.process.get(), self.components_process.get()]
            .into_iter()
            .flatten()
            .for_each(|process_id| self.cluster.sim.pause(process_id));
    }

    /// Resumes the process. Its threads continue in random order, so controllers may send writes before the process
    /// notices that it is no longer leader.
    pub fn resume(&self) {
        let sim = self.cluster.sim.clone();
        if let Some(components_process) = self.components_process.get() {
            sim.resume(components_process);
        }
        if let Some(process) = self.process.get() {
            sim.clone()
                .after(sim.between(0, SECOND / 2), move || sim.resume(process));
        }
    }

    /// Returns the identity in the leader election. It is different after each restart.
    fn identity(&self) -> String {
        format!("manager-{}-{}", self.number, self.starts.get())
    }

    /// Whether controllers and scheduler are running in this process.
    pub fn is_active(&self) -> bool {
        self.components_process.get().is_some()
    }

    /// Checks that all informers have the correct state.
    pub fn check(&self) {
        if let Some(components) = &*self.components.borrow() {
            components.controllers.check();
            components.scheduler.check();
        }
    }

    fn start_components(self: &Rc<Self>, held: &LeaderTerm) {
        let sim = &self.cluster.sim;
        let process_id = sim.new_process();
        self.components_process.set(Some(process_id));
        sim.trace(format_args!(
            "manager {} becomes leader: {}",
            self.number,
            held.fence()
        ));
        let host_id = HostId::Server(self.number);
        let caches = ApiClient::new(
            &self.cluster,
            host_id,
            User::authenticated(INFORMER_USER, &[]),
        );
        let caches = caches.in_process().fenced(held);
        *self.components.borrow_mut() = Some(ManagerComponents {
            controllers: controllers::start(&caches, &self.clock, process_id),
            scheduler: scheduler::start(&caches, &self.clock, process_id),
        });
    }

    fn stop_components(&self) {
        if let Some(process_id) = self.components_process.take() {
            self.cluster
                .sim
                .trace(format_args!("manager {} is no longer leader", self.number));
            self.cluster.sim.kill(process_id);
            *self.components.borrow_mut() = None;
        }
    }
}

async fn run_election(manager: Rc<ElectedManager>) {
    let sim = manager.cluster.sim.clone();
    let lease = manager.lease.clone();
    let identity = manager.identity();
    let client = ApiClient::new(
        &manager.cluster,
        HostId::Server(manager.number),
        User::authenticated(INFORMER_USER, &[]),
    )
    .in_process();
    let mut election = LeaderElector::new(LeaderElectionConfig {
        lease_duration: LEASE_DURATION,
        renew_deadline: RENEW_DEADLINE,
        retry_period: RETRY_PERIOD,
        ..LeaderElectionConfig::new(lease.clone(), identity)
    });
    let mut request = None;
    let mut is_terminating = false;
    while !election.is_stopped() {
        if request.is_none() {
            let action = election.poll_action(manager.clock.now());
            request = action.map(|action| Box::pin(perform(&client, &lease, action)));
        }
        let woken = std::pin::pin!(timeout_or_termination(&manager, &election, is_terminating));
        let event = match select(std::pin::pin!(response(&mut request)), woken).await {
            Either::Left((event, _)) | Either::Right((event, _)) => event,
        };
        is_terminating |= matches!(event, ElectionEvent::Release);
        handle_event(&manager, &mut election, event);
    }
    // A task cannot kill its own process, so use a timer.
    sim.after(0, move || manager.kill());
}

/// Waits for the response to the current request. Never completes if there is no request.
async fn response(
    request: &mut Option<impl Future<Output = ElectionEvent> + Unpin>,
) -> ElectionEvent {
    let Some(pending) = request else {
        return std::future::pending().await;
    };
    let event = pending.await;
    *request = None;
    event
}

/// Waits for the next timeout of the election, or for SIGTERM.
fn timeout_or_termination(
    manager: &ElectedManager,
    election: &LeaderElector,
    is_terminating: bool,
) -> impl Future<Output = ElectionEvent> + use<> {
    let timeout = next_timeout(&manager.cluster.sim, &manager.clock, election);
    let terminated = manager.termination.wait();
    async move {
        if is_terminating {
            timeout.await;
            return ElectionEvent::Timeout;
        }
        match select(timeout, std::pin::pin!(terminated)).await {
            Either::Left(_) => ElectionEvent::Timeout,
            Either::Right(_) => ElectionEvent::Release,
        }
    }
}

fn next_timeout(sim: &Sim, clock: &Clock, election: &LeaderElector) -> crate::event_loop::Sleep {
    let wait = election.poll_timeout().map_or(3600 * SECOND, |at| {
        at.saturating_sub(clock.now().moment).as_micros() as Time
    });
    sim.sleep(wait.max(MS))
}

fn handle_event(manager: &Rc<ElectedManager>, election: &mut LeaderElector, event: ElectionEvent) {
    let now = manager.clock.now();
    manager
        .cluster
        .sim
        .rng(|rng| election.handle(event, now, rng));
    let held = match election.role() {
        LeaderRole::Leader { transitions } => Some(LeaderTerm {
            lease: manager.lease.clone(),
            identity: manager.identity(),
            transitions: *transitions,
        }),
        LeaderRole::Follower { .. } => None,
    };
    match (&held, manager.is_active()) {
        (Some(held), false) => manager.start_components(held),
        (None, true) => manager.stop_components(),
        _ => {}
    }
}

async fn perform(client: &ApiClient, key: &ObjectKey, action: ElectionAction) -> ElectionEvent {
    let resource = RestMapping::of::<Lease>();
    let path = resource.object_path(key.namespace_opt(), &key.name, None);
    let written = match action {
        ElectionAction::Read => {
            return match client.get(&path).await {
                Ok(lease) => serde_json::from_value(lease).map_or(ElectionEvent::Failed, |lease| {
                    ElectionEvent::Read(Some(lease))
                }),
                Err(failure) if failure.is_not_found() => ElectionEvent::Read(None),
                Err(_) => ElectionEvent::Failed,
            };
        }
        ElectionAction::Create(lease) => {
            write(
                client,
                Method::POST,
                &resource.collection_path(key.namespace_opt()),
                &*lease,
            )
            .await
        }
        ElectionAction::Update(lease) => write(client, Method::PUT, &path, &*lease).await,
    };
    written
        .ok()
        .and_then(|lease| serde_json::from_value(lease).ok())
        .map_or(ElectionEvent::Failed, ElectionEvent::Written)
}

async fn write(
    client: &ApiClient,
    method: Method,
    path: &str,
    object: &impl Serialize,
) -> Result<serde_json::Value, ClientError> {
    let document = serde_json::to_value(object).unwrap_or_default();
    client.send_object(method, path, &document).await
}
