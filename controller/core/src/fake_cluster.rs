//! In-memory cluster for tests. It executes plans, simulates scheduler and kubelets, and checks
//! that plans are idempotent and that the role of each controller allows its requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_typed::heartbeat::SilenceReport;
use client_core::clock::ClockReading;
use client_core::reflector::CacheChange;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use crate::framework::api_resources::ApiResources;
use crate::framework::cache::Key;
use crate::framework::controller::{Context, Controller};
use crate::framework::heartbeats::HeartbeatPoll;
use crate::framework::manager::{ControllerIndex, ControllerManager};
use crate::framework::plan::{LiveRead, LiveReadResult, LiveReadResults, Plan, PlannedWrite, Step};
use crate::framework::plan_execution::ReconcileResult;
use crate::framework::settings::ControllerSettings;
use crate::framework::write::{ApiWrite, PatchType, RestMapping, WriteTarget};

/// Time at which every test starts.
const START: i64 = 1_700_000_000;

impl Plan {
    /// Returns all writes in order.
    pub fn actions(&self) -> impl Iterator<Item = &PlannedWrite> {
        self.steps.iter().flat_map(|step| match step {
            Step::Sequential(action) | Step::Finally(action) => std::slice::from_ref(action),
            Step::Parallel(actions) | Step::SlowStart(actions) => actions.as_slice(),
        })
    }
}

/// In-memory cluster.
pub struct FakeCluster {
    pub manager: ControllerManager,
    pub objects: BTreeMap<(String, Key), Value>,
    /// Responses to [`LiveRead::Path`]. A path without a query also answers all queries.
    pub documents: BTreeMap<String, Value>,
    /// Users and subresources that a [`LiveRead::AccessReview`] allows.
    pub permissions: Vec<(&'static str, &'static str)>,
    pub now: Timestamp,
    pub rng: StdRng,
    /// Events of the writes, one per line.
    pub log: Vec<String>,
    /// Events that belong to no write.
    pub events: Vec<String>,
    /// Invariant to check after every write.
    pub invariant: Option<fn(&FakeCluster)>,
    /// Whether live reads succeed.
    pub server_available: bool,
    /// Names of the controllers to run.
    pub controllers: Vec<&'static str>,
    settings: ControllerSettings,
    /// Resources that discovery lists.
    served: Vec<RestMapping>,
    revision: u64,
    /// Sum of the steps of the wall clock, in seconds.
    wall_offset: i64,
}

impl FakeCluster {
    /// Creates a cluster that runs these controllers.
    pub fn new(seed: u64, controllers: &[&'static str]) -> Self {
        Self::with(&ControllerSettings::default(), seed, controllers)
    }

    pub fn with(settings: &ControllerSettings, seed: u64, controllers: &[&'static str]) -> Self {
        let manager = crate::registry::manager(settings);
        let names: Vec<&str> = manager
            .controllers()
            .iter()
            .map(|controller| controller.name)
            .collect();
        for name in controllers {
            assert!(names.contains(name), "{name} is not in registry.rs");
        }
        FakeCluster {
            manager,
            objects: BTreeMap::new(),
            documents: BTreeMap::new(),
            permissions: Vec::new(),
            served: Vec::new(),
            now: Timestamp::from_second(START).unwrap(),
            rng: StdRng::seed_from_u64(seed),
            log: Vec::new(),
            events: Vec::new(),
            settings: settings.clone(),
            invariant: None,
            server_available: true,
            controllers: controllers.to_vec(),
            revision: 0,
            wall_offset: 0,
        }
    }

    /// Stores an object like the API server, and updates the controller cache.
    pub fn put(&mut self, plural: &str, mut object: Value) {
        self.revision += 1;
        let meta = object
            .as_object_mut()
            .unwrap()
            .entry("metadata")
            .or_insert_with(|| json!({}));
        let meta = meta.as_object_mut().unwrap();
        let revision = self.revision.to_string();
        meta.entry("uid")
            .or_insert_with(|| json!(format!("uid-{revision}")));
        meta.entry("creationTimestamp")
            .or_insert_with(|| json!(self.now.to_string()));
        meta.insert("resourceVersion".into(), json!(revision));
        if self.is_namespaced(plural) {
            meta.entry("namespace").or_insert_with(|| json!("default"));
        }
        let key = key_of(&object);
        let old = self
            .objects
            .insert((plural.to_owned(), key), object.clone());
        let is_created = old.is_none();
        let spec_changed = old.as_ref().is_none_or(|old| old["spec"] != object["spec"]);
        if spec_changed {
            let generation = old
                .and_then(|old| old["metadata"]["generation"].as_i64())
                .unwrap_or(0)
                + 1;
            object["metadata"]["generation"] = json!(generation);
            self.objects
                .insert((plural.to_owned(), key_of(&object)), object.clone());
        }
        self.notify(plural, &object, is_created, false);
    }

    fn is_namespaced(&self, plural: &str) -> bool {
        self.manager
            .watched_kind(plural)
            .is_none_or(|(resource, _)| resource.namespaced)
    }

    /// Returns an object of the namespace `default`, or a cluster-scoped one.
    pub fn get(&self, plural: &str, name: &str) -> &Value {
        let namespace = if self.is_namespaced(plural) {
            "default"
        } else {
            ""
        };
        &self.objects[&(plural.to_owned(), Key::new(namespace, name))]
    }

    /// Returns the names of all objects, separated by spaces.
    pub fn names(&self, plural: &str) -> String {
        self.list(plural)
            .iter()
            .map(|object| text(&object["metadata"]["name"]))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Applies a merge patch to an object of the namespace `default`.
    pub fn patch(&mut self, plural: &str, name: &str, patch: Value) {
        let mut object = self.get(plural, name).clone();
        merge(&mut object, &patch);
        self.put(plural, object);
    }

    /// Deletes an object of the namespace `default` like a client. It stays while it has
    /// finalizers, and a running pod until [`FakeCluster::run_pods`] stops it.
    pub fn delete(&mut self, plural: &str, name: &str) {
        let mut object = self.get(plural, name).clone();
        let is_running = object["spec"]["nodeName"].is_string()
            && !matches!(
                object["status"]["phase"].as_str(),
                Some("Succeeded" | "Failed")
            );
        object["metadata"]["deletionTimestamp"] = json!(self.now.to_string());
        object["metadata"]["deletionGracePeriodSeconds"] = json!(if is_running { 30 } else { 0 });
        self.put_or_complete_deletion(plural, object);
    }

    fn put_or_complete_deletion(&mut self, plural: &str, object: Value) {
        if object["metadata"]["deletionGracePeriodSeconds"] == 0
            && object["metadata"]["finalizers"][0].is_null()
        {
            self.remove(plural, &key_of(&object));
        } else {
            self.put(plural, object);
        }
    }

    /// Replaces the controllers with new ones, which only know the stored objects.
    pub fn restart(&mut self) {
        self.manager = crate::registry::manager(&self.settings);
        for ((plural, _), object) in self.objects.clone() {
            self.notify(&plural, &object, true, false);
        }
    }

    /// Reconciles a key, and restarts the controllers after at most this number of writes.
    pub fn restart_after<C: Controller>(&mut self, key: &Key, writes: usize) {
        let mut pending = std::collections::VecDeque::new();
        for _ in 0..writes {
            if pending.is_empty() {
                pending.extend(self.plan::<C>(key).actions().cloned());
            }
            let Some(write) = pending.pop_front() else {
                break;
            };
            self.apply(write);
        }
        self.restart();
    }

    /// Removes an object immediately, in spite of finalizers.
    pub fn remove(&mut self, plural: &str, key: &Key) {
        if let Some(object) = self.objects.remove(&(plural.to_owned(), key.clone())) {
            self.notify(plural, &object, false, true);
        }
    }

    /// Updates the cache like the informers: a metadata informer reports objects that have no typed
    /// one.
    fn notify(&mut self, plural: &str, object: &Value, is_created: bool, is_deleted: bool) {
        let watched = self.manager.watched_kind(plural);
        let served = || {
            Some((
                self.served
                    .iter()
                    .find(|resource| resource.plural == plural)?
                    .clone(),
                false,
            ))
        };
        let Some((resource, is_complete)) = watched.clone().or_else(served) else {
            panic!("no controller watches {plural}")
        };
        let _ = self.manager.update(self.now, |cache| {
            if watched.is_some() {
                cache.apply_document(&resource, &object.to_string(), is_deleted);
            }
            if !is_complete {
                let new = Arc::new(serde_json::from_value(object.clone()).unwrap());
                let old = (!is_created).then(|| Arc::clone(&new));
                let applied = CacheChange::Applied {
                    new: Arc::clone(&new),
                    old,
                };
                let change = if is_deleted {
                    CacheChange::Deleted { last: new }
                } else {
                    applied
                };
                cache.apply_metadata(&resource, change);
            }
        });
        if let Some(check) = self.invariant {
            check(self);
        }
    }

    /// Sets the resources that the API server serves. All support all verbs.
    pub fn serve(&mut self, resources: &[RestMapping]) {
        let verbs = ["delete", "list", "watch"].map(str::to_owned);
        self.served = resources.to_vec();
        let mut served = ApiResources::default();
        resources
            .iter()
            .for_each(|resource| served.add(resource.clone(), &verbs, true));
        let _ = self
            .manager
            .update(self.now, |cache| cache.set_api_resources(served));
    }

    /// Reports a heartbeat of each node, except of the node `silent`.
    pub fn report_heartbeats(&mut self, silent: Option<&str>) {
        let mut report = SilenceReport::default();
        for node in self.list("nodes") {
            let name = text(&node["metadata"]["name"]);
            let millis = if silent == Some(name.as_str()) {
                4000
            } else {
                0
            };
            report.silence_millis.insert(name, millis);
        }
        self.poll_heartbeats(&HeartbeatPoll::Report(report));
    }

    /// Passes on the result of a poll for heartbeats.
    pub fn poll_heartbeats(&mut self, poll: &HeartbeatPoll) {
        let _ = self.manager.update(self.now, |cache| {
            cache.observe_heartbeats(poll, self.clock().moment)
        });
    }

    /// Reconciles until the queues are empty.
    pub fn settle(&mut self) {
        for _ in 0..10_000 {
            let Some((index, key)) = self.next_key() else {
                return;
            };
            self.handle(index, &key);
        }
        panic!(
            "reconciling does not end; last writes: {:#?}",
            &self.log[self.log.len().saturating_sub(20)..]
        );
    }

    fn next_key(&self) -> Option<(ControllerIndex, Key)> {
        let controllers = self.manager.controllers().iter().enumerate();
        let mut running = controllers.filter(|(_, each)| self.controllers.contains(&each.name));
        running.find_map(|(index, _)| {
            Some((index, self.manager.next_key(index, self.clock().moment).0?))
        })
    }

    fn clock(&self) -> ClockReading {
        let elapsed = self.now.as_second() - START - self.wall_offset;
        ClockReading {
            moment: Duration::from_secs(elapsed.try_into().unwrap()),
            wall: self.now,
        }
    }

    /// Reconciles one key. A second plan may only update the status; the third plan must be empty.
    fn handle(&mut self, index: ControllerIndex, key: &Key) {
        let plan = self.plan_at(index, key);
        if plan.has_next_stage {
            self.execute(index, &plan);
        } else if !plan.is_empty() {
            let name = self.manager.controllers()[index].name;
            self.execute(index, &plan);
            let second = self.plan_at(index, key);
            let only_status = second
                .steps
                .iter()
                .all(|step| matches!(step, Step::Finally(_)));
            assert!(
                only_status,
                "{name} is not idempotent for {key}: {second:#?}"
            );
            self.execute(index, &second);
            let third = self.plan_at(index, key);
            assert!(
                third.is_empty(),
                "{name} is not idempotent for {key}: {third:#?}"
            );
        }
        self.manager.release(
            index,
            key,
            &ReconcileResult::Done,
            plan.requeue_at,
            self.clock(),
        );
    }

    fn execute(&mut self, index: ControllerIndex, plan: &Plan) {
        let actions: Vec<PlannedWrite> = plan.actions().cloned().collect();
        for action in actions {
            if let Some(guard) = &action.guard {
                self.check_permission(index, "get", &guard.target.resource, None);
            }
            let (verb, subresource) = match &action.write {
                ApiWrite::Create { .. } => ("create", None),
                ApiWrite::CreateSubresource { subresource, .. } => ("create", Some(*subresource)),
                ApiWrite::ReplaceSubresource { subresource, .. } => ("update", Some(*subresource)),
                ApiWrite::Patch { subresource, .. } => ("patch", *subresource),
                ApiWrite::Delete { .. } => ("delete", None),
                ApiWrite::Event(_) => continue,
            };
            if let Some(target) = WriteTarget::from_write(&action.write) {
                self.check_permission(index, verb, &target.resource, subresource);
            }
            self.apply(action);
        }
    }

    /// Fails if the controller's role does not allow a request.
    fn check_permission(
        &self,
        index: ControllerIndex,
        verb: &str,
        resource: &RestMapping,
        subresource: Option<&str>,
    ) {
        let controller = &self.manager.controllers()[index];
        let plural = &resource.plural;
        let path = subresource.map_or(plural.to_string(), |subresource| {
            format!("{plural}/{subresource}")
        });
        assert!(
            controller
                .rules
                .iter()
                .any(|rule| rule.allows(verb, &resource.group, &path)),
            "{} must not {verb} {path}: add it to its RULES",
            controller.name
        );
    }

    /// Returns the plan of a controller for a key.
    pub fn plan<C: Controller>(&mut self, key: &Key) -> Plan {
        let mut controllers = self.manager.controllers().iter();
        let index = controllers
            .position(|controller| controller.name == C::NAME)
            .unwrap();
        self.plan_at(index, key)
    }

    fn plan_at(&mut self, index: ControllerIndex, key: &Key) -> Plan {
        let mut live_reads = LiveReadResults::new();
        loop {
            let mut cx = Context {
                now: self.now,
                moment: self.clock().moment,
                rng: &mut self.rng,
                live_reads: &live_reads,
                failure: None,
            };
            let plan = self.manager.plan(index, key, &mut cx);
            if plan.live_reads.is_empty() {
                self.events.extend(
                    plan.events
                        .iter()
                        .map(|event| format!("{}: {}", event.reason, event.message)),
                );
                return plan;
            }
            for read in plan.live_reads {
                live_reads.insert(read.clone(), self.live_read(&read));
                let (verb, resource, subresource) = match &read {
                    LiveRead::Path(_) | LiveRead::AccessReview(_) => continue,
                    LiveRead::Get(target) | LiveRead::GetObject(target) => {
                        ("get", &target.resource, None)
                    }
                    LiveRead::GetScale(target) => ("get", &target.resource, Some("scale")),
                    LiveRead::List(resource, _) => ("list", resource, None),
                };
                self.check_permission(index, verb, resource, subresource);
            }
        }
    }

    fn live_read(&self, live_read: &LiveRead) -> LiveReadResult {
        let meta = |object: &Value| {
            serde_json::from_value::<ObjectMeta>(object["metadata"].clone()).unwrap()
        };
        match live_read {
            _ if !self.server_available => LiveReadResult::Failed("server unavailable".into()),
            LiveRead::Path(path) => match self
                .documents
                .get(path)
                .or_else(|| self.documents.get(path.split_once('?')?.0))
            {
                Some(document) => LiveReadResult::Document(Box::new(document.clone())),
                None => LiveReadResult::Failed(format!("{path} not found")),
            },
            LiveRead::AccessReview(spec) => {
                let spec: Value = serde_json::from_str(spec).unwrap();
                let user = &spec["user"];
                let subresource = &spec["resourceAttributes"]["subresource"];
                let allowed = self
                    .permissions
                    .iter()
                    .any(|each| user == each.0 && subresource == each.1);
                LiveReadResult::Document(Box::new(json!({"status": {"allowed": allowed}})))
            }
            LiveRead::Get(target) => {
                match self
                    .objects
                    .get(&(target.resource.plural.to_string(), target.key.clone()))
                {
                    Some(object) => LiveReadResult::Found(Box::new(meta(object))),
                    None => LiveReadResult::Absent,
                }
            }
            LiveRead::GetObject(target) | LiveRead::GetScale(target) => {
                let found = self
                    .objects
                    .get(&(target.resource.plural.to_string(), target.key.clone()));
                found.map_or(LiveReadResult::Absent, |object| {
                    LiveReadResult::Document(Box::new(object.clone()))
                })
            }
            LiveRead::List(resource, namespace) => {
                let listed = self.objects.iter().filter(|((plural, key), _)| {
                    *plural == *resource.plural
                        && (namespace.is_empty() || *key.namespace == **namespace)
                });
                LiveReadResult::Listed(listed.map(|(_, object)| meta(object)).collect())
            }
        }
    }

    pub fn apply(&mut self, action: PlannedWrite) {
        if let Some(event) = &action.succeeded {
            self.log
                .push(format!("{}: {}", event.reason, event.message));
        }
        match action.write {
            ApiWrite::Create {
                resource, object, ..
            } => {
                let key = (resource.plural.to_string(), key_of(&object));
                assert!(!self.objects.contains_key(&key), "{key:?} already exists");
                self.put(&resource.plural, object);
            }
            // The field manager is taken to own all but the status and what the API server sets.
            ApiWrite::Patch {
                target,
                kind: PatchType::ForcedApply(_),
                mut body,
                ..
            } => {
                let plural = target.resource.plural.to_string();
                if let Some(current) = self.objects.get(&(plural.clone(), target.key)) {
                    let fields = ["uid", "creationTimestamp", "generation"];
                    fields.iter().for_each(|field| {
                        body["metadata"][field] = current["metadata"][field].clone()
                    });
                    merge(&mut body, &json!({"status": current["status"]}));
                }
                self.put(&plural, body);
            }
            ApiWrite::Patch {
                target,
                precondition,
                kind,
                body,
                ..
            } => {
                let plural = target.resource.plural.to_string();
                let Some(current) = self.objects.get(&(plural.clone(), target.key.clone())) else {
                    assert!(action.ignore_missing_or_existing, "{target:?} not found");
                    return;
                };
                let mut next = current.clone();
                if let Some(expected) = &precondition.resource_version {
                    assert_eq!(
                        current["metadata"]["resourceVersion"],
                        json!(expected),
                        "conflict on {target:?}"
                    );
                }
                match kind {
                    PatchType::Json => json_patch(&mut next, &body),
                    PatchType::Merge => merge(&mut next, &body),
                    _ => strategic_merge(&mut next, &body),
                }
                self.put_or_complete_deletion(&plural, next);
            }
            ApiWrite::Delete {
                target,
                grace_period_seconds,
                ..
            } => {
                let plural = target.resource.plural.to_string();
                let Some(object) = self.objects.get(&(plural.clone(), target.key.clone())) else {
                    return;
                };
                let is_scheduled = object["spec"]["nodeName"].is_string();
                let is_immediate = plural != "pods" || grace_period_seconds == Some(0);
                if is_immediate && !object["metadata"]["finalizers"][0].is_null() {
                    let mut next = object.clone();
                    next["metadata"]["deletionTimestamp"] = json!(self.now.to_string());
                    next["metadata"]["deletionGracePeriodSeconds"] = json!(0);
                    self.put(&plural, next);
                } else if plural == "pods" && is_scheduled && grace_period_seconds != Some(0) {
                    let mut next = object.clone();
                    if let Some(seconds) = grace_period_seconds {
                        next["metadata"]["deletionGracePeriodSeconds"] = json!(seconds);
                    }
                    next["metadata"]["deletionTimestamp"] = json!(self.now.to_string());
                    self.put(&plural, next);
                } else {
                    self.remove(&plural, &target.key);
                }
            }
            other => panic!("unsupported write {other:?}"),
        }
    }

    pub fn advance(&mut self, seconds: i64) {
        self.now = self
            .now
            .checked_add(SignedDuration::from_secs(seconds))
            .unwrap();
    }

    /// Sets the wall clock forward or back. The monotonic clock does not change.
    pub fn step_wall_clock(&mut self, seconds: i64) {
        self.manager.observe_clock(self.clock());
        self.advance(seconds);
        self.wall_offset += seconds;
        self.manager.observe_clock(self.clock());
    }

    pub fn list(&self, plural: &str) -> Vec<Value> {
        self.objects
            .iter()
            .filter(|((each, _), _)| each == plural)
            .map(|(_, object)| object.clone())
            .collect()
    }

    /// Simulates scheduler and kubelets: each pod makes its next step with a probability of
    /// `chance` percent.
    pub fn run_pods(&mut self, chance: u32, becomes_ready: impl Fn(&Value) -> bool) {
        let nodes: Vec<String> = self
            .list("nodes")
            .iter()
            .map(|node| text(&node["metadata"]["name"]))
            .collect();
        for mut pod in self.list("pods") {
            if self.rng.random_range(0..100) >= chance {
                continue;
            }
            if pod["metadata"]["deletionTimestamp"].is_string() {
                self.remove("pods", &key_of(&pod));
            } else if !pod["spec"]["nodeName"].is_string() {
                let typed: Pod = serde_json::from_value(pod.clone()).unwrap();
                let target_node =
                    crate::workloads::daemon_set::node_eligibility::target_node(&typed)
                        .map(str::to_owned);
                let default_node = || nodes.first().cloned().unwrap_or_else(|| "node".into());
                pod["spec"]["nodeName"] = json!(target_node.unwrap_or_else(default_node));
                self.put("pods", pod);
            } else if pod["status"]["conditions"].is_null() && becomes_ready(&pod) {
                let number = self.revision % 250 + 1;
                pod["status"] = json!({
                    "phase": "Running",
                    "podIP": format!("10.0.0.{number}"),
                    "podIPs": [{"ip": format!("10.0.0.{number}")}],
                    "conditions": [{
                        "type": "Ready",
                        "status": "True",
                        "lastTransitionTime": self.now.to_string(),
                    }],
                });
                self.put("pods", pod);
            }
        }
    }
}

pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn key_of(object: &Value) -> Key {
    Key::new(
        text(&object["metadata"]["namespace"]),
        text(&object["metadata"]["name"]),
    )
}

fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    let map = target.as_object_mut().unwrap();
    for (name, value) in patch {
        if value.is_null() {
            map.remove(name);
        } else {
            merge(map.entry(name).or_insert(Value::Null), value);
        }
    }
}

fn json_patch(target: &mut Value, patch: &Value) {
    for step in patch.as_array().unwrap() {
        let path = step["path"].as_str().unwrap();
        match step["op"].as_str().unwrap() {
            "test" => assert_eq!(target.pointer(path), Some(&step["value"]), "test of {path}"),
            _ => {
                let (parent, last) = path.rsplit_once('/').unwrap();
                let last = last.replace("~1", "/").replace("~0", "~");
                target.pointer_mut(parent).unwrap()[last] = step["value"].clone();
            }
        }
    }
}

/// Strategic merge patch, as far as the controllers use it: lists are merged by `type` or `uid`.
fn strategic_merge(target: &mut Value, patch: &Value) {
    match patch {
        Value::Object(map) => {
            if !target.is_object() {
                *target = json!({});
            }
            for (name, value) in map {
                match name.strip_prefix("$deleteFromPrimitiveList/") {
                    Some(list) => target[list]
                        .as_array_mut()
                        .unwrap()
                        .retain(|item| !value.as_array().unwrap().contains(item)),
                    None => strategic_merge(&mut target[name.as_str()], value),
                }
            }
        }
        Value::Array(items) => {
            if !target.is_array() {
                *target = json!([]);
            }
            let list = target.as_array_mut().unwrap();
            for item in items {
                let field = if item["type"].is_string() {
                    "type"
                } else {
                    "uid"
                };
                let position = list.iter().position(|each| each[field] == item[field]);
                match position {
                    Some(position) if item["$patch"] == "delete" => {
                        list.remove(position);
                    }
                    Some(position) => strategic_merge(&mut list[position], item),
                    None => list.push(item.clone()),
                }
            }
        }
        other => *target = other.clone(),
    }
}

mod tests {
    use super::*;
    use crate::framework::cache::{Cache, CacheSnapshot, ReadableKinds};
    use crate::framework::plan::delete;
    use crate::workloads::replica_set::ReplicaSetController;

    #[test]
    #[should_panic(expected = "replicaset-controller must not delete nodes: add it to its RULES")]
    fn missing_permission_fails() {
        let mut cluster = FakeCluster::new(1, &[ReplicaSetController::NAME]);
        let controllers = cluster.manager.controllers();
        let index = controllers
            .iter()
            .position(|each| each.name == ReplicaSetController::NAME)
            .unwrap();
        let mut plan = Plan::default();
        plan.push_sequential(delete::<k8s_openapi::api::core::v1::Node>(
            &ObjectMeta::default(),
        ));
        cluster.execute(index, &plan);
    }

    #[test]
    #[should_panic(expected = "reads pods, but does not watch it")]
    fn reading_an_undeclared_kind_fails() {
        let readable = ReadableKinds {
            controller: "some-controller",
            ..ReadableKinds::default()
        };
        Cache::new(&CacheSnapshot::default(), &readable).get::<Pod>(&Key::cluster("x"));
    }
}
