//! Placement by measured usage, with all plugins and the default spreading of a Deployment's pods.

use std::time::Duration;

use api_typed::heartbeat::{NodeHeartbeat, NodeUsage};
use k8s_openapi::api::core::v1::Pod;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use scheduler_core::{ScheduleResult, SchedulerCache};
use serde_json::{Value, json};

const MEMORY: u64 = 8 << 30;

/// Nodes of equal size, named by their index.
struct Cluster {
    cache: SchedulerCache,
    rng: ChaCha8Rng,
    cores: u64,
    nodes: usize,
    pods: Vec<Value>,
}

impl Cluster {
    fn new(nodes: usize, cores: u64) -> Self {
        let rng = ChaCha8Rng::seed_from_u64(cores);
        let mut cluster = Self {
            cache: SchedulerCache::new(),
            rng,
            cores,
            nodes,
            pods: Vec::new(),
        };
        (0..nodes).for_each(|index| cluster.set_node(index, &json!({})));
        cluster
    }

    fn set_node(&mut self, index: usize, spec: &Value) {
        let name = index.to_string();
        let size =
            json!({"cpu": self.cores.to_string(), "memory": MEMORY.to_string(), "pods": "110"});
        let node = json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
            "spec": spec, "status": {"capacity": size, "allocatable": size}});
        self.cache
            .set_node(&serde_json::from_value(node).expect("a node"));
    }

    /// Returns heartbeats with the CPU utilization of the first nodes, in percent.
    fn heartbeats(&self, cpu: &[u64]) -> Vec<NodeHeartbeat> {
        let heartbeat = |(index, cpu): (usize, &u64)| NodeHeartbeat {
            node: index.to_string(),
            usage: Some(NodeUsage {
                cpu_millis: cpu * self.cores * 10,
                memory_bytes: MEMORY / 10,
            }),
            ..NodeHeartbeat::default()
        };
        cpu.iter().enumerate().map(heartbeat).collect()
    }

    fn measure(&mut self, cpu: &[u64], second: u64) -> &mut Self {
        let heartbeats = self.heartbeats(cpu);
        self.cache
            .set_usage(&heartbeats, Duration::from_secs(second));
        self.cache.expire_usage(Duration::from_secs(second));
        self
    }

    /// Schedules replicas with additional fields in their spec. Returns how many each node gets.
    fn place(&mut self, replicas: usize, spec: &Value) -> Vec<usize> {
        let mut counts = vec![0; self.nodes];
        for _ in 0..replicas {
            let name = format!("web-{}", self.pods.len());
            let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "web",
                "controller": true});
            let mut pod = json!({"spec": {"containers": [{"name": "c"}]}, "metadata": {"namespace": "d",
                "name": name, "uid": name, "labels": {"app": "web"}, "ownerReferences": [owner]}});
            for (key, value) in spec.as_object().into_iter().flatten() {
                pod["spec"][key] = value.clone();
            }
            let info = self
                .cache
                .pod_info(&serde_json::from_value(pod.clone()).expect("a pod"));
            let (ScheduleResult::Bind { node }, _) = self.cache.schedule(&info, &mut self.rng)
            else {
                panic!("{name} is unschedulable");
            };
            self.cache.assume(&info, &node);
            counts[node.parse::<usize>().expect("an index")] += 1;
            pod["spec"]["nodeName"] = json!(*node);
            self.pods.push(pod);
        }
        counts
    }

    fn set_phase(&mut self, phase: &str) {
        for pod in &mut self.pods {
            pod["status"] = json!({"phase": phase});
            let info = self
                .cache
                .pod_info(&serde_json::from_value::<Pod>(pod.clone()).expect("a pod"));
            self.cache.set_pod(info);
        }
    }
}

fn requests(cpu: &str) -> Value {
    json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]})
}

#[test]
fn pods_avoid_a_node_with_a_cpu_hog() {
    for (cores, hog) in [(1, 100), (2, 100), (2, 55), (4, 100), (64, 100)] {
        let counts = Cluster::new(3, cores)
            .measure(&[hog, 2, 4], 0)
            .place(30, &json!({}));
        assert!(
            counts[0] <= 3 && counts[1].abs_diff(counts[2]) <= 1,
            "{cores} cores, {hog}%: {counts:?}"
        );
    }
}

#[test]
fn pods_avoid_a_node_with_little_free_memory() {
    let mut cluster = Cluster::new(3, 4);
    let mut heartbeats = cluster.heartbeats(&[0, 0, 0]);
    heartbeats[0].usage = Some(NodeUsage {
        cpu_millis: 0,
        memory_bytes: MEMORY / 10 * 8,
    });
    cluster.cache.set_usage(&heartbeats, Duration::ZERO);
    assert_eq!(cluster.place(30, &json!({})), [0, 15, 15]);
}

#[test]
fn noise_does_not_change_the_spreading() {
    for base in [0, 40, 80] {
        let mut cluster = Cluster::new(3, 2);
        for second in 0..10 {
            let cpu = [(); 3].map(|()| base + cluster.rng.random_range(0..18));
            assert_eq!(
                cluster.measure(&cpu, second).place(3, &json!({})),
                [1, 1, 1],
                "{cpu:?}"
            );
        }
    }
}

#[test]
fn stale_measurements_are_ignored() {
    let mut cluster = Cluster::new(3, 2);
    cluster
        .measure(&[100, 0, 0], 0)
        .cache
        .expire_usage(Duration::from_secs(6));
    assert_eq!(cluster.place(30, &json!({})), [10, 10, 10]);

    let mut heartbeats = cluster.heartbeats(&[100, 0, 0]);
    heartbeats[0].age_millis = 6000;
    cluster.cache.set_usage(&heartbeats, Duration::from_secs(7));
    assert_eq!(cluster.place(30, &json!({})), [10, 10, 10]);
}

#[test]
fn node_without_measurement_neither_wins_nor_loses() {
    let place = |cpu: &[u64]| Cluster::new(3, 2).measure(cpu, 0).place(30, &json!({}));
    assert_eq!(place(&[0, 0]), [10, 10, 10]);
    assert_eq!(place(&[90, 90]), [10, 10, 10]);
    assert_eq!(place(&[100, 0]), [0, 15, 15]);
}

#[test]
fn burst_does_not_all_go_to_the_least_busy_node() {
    let counts = Cluster::new(3, 4)
        .measure(&[0, 40, 40], 0)
        .place(12, &requests("500m"));
    assert!(
        counts[0] > 4 && counts[1] >= 2 && counts[2] >= 2,
        "{counts:?}"
    );
    let counts = Cluster::new(3, 4)
        .measure(&[0, 35, 35], 0)
        .place(60, &json!({}));
    assert!(
        counts[0] > 20 && counts[1] >= 10 && counts[2] >= 10,
        "{counts:?}"
    );
}

#[test]
fn pod_is_estimated_until_it_has_run_for_some_seconds() {
    // The large pod is on the idle node, and uses nothing.
    let counts = |phase: &str, second: u64| {
        let mut cluster = Cluster::new(2, 4);
        assert_eq!(
            cluster.measure(&[0, 60], 0).place(1, &requests("2400m")),
            [1, 0]
        );
        cluster.set_phase(phase);
        cluster.cache.expire_usage(Duration::from_secs(1));
        cluster.measure(&[0, 60], second).place(9, &json!({}))
    };
    assert!(counts("Pending", 600)[1] >= 4);
    assert!(counts("Running", 5)[1] >= 4);
    assert_eq!(counts("Running", 20), [8, 1]);
}

#[test]
fn replicas_are_not_all_put_on_one_node() {
    assert_eq!(
        Cluster::new(3, 2)
            .measure(&[0, 70, 100], 0)
            .place(5, &json!({})),
        [4, 1, 0]
    );
}

#[test]
fn requests_decide_what_fits() {
    assert_eq!(
        Cluster::new(3, 2)
            .measure(&[100, 0, 0], 0)
            .place(3, &requests("2")),
        [1, 1, 1]
    );
}

#[test]
fn explicit_preferences_outweigh_usage() {
    let place = |replicas, spec: Value| {
        Cluster::new(3, 2)
            .measure(&[100, 0, 0], 0)
            .place(replicas, &spec)
    };
    let host = "kubernetes.io/hostname";
    let selector = json!({"matchLabels": {"app": "web"}});
    let preferred = |kind: &str, term: Value| json!({"affinity": {kind: {"preferredDuringSchedulingIgnoredDuringExecution": [term]}}});
    let on = |nodes: &[&str]| {
        let term = json!({"matchExpressions": [{"key": host, "operator": "In", "values": nodes}]});
        preferred("nodeAffinity", json!({"weight": 1, "preference": term}))
    };
    assert_eq!(place(3, on(&["0"])), [3, 0, 0]);
    // Usage still decides among the preferred nodes.
    assert!(place(6, on(&["0", "1"]))[1] >= 5);

    let term =
        json!({"weight": 1, "podAffinityTerm": {"topologyKey": host, "labelSelector": selector}});
    assert_eq!(place(3, preferred("podAntiAffinity", term)), [1, 1, 1]);

    let spread = |when: &str| {
        json!({"topologySpreadConstraints":
            [{"topologyKey": host, "maxSkew": 1, "whenUnsatisfiable": when, "labelSelector": selector}]})
    };
    assert_eq!(place(3, spread("ScheduleAnyway")), [1, 1, 1]);
    assert_eq!(place(30, spread("DoNotSchedule")), [10, 10, 10]);

    let mut cluster = Cluster::new(2, 2);
    cluster.set_node(
        1,
        &json!({"taints": [{"key": "spare", "effect": "PreferNoSchedule"}]}),
    );
    assert_eq!(cluster.measure(&[100, 0], 0).place(5, &json!({})), [5, 0]);
}
