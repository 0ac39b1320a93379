//! Benchmarks of whole clusters: start time, idle memory and CPU, pod start time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::Bytes;
use http::Method;
use serde_json::Value;

use crate::cluster::{Cluster, Orlop};
use crate::load::{self, Request, quantile_ms};
use crate::objects::NODES;
use crate::process::{cpu_seconds, process_tree, pss_kib};
use crate::report::Row;
use crate::target::Target;
use crate::tracker::Tracker;

const PODS: &str = "/api/v1/namespaces/default/pods";

/// Measures the start with an existing data directory, and then memory and CPU of the idle cluster.
pub async fn startup_and_idle(orlop: &Orlop) -> Result<Vec<Row>> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let first = Cluster::start(&data, orlop, &["--nodes", "3"]).await?;
    wait_for_nodes(&first.target, 3, 0).await?;
    first.stop().await?;
    // Heartbeats of the first start must not count. Their time has a resolution of one second.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let restarted_at = unix_seconds();
    let started = Instant::now();
    let cluster = Cluster::start(&data, orlop, &["--nodes", "3"]).await?;
    wait_for_nodes(&cluster.target, 3, restarted_at).await?;
    let nodes_ready = started.elapsed();
    // Wait until the start-up work has finished.
    tokio::time::sleep(Duration::from_secs(15)).await;
    let processes = process_tree(cluster.target.pid);
    let cpu = || processes.iter().map(|pid| cpu_seconds(*pid)).sum::<f64>();
    let before = cpu();
    let window = Duration::from_secs(30);
    tokio::time::sleep(window).await;
    let idle = (cpu() - before) / window.as_secs_f64() * 100.0;
    let memory = processes.iter().map(|pid| pss_kib(*pid)).sum::<u64>() as f64 * 1024.0 / 1e6;
    let rows = vec![
        Row::at_most(
            "API ready after exec",
            cluster.api_ready.as_secs_f64() * 1000.0,
            150.0,
            "ms",
        ),
        Row::plain(
            "`up` prints ready after exec",
            cluster.ready.as_secs_f64() * 1000.0,
            "ms",
        ),
        Row::at_most(
            "three nodes Ready after exec",
            nodes_ready.as_secs_f64() * 1000.0,
            1000.0,
            "ms",
        ),
        Row::plain("processes", processes.len() as f64, ""),
        Row::at_most("idle memory of all processes (PSS)", memory, 100.0, "MB"),
        Row::at_most("idle CPU, share of a core", idle, 1.0, "%"),
    ];
    cluster.stop().await?;
    Ok(rows)
}

fn unix_seconds() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// Waits until `count` nodes are Ready, with a heartbeat at or after the Unix time `since`.
async fn wait_for_nodes(target: &Target, count: usize, since: i64) -> Result<()> {
    let mut connection = target.connect().await?;
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let list: Value =
            serde_json::from_slice(&connection.expect(&Method::GET, NODES, Bytes::new()).await?)?;
        let ready = list["items"].as_array().map_or(0, |nodes| {
            nodes.iter().filter(|node| is_ready(node, since)).count()
        });
        if ready >= count {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("{ready} of {count} nodes are Ready after 60 s");
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Whether a node is Ready, with a heartbeat at or after the Unix time `since`.
pub fn is_ready(node: &Value, since: i64) -> bool {
    let is_recent = |one: &Value| {
        let time = one["lastHeartbeatTime"]
            .as_str()
            .and_then(|text| text.parse::<jiff::Timestamp>().ok());
        time.is_some_and(|time| time.as_second() >= since)
    };
    let conditions = node["status"]["conditions"].as_array();
    conditions.is_some_and(|all| {
        all.iter()
            .any(|one| one["type"] == "Ready" && one["status"] == "True" && is_recent(one))
    })
}

/// Measures the time from creation to Running with real containers: for single pods, and for 30 pods at once.
pub async fn pods(orlop: &Orlop) -> Result<Vec<Row>> {
    let folder = tempfile::tempdir()?;
    let cluster = Cluster::start(&folder.path().join("data"), orlop, &["--nodes", "3"]).await?;
    let measured = pods_on(&cluster.target).await;
    cluster.stop().await?;
    measured
}

async fn pods_on(target: &Target) -> Result<Vec<Row>> {
    wait_for_nodes(target, 3, 0).await?;
    let mut single = Vec::new();
    for number in 0..20 {
        // Skip the first pods: each node unpacks the image once.
        let took = measure_creation(target, 1, move |_| real_pod(&format!("one-{number}"))).await?;
        if number >= 6 {
            single.push(took);
        }
    }
    single.sort_unstable();
    let burst = measure_creation(target, 30, |number| real_pod(&format!("many-{number}"))).await?;
    Ok(vec![
        Row::at_most(
            "one pod created → Running, p50",
            quantile_ms(&single, 0.5),
            100.0,
            "ms",
        ),
        Row::plain(
            "one pod created → Running, slowest of 14",
            quantile_ms(&single, 1.0),
            "ms",
        ),
        Row::at_most(
            "30 pods at once, all Running",
            burst.as_secs_f64() * 1000.0,
            2000.0,
            "ms",
        ),
    ])
}

fn real_pod(name: &str) -> Bytes {
    format!(
        r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"name":"{name}"}},"spec":{{"terminationGracePeriodSeconds":1,"containers":[{{"name":"main","image":"orlop.dev/demo:v1"}}]}}}}"#
    )
    .into()
}

/// Creates `count` pods at once, and returns the time until all are Running.
async fn measure_creation(
    target: &Target,
    count: usize,
    pod: impl Fn(u64) -> Bytes + Send + Sync + 'static,
) -> Result<Duration> {
    let mut running = Tracker::start(target, PODS, "", |pod| pod.status.phase == "Running").await?;
    let expected = running.count() + count;
    let request: Request = Arc::new(move |number| (Method::POST, PODS.to_owned(), pod(number)));
    let started = Instant::now();
    tokio::try_join!(
        load::run(target, count, count as u64, request),
        running.wait_for(expected)
    )?;
    Ok(started.elapsed())
}
