//! Property tests: no node is overcommitted, anti-affinity is respected, and a cache that was
//! updated incrementally decides like a newly built one, and preemptions are minimal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_typed::object::ObjectKey;
use proptest::prelude::*;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use scheduler_core::node::NodeInfo;
use scheduler_core::preemption::Preemption;
use scheduler_core::{PodInfo, ScheduleResult, SchedulerCache};
use serde_json::json;

#[derive(Clone, Debug)]
enum Step {
    Node {
        name: usize,
        cpu: i64,
        zone: usize,
        cordoned: bool,
    },
    RemoveNode(usize),
    Pod {
        name: usize,
        app: usize,
        cpu: i64,
        port: Option<i32>,
        anti_affinity: Option<&'static str>,
        spread: bool,
    },
    RemovePod(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let anti_affinity = prop_oneof![
        Just(None),
        Just(Some("kubernetes.io/hostname")),
        Just(Some("zone"))
    ];
    prop_oneof![
        2 => (0..6_usize, 1..9_i64, 0..3_usize, prop::bool::weighted(0.1))
            .prop_map(|(name, cpu, zone, cordoned)| Step::Node { name, cpu, zone, cordoned }),
        1 => (0..6_usize).prop_map(Step::RemoveNode),
        8 => (0..30_usize, 0..3_usize, 1..4_i64, prop::option::weighted(0.2, 80..82_i32), anti_affinity,
            prop::bool::weighted(0.3))
            .prop_map(|(name, app, cpu, port, anti_affinity, spread)| Step::Pod { name, app, cpu, port, anti_affinity, spread }),
        2 => (0..30_usize).prop_map(Step::RemovePod),
    ]
}

fn node(name: usize, cpu: i64, zone: usize, cordoned: bool) -> NodeInfo {
    let node = json!({
        "metadata": {"name": format!("n{name}"), "labels": {
            "kubernetes.io/hostname": format!("n{name}"), "zone": format!("z{zone}")}},
        "spec": {"unschedulable": cordoned},
        "status": {"allocatable": {"cpu": cpu.to_string(), "memory": "8Gi", "pods": "5"}},
    });
    NodeInfo::read(&serde_json::from_value(node).expect("a node"))
}

fn pod(
    name: usize,
    app: usize,
    cpu: i64,
    port: Option<i32>,
    anti_affinity: Option<&str>,
    spread: bool,
) -> Arc<PodInfo> {
    let selector = json!({"matchLabels": {"app": app.to_string()}});
    let ports: Vec<_> = port
        .iter()
        .map(|port| json!({"containerPort": port, "hostPort": port}))
        .collect();
    let terms: Vec<_> = anti_affinity
        .iter()
        .map(|key| json!({"topologyKey": key, "labelSelector": selector}))
        .collect();
    let spread: Vec<_> = spread
        .then(|| json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector}))
        .into_iter()
        .collect();
    let pod = json!({
        "metadata": {"namespace": "d", "name": format!("p{name}"), "uid": format!("p{name}"), "labels": {"app": app.to_string()}},
        "spec": {
            "priority": name % 4,
            "containers": [{"name": "c", "ports": ports, "resources": {"requests": {"cpu": cpu.to_string()}}}],
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}},
            "topologySpreadConstraints": spread,
        },
    });
    Arc::new(PodInfo::read(&serde_json::from_value(pod).expect("a pod")))
}

/// Placed pods with their nodes, by name.
type PlacedPods = BTreeMap<String, (Arc<PodInfo>, Arc<str>)>;

fn check_capacity(nodes: &BTreeMap<String, NodeInfo>, placed: &PlacedPods, on: &str) {
    let pods: Vec<&Arc<PodInfo>> = placed
        .values()
        .filter(|(_, node)| &**node == on)
        .map(|(pod, _)| pod)
        .collect();
    let node = &nodes[on];
    assert!(
        pods.iter().map(|pod| pod.requests.exact.cpu).sum::<i64>() <= node.allocatable.cpu,
        "cpu of {on}"
    );
    assert!(pods.len() as i64 <= node.max_pods, "pods of {on}");
    for (at, pod) in pods.iter().enumerate() {
        let others = pods.iter().skip(at + 1).flat_map(|other| &other.ports);
        assert!(
            !others
                .into_iter()
                .any(|port| pod.ports.iter().any(|own| own.conflicts(port))),
            "ports of {on}"
        );
    }
}

/// Checks the anti-affinity between the new pod and all others, in both directions.
fn check_anti_affinity(nodes: &BTreeMap<String, NodeInfo>, placed: &PlacedPods, name: &str) {
    let (pod, on) = &placed[name];
    for (other, (other_pod, at)) in placed.iter().filter(|(other, _)| *other != name) {
        let Some(other_node) = nodes.get(&**at) else {
            continue;
        };
        if pod.labels != other_pod.labels {
            continue;
        }
        let terms = pod
            .affinity
            .anti_affinity
            .iter()
            .chain(&other_pod.affinity.anti_affinity);
        for term in terms {
            let domain = nodes[&**on].labels.get(&*term.topology);
            let other_domain = other_node.labels.get(&*term.topology);
            assert!(
                domain != other_domain,
                "{name} on {on} violates the anti-affinity with {other} on {at}"
            );
        }
    }
}

/// Builds a new cache with the same nodes and pods.
fn rebuild(nodes: &BTreeMap<String, NodeInfo>, placed: &PlacedPods) -> SchedulerCache {
    let mut cluster = SchedulerCache::new();
    for (pod, node) in placed.values() {
        let mut pod = PodInfo::clone(pod);
        pod.node = Some(Arc::clone(node));
        cluster.set_pod(Arc::new(pod));
    }
    for node in nodes.values() {
        cluster.set_node_info(node.clone());
    }
    cluster
}

/// Compares a preemption with all sets of pods of lower priority on one node whose deletion lets
/// the pod fit there.
fn check_preemption(
    nodes: &BTreeMap<String, NodeInfo>,
    placed: &PlacedPods,
    pod: &PodInfo,
    found: Option<Preemption>,
) {
    let mut solutions: Vec<BTreeSet<(i32, &str)>> = Vec::new();
    for name in nodes.keys() {
        let mut only = nodes.clone();
        only.values_mut()
            .for_each(|node| node.unschedulable |= *node.name != **name);
        let lower = placed
            .values()
            .filter(|(other, node)| **node == **name && other.priority < pod.priority);
        let lower: Vec<(i32, &str)> = lower
            .map(|(other, _)| (other.priority, &*other.key.name))
            .collect();
        for mask in 1..1_u32 << lower.len() {
            let victims: BTreeSet<_> = (0..lower.len())
                .filter(|bit| (mask >> bit) & 1 == 1)
                .map(|bit| lower[bit])
                .collect();
            let mut remaining = placed.clone();
            remaining.retain(|name, _| victims.iter().all(|(_, victim)| victim != name));
            if rebuild(&only, &remaining)
                .schedule(pod, &mut ChaCha8Rng::seed_from_u64(1))
                .1
                .feasible
                > 0
            {
                solutions.push(victims);
            }
        }
    }
    let Some(found) = found else {
        return assert_eq!(solutions, [], "a preemption was missed");
    };
    let victims: BTreeSet<_> = found
        .victims
        .iter()
        .map(|victim| (victim.priority, &*victim.key.name))
        .collect();
    assert!(
        solutions.contains(&victims),
        "deleting {victims:?} does not help"
    );
    let highest = |victims: &BTreeSet<(i32, &str)>| victims.last().map(|(priority, _)| *priority);
    for other in solutions.iter().filter(|other| **other != victims) {
        assert!(
            !other.is_subset(&victims) && highest(other) >= highest(&victims),
            "{other:?} is better than {victims:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn decisions_are_valid_and_reproducible(steps in prop::collection::vec(step(), 1..80)) {
        let mut cluster = SchedulerCache::new();
        let mut nodes: BTreeMap<String, NodeInfo> = BTreeMap::new();
        let mut placed = PlacedPods::new();
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        for step in steps {
            match step {
                Step::Node { name, cpu, zone, cordoned } => {
                    let info = node(name, cpu, zone, cordoned);
                    cluster.set_node_info(info.clone());
                    nodes.insert(info.name.to_string(), info);
                }
                Step::RemoveNode(name) => {
                    cluster.remove_node(&format!("n{name}"));
                    nodes.remove(&format!("n{name}"));
                }
                Step::RemovePod(name) => {
                    cluster.remove_pod(&ObjectKey::new("d", format!("p{name}")));
                    placed.remove(&format!("p{name}"));
                }
                Step::Pod { name, app, cpu, port, anti_affinity, spread } => {
                    let key = format!("p{name}");
                    if placed.contains_key(&key) {
                        continue;
                    }
                    let pod = pod(name, app, cpu, port, anti_affinity, spread);
                    let mut other = rebuild(&nodes, &placed);
                    let (decision, diagnosis) = cluster.schedule(&pod, &mut rng);
                    let (_, expected) = other.schedule(&pod, &mut ChaCha8Rng::seed_from_u64(2));
                    prop_assert_eq!(&diagnosis, &expected, "updated and rebuilt cache differ");
                    let repeated = cluster.schedule(&pod, &mut rng).1;
                    prop_assert_eq!(&diagnosis, &repeated, "a decision must not change the cache");
                    if let ScheduleResult::Bind { node } = decision {
                        cluster.assume(&pod, &node);
                        placed.insert(key.clone(), (pod, Arc::clone(&node)));
                        check_capacity(&nodes, &placed, &node);
                        check_anti_affinity(&nodes, &placed, &key);
                    } else {
                        check_preemption(&nodes, &placed, &pod, cluster.preempt(&pod, []).ok());
                        cluster.remove_pod(&pod.key);
                    }
                }
            }
        }
    }
}
