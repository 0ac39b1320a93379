//! Runs the fixtures of plans on a bootstrapped cluster.
//!
//! | Step | Meaning |
//! |---|---|
//! | `case TITLE` | Starts again with the state from before the first case, as an administrator |
//! | `node NAME CPU`, `app NAME REPLICAS CPU [YAML]` | Creates a node; a Deployment, merged with the YAML, and its Service |
//! | `apply YAML` | Creates an object in `default`, or patches it if it has `patch: true`, and lets the cluster settle |
//! | `servers NAME…`, `user NAME` | Sets the voters; the caller |
//! | `plan YAML [--- YAML]`, `delete YAML`, `drain NODE`, `lose NODE` | Plans |
//! | `verdict VERDICT`, `says TEXT`, `never TEXT`, `same` | Expects the verdict; a text; the report of the plan before |

mod alerts;
mod leaks;
mod speed;

use api::registry::ResourceRegistry;
use apiserver_core::jwt::SigningKey;
use apiserver_core::{ApiServerConfig, ClusterState, IdGenerator, StateIndexes, User, bootstrap};
use client_core::object::RestMapping;
use explain_types::ObjectId;
use explain_types::fix::WriteRequest;
use explain_types::plan::{PlanSpec, Report, Voter, render};
use jiff::Timestamp;
use rand::SeedableRng as _;
use serde_json::{Value, json};
use store_core::Snapshot;
use store_core::state::StateMachine;

use super::{Input, plan};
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
    let mut fixture = Fixture::new();
    let mut common = None;
    for (index, line) in include_str!("testdata/plans.txt").lines().enumerate() {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        // The test runner shows it if the step panics.
        println!("line {}: {line}", index + 1);
        match verb {
            "" | "#" => {}
            "case" => fixture = common.get_or_insert_with(|| fixture.clone()).clone(),
            _ => assert!(
                fixture.step(verb, rest),
                "{}",
                render(&fixture.report).join("\n")
            ),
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
    assert_does_not_settle(&fixture, yaml(job));
}

#[test]
fn cycle_of_controllers_does_not_settle() {
    let mut fixture = Fixture::new();
    let [node, deployment] = eviction_cycle();
    fixture.apply(vec![node]);
    assert_does_not_settle(&fixture, deployment);
}

/// Returns a node and a Deployment, whose pods one controller creates on that node and another one evicts.
fn eviction_cycle() -> [Value; 2] {
    let mut node = node("tainted", "1");
    let [mut deployment, _] = app("cycle", 1, "1");
    node["spec"] = json!({"taints": [{"key": "reserved", "effect": "NoExecute"}]});
    deployment["spec"]["template"]["spec"]["nodeName"] = "tainted".into();
    [node, deployment]
}

/// Uses a lower limit than a plan, which an unoptimised build would take minutes to reach.
fn assert_does_not_settle(fixture: &Fixture, object: Value) {
    let writes = [apply(object)];
    let derived = StateIndexes::build(&fixture.snapshot);
    let user = admin();
    let view = View::new(
        ClusterState {
            snapshot: &fixture.snapshot,
            derived: &derived,
            config: &fixture.config,
        },
        &user,
    );
    let mut cluster = crate::simulation::Cluster::start(&view, &writes, fixture.now).unwrap();
    cluster.max_work = cluster.api.work + 2000;
    let result = cluster.write(&writes[0]).and_then(|_| cluster.settle());
    assert_eq!(
        result.unwrap_err().to_string(),
        "the cluster does not settle"
    );
}

// === impl Fixture ===

impl Fixture {
    fn new() -> Self {
        let mut config = ApiServerConfig::new(vec![SigningKey::from_seed(&[7; 32]).unwrap()]);
        config.component_roles = controller_core::registry::roles();
        let mut store = StateMachine::new();
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        let txns = bootstrap::bootstrap_txns(
            store.snapshot(),
            &config,
            now,
            &mut IdGenerator::new(&mut rng),
        );
        txns.iter().for_each(|txn| drop(store.commit(txn)));
        let voters = vec![Voter {
            name: "server".into(),
            is_reachable: true,
        }];
        let snapshot = store.snapshot().clone();
        let report = Report::default();
        let previous = Report::default();
        Self {
            snapshot,
            config,
            now,
            user: admin(),
            voters,
            report,
            previous,
        }
    }

    /// Returns whether the expectation of the step holds.
    fn step(&mut self, verb: &str, text: &str) -> bool {
        let words: Vec<&str> = text.splitn(4, ' ').collect();
        let shown = render(&self.report).join("\n");
        match verb {
            "node" => self.apply(vec![node(words[0], words[1])]),
            "app" => {
                let mut objects = app(words[0], words[1].parse().unwrap(), words[2]);
                api::patch::merge(
                    &mut objects[0],
                    &yaml(words.get(3).copied().unwrap_or("{}")),
                )
                .unwrap();
                self.apply(objects.into());
            }
            "apply" => self.apply(vec![yaml(text)]),
            "servers" => {
                self.voters = words
                    .iter()
                    .map(|name| Voter {
                        name: (*name).into(),
                        is_reachable: true,
                    })
                    .collect()
            }
            "user" => self.user = User::authenticated(text, &[]),
            "plan" => {
                let writes = text
                    .split(" --- ")
                    .map(|object| apply(yaml(object)))
                    .collect();
                self.plan(&PlanSpec {
                    writes,
                    ..PlanSpec::default()
                });
            }
            "delete" => {
                let write = apply(yaml(text));
                let path = format!("{}/{}", write.path, write.object.name);
                let body = json!({"propagationPolicy": "Foreground"});
                let writes = vec![WriteRequest {
                    method: "DELETE".into(),
                    path,
                    body,
                    ..write
                }];
                self.plan(&PlanSpec {
                    writes,
                    ..PlanSpec::default()
                });
            }
            "drain" => self.plan(&PlanSpec {
                drain: text.into(),
                ..PlanSpec::default()
            }),
            "lose" => self.plan(&PlanSpec {
                lose: text.into(),
                ..PlanSpec::default()
            }),
            "verdict" => return format!("{:?}", self.report.verdict) == text,
            "says" => return shown.contains(text),
            "never" => {
                return !json!(self.report).to_string().contains(text) && !shown.contains(text);
            }
            "same" => return self.report == self.previous,
            _ => panic!("unknown step"),
        }
        true
    }

    fn apply(&mut self, objects: Vec<Value>) {
        let derived = StateIndexes::build(&self.snapshot);
        let user = admin();
        let state = ClusterState {
            snapshot: &self.snapshot,
            derived: &derived,
            config: &self.config,
        };
        let writes: Vec<WriteRequest> = objects.into_iter().map(apply).collect();
        let after = simulate(&View::new(state, &user), &writes, self.now).unwrap();
        (self.snapshot, self.now) = (after.snapshot, after.now);
    }

    fn plan(&mut self, spec: &PlanSpec) {
        let derived = StateIndexes::build(&self.snapshot);
        let state = ClusterState {
            snapshot: &self.snapshot,
            derived: &derived,
            config: &self.config,
        };
        let report = plan(
            Input {
                state,
                user: &self.user,
                now: self.now,
                voters: &self.voters,
            },
            spec,
        )
        .unwrap();
        self.previous = std::mem::replace(&mut self.report, report);
    }
}

fn admin() -> User {
    User::authenticated("admin", &[apiserver_core::user::MASTERS.to_owned()])
}

fn node(name: &str, cpu: &str) -> Value {
    let resources = json!({"cpu": cpu, "memory": "16Gi", "pods": "110"});
    let ready =
        json!({"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"});
    json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"capacity": resources, "allocatable": resources, "conditions": [ready]},
    })
}

fn app(name: &str, replicas: u32, cpu: &str) -> [Value; 2] {
    let container =
        json!({"name": "app", "image": "app:1", "resources": {"requests": {"cpu": cpu}}});
    let template =
        json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}});
    let deployment = json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template});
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
    let builtin = ResourceRegistry::builtin().by_type(text("/apiVersion"), text("/kind"));
    let is_own = builtin.is_none();
    let own = || {
        apiserver_core::cluster_state::orlop_registry::stored().find(|it| it.kind == text("/kind"))
    };
    let resource = builtin.or_else(own).unwrap();
    let group: &str = &resource.group;
    let version: &str = &resource.version;
    let plural: &str = &resource.plural;
    let mapping = RestMapping::new(group, version, text("/kind"), plural, resource.namespaced());
    let namespace = if resource.namespaced() { "default" } else { "" };
    let object = ObjectId::new(group, text("/kind"), namespace, text("/metadata/name"));
    let (method, path, content_type) = if is_patch {
        (
            "PATCH",
            mapping.object_path(Some(namespace), &object.name, None),
            if is_own {
                "application/merge-patch+json"
            } else {
                "application/strategic-merge-patch+json"
            },
        )
    } else {
        (
            "POST",
            mapping.collection_path(Some(namespace)),
            "application/json",
        )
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
