//! Latency of writes while many users ask for plans, with 5,000 pods on 1,000 hollow nodes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use e2e::cluster::ClusterDir;
use e2e::raw_client::RawClient;
use e2e::wait::eventually_within;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const NODES: usize = 1000;
const APPLICATIONS: usize = 500;
const REPLICAS: usize = 10;
const PLANS: usize = 50;
/// Limit for the time that a write takes longer than the median write without plans.
const MAX_DELAY: Duration = Duration::from_millis(100);
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const BASELINE_TIME: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(300);

const NAMESPACE: &str = "/api/v1/namespaces/default";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

pub fn beside_writes() -> Result<()> {
    let dir = ClusterDir::new(NODES)?;
    let cluster = dir.start_hollow()?;
    let admin = cluster.api()?;
    deploy(&admin)?;
    // Each user runs one plan at a time, and `system:masters` is exempt from the limits that plans could exhaust.
    let users = (0..PLANS)
        .map(|number| user(&admin, &format!("user-{number}")))
        .collect::<Result<Vec<_>>>()?;
    let started = Instant::now();
    let (usual, _) = write_until("without plans", &users[0], &|| {
        started.elapsed() > BASELINE_TIME
    })?;

    let started = Instant::now();
    let slowest = std::thread::scope(|scope| {
        let plans: Vec<_> = users
            .iter()
            .map(|user| scope.spawn(|| plan_rollout(user)))
            .collect();
        let (_, slowest) = write_until("with plans", &users[0], &|| {
            plans.iter().all(|plan| plan.is_finished())
        })?;
        plans
            .into_iter()
            .try_for_each(|plan| plan.join().map_err(|_| anyhow!("a client has panicked"))?)?;
        anyhow::Ok(slowest)
    })?;
    println!("{PLANS} plans: {:.1?}", started.elapsed());
    ensure!(
        slowest < usual + MAX_DELAY,
        "a write took {slowest:?} instead of {usual:?}"
    );
    cluster.stop(Signal::SIGTERM)
}

fn create(client: &RawClient, path: &str, object: &Value) -> Result<Value> {
    let response = client.post(path, object.to_string())?;
    ensure!(response.status == 201, "POST {path}: {}", response.text());
    response.json()
}

fn deploy(admin: &RawClient) -> Result<()> {
    for number in 0..APPLICATIONS {
        let name = format!("app-{number}");
        let metadata = json!({"name": name});
        let labels = json!({"app": name});
        let container =
            json!({"name": "app", "image": "app:1", "resources": {"requests": {"cpu": "10m"}}});
        let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
        let spec = json!({"replicas": REPLICAS, "selector": {"matchLabels": labels}, "template": template});
        create(
            admin,
            DEPLOYMENTS,
            &json!({"metadata": metadata, "spec": spec}),
        )?;
        let spec = json!({"selector": labels, "ports": [{"port": 80}]});
        create(
            admin,
            &format!("{NAMESPACE}/services"),
            &json!({"metadata": metadata, "spec": spec}),
        )?;
    }
    eventually_within(TIMEOUT, "all pods are ready", || {
        let list = admin.get(DEPLOYMENTS)?.json()?;
        let items = list["items"].as_array().context("the list has no items")?;
        let ready = items
            .iter()
            .filter(|item| item["status"]["readyReplicas"] == REPLICAS)
            .count();
        ensure!(ready == APPLICATIONS, "{ready} Deployments are ready");
        Ok(())
    })
}

/// Returns the client of a new ServiceAccount with all permissions.
fn user(admin: &RawClient, name: &str) -> Result<RawClient> {
    create(
        admin,
        &format!("{NAMESPACE}/serviceaccounts"),
        &json!({"metadata": {"name": name}}),
    )?;
    let binding = json!({
        "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": name}],
    });
    create(
        admin,
        "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        &binding,
    )?;
    let request = create(
        admin,
        &format!("{NAMESPACE}/serviceaccounts/{name}/token"),
        &json!({"spec": {}}),
    )?;
    let token = request["status"]["token"]
        .as_str()
        .context("there is no token")?;
    Ok(admin.anonymous()?.with_token(token).with_timeout(TIMEOUT))
}

fn plan_rollout(user: &RawClient) -> Result<()> {
    let write = json!({
        "method": "PATCH",
        "path": format!("{DEPLOYMENTS}/app-0"),
        "contentType": "application/strategic-merge-patch+json",
        "body": {"spec": {"template": {"spec": {"containers": [{"name": "app", "image": "app:2"}]}}}},
    });
    let plan = create(
        user,
        "/apis/orlop.dev/v1/plans",
        &json!({"spec": {"writes": [write]}}),
    )?;
    ensure!(
        plan["status"]["workloads"][0]["started"] == REPLICAS,
        "unexpected plan: {plan}"
    );
    Ok(())
}

/// Creates ConfigMaps, each on a new connection. Returns the median and the longest latency.
fn write_until(
    title: &str,
    user: &RawClient,
    is_done: &dyn Fn() -> bool,
) -> Result<(Duration, Duration)> {
    let mut latencies = Vec::new();
    while latencies.is_empty() || !is_done() {
        let started = Instant::now();
        create(
            user,
            &format!("{NAMESPACE}/configmaps"),
            &json!({"metadata": {"generateName": "write-"}}),
        )?;
        latencies.push(started.elapsed());
        std::thread::sleep(WRITE_INTERVAL);
    }
    latencies.sort_unstable();
    let [median, p99, slowest] =
        [50, 99, 100].map(|percent| latencies[(latencies.len() - 1) * percent / 100]);
    println!(
        "{} writes {title}: median {median:.1?}, p99 {p99:.1?}, slowest {slowest:.1?}",
        latencies.len()
    );
    Ok((median, slowest))
}
