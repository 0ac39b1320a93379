//! Runs the fixtures of plans on a bootstrapped cluster.
//!
//! | Step | Meaning |
//! |---|---|
//! | `case TITLE` | Starts again with the state from before the first case, as an administrator |
//! | `node NAME CPU`, `app NAME REPLICAS CPU [YAML]` | Creates a node; a Deployment, merged with the YAML, and its Service |
//! | `apply YAML` | Creates an object in `default`, or patches it if it has `patch: true`, and lets the cluster settle |
//! | `servers NAME…`, `user NAME` | Sets the voters; the caller |
//! | `plan YAML [--- YAML]`, `drain NODE`, `lose NODE` | Plans |
//! | `verdict VERDICT`, `says TEXT`, `never TEXT`, `same` | Expects the verdict; a text; the report of the plan before |

mod alerts;
mod leaks;

use std::time::Instant;

use api::registry::ResourceRegistry;
use apiserver_core::jwt::SigningKey;
use apiserver_core::{
    ApiServerConfig, ClusterState, IdGenerator, StateIndexes, User, bootstrap, storage_keys,
};
use client_core::object::RestMapping;
use jiff::Timestamp;
use rand::SeedableRng as _;
use serde_json::{Value, json};
use store_core::Snapshot;
use store_core::state::StateMachine;

use super::{Input, PlanSpec, Report, Voter, plan, render};
use crate::answer::{self, Step};
use crate::context::Context;
use crate::fix::WriteRequest;
use crate::object_id::ObjectId;
use crate::observation::Observations;
use crate::review::Question;
use crate::simulation::simulate;
use crate::view::View;

#[derive(Clone)]
struct Fixture {
    snapshot: Snapshot,
    config: ApiServerConfig,
    now: Timestamp,
    user: User,
    voters: Vec<Voter>,
    report: Report,
    previous: Report,
}

#[test]
fn fixtures() {
    let (mut fixture, mut common) = (Fixture::new(), None);
    for (index, line) in include_str!("testdata/plans.txt").lines().enumerate() {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        // The test runner shows it if the step panics.
        println!("line {}: {line}", index + 1);
        match verb {
            "" | "#" => {}
            "case" => fixture = common.get_or_insert_with(|| fixture.clone()).clone(),
            _ => assert!(fixture.step(verb, rest), "{}", render(&fixture.report).join("\n")),
        }
    }
}

#[test]
fn endless_work_does_not_settle() {
    // Each pod takes ten seconds, and the next one follows it.
    let mut fixture = Fixture::new();
    fixture.step("node", "a 1");
    let job = "{apiVersion: batch/v1, kind: Job, metadata: {name: loop}, spec: {completions: 1000000, \
        template: {spec: {restartPolicy: Never, containers: [{name: a, image: a}]}}}}";
    let writes = [apply(yaml(job))];
    let (derived, user) = (StateIndexes::build(&fixture.snapshot), admin());
    let view = View::new(
        ClusterState { snapshot: &fixture.snapshot, derived: &derived, config: &fixture.config },
        &user,
    );
    let mut cluster = crate::simulation::Cluster::start(&view, &writes, fixture.now).unwrap();
    cluster.write(&writes[0]).unwrap();
    cluster.max_work = cluster.api.work + 2000;
    assert_eq!(cluster.settle().unwrap_err().to_string(), "the cluster does not settle");
}

#[test]
#[ignore = "measures time: cargo test --release -p orlop-explain-core -- --ignored --nocapture large_cluster"]
fn large_cluster() {
    let mut fixture = Fixture::new();
    let nodes: Vec<Value> = (0..1000).map(|number| node(&format!("node-{number}"), "8")).collect();
    nodes.chunks(250).for_each(|nodes| fixture.apply(nodes.to_vec()));
    for batch in 0..10 {
        fixture.apply((0..50).flat_map(|number| app(&format!("app-{batch}-{number}"), 10, "1")).collect());
    }
    assert_eq!(fixture.snapshot.count_prefix(storage_keys::PODS), 5000);
    let [mut deployment, _] = app("app-0-0", 10, "1");
    deployment["spec"]["template"]["spec"]["containers"][0]["image"] = "other".into();
    deployment["patch"] = true.into();
    for (verb, rest) in [("plan", deployment.to_string().as_str()), ("drain", "node-7"), ("lose", "node-7")] {
        let start = Instant::now();
        fixture.step(verb, rest);
        println!("{verb}: {:?}\n{}", start.elapsed(), render(&fixture.report).join("\n"));
        assert_eq!(fixture.report.incomplete, "");
    }

    // The pods of one Deployment wait for a ConfigMap, a Service selects no pod, and a pod fits on no node.
    let [mut broken, mut service] = app("broken", 10, "1");
    broken["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{"configMapRef": {"name": "missing"}}]);
    service["spec"]["selector"]["app"] = "nothing".into();
    let container = json!({"name": "app", "image": "app:1", "resources": {"requests": {"cpu": "9"}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "large"}, "spec": {"containers": [container]}});
    fixture.apply(vec![broken, service, pod]);
    for (resource, name) in [("deployment", "broken"), ("service", "broken"), ("pod", "large"), ("", "")] {
        fixture.print_times(resource, name);
    }
}

// === impl Fixture ===

impl Fixture {
    fn new() -> Self {
        let mut config = ApiServerConfig::new(vec![SigningKey::from_seed(&[7; 32]).unwrap()]);
        config.component_roles = controller_core::registry::roles();
        let (mut store, mut rng) = (StateMachine::new(), rand::rngs::StdRng::seed_from_u64(1));
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        let txns = bootstrap::bootstrap_txns(store.snapshot(), &config, now, &mut IdGenerator::new(&mut rng));
        txns.iter().for_each(|txn| drop(store.commit(txn)));
        let voters = vec![Voter { name: "server".into(), is_reachable: true }];
        let (snapshot, report, previous) = (store.snapshot().clone(), Report::default(), Report::default());
        Self { snapshot, config, now, user: admin(), voters, report, previous }
    }

    /// Returns whether the expectation of the step holds.
    fn step(&mut self, verb: &str, text: &str) -> bool {
        let words: Vec<&str> = text.splitn(4, ' ').collect();
        let shown = render(&self.report).join("\n");
        match verb {
            "node" => self.apply(vec![node(words[0], words[1])]),
            "app" => {
                let mut objects = app(words[0], words[1].parse().unwrap(), words[2]);
                api::patch::merge(&mut objects[0], &yaml(words.get(3).copied().unwrap_or("{}"))).unwrap();
                self.apply(objects.into());
            }
            "apply" => self.apply(vec![yaml(text)]),
            "servers" => {
                self.voters =
                    words.iter().map(|name| Voter { name: (*name).into(), is_reachable: true }).collect()
            }
            "user" => self.user = User::authenticated(text, &[]),
            "plan" => {
                let writes = text.split(" --- ").map(|object| apply(yaml(object))).collect();
                self.plan(&PlanSpec { writes, ..PlanSpec::default() });
            }
            "drain" => self.plan(&PlanSpec { drain: text.into(), ..PlanSpec::default() }),
            "lose" => self.plan(&PlanSpec { lose: text.into(), ..PlanSpec::default() }),
            "verdict" => return format!("{:?}", self.report.verdict) == text,
            "says" => return shown.contains(text),
            "never" => return !json!(self.report).to_string().contains(text) && !shown.contains(text),
            "same" => return self.report == self.previous,
            _ => panic!("unknown step"),
        }
        true
    }

    fn apply(&mut self, objects: Vec<Value>) {
        let (derived, user) = (StateIndexes::build(&self.snapshot), admin());
        let state = ClusterState { snapshot: &self.snapshot, derived: &derived, config: &self.config };
        let writes: Vec<WriteRequest> = objects.into_iter().map(apply).collect();
        let after = simulate(&View::new(state, &user), &writes, self.now).unwrap();
        (self.snapshot, self.now) = (after.snapshot, after.now);
    }

    /// Prints how long the findings about an object take, and the answer with its fixes. Without one, the list.
    fn print_times(&self, resource: &str, name: &str) {
        let (derived, observations) = (StateIndexes::build(&self.snapshot), Observations::new());
        let state = ClusterState { snapshot: &self.snapshot, derived: &derived, config: &self.config };
        let (user, now) = (&self.user, self.now);
        let mut question = Question { resource: resource.into(), name: name.into(), ..Question::default() };
        if !name.is_empty() {
            question.namespace = "default".into();
            let (start, registry) = (Instant::now(), crate::kinds::registry());
            let cx = Context::new(View::new(state, user), now, &registry, &observations);
            let kind = answer::resolve(&cx, resource).unwrap();
            let findings = cx.explain(&ObjectId::new(&kind.group, &kind.kind, "default", name));
            println!("{} findings about {resource}/{name}: {:?}", findings.len(), start.elapsed());
        }
        let input = answer::Input { state, user, now, observations: &observations, can_observe: false };
        let start = Instant::now();
        let Ok(Step::Done(answer)) = answer::answer(input, &question) else { panic!("no answer") };
        println!("why {resource} {name}: {:?}\n{}", start.elapsed(), crate::render::render(&answer));
    }

    fn plan(&mut self, spec: &PlanSpec) {
        let derived = StateIndexes::build(&self.snapshot);
        let state = ClusterState { snapshot: &self.snapshot, derived: &derived, config: &self.config };
        let report =
            plan(Input { state, user: &self.user, now: self.now, voters: &self.voters }, spec).unwrap();
        self.previous = std::mem::replace(&mut self.report, report);
    }
}

fn admin() -> User {
    User::authenticated("admin", &[apiserver_core::user::MASTERS.to_owned()])
}

fn node(name: &str, cpu: &str) -> Value {
    let resources = json!({"cpu": cpu, "memory": "16Gi", "pods": "110"});
    let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"});
    json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"capacity": resources, "allocatable": resources, "conditions": [ready]},
    })
}

fn app(name: &str, replicas: u32, cpu: &str) -> [Value; 2] {
    let container = json!({"name": "app", "image": "app:1", "resources": {"requests": {"cpu": cpu}}});
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}});
    let deployment =
        json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template});
    let service = json!({"selector": {"app": name}, "ports": [{"port": 80}]});
    [
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": deployment}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": service}),
    ]
}

/// Returns the request that creates an object, or patches it if it has the field `patch: true`.
fn apply(mut body: Value) -> WriteRequest {
    let is_patch = body.as_object_mut().unwrap().remove("patch").is_some();
    let text = |pointer: &str| body.pointer(pointer).and_then(Value::as_str).unwrap();
    let resource = ResourceRegistry::builtin().by_type(text("/apiVersion"), text("/kind")).unwrap();
    let (group, version, plural): (&str, &str, &str) = (&resource.group, &resource.version, &resource.plural);
    let mapping = RestMapping::new(group, version, text("/kind"), plural, resource.namespaced());
    let namespace = if resource.namespaced() { "default" } else { "" };
    let object = ObjectId::new(group, text("/kind"), namespace, text("/metadata/name"));
    let (method, path, content_type) = if is_patch {
        (
            "PATCH",
            mapping.object_path(Some(namespace), &object.name, None),
            "application/strategic-merge-patch+json",
        )
    } else {
        ("POST", mapping.collection_path(Some(namespace)), "application/json")
    };
    WriteRequest {
        object,
        method: method.into(),
        path,
        content_type: content_type.into(),
        body,
        changes: Vec::new(),
    }
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("invalid YAML: {error}"))
}
