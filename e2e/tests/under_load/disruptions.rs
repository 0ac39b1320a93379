//! Drains, rollouts, gateway reloads and gateway crashes, of which only the crashes may break requests.

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::kubectl::Kubectl;
use e2e::raw_client::RawClient;
use e2e::wait::eventually;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use preconditions::timeouts::default_timeout;
use serde_json::json;

use super::load::{Failure, Load, Mode, Stage, Traffic};
use super::workload::{NODES, await_response, await_rollout, deploy, node_address, with_cluster};

const NAME: &str = "web";
const REPLICAS: usize = 3;

/// Number of disruptions of each kind. The others are spread evenly between the rollouts.
pub struct Counts {
    pub rollouts: usize,
    pub drains: usize,
    pub reloads: usize,
    pub crashes: usize,
}

/// Crash of the gateway of one node.
struct Crash {
    node: Ipv4Addr,
    killed: Instant,
    exited: Instant,
}

/// Drains the nodes one after the other, while each of them sends requests to the cluster IP.
pub fn through_service(rate: u32) -> Result<()> {
    with_cluster(|cluster, kubectl| {
        let service = deploy(cluster, kubectl, NAME, REPLICAS)?;
        let start = |node| {
            let clients = [Mode::ConnectionPerRequest, Mode::KeepAlive].repeat(16);
            let rate = rate.div_ceil(NODES.len() as u32);
            Load::start(
                &cluster.netns(node)?,
                Traffic {
                    targets: vec![service],
                    clients,
                    path: "/",
                    rate,
                },
            )
        };
        let loads = NODES
            .into_iter()
            .map(start)
            .collect::<Result<Vec<Load>>>()?;
        let started = Instant::now();
        for node in NODES {
            timed(started, &format!("drain of node-{node}"), || {
                drain(kubectl, &format!("node-{node}"))
            })?;
        }
        let results: Vec<Result<()>> = loads
            .into_iter()
            .map(|load| load.finish(|_| false))
            .collect();
        results.into_iter().collect()
    })
}

/// Disrupts the pods and the gateways, while clients outside the cluster use an Ingress on all nodes.
pub fn through_ingress(rate: u32, counts: Counts) -> Result<()> {
    with_cluster(|cluster, kubectl| {
        deploy(cluster, kubectl, NAME, REPLICAS)?;
        let nodes = NODES
            .into_iter()
            .map(|node| node_address(kubectl, node))
            .collect::<Result<Vec<_>>>()?;
        configure_ingress(kubectl, &nodes, 0)?;
        let clients = [
            Mode::KeepAlive,
            Mode::KeepAlive,
            Mode::KeepAlive,
            Mode::ConnectionPerRequest,
        ];
        let clients = [clients.repeat(8), vec![Mode::WebSocket; 3]].concat();
        let targets = nodes.iter().map(|node| (*node, 80).into()).collect();
        let traffic = Traffic {
            targets,
            clients,
            path: "/",
            rate,
        };
        let load = Load::start(Path::new("/proc/thread-self/ns/net"), traffic)?;
        let api = cluster.api()?;
        let started = Instant::now();
        let mut crashes = Vec::new();
        for round in 1..=counts.rollouts {
            let is_due =
                |count| round * count / counts.rollouts > (round - 1) * count / counts.rollouts;
            timed(started, "rollout", || roll_out(&api, round))?;
            if is_due(counts.drains) {
                let node = kubectl.path("pods", "{.items[0].spec.nodeName}")?;
                timed(started, &format!("drain of {node}"), || {
                    drain(kubectl, &node)
                })?;
            }
            if is_due(counts.reloads) {
                timed(started, "reload", || {
                    configure_ingress(kubectl, &nodes, round)
                })?;
            }
            if is_due(counts.crashes) {
                let index = crashes.len() % NODES.len();
                crashes.push(timed(started, "crash", || {
                    crash(cluster, NODES[index], nodes[index], &load)
                })?);
            }
        }
        load.finish(|failure| crashes.iter().any(|crash| crash.explains(failure)))
    })
}

/// Runs a step, and prints when it has run, relative to `origin`.
fn timed<T>(origin: Instant, name: &str, step: impl FnOnce() -> Result<T>) -> Result<T> {
    let from = origin.elapsed().as_secs_f64();
    let result = step().with_context(|| name.to_owned());
    println!(
        "{from:6.1} to {:6.1} s: {name}",
        origin.elapsed().as_secs_f64()
    );
    result
}

/// Replaces all pods, and waits until the previous ones are gone.
fn roll_out(api: &RawClient, release: usize) -> Result<()> {
    let release = release.to_string();
    let patch =
        json!({"spec": {"template": {"metadata": {"labels": {"release": release}}}}}).to_string();
    let path = format!("/apis/apps/v1/namespaces/default/deployments/{NAME}");
    let response = api.send(
        "PATCH",
        &path,
        "application/merge-patch+json",
        patch.as_bytes(),
    )?;
    ensure!(response.status == 200, "{}", response.text());
    eventually("the previous pods are gone", || {
        let list = api.get("/api/v1/namespaces/default/pods")?.json()?;
        let pods = list["items"].as_array().context("the list has no items")?;
        let releases: Vec<_> = pods
            .iter()
            .map(|pod| pod["metadata"]["labels"]["release"].as_str())
            .collect();
        ensure!(
            releases == [Some(&*release); REPLICAS],
            "the pods have the releases {releases:?}"
        );
        Ok(())
    })
}

/// Drains and uncordons a node, which must have a pod.
fn drain(kubectl: &Kubectl, node: &str) -> Result<()> {
    let output = kubectl.ok(&["drain", node, "--timeout=90s"])?;
    ensure!(output.contains("evicted"), "the node had no pod: {output}");
    kubectl.ok(&["uncordon", node])?;
    await_rollout(kubectl, NAME)
}

/// Writes the Ingress with a path that only this version has, and waits until all nodes serve it.
fn configure_ingress(kubectl: &Kubectl, nodes: &[Ipv4Addr], version: usize) -> Result<()> {
    let marker = format!("/version-{version}");
    let backend = json!({"service": {"name": NAME, "port": {"number": 80}}});
    let paths =
        ["/", &marker].map(|path| json!({"path": path, "pathType": "Exact", "backend": backend}));
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": NAME},
        "spec": {"rules": [{"http": {"paths": paths}}]},
    });
    kubectl.apply(&ingress.to_string())?;
    nodes
        .iter()
        .try_for_each(|node| await_response(*node, &marker))
}

/// Kills the gateway of a node, and waits until the next one has requests and WebSockets.
fn crash(cluster: &Cluster, node: usize, address: Ipv4Addr, load: &Load) -> Result<Crash> {
    let pid = gateway_pid(cluster, node)?;
    let websockets = load.outcomes().websockets;
    let killed = Instant::now();
    kill(pid, Signal::SIGKILL)?;
    // Polls more often than `eventually`, because requests may fail until then.
    while kill(pid, None).is_ok() {
        ensure!(
            killed.elapsed() < default_timeout(),
            "process {pid} does not exit"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
    let exited = Instant::now();
    await_response(address, "/")?;
    println!(
        "the gateway of node-{node} responds {:.0?} after its crash",
        killed.elapsed()
    );
    eventually("a WebSocket is opened again", || {
        ensure!(load.outcomes().websockets > websockets);
        Ok(())
    })?;
    Ok(Crash {
        node: address,
        killed,
        exited,
    })
}

/// Returns the gateway process in the network namespace of a node.
fn gateway_pid(cluster: &Cluster, node: usize) -> Result<Pid> {
    let netns = cluster.netns(node)?.metadata()?.ino();
    let pid = std::fs::read_dir("/proc")?.flatten().find_map(|process| {
        let name = std::fs::read_to_string(process.path().join("comm")).ok()?;
        let is_on_node = process.path().join("ns/net").metadata().ok()?.ino() == netns;
        process
            .file_name()
            .to_str()?
            .parse()
            .ok()
            .filter(|_| is_on_node && name == "orlop-gateway\n")
    });
    pid.map(Pid::from_raw)
        .context("the node has no gateway process")
}

// === impl Crash ===

impl Crash {
    /// Whether the failure is the end of a request or connection that the gateway had when it was killed.
    fn explains(&self, failure: &Failure) -> bool {
        let is_disconnect = matches!(
            failure.error.kind(),
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
        );
        is_disconnect
            && failure.stage != Stage::Connect
            && failure.target.ip() == self.node
            && failure.since <= self.exited
            && failure.noticed >= self.killed
    }
}
