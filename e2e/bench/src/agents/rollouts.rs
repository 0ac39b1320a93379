//! Rollouts in a namespace with a NetworkPolicy and in one without, and then connections to the pods.
//!
//! The pods have no Service, so an agent without pods needs to learn nothing about them.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use serde_json::{Value, json};
use tokio::net::TcpSocket;

use super::cluster::{Cluster, WORKER_LABEL};
use super::usage::{Counters, Usage};
use crate::objects::{self, core, deployments};
use crate::report::{Report, Row};
use crate::retry;
use crate::tracker::{self, Tracker};

/// Namespace whose pods accept connections only from each other.
const ISOLATED: &str = "isolated";
/// Namespace without a policy.
const UNRELATED: &str = "unrelated";
const REPLICAS: usize = 20;
/// Port of the demo image.
const PORT: u16 = 8080;
/// Time in which the last events reach the agents.
const EVENT_TIME: Duration = Duration::from_secs(1);
/// Time within which a connection must succeed. It can need a handshake of WireGuard.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without an answer after which a connection counts as denied.
const DENIED_TIMEOUT: Duration = Duration::from_secs(1);

/// Running pod.
struct Pod {
    node: String,
    address: IpAddr,
    netns: PathBuf,
}

/// Measures both rollouts, without the usage of the `idle` cluster. Fails unless the pods are connected as the policy
/// says.
pub async fn run(cluster: &Cluster, idle: &Usage, report: &mut Report) -> Result<()> {
    let mut connection = cluster.target.connect().await?;
    for namespace in [ISOLATED, UNRELATED] {
        objects::create_namespace(&mut connection, namespace).await?;
    }
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "same-namespace"},
        "spec": {"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]},
    });
    let policies = format!("/apis/networking.k8s.io/v1/namespaces/{ISOLATED}/networkpolicies");
    connection.create(&policies, &policy).await?;

    for namespace in [ISOLATED, UNRELATED] {
        cluster
            .target
            .connect()
            .await?
            .create(&deployments(namespace), &deployment())
            .await?;
        let mut ready = Tracker::start(
            &cluster.target,
            &core(namespace, "pods"),
            "",
            tracker::is_ready,
        )
        .await?;
        ready.wait_for(REPLICAS).await?;
    }
    tokio::time::sleep(EVENT_TIME).await;

    for namespace in [ISOLATED, UNRELATED] {
        let before = Counters::read(cluster).await?;
        let duration = roll_out(cluster, namespace).await?;
        tokio::time::sleep(EVENT_TIME).await;
        let cost = Counters::read(cluster)
            .await?
            .since(&before)
            .above(&idle.rates);

        let pods = REPLICAS as f64;
        for (what, value, unit) in [
            ("time", duration.as_secs_f64(), "s"),
            (
                "CPU of the server per pod",
                cost.server_cpu * 1e3 / pods,
                "ms",
            ),
            (
                "sent to an uninvolved agent per pod",
                cost.agent_received_from_server / pods,
                "B",
            ),
            (
                "CPU of an uninvolved agent per pod",
                cost.agent_cpu * 1e3 / pods,
                "ms",
            ),
        ] {
            report.add(Row::plain(
                format!("rollout of {REPLICAS} {namespace} pods: {what}"),
                value,
                unit,
            ));
        }
    }
    check_connections(cluster).await
}

fn deployment() -> Value {
    let labels = json!({"app": "web"});
    let uid = json!({"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": {
        "replicas": REPLICAS, "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {
            "nodeSelector": {WORKER_LABEL: ""}, "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "image": "orlop.dev/demo:v1", "env": [uid]}],
        }},
    }})
}

/// Replaces all pods. Returns the time until the new ones are ready, and the old ones are gone.
async fn roll_out(cluster: &Cluster, namespace: &str) -> Result<Duration> {
    let pods = core(namespace, "pods");
    let mut existing = Tracker::start(&cluster.target, &pods, "", |_| true).await?;
    let mut ready = Tracker::start(&cluster.target, &pods, "", tracker::is_ready).await?;
    let mut connection = cluster.target.connect().await?;

    let started = Instant::now();
    let patch = json!({"spec": {"template": {"metadata": {"annotations": {"release": "2"}}}}});
    let path = format!("{}/web", deployments(namespace));
    connection
        .send(&Method::PATCH, &path, patch.to_string().into())
        .await?;
    existing
        .wait_until(|state| state.left.len() >= REPLICAS)
        .await?;
    ready
        .wait_until(|state| state.left.len() >= REPLICAS && state.matching.len() >= REPLICAS)
        .await?;
    Ok(started.elapsed())
}

/// Connects to pods of other nodes: from each pod, from the host of each agent, and against the policy.
async fn check_connections(cluster: &Cluster) -> Result<()> {
    let isolated = running_pods(cluster, ISOLATED).await?;
    let unrelated = running_pods(cluster, UNRELATED).await?;
    let elsewhere = |pods: &[Pod], node: &str| {
        let pod = pods.iter().find(|pod| pod.node != node);
        pod.map(|pod| pod.address)
            .context("all pods are on one node")
    };
    let reach = async |node: &str, netns: &Path, pods: &[Pod]| {
        let address = elsewhere(pods, node)?;
        let connected =
            retry::within(CONNECT_TIMEOUT, async || connect(netns, address).await).await;
        connected.with_context(|| format!("cannot reach the pod {address} from node {node}"))
    };

    for pods in [&isolated, &unrelated] {
        for pod in pods {
            reach(&pod.node, &pod.netns, pods).await?;
        }
    }
    for host in cluster.agents() {
        reach(&host.name, &host.netns(), &unrelated).await?;
    }

    let outsider = unrelated.first().context("no pod runs")?;
    let attempt = connect(&outsider.netns, elsewhere(&isolated, &outsider.node)?);
    let is_connected = matches!(
        tokio::time::timeout(DENIED_TIMEOUT, attempt).await,
        Ok(Ok(()))
    );
    ensure!(!is_connected, "the NetworkPolicy is not enforced");
    Ok(())
}

async fn connect(netns: &Path, address: IpAddr) -> Result<()> {
    let socket = hostnet::netns::run_in(Some(netns), TcpSocket::new_v4)??;
    Ok(socket
        .connect(SocketAddr::new(address, PORT))
        .await
        .map(drop)?)
}

/// Returns the pods of a namespace. Their processes are found by the variable `POD_UID`.
async fn running_pods(cluster: &Cluster, namespace: &str) -> Result<Vec<Pod>> {
    // A process can exit at any time.
    let processes = std::fs::read_dir("/proc")?
        .flatten()
        .map(|entry| entry.path());
    let environments: Vec<(String, PathBuf)> = processes
        .filter_map(|path| Some((std::fs::read_to_string(path.join("environ")).ok()?, path)))
        .collect();

    let pod = |pod: &Value| {
        let text = |pointer| {
            pod.pointer(pointer)
                .and_then(Value::as_str)
                .context("a pod does not run")
        };
        let variable = format!("POD_UID={}", text("/metadata/uid")?);
        let process = environments
            .iter()
            .find(|(environment, _)| environment.contains(&variable));
        Ok(Pod {
            node: text("/spec/nodeName")?.to_owned(),
            address: text("/status/podIP")?.parse()?,
            netns: process.context("a pod has no process")?.1.join("ns/net"),
        })
    };
    let list = cluster
        .target
        .connect()
        .await?
        .get(&core(namespace, "pods"))
        .await?;
    list["items"]
        .as_array()
        .context("the list has no items")?
        .iter()
        .map(pod)
        .collect()
}
