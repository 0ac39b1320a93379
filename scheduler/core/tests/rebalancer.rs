//! The rebalancer and the scheduler in simulated time, with a model of ReplicaSets and nodes.

use std::sync::Arc;
use std::time::Duration;

use api::component::disruption::SURGE_UNTIL;
use api::component::taints::UNREACHABLE;
use api_typed::heartbeat::{NodeHeartbeat, NodeUsage};
use api_typed::json::FromJson as _;
use api_typed::object::{Object as _, ObjectKey};
use api_typed::pod::{is_ready, node_name};
use api_typed::replica_set::{DESIRED_REPLICAS, MAX_REPLICAS};
use client_core::clock::ClockReading;
use client_core::packed_object::PackedObject;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use scheduler_core::rebalancer::{PodUpdate, RebalanceAction, Rebalancer, RebalancerInput};
use scheduler_core::{ScheduleResult, SchedulerCache};
use serde_json::{Value, json};

const NODES: [&str; 3] = ["a", "b", "c"];
const HOUR: u64 = 3600;

/// Three nodes with 2 cores each. A pod uses 10 millicores; one of the ReplicaSet `hot` uses 1800.
struct Cluster {
    cache: SchedulerCache,
    rebalancer: Rebalancer,
    rng: ChaCha8Rng,
    second: u64,
    sets: Vec<Arc<ReplicaSet>>,
    packed_sets: Vec<Arc<PackedObject<ReplicaSet>>>,
    pods: Vec<Arc<Pod>>,
    budgets: Vec<Arc<PodDisruptionBudget>>,
    created: usize,
    /// Seconds until a new pod is ready, and the pods that wait for that.
    start_duration: u64,
    starting: Vec<(u64, ObjectKey)>,
    /// Node on which a process outside of pods uses both cores.
    hog: Option<&'static str>,
    events: Vec<String>,
    evictions: usize,
}

fn parse<T: k8s_openapi::serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("a valid object")
}

fn owner(pod: &Pod) -> &str {
    pod.label("app").expect("a label")
}

fn cpu(pod: &Pod) -> u64 {
    if owner(pod) == "hot" { 1800 } else { 10 }
}

impl Cluster {
    /// Creates a cluster whose node `c` is unreachable.
    fn new() -> Self {
        let mut cluster = Self {
            cache: SchedulerCache::new(),
            rebalancer: Rebalancer::new("default-scheduler"),
            rng: ChaCha8Rng::seed_from_u64(1),
            second: 0,
            sets: Vec::new(),
            packed_sets: Vec::new(),
            pods: Vec::new(),
            budgets: Vec::new(),
            created: 0,
            start_duration: 20,
            starting: Vec::new(),
            hog: None,
            events: Vec::new(),
            evictions: 0,
        };
        NODES
            .iter()
            .for_each(|name| cluster.set_node(name, *name != "c"));
        cluster
    }

    fn set_node(&mut self, name: &str, is_reachable: bool) {
        let taints = if is_reachable {
            json!([])
        } else {
            json!([{"key": UNREACHABLE, "effect": "NoSchedule"}])
        };
        self.cache.set_node(&parse(json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
            "spec": {"taints": taints},
            "status": {"allocatable": {"cpu": "2", "memory": "8Gi", "pods": "110"}},
        })));
    }

    /// Adds a Deployment's ReplicaSet with ready pods. `change` changes the JSON of its pod
    /// template.
    fn deploy(&mut self, name: &str, replicas: usize, surge: usize, change: impl Fn(&mut Value)) {
        let mut template =
            json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c"}]}});
        change(&mut template);
        let sizes = json!({DESIRED_REPLICAS: replicas.to_string(), MAX_REPLICAS: (replicas + surge).to_string()});
        self.sets.push(Arc::new(parse(json!({
            "metadata": {"namespace": "d", "name": name, "uid": name, "annotations": sizes},
            "spec": {"replicas": replicas, "selector": {}, "template": template},
        }))));
        let packed = PackedObject::from_json(&json!(self.sets.last().map(Arc::as_ref)).to_string());
        self.packed_sets
            .push(Arc::new(packed.expect("a ReplicaSet")));
        (0..replicas).for_each(|_| self.create_pod(name));
        std::mem::take(&mut self.starting)
            .iter()
            .for_each(|(_, key)| self.set_ready(key));
    }

    fn create_pod(&mut self, set: &str) {
        self.created += 1;
        let name = format!("{set}-{}", self.created);
        let mut pod = json!(
            self.sets
                .iter()
                .find(|replica_set| replica_set.name() == set)
                .expect("a set")
                .spec
                .template
        );
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set, "uid": set, "controller": true});
        let metadata = &mut pod["metadata"];
        (metadata["namespace"], metadata["name"], metadata["uid"]) =
            (json!("d"), json!(name), json!(name));
        metadata["ownerReferences"] = json!([owner]);
        let info = self.cache.pod_info(&parse(pod.clone()));
        let (ScheduleResult::Bind { node }, _) = self.cache.schedule(&info, &mut self.rng) else {
            panic!("{name} is unschedulable");
        };
        pod["spec"]["nodeName"] = json!(*node);
        self.starting
            .push((self.second + self.start_duration, info.key.clone()));
        self.pods.push(Arc::new(parse(pod)));
        self.update(&info.key, |_| {});
    }

    fn update(&mut self, key: &ObjectKey, change: impl FnOnce(&mut Pod)) {
        if let Some(pod) = self.pods.iter_mut().find(|pod| pod.key() == *key) {
            change(Arc::make_mut(pod));
            let info = self.cache.pod_info(pod);
            self.cache.set_pod(info);
        }
    }

    fn set_ready(&mut self, key: &ObjectKey) {
        let status =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        self.update(key, |pod| pod.status = parse(status));
    }

    fn delete(&mut self, key: &ObjectKey) {
        self.pods.retain(|pod| pod.key() != *key);
        self.cache.remove_pod(key);
    }

    /// Runs the cluster, and checks that no ReplicaSet has fewer ready pods than replicas.
    fn run(&mut self, seconds: u64) {
        let end = self.second + seconds;
        while self.second < end {
            let now = self.rebalancer.poll_timeout();
            self.second = now.as_secs();
            let due: Vec<_> = self
                .starting
                .extract_if(.., |(at, _)| *at <= now.as_secs())
                .collect();
            due.iter().for_each(|(_, key)| self.set_ready(key));
            self.measure(now);
            let wall = api::time::parse("2026-01-01T00:00:00Z").expect("a time") + now;
            let input = RebalancerInput {
                pods: &|| {
                    self.pods
                        .iter()
                        .map(|pod| Arc::new(Pod::clone(pod).into()))
                        .collect()
                },
                replica_sets: &self.packed_sets,
                budgets: &self.budgets,
                now: ClockReading { moment: now, wall },
            };
            for action in self.rebalancer.poll(&mut self.cache, &input, &mut self.rng) {
                self.execute(action, now);
            }
        }
    }

    fn measure(&mut self, now: Duration) {
        let heartbeats = NODES.map(|name| {
            let pods = self
                .pods
                .iter()
                .filter(|pod| node_name(pod) == Some(name) && is_ready(pod));
            let others = if self.hog == Some(name) {
                2000
            } else {
                self.rng.random_range(0..200)
            };
            let cpu_millis = (pods.map(|pod| cpu(pod)).sum::<u64>() + others).min(2000);
            let usage = Some(NodeUsage {
                cpu_millis,
                memory_bytes: 1 << 30,
            });
            NodeHeartbeat {
                node: name.to_owned(),
                usage,
                ..NodeHeartbeat::default()
            }
        });
        self.cache.set_usage(&heartbeats, now);
        self.cache.expire_usage(now);
    }

    fn execute(&mut self, action: RebalanceAction, now: Duration) {
        match action {
            RebalanceAction::ReadPodUsage => {
                let metrics = |pod: &Arc<Pod>| {
                    let usage =
                        json!({"cpu": format!("{}n", cpu(pod) * 1_000_000), "memory": "1024Ki"});
                    json!({"metadata": {"namespace": "d", "name": pod.name()}, "containers": [{"usage": usage}]})
                };
                let items: Vec<Value> = self
                    .pods
                    .iter()
                    .filter(|pod| is_ready(pod))
                    .map(metrics)
                    .collect();
                self.rebalancer.set_pod_usage(&json!({"items": items}), now);
            }
            RebalanceAction::Start(PodUpdate {
                pod,
                patch,
                message,
            }) => {
                // The target was checked for this pod, so a spike on it must not send the
                // replacement elsewhere.
                let target = NODES
                    .into_iter()
                    .find(|name| message.contains(&format!(" to {name}:")));
                let hog = std::mem::replace(&mut self.hog, target);
                self.measure(now);
                self.hog = hog;
                self.events.push(message);
                self.update(&pod.key(), |pod| {
                    pod.metadata.annotations = parse(patch["metadata"]["annotations"].clone())
                });
                self.create_pod(owner(&pod));
                assert_eq!(self.pods.last().and_then(|pod| node_name(pod)), target);
            }
            RebalanceAction::Evict(pod) => {
                self.evictions += 1;
                self.delete(&pod.key());
                let ready = self
                    .pods
                    .iter()
                    .filter(|replica| owner(replica) == owner(&pod) && is_ready(replica))
                    .count();
                let set = self
                    .sets
                    .iter()
                    .find(|set| set.name() == owner(&pod))
                    .expect("a set");
                assert!(
                    i32::try_from(ready).ok() >= set.spec.replicas,
                    "{ready} pods are ready"
                );
            }
            RebalanceAction::Cancel(PodUpdate {
                pod,
                patch,
                message,
            }) => {
                assert_eq!(patch["metadata"]["annotations"], json!({SURGE_UNTIL: null}));
                self.events.push(message);
                let surplus = self
                    .pods
                    .iter()
                    .find(|replica| owner(replica) == owner(&pod) && !is_ready(replica));
                let surplus = surplus.expect("a replacement").key();
                self.delete(&surplus);
            }
        }
    }

    fn counts(&self) -> [usize; 3] {
        NODES.map(|name| {
            self.pods
                .iter()
                .filter(|pod| node_name(pod) == Some(name))
                .count()
        })
    }

    #[track_caller]
    fn check_nothing_moves(&mut self, seconds: u64) {
        let before = self.events.len();
        self.run(seconds);
        assert!(self.events.len() == before, "{:?}", &self.events[before..]);
    }
}

#[test]
fn returned_node_gets_its_share_within_five_minutes() {
    for (sets, replicas, surge) in [(1, 30, 8), (30, 1, 1), (10, 3, 1)] {
        let mut cluster = Cluster::new();
        (0..sets).for_each(|index| cluster.deploy(&format!("web{index}"), replicas, surge, |_| {}));
        cluster.check_nothing_moves(300);
        cluster.set_node("c", true);
        cluster.run(300);
        assert_eq!(
            (cluster.counts(), cluster.evictions),
            ([10, 10, 10], 10),
            "{:?}",
            cluster.events
        );
        assert!(
            cluster.events[0].contains("to c: c has fewer pods than"),
            "{:?}",
            cluster.events
        );
        cluster.check_nothing_moves(HOUR);
    }
}

#[test]
fn pods_leave_a_node_that_stays_overloaded_and_do_not_come_back() {
    let mut cluster = Cluster::new();
    cluster.set_node("c", true);
    cluster.deploy("web", 12, 3, |_| {});
    for hog in [Some("a"), None, Some("a"), None] {
        cluster.hog = hog;
        cluster.check_nothing_moves(100);
    }
    cluster.hog = Some("a");
    cluster.run(300);
    assert_eq!((cluster.counts(), cluster.evictions), ([0, 6, 6], 4));
    assert!(
        cluster.events[0].contains("a stays overloaded (100%"),
        "{:?}",
        cluster.events
    );
    cluster.hog = None;
    cluster.check_nothing_moves(HOUR + 600);
}

#[test]
fn pod_that_overloads_any_node_stays() {
    let mut cluster = Cluster::new();
    cluster.deploy("web", 12, 3, |_| {});
    cluster.deploy("hot", 1, 1, |_| {});
    let hot = cluster.pods[12].key();
    cluster.set_node("c", true);
    cluster.run(300);
    assert!(cluster.pods.iter().any(|pod| pod.key() == hot));
    let mut counts = cluster.counts();
    counts.sort_unstable();
    // Four pods go to the returned node, and four more leave the node of the hot pod.
    assert_eq!(
        (counts, cluster.evictions),
        ([1, 6, 6], 8),
        "{:?}",
        cluster.events
    );
    cluster.check_nothing_moves(2 * HOUR);
}

#[test]
fn some_pods_are_never_moved() {
    let moves = |surge: usize, budget: Value, change: &dyn Fn(&mut Value)| {
        let mut cluster = Cluster::new();
        cluster.deploy("web", 6, surge, change);
        if !budget.is_null() {
            let mut budget = json!({"metadata": {"namespace": "d"}, "spec": budget,
                "status": {"currentHealthy": 6, "disruptionsAllowed": 0}});
            budget["spec"]["selector"] = json!({"matchLabels": {"app": "web"}});
            cluster.budgets.push(Arc::new(parse(budget)));
        }
        cluster.set_node("c", true);
        cluster.run(200);
        cluster.events.len()
    };
    let with = |pointer: [&str; 2], value: Value| {
        moves(1, Value::Null, &|template| {
            template[pointer[0]][pointer[1]] = value.clone()
        })
    };
    assert_eq!(moves(1, json!({"minAvailable": 6}), &|_| {}), 2);
    assert_eq!(moves(1, json!({"maxUnavailable": 0}), &|_| {}), 0);
    assert_eq!(moves(0, Value::Null, &|_| {}), 0);
    assert_eq!(
        with(
            ["metadata", "annotations"],
            json!({"orlop.dev/rebalance": "false"})
        ),
        0
    );
    assert_eq!(
        with(
            ["spec", "volumes"],
            json!([{"name": "v", "hostPath": {"path": "/"}}])
        ),
        0
    );
    assert_eq!(with(["spec", "schedulerName"], json!("other")), 0);
    assert_eq!(
        with(
            ["spec", "nodeSelector"],
            json!({"kubernetes.io/hostname": "a"})
        ),
        0
    );
}

#[test]
fn pod_stays_if_its_replacement_does_not_become_ready() {
    let mut cluster = Cluster::new();
    cluster.deploy("web", 6, 1, |_| {});
    cluster.start_duration = 2 * HOUR;
    cluster.set_node("c", true);
    cluster.run(HOUR);
    assert_eq!(
        (cluster.counts(), cluster.events.len()),
        ([3, 3, 0], 2),
        "{:?}",
        cluster.events
    );
    assert_eq!(
        cluster.events[1],
        "Not moving the pod: too few replicas became available"
    );
}
