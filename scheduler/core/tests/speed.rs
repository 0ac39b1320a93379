//! Measures scheduling decisions per second. Run with
//! `cargo test --release -p scheduler-core --test main speed -- --ignored --nocapture`.

use std::sync::Arc;
use std::time::Instant;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use scheduler_core::{PodInfo, ScheduleResult, SchedulerCache};
use serde_json::{Value, json};

fn cluster(nodes: usize) -> SchedulerCache {
    let mut cluster = SchedulerCache::new();
    for n in 0..nodes {
        let node = json!({
            "metadata": {"name": format!("node-{n}"), "labels": {
                "kubernetes.io/hostname": format!("node-{n}"), "zone": format!("zone-{}", n % 10)}},
            "status": {"allocatable": {"cpu": "32", "memory": "64Gi", "pods": "110"}},
        });
        cluster.set_node(&serde_json::from_value(node).expect("a node"));
    }
    cluster
}

fn pods(count: usize, spec: &Value) -> Vec<Arc<PodInfo>> {
    (0..count)
        .map(|n| {
            let mut pod = json!({
                "metadata": {"namespace": "d", "name": format!("pod-{n}"), "uid": format!("u{n}"), "labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": "web",
                    "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}}}]},
            });
            for (key, value) in spec.as_object().into_iter().flatten() {
                pod["spec"][key] = value.clone();
            }
            Arc::new(PodInfo::read(&serde_json::from_value(pod).expect("a pod")))
        })
        .collect()
}

fn measure(nodes: usize, name: &str, spec: &Value) {
    let mut cluster = cluster(nodes);
    let pods = pods(5000, spec);
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let started = Instant::now();
    let mut placed = 0;
    for pod in &pods {
        if let (ScheduleResult::Bind { node }, _) = cluster.schedule(pod, &mut rng) {
            cluster.assume(pod, &node);
            placed += 1;
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    println!(
        "{nodes} nodes, {name}: {placed} of {} placed, {:.0} decisions/s",
        pods.len(),
        pods.len() as f64 / seconds
    );
}

#[test]
#[ignore = "long tier: cargo xtask nightly --only benchmarks"]
fn decisions_per_second() {
    measure_all(1000);
    measure_all(5000);
}

fn measure_all(nodes: usize) {
    let selector = json!({"matchLabels": {"app": "web"}});
    measure(nodes, "plain", &json!({}));
    measure(
        nodes,
        "spread over zones (required) and nodes (preferred)",
        &json!({"topologySpreadConstraints": [
            {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector},
            {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": selector},
        ]}),
    );
    measure(
        nodes,
        "preferred anti-affinity by node",
        &json!({"affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
            {"weight": 100, "podAffinityTerm": {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}}]}}}),
    );
    measure(
        nodes,
        "required anti-affinity by node",
        &json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}]}}}),
    );
    measure(
        nodes,
        "required affinity by zone",
        &json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
            {"topologyKey": "zone", "labelSelector": selector}]}}}),
    );
}
