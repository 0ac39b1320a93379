//! Cluster of three nodes with Deployments of the [backend](super::backend).

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, ensure};
use e2e::cluster::{Cluster, ClusterDir};
use e2e::kubectl::Kubectl;
use e2e::netns;
use e2e::wait::eventually;
use nix::sys::signal::Signal;

pub const NODES: [usize; 3] = [1, 2, 3];
/// CPU request of a pod.
pub const REQUEST_MILLICORES: u32 = 34;

/// Runs `test` in a new cluster. After a failure, prints the log of the cluster.
pub fn with_cluster(test: impl FnOnce(&Cluster, &Kubectl) -> Result<()>) -> Result<()> {
    let dir = ClusterDir::new(NODES.len())?;
    let cluster = dir.start()?;
    cluster.load_tool(&std::env::current_exe()?)?;
    test(&cluster, &cluster.kubectl()?).inspect_err(|_| eprintln!("{}", cluster.stderr()))?;
    cluster.stop(Signal::SIGTERM)
}

/// Creates a Deployment with a Service and a PodDisruptionBudget. Returns the address of the Service when it works on
/// all nodes.
pub fn deploy(
    cluster: &Cluster,
    kubectl: &Kubectl,
    name: &str,
    replicas: usize,
) -> Result<SocketAddr> {
    kubectl.apply(&format!(
        "
apiVersion: apps/v1
kind: Deployment
metadata: {{name: {name}}}
spec:
  replicas: {replicas}
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec:
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {{matchLabels: {{app: {name}}}}}
      containers:
        - name: server
          image: orlop.dev/e2e-tool:v1
          resources: {{requests: {{cpu: {REQUEST_MILLICORES}m}}}}
          readinessProbe: {{httpGet: {{port: 8080}}, periodSeconds: 1, timeoutSeconds: 30}}
---
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{selector: {{app: {name}}}, ports: [{{port: 80, targetPort: 8080}}]}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{name: {name}}}
spec: {{selector: {{matchLabels: {{app: {name}}}}}, maxUnavailable: 1}}
"
    ))?;
    await_rollout(kubectl, name)?;
    let address: Ipv4Addr = kubectl
        .path(&format!("service/{name}"), "{.spec.clusterIP}")?
        .parse()?;
    for node in NODES {
        netns::within(&cluster.netns(node)?, move || await_response(address, "/"))?;
    }
    Ok((address, 80).into())
}

/// Waits until all replicas of a Deployment are updated and available.
pub fn await_rollout(kubectl: &Kubectl, name: &str) -> Result<()> {
    kubectl
        .ok(&["rollout", "status", "deployment", name, "--timeout=90s"])
        .map(drop)
}

/// Waits until port 80 of `address` responds with status 200.
pub fn await_response(address: Ipv4Addr, path: &str) -> Result<()> {
    eventually(&format!("{address} serves {path}"), || {
        let response = netns::get(address, 80, path)?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        Ok(())
    })
}

/// Returns the address of a node.
pub fn node_address(kubectl: &Kubectl, node: usize) -> Result<Ipv4Addr> {
    let path = r#"{.status.addresses[?(@.type=="InternalIP")].address}"#;
    kubectl
        .path(&format!("node/node-{node}"), path)?
        .parse()
        .context("parsing the address of a node")
}
