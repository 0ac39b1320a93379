//! Benchmark of scheduling. The nodes are the same for all servers: only objects, without heartbeats, which would cost a
//! slower server more.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use http::Method;
use serde_json::{Value, json};

use crate::comparison::{Measurement, Role};
use crate::load::{self, Request};
use crate::objects::{self, NODES};
use crate::peers::Peers;
use crate::report::Row;
use crate::server::{QUIET, Server};
use crate::tracker::{self, Tracker};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// Time between the start of the controllers and the measurement of idle memory.
const IDLE_TIME: Duration = Duration::from_secs(4);
/// Maximum time for a server to finish the work of a step.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Field selector for pods that have a node.
const BOUND: &str = "spec.nodeName%21%3D";

/// Flags for the size of the load.
#[derive(clap::Args, Clone, Copy)]
pub struct Size {
    /// Number of nodes.
    #[arg(long, default_value_t = 1000)]
    nodes: usize,
    /// Number of pods.
    #[arg(long, default_value_t = 5000)]
    pods: usize,
    /// Maximum time for binding them. After it, the results are for the pods that were bound until then.
    #[arg(long, default_value_t = 60)]
    bind_seconds: u64,
}

/// Measures all peers that have a scheduler.
pub async fn run(peers: &Peers, size: Size) -> Result<Vec<Row>> {
    peers
        .compare(Some(Role::Baseline), async |_, server| {
            measure(server, size).await
        })
        .await
}

async fn measure(server: &Server, size: Size) -> Result<Vec<Measurement>> {
    let target = &server.target;
    objects::create_namespace(&mut target.connect().await?, "bench").await?;
    tokio::time::sleep(IDLE_TIME).await;
    let idle = Measurement::cost("memory, idle", server.memory()?.pss, "MB").with(&[], true);
    let count = size.nodes as u64;
    load::run(target, 16, count, post(LEASES.to_owned(), "node", lease)).await?;
    load::run(
        target,
        16,
        count,
        post(NODES.to_owned(), "node", objects::node),
    )
    .await?;
    Ok([bind(server, size).await?, vec![idle]].concat())
}

async fn bind(server: &Server, size: Size) -> Result<Vec<Measurement>> {
    let target = &server.target;
    let path = objects::core("bench", "pods");
    let mut nodes = Tracker::start(target, NODES, "", tracker::is_usable).await?;
    nodes.wait_for(size.nodes).await?;
    // One pod shows that the scheduler has started.
    let mut pods = Tracker::start(target, &path, BOUND, tracker::is_bound).await?;
    target
        .connect()
        .await?
        .create(&path, &objects::small_pod("first"))
        .await?;
    pods.wait_for(1).await?;
    server.settle(QUIET, SETTLE_TIMEOUT).await;

    let cpu_before = server.cpu_seconds();
    let started = Instant::now();
    let create = load::run(
        target,
        64,
        size.pods as u64,
        post(path, "pod", objects::small_pod),
    );
    let wait = async {
        let all = pods.wait_for(size.pods + 1);
        tokio::time::timeout(Duration::from_secs(size.bind_seconds), all)
            .await
            .unwrap_or(Ok(()))?;
        Ok((pods.count().saturating_sub(1), started.elapsed()))
    };
    let (_, (bound, elapsed)) = tokio::try_join!(create, wait)?;
    ensure!(bound > 0, "no pod was bound");
    if bound < size.pods {
        eprintln!(
            "warning: only {bound} of {} pods were bound in time; see --bind-seconds",
            size.pods
        );
    } else {
        server.settle(QUIET, SETTLE_TIMEOUT).await;
    }
    let cpu_ms =
        (server.cpu_seconds() - cpu_before) * 1000.0 / pods.count().saturating_sub(1) as f64;
    let memory = server.memory()?;
    let failed = nodes.state().left.len();
    ensure!(failed == 0, "{failed} nodes became NotReady");
    let load = format!("{} pods on {} nodes", size.pods, size.nodes);
    let rate = bound as f64 / elapsed.as_secs_f64();
    Ok(vec![
        Measurement::rate(format!("binding {load}"), rate, "pods/s").with(&[], true),
        Measurement::detail("… bound in time", bound as f64, "pods"),
        Measurement::cost("… CPU of the server", cpu_ms, "ms each"),
        Measurement::cost(format!("memory, {load}"), memory.pss, "MB")
            .with(&[(Role::Kubernetes, 10.0)], true),
        Measurement::detail("… anonymous", memory.anonymous, "MB"),
    ])
}

/// Returns requests that create the objects `PREFIX-NUMBER`.
fn post(path: String, prefix: &'static str, object: fn(&str) -> Value) -> Request {
    let template = object("NAME").to_string();
    Arc::new(move |number| {
        (
            Method::POST,
            path.clone(),
            template
                .replace("NAME", &format!("{prefix}-{number}"))
                .into(),
        )
    })
}

/// Returns a Lease that keeps a node Ready in Orlop. Kubernetes ignores its duration, and gets a longer grace period.
fn lease(name: &str) -> Value {
    let now = format!("{:.6}", jiff::Timestamp::now());
    json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 3600, "renewTime": now},
    })
}
