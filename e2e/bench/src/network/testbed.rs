//! Cluster with one node, and the backend in the network namespace of a pod.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, Orlop};
use crate::target::Target;

const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// Running cluster and backend.
pub struct Testbed<'a> {
    /// API server. Its process is the ancestor of the gateway.
    pub api: &'a Target,
    /// Folder for temporary files.
    pub folder: &'a Path,
    /// Pod with the label `app: backend`.
    pub backend: Pod,
    /// Process that serves the ports of that pod.
    pub backend_pid: u32,
}

/// Ready pod.
pub struct Pod {
    /// IP address.
    pub ip: String,
    /// IP address of its node.
    pub node_ip: String,
    /// A process in its network namespace.
    pub pid: u32,
}

/// Starts a testbed, calls `measure`, and stops it.
pub async fn with<T>(
    orlop: &Orlop,
    measure: impl AsyncFnOnce(&Testbed<'_>) -> Result<T>,
) -> Result<T> {
    let folder = tempfile::tempdir()?;
    let cluster = Cluster::start(&folder.path().join("data"), orlop, &[]).await?;
    let measured = async {
        let backend = start_pod(&cluster.target, "backend").await?;
        let server = start_backend(&backend).await?;
        let backend_pid = server.id().context("the backend has exited")?;
        measure(&Testbed {
            api: &cluster.target,
            folder: folder.path(),
            backend,
            backend_pid,
        })
        .await
    };
    let measured = measured.await;
    cluster.stop().await?;
    measured
}

/// Returns a command that runs in the network namespace of the process `pid`.
pub fn command_beside(pid: u32, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net=/proc/{pid}/ns/net"))
        .arg(program)
        .stdin(Stdio::null());
    command
}

/// Calls `attempt` until it succeeds. After a timeout, returns its last error.
pub async fn eventually<T>(attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    crate::retry::within(READY_TIMEOUT, attempt).await
}

/// Creates an object in the namespace `default`, and returns it.
pub async fn create(api: &Target, resource: &str, object: Value) -> Result<Value> {
    let version = object["apiVersion"].as_str().unwrap_or_default();
    let path = format!(
        "/{}/{version}/namespaces/default/{resource}",
        if version == "v1" { "api" } else { "apis" }
    );
    let created = api
        .connect()
        .await?
        .expect(&Method::POST, &path, object.to_string().into())
        .await?;
    Ok(serde_json::from_slice(&created)?)
}

/// Creates the Service `backend` with port 80, and returns its cluster IP.
pub async fn create_service(api: &Target, target_port: u16) -> Result<String> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "backend"},
        "spec": {"selector": {"app": "backend"}, "ports": [{"port": 80, "targetPort": target_port}]},
    });
    let service = create(api, "services", service).await?;
    Ok(service["spec"]["clusterIP"]
        .as_str()
        .context("the Service has no cluster IP")?
        .to_owned())
}

/// Starts an idle pod with the label `app: NAME`.
pub async fn start_pod(api: &Target, name: &str) -> Result<Pod> {
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 1, "containers": [{"name": "main", "image": "orlop.dev/demo:v1"}]},
    });
    create(api, "pods", pod).await?;
    let path = format!("/api/v1/namespaces/default/pods/{name}");
    eventually(async || {
        let pod = api
            .connect()
            .await?
            .expect(&Method::GET, &path, Bytes::new())
            .await?;
        let pod: Value = serde_json::from_slice(&pod)?;
        let text = |pointer| {
            let text = pod
                .pointer(pointer)
                .and_then(Value::as_str)
                .map(str::to_owned);
            text.with_context(|| format!("the pod {name} is not running: {}", pod["status"]))
        };
        text("/status/containerStatuses/0/state/running/startedAt")?;
        let container = text("/status/containerStatuses/0/containerID")?;
        let pid = process_of(container.rsplit('/').next().unwrap_or_default());
        let pid = pid.with_context(|| format!("the container {container} has no process"))?;
        Ok(Pod {
            ip: text("/status/podIP")?,
            node_ip: text("/status/hostIP")?,
            pid,
        })
    })
    .await
}

/// Returns a process of the container with this ID, which is a part of the name of its cgroup.
fn process_of(container: &str) -> Option<u32> {
    let processes = std::fs::read_dir("/proc").ok()?.flatten();
    processes
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .find(|pid: &u32| {
            std::fs::read_to_string(format!("/proc/{pid}/cgroup"))
                .is_ok_and(|text| text.contains(container))
        })
}

async fn start_backend(pod: &Pod) -> Result<Child> {
    let mut command = command_beside(pod.pid, std::env::current_exe()?);
    command
        .arg("backend-server")
        .env("TOKIO_WORKER_THREADS", "1")
        .stdout(Stdio::piped());
    let mut child = command
        .kill_on_drop(true)
        .spawn()
        .context("starting nsenter")?;
    let stdout = child.stdout.take().context("no standard output")?;
    BufReader::new(stdout)
        .lines()
        .next_line()
        .await?
        .context("the backend has exited")?;
    Ok(child)
}
