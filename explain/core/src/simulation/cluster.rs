//! Event loop of a simulation: runs nodes, scheduler and controllers in turns, and advances the time when all are idle.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api_typed::condition::HasConditions as _;
use api_typed::object::{Object as _, ObjectKey};
use apiserver_core::authz::{self, AuthzAttributes};
use apiserver_core::request::RequestVerb;
use apiserver_core::{ClusterState, RequestInfo, User, storage_keys};
use bytes::Bytes;
use client_core::clock::MonotonicTime;
use client_core::error::ClientError;
use controller_core::framework::attempt::{ApiCall, Attempt};
use controller_core::framework::heartbeats::HeartbeatPoll;
use controller_core::framework::manager::{ControllerIndex, ControllerManager};
use controller_core::framework::settings::ControllerSettings;
use controller_core::framework::watches::ChangeKind;
use explain_types::Permission;
use explain_types::fix::WriteRequest;
use http::{Method, StatusCode};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use scheduler_core::PodInfo;
use scheduler_core::state_machine::DEFAULT_SCHEDULER_NAME;
use store_core::KvChange;

use super::api_server::{ApiServer, Request};
use super::endpoints::EndpointCounts;
use super::informers::{Decoded, Informers};
use super::nodes::Nodes;
use super::scheduler::SimulatedScheduler;
use super::{Simulated, SimulationError};
use crate::view::{Unreadable, View};

/// Time without a write after which the cluster has settled. It is longer than the default toleration of an
/// unreachable node, and than the default progress deadline of a Deployment.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_secs(660);
/// Maximum simulated time.
const MAX_TIME: Duration = Duration::from_secs(86_400);
/// Maximum of [`ApiServer::work`], apart from the first reconciles: about 20,000 writes.
const MAX_WORK: usize = 400_000;
/// Time of one turn of all components. Without it, a timer that is due at once would stop the clock.
const TURN_TIME: Duration = Duration::from_millis(1);
/// Interval of the polls for heartbeats. It is the longest that the node lifecycle controller counts in full.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time after the loss of a node in which the polls can change a decision.
const POLL_PERIOD: Duration = Duration::from_secs(400);

/// API group of the admission policies.
const ADMISSION_GROUP: &str = "admissionregistration.k8s.io";

/// Controllers that need keys, metrics or CSI drivers, or that act because time passes.
const DISABLED: [&str; 12] = [
    "attachdetach-controller",
    "auto-rollback-controller",
    "certificate-controller",
    "cronjob-controller",
    "horizontal-pod-autoscaler",
    "node-ipam-controller",
    "podcertificaterequestcleaner",
    "preview-controller",
    "root-ca-cert-publisher",
    "scale-to-zero-controller",
    "serviceaccount-token-controller",
    "ttl-after-finished-controller",
];
/// Controllers that only reconcile what changes. The others also reconcile their existing objects once, because the
/// state does not show which of them wait for a retry.
const ONLY_CHANGES: [&str; 10] = [
    "app-controller",
    "dns-service-controller",
    "endpoint-controller",
    "endpointslice-controller",
    "gateway-class-controller",
    "gateway-controller",
    "ingress-controller",
    "load-balancer-controller",
    "local-storage-class-controller",
    "resourcequota-controller",
];

/// Running copy of a cluster.
pub(crate) struct Cluster<'a> {
    /// View of the real cluster. Only its permissions are used.
    caller: &'a View<'a>,
    /// State before the simulation. It authorizes the requests of the caller.
    real: ClusterState<'a>,
    pub api: ApiServer<'a>,
    pub nodes: Nodes,
    pub endpoints: EndpointCounts,
    /// Why the last attempt to create an object failed, by the controller and the key of its owner.
    pub failures: BTreeMap<(ControllerIndex, ObjectKey), String>,
    informers: Informers,
    scheduler: SimulatedScheduler,
    manager: Rc<ControllerManager>,
    /// Controllers that run, with their users.
    controllers: Rc<[(ControllerIndex, User)]>,
    /// Time of the next poll for heartbeats, and of the last one.
    polls: Option<(MonotonicTime, MonotonicTime)>,
    /// Value of [`ApiServer::work`] at which the cluster does not settle.
    pub max_work: usize,
    /// First read of a controller that was refused, because the caller may not make it.
    unreadable: Option<Unreadable>,
}

// === impl Cluster ===

impl<'a> Cluster<'a> {
    /// Copies the state, and does the work that is due without a change. `writes` only seed the random numbers.
    pub fn start(
        caller: &'a View<'a>,
        writes: &[WriteRequest],
        now: Timestamp,
    ) -> Result<Self, SimulationError> {
        if caller.config().component_roles.is_empty() {
            return Err(SimulationError::Unsupported(
                "this server has no controllers".into(),
            ));
        }
        let manager = controller_core::registry::manager(&ControllerSettings::default());
        let informers = Informers::new(&manager);
        let required = informers.required_permissions(caller);
        let state = caller.unrestricted(&required)?;
        let enabled = manager
            .controllers()
            .iter()
            .enumerate()
            .filter(|(_, controller)| !DISABLED.contains(&controller.name));
        let controllers = enabled
            .map(|(index, controller)| {
                (index, User::service_account("kube-system", controller.name))
            })
            .collect();
        let mut cluster = Self {
            caller,
            real: state,
            api: ApiServer::new(state, seed(writes), now),
            nodes: Nodes::default(),
            endpoints: EndpointCounts::default(),
            failures: BTreeMap::new(),
            informers,
            scheduler: SimulatedScheduler::new(),
            manager: Rc::new(manager),
            controllers,
            polls: None,
            max_work: MAX_WORK,
            unreadable: None,
        };
        cluster.check_policy_parameters()?;
        cluster.load();
        cluster.run_turns()?;
        Ok(cluster)
    }

    /// Returns all permissions that [`Cluster::start`] needs and the caller lacks.
    pub fn missing_permissions(caller: &View<'_>) -> Vec<Permission> {
        let manager = controller_core::registry::manager(&ControllerSettings::default());
        let mut required = Informers::new(&manager).required_permissions(caller);
        required.retain(|permission| !caller.may(permission, ""));
        required
    }

    /// Forgets the timers and observations so far, so that everything later is an effect of a change.
    pub fn begin_change(&mut self) {
        self.manager.keep_only_retries();
        self.endpoints.reset();
        self.api.written_at = self.api.now.moment;
        self.api.has_skipped_admission = false;
    }

    /// Makes a write as the caller, and does the work that follows at once. Returns the body of the response.
    pub fn write(&mut self, write: &WriteRequest) -> Result<Bytes, SimulationError> {
        let refused = |message: &str| SimulationError::Refused(message.to_owned());
        let methods = [Method::POST, Method::PUT, Method::PATCH, Method::DELETE];
        let method = methods
            .into_iter()
            .find(|method| method.as_str() == write.method);
        let method =
            method.ok_or_else(|| refused("the method must be POST, PUT, PATCH or DELETE"))?;
        let request = Request::new(method, write.path.clone(), &write.content_type, &write.body);
        let info = request
            .info()
            .map_err(|error| refused(&error.to_string()))?;
        // Other subresources issue tokens, or connect to nodes.
        if !info.is_resource
            || !["", "resize", "scale", "status"].contains(&info.subresource.as_str())
        {
            return Err(refused("only writes of objects can be simulated"));
        }
        let conversions = self.api.skipped_conversions;
        let response = self.send(request);
        if self.api.skipped_conversions > conversions {
            return Err(SimulationError::Unsupported(format!(
                "{} need a conversion webhook",
                info.resource
            )));
        }
        let response =
            response.map_err(|error| SimulationError::Refused(refusal(&info, &error)))?;
        if info.group == ADMISSION_GROUP {
            self.check_policy_parameters()?;
        }
        if info.verb == RequestVerb::Delete {
            self.settle()?;
        } else {
            self.run_turns()?;
        }
        Ok(response)
    }

    /// Sends a request as the caller. Permissions from simulated writes do not count: no webhook has admitted those
    /// writes, and no audit log has them.
    pub fn send(&mut self, request: Request) -> Result<Bytes, ClientError> {
        let info = request.info()?;
        authz::check(
            &self.real,
            self.caller.user(),
            &AuthzAttributes::from_request(&info, &info.method_verb()),
        )
        .map_err(|response| {
            ClientError::from_response(response.status, &response.body.to_bytes())
        })?;
        self.api.send(self.caller.user(), request)
    }

    /// Stops a node without notice.
    pub fn lose_node(&mut self, name: &str) {
        let now = self.api.now.moment;
        self.nodes.lose(name, now);
        self.polls = Some((now, now + POLL_PERIOD));
    }

    /// Runs until nothing changes any more.
    pub fn settle(&mut self) -> Result<(), SimulationError> {
        while let Some(next) = self
            .run_turns()?
            .filter(|next| *next <= self.api.written_at + QUIET_PERIOD)
        {
            self.api.advance_to(next);
        }
        Ok(())
    }

    /// Runs for some time.
    pub fn run_for(&mut self, time: Duration) -> Result<(), SimulationError> {
        let end = self.api.now.moment + time;
        while let Some(next) = self.run_turns()?.filter(|next| *next <= end) {
            self.api.advance_to(next);
        }
        self.api.advance_to(end);
        Ok(())
    }

    /// Returns the state, unless it lacks the effects of objects that the caller may not read.
    pub fn finish(self) -> Result<Simulated, SimulationError> {
        self.check_complete()?;
        self.check_devices(&|_| true)?;
        let state = self.api.state();
        Ok(Simulated {
            snapshot: state.snapshot.clone(),
            indexes: state.derived.clone(),
            now: self.api.now.wall,
        })
    }

    /// Fails if a controller has needed an object that the caller may not read.
    pub fn check_complete(&self) -> Result<(), Unreadable> {
        self.unreadable.clone().map_or(Ok(()), Err)
    }

    /// Fails if a pod that passes `filter` has no node and may need devices, which the simulation does not allocate.
    pub fn check_devices(&self, filter: &dyn Fn(&Pod) -> bool) -> Result<(), SimulationError> {
        for pod in self.nodes.pods.values() {
            let waits = api_typed::pod::node_name(pod).is_none() && api_typed::pod::is_active(pod);
            if waits && filter(pod) && self.caller.may_need_devices(&PodInfo::read(pod)) {
                let name = pod.name();
                let namespace = pod.namespace();
                return Err(SimulationError::Unsupported(format!(
                    "pod/{name} in namespace {namespace} needs devices, whose allocation is not simulated"
                )));
            }
        }
        Ok(())
    }

    /// Whether there are resources that the garbage collector and the quota controller have not seen.
    pub fn has_hidden_resources(&self) -> bool {
        self.informers.is_incomplete
    }

    /// Whether the scheduler has preempted a pod.
    pub fn is_preempted(&self, pod: &Pod) -> bool {
        self.scheduler.preempted.contains(pod.uid())
    }

    /// Returns why a pod is still pending.
    pub fn pending_reason(&self, pod: &Pod) -> String {
        let scheduler = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.scheduler_name.as_deref());
        let unscheduled = pod
            .condition("PodScheduled")
            .filter(|condition| condition.status == "False");
        if let Some(reason) = self.nodes.waiting.get(&pod.key()) {
            reason.clone()
        } else if let Some(node) = api_typed::pod::node_name(pod) {
            format!("node/{node} does not start it")
        } else if let Some(message) = unscheduled.and_then(|condition| condition.message.clone()) {
            message
        } else if let Some(other) = scheduler.filter(|name| *name != DEFAULT_SCHEDULER_NAME) {
            format!("the scheduler {other} is not simulated")
        } else {
            "its volumes are not provisioned".to_owned()
        }
    }

    /// Fails unless the caller may list the parameters of all admission policies, which can quote them in a refusal.
    fn check_policy_parameters(&self) -> Result<(), Unreadable> {
        let current = View::new(self.api.state(), self.caller.user());
        for kind in ["MutatingAdmissionPolicy", "ValidatingAdmissionPolicy"] {
            for policy in current.list_json(ADMISSION_GROUP, kind, "")? {
                let text = |field: &str| {
                    policy["spec"]["paramKind"][field]
                        .as_str()
                        .unwrap_or_default()
                };
                let (group, _) = api::registry::split_api_version(text("apiVersion"));
                if let Some(resource) = current.resource(group, text("kind")) {
                    self.caller
                        .require(Permission::new("list", group, &resource.plural, ""), "")?;
                }
            }
        }
        Ok(())
    }

    fn load(&mut self) {
        self.discover();
        let snapshot = self.api.state().snapshot.clone();
        let now = self.api.now;
        let caller = self.caller;
        let mut objects = Vec::new();
        let mut decoded = caller.simulation_cache.borrow_mut();
        self.manager.update(now.wall, |cache| {
            for prefix in self.informers.prefixes() {
                for (key, entry) in snapshot.prefix(prefix.as_bytes()) {
                    let known = decoded.get(key).cloned();
                    if let Some(object) = self.informers.apply(
                        cache,
                        key,
                        || entry.value(),
                        ChangeKind::Created,
                        known,
                    ) {
                        decoded.insert(key.clone(), Arc::clone(&object));
                        objects.push(object);
                    }
                }
            }
        });
        for object in &objects {
            self.nodes.load(object, now);
            self.observe(object, false);
        }
        self.scheduler.synced(now.moment);
        self.max_work += 10 * objects.len();
        for (index, controller) in self.manager.controllers().iter().enumerate() {
            if ONLY_CHANGES.contains(&controller.name) {
                self.manager.clear_queue(index);
            }
        }
        let has_lost_nodes = self
            .nodes
            .nodes
            .keys()
            .any(|name| !self.nodes.is_alive(name));
        self.polls = Some((
            now.moment,
            if has_lost_nodes {
                POLL_PERIOD
            } else {
                now.moment
            },
        ));
    }

    fn discover(&mut self) {
        let served = self.informers.discover(
            &View::new(self.api.state(), self.caller.user()),
            self.caller,
        );
        self.manager
            .update(self.api.now.wall, |cache| cache.set_api_resources(served));
    }

    fn observe(&mut self, object: &Decoded, is_deleted: bool) {
        self.scheduler
            .observe(object, is_deleted, self.api.now.moment);
        if let Some(slice) = object.downcast_ref::<EndpointSlice>() {
            self.endpoints.observe(slice, is_deleted);
        }
    }

    /// Passes the committed events to all components, and checks the limits.
    fn deliver(&mut self) -> Result<(), SimulationError> {
        while let Some(event) = self.api.events.pop_front() {
            let (value, kind) = match &event.change {
                KvChange::Put {
                    value,
                    previous: None,
                } => (value, ChangeKind::Created),
                KvChange::Put { value, .. } => (value, ChangeKind::Updated),
                KvChange::Delete { final_value, .. } => (final_value, ChangeKind::Deleted),
            };
            let mut object = None;
            self.manager.update(self.api.now.wall, |cache| {
                object = self
                    .informers
                    .apply(cache, &event.key, || value, kind, None);
            });
            if let Some(object) = &object {
                self.nodes
                    .observe(object, kind == ChangeKind::Deleted, self.api.now.moment);
                self.observe(object, kind == ChangeKind::Deleted);
            }
            if event.key.starts_with(storage_keys::DEFINITIONS) {
                self.discover();
            } else if event.key.starts_with(b"/core/configmaps/")
                || event.key.starts_with(b"/core/secrets/")
            {
                self.nodes.retry_waiting();
            }
        }
        self.endpoints.sample();
        if self.api.work > self.max_work || self.api.now.moment > MAX_TIME {
            return Err(SimulationError::DoesNotSettle);
        }
        Ok(())
    }

    /// Runs all components until they are idle. Returns the time of the next timer.
    fn run_turns(&mut self) -> Result<Option<MonotonicTime>, SimulationError> {
        let controllers = Rc::clone(&self.controllers);
        loop {
            self.deliver()?;
            self.poll_heartbeats();
            let work = self.api.work;
            let mut timers = Vec::new();
            while self.nodes.step(&mut self.api, self.caller) {
                self.deliver()?;
            }
            while self.scheduler.step(&mut self.api, &self.nodes.pods) {
                self.deliver()?;
            }
            for (index, user) in controllers.iter() {
                // Keys that are added in the meantime wait for the next turn.
                for _ in 0..self.manager.queue_stats(*index).depth.max(1) {
                    let (key, timer) = self.manager.next_key(*index, self.api.now.moment);
                    let Some(key) = key else {
                        timers.push(timer);
                        break;
                    };
                    self.reconcile(*index, user, key);
                    self.deliver()?;
                }
            }
            self.api.advance_to(self.api.now.moment + TURN_TIME);
            if self.api.work == work {
                let poll = self.polls.map(|(next, _)| next);
                timers.extend([
                    self.nodes.poll_timeout(),
                    self.scheduler.poll_timeout(),
                    poll,
                ]);
                self.api.work += 1;
                return Ok(timers.into_iter().flatten().min());
            }
        }
    }

    fn poll_heartbeats(&mut self) {
        let now = self.api.now;
        let Some((_, last)) = self.polls.filter(|(next, _)| *next <= now.moment) else {
            return;
        };
        let poll = HeartbeatPoll::Report(self.nodes.heartbeats(now.moment));
        self.manager.update(now.wall, |cache| {
            cache.observe_heartbeats(&poll, now.moment)
        });
        self.polls = (now.moment < last).then_some((now.moment + POLL_INTERVAL, last));
    }

    fn reconcile(&mut self, index: ControllerIndex, user: &User, key: ObjectKey) {
        self.api.work += 1;
        let manager = Rc::clone(&self.manager);
        let mut attempt = Attempt::new(&manager, index, key.clone());
        while self.api.work <= self.max_work
            && let Some(request) = attempt.next_request(self.api.now, &mut self.api.rng)
        {
            let response = self.call(user, request.call);
            // All controllers get their turn, so none has to be woken.
            drop(attempt.handle_response(request.id, response, self.api.now.wall));
        }
        match attempt
            .take_events()
            .into_iter()
            .find(|event| event.warning && event.reason == "FailedCreate")
        {
            Some(event) => self.failures.insert((index, key), event.message),
            None => self.failures.remove(&(index, key)),
        };
        attempt.finish(self.api.now);
    }

    /// Sends a request of a controller. A read must also be allowed to the caller, whose answer it influences.
    fn call(&mut self, user: &User, call: ApiCall) -> Result<Bytes, ClientError> {
        let request = match call {
            ApiCall::Get { path, accept } => Request::get(path, accept),
            ApiCall::Write(write) => {
                let Some(request) = Request::of(write) else {
                    return Ok(Bytes::new());
                };
                request
            }
        };
        if request.method == Method::GET
            || request.target.starts_with("/apis/authorization.k8s.io/")
        {
            let info = request.info()?;
            // A copy of the state has no measurements, whoever asks.
            if info.group == api::history::GROUP {
                return Err(ClientError::from_response(
                    StatusCode::SERVICE_UNAVAILABLE,
                    b"",
                ));
            }
            let permission =
                |verb: &str| Permission::new(verb, &info.group, &info.resource, &info.namespace);
            if !(info.verb == RequestVerb::Get && self.caller.may(&permission("list"), ""))
                && let Err(error) = self
                    .caller
                    .require(permission(info.verb.as_str()), &info.name)
            {
                self.unreadable.get_or_insert(error);
                return Err(ClientError::from_response(StatusCode::FORBIDDEN, b""));
            }
        }
        self.api.send(user, request)
    }
}

/// Returns the message of a refused write. The message for a Secret can quote its values.
fn refusal(info: &RequestInfo, error: &ClientError) -> String {
    if info.group.is_empty() && info.resource == "secrets" {
        format!(
            "{}; the message is not shown for a Secret",
            error.reason().unwrap_or("Failure")
        )
    } else {
        error.to_string()
    }
}

/// Returns a hash (FNV-1a) of the writes. The revision and the time are left out, so that answers can be repeated.
fn seed(writes: &[WriteRequest]) -> u64 {
    let bytes = writes
        .iter()
        .flat_map(|write| format!("{}{}", write.path, write.body).into_bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_controllers_exist() {
        let roles = controller_core::registry::roles();
        for name in DISABLED.into_iter().chain(ONLY_CHANGES) {
            assert!(
                roles.iter().any(|role| role.service_account == name),
                "{name}"
            );
        }
    }
}
