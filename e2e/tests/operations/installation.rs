//! Installation of Orlop on machines, and the workload of the tests.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use e2e::image::{self, TOOL};
use e2e::machine::{self, Machine};
use e2e::wait::eventually;
use serde_json::Value;

use super::requests;

/// Node port of the Service `web`.
pub const NODE_PORT: u16 = 30080;
/// Lines of each log in the error of a test.
const LOG_LINES: usize = 25;

/// Runs a test on `N` machines. Its error gets the ends of their logs, and the state of the cluster.
pub fn on_machines<const N: usize>(
    test: impl FnOnce(&mut [Machine; N], &Path) -> Result<()>,
) -> Result<()> {
    on_machines_with("", test)
}

/// Like [`on_machines`], with further flags of `e2e/hosts up`.
pub fn on_machines_with<const N: usize>(
    flags: &str,
    test: impl FnOnce(&mut [Machine; N], &Path) -> Result<()>,
) -> Result<()> {
    let folder = tempfile::Builder::new()
        .prefix("orlop-machines-")
        .tempdir()?;
    let archive = folder.path().join("image.tar");
    image::pack(Path::new(env!("CARGO_BIN_EXE_e2e-tool")), &archive)?;
    let mut machines = machine::boot_machines(flags)?;
    test(&mut machines, &archive).map_err(|error| {
        let logs: String = machines
            .iter()
            .flat_map(|it| ["server", "agent"].map(|unit| log_end(it, unit)))
            .collect();
        let state = machines.iter().find_map(|it| {
            it.orlop_ok("get nodes,pods,events -o wide --request-timeout=5s")
                .ok()
        });
        anyhow::anyhow!("{error:#}\n{logs}{}", state.unwrap_or_default())
    })
}

fn log_end(machine: &Machine, unit: &str) -> String {
    let log = machine.log(unit);
    let lines = log
        .lines()
        .skip(log.lines().count().saturating_sub(LOG_LINES));
    lines
        .map(|line| format!("{} {unit}: {line}\n", machine.name))
        .collect()
}

/// Starts a server, and waits until it is ready.
pub fn start_server(machine: &Machine, flags: &str) -> Result<()> {
    machine.start("server", flags)?;
    eventually("the server is ready", || {
        machine.orlop_ok("get --raw /readyz")
    })
    .map(drop)
}

/// Returns the flags with which an agent joins `server`.
pub fn agent_flags(server: &Machine) -> Result<String> {
    Ok(format!(
        "--join {}:6443 --token {}",
        server.address,
        server.orlop_ok("token create --quiet")?
    ))
}

/// Starts three servers with `flags`, and waits until all are voters.
pub fn install_servers([first, others @ ..]: &[Machine; 3], flags: &str) -> Result<()> {
    start_server(first, flags)?;
    for machine in others {
        let token = first.orlop_ok("token create --quiet --for-server")?;
        start_server(
            machine,
            &format!("{flags} --join {}:6443 --token {token}", first.address),
        )?;
    }
    eventually("all servers are voters", || {
        let members = first.orlop_ok("member list")?;
        ensure!(members.matches("voter").count() == 3, "{members}");
        Ok(())
    })
}

/// Waits until the node of `machine` is ready, and loads the image into it. `unit` is the one that runs the node.
pub fn prepare_node(server: &Machine, machine: &Machine, unit: &str, archive: &Path) -> Result<()> {
    wait_until_ready(server, machine)?;
    let data_dir = format!("{}/{unit}", machine.disk);
    machine.orlop_ok(&format!(
        "image load --local --data-dir {data_dir} {}",
        archive.display()
    ))?;
    machine
        .shell(&format!("sync -f {}", machine.disk))
        .map(drop)
}

/// Joins `machine` as a node, and loads the image into it.
pub fn install_agent(server: &Machine, machine: &Machine, archive: &Path) -> Result<()> {
    machine.start("agent", &agent_flags(server)?)?;
    prepare_node(server, machine, "agent", archive)
}

/// Waits until the node of `machine` is ready.
pub fn wait_until_ready(server: &Machine, machine: &Machine) -> Result<()> {
    let wait = format!(
        "wait --for=condition=Ready node/{} --timeout=5s",
        machine.name
    );
    eventually("the node is ready", || server.orlop_ok(&wait)).map(drop)
}

/// Applies a manifest.
pub fn apply(server: &Machine, manifest: &str) -> Result<()> {
    server
        .orlop_ok(&format!("apply -f - <<'END'\n{manifest}\nEND"))
        .map(drop)
}

/// Returns the pods of the Deployment `web` that are not being deleted.
pub fn web_pods(server: &Machine) -> Result<Vec<Value>> {
    let list: Value = serde_json::from_str(&server.orlop_ok("get pods -l app=web -o json")?)?;
    let pods = list["items"].as_array().context("no list")?.iter();
    Ok(pods
        .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null())
        .cloned()
        .collect())
}

/// Runs the Deployment `web`, spread over the nodes, behind [`NODE_PORT`] and an Ingress. Waits until `entry` serves all
/// its pods.
pub fn deploy_web(server: &Machine, replicas: usize, entry: &Machine) -> Result<()> {
    let manifest = format!(
        "
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: {replicas}
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {{matchLabels: {{app: web}}}}
      containers:
        - name: web
          image: {TOOL}
          readinessProbe: {{tcpSocket: {{port: 8080}}, periodSeconds: 5}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{type: NodePort, selector: {{app: web}}, ports: [{{port: 80, targetPort: 8080, nodePort: {NODE_PORT}}}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: web}}
spec:
  defaultBackend: {{service: {{name: web, port: {{number: 80}}}}}}"
    );
    apply(server, &manifest)?;
    wait_until_served(entry, replicas)
}

/// Waits until the node port and the Ingress of `entry` respond from `replicas` pods, without a failure in between.
pub fn wait_until_served(entry: &Machine, replicas: usize) -> Result<()> {
    for port in [NODE_PORT, 80] {
        eventually(
            &format!("port {port} of {} serves {replicas} pods", entry.name),
            || {
                let responses = (0..replicas * 8).map(|_| requests::pod_at(entry.address, port));
                let pods = responses.collect::<Result<BTreeSet<String>>>()?;
                ensure!(pods.len() == replicas, "responses came from {pods:?}");
                Ok(())
            },
        )?;
    }
    Ok(())
}
