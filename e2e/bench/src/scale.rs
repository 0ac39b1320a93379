//! Kubernetes' largest supported cluster, with hollow nodes: load, churn, and a restart of the server.

mod calls;
mod restart;
mod workload;

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tempfile::TempDir;

use crate::cluster::Orlop;
use crate::objects::NODES;
use crate::report::{Report, Row};
use crate::server::{HollowNodes, QUIET, Server};
use crate::target::Target;
use crate::tracker::{self, Tracker};

/// Maximum memory of the server in MB.
const MEMORY_TARGET: f64 = 2000.0;
/// The reference cluster has so many times fewer nodes and pods.
const REFERENCE_DIVISOR: usize = 5;
/// Period in which the CPU time for the heartbeats of the nodes is measured.
const IDLE_WINDOW: Duration = Duration::from_secs(5);
/// Maximum time for the server to finish the work of a step.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of the benchmark.
#[derive(clap::Args, Clone, Copy)]
#[group(skip)]
pub struct Arguments {
    /// Number of hollow nodes.
    #[arg(long, default_value_t = 5000)]
    nodes: usize,
    /// Number of pods.
    #[arg(long, default_value_t = 150_000)]
    pods: usize,
    /// Duration of the churn during which API calls are timed.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    churn_seconds: u64,
    /// Do not compare the CPU time per pod with that in a cluster of a fifth of the size.
    #[arg(long)]
    no_reference: bool,
    /// End when all pods run, without churn and restart.
    #[arg(long)]
    only_load: bool,
}

/// Cluster whose pods all run. The fields are dropped in this order.
struct LoadedCluster {
    nodes: Tracker,
    pods: Tracker,
    hollow: HollowNodes,
    server: Server,
    folder: TempDir,
    /// CPU seconds of the server for each pod.
    cpu_per_pod: f64,
}

/// Runs the benchmark. Fails if a request fails, a node becomes NotReady, or a pod is lost.
pub async fn run(orlop: &Orlop, arguments: Arguments, report: &mut Report) -> Result<()> {
    let Arguments {
        nodes,
        pods,
        churn_seconds,
        ..
    } = arguments;
    ensure!(
        nodes >= REFERENCE_DIVISOR && pods >= nodes,
        "at least 5 nodes and one pod for each are needed"
    );
    ensure!(
        pods <= nodes * 100,
        "at most 100 pods fit on a node; increase --nodes"
    );
    if !arguments.only_load {
        calls::check_size(pods, churn_seconds)?;
    }
    let mut reference = None;
    if !arguments.no_reference {
        let cluster = load(
            orlop,
            nodes / REFERENCE_DIVISOR,
            pods / REFERENCE_DIVISOR,
            report,
        )
        .await?;
        reference = Some(cluster.cpu_per_pod);
        drop((cluster.nodes, cluster.pods, cluster.hollow));
        cluster.server.kill().await?;
    }
    let mut cluster = load(orlop, nodes, pods, report).await?;
    let what = format!(
        "… CPU per pod / that at {} nodes",
        nodes / REFERENCE_DIVISOR
    );
    report.add(match reference {
        Some(reference) => Row::at_most(what, cluster.cpu_per_pod / reference, 1.3, "×"),
        None => Row::note(what, "not measured"),
    });
    if arguments.only_load {
        return Ok(());
    }
    let failed = calls::run(&cluster.server, &mut cluster.pods, churn_seconds, report).await?;
    let memory = cluster.server.memory()?;
    report.add(Row::plain(
        "… memory of the server after the churn (PSS)",
        memory.pss,
        "MB",
    ));
    report.add(Row::at_most(
        "… peak memory of the server so far (RSS)",
        memory.peak,
        MEMORY_TARGET,
        "MB",
    ));
    report.add(Row::plain(
        "… peak memory of the hollow nodes (RSS)",
        cluster.hollow.memory()?.peak,
        "MB",
    ));

    let before = cluster.pods.state().matching.clone();
    drop(cluster.pods);
    let server = restart::run(
        cluster.server,
        orlop,
        &cluster.folder.path().join("data"),
        report,
    )
    .await?;
    let after = track_pods(&server.target).await?;
    let lost = before
        .difference(&after.state().matching)
        .cloned()
        .collect();
    let peak = server.memory()?.peak;
    report.add(Row::at_most(
        "… peak memory of the server since the restart (RSS)",
        peak,
        MEMORY_TARGET,
        "MB",
    ));
    let pods_kept = expect_none(
        "pods that are lost or not ready after the restart",
        &lost,
        report,
    );
    expect_none(
        "nodes that were NotReady at any time",
        &cluster.nodes.state().left,
        report,
    )
    .and(pods_kept)?;
    ensure!(failed == 0, "{failed} API calls failed during the churn");
    Ok(())
}

/// Starts a cluster, creates the workload, and waits until all pods run.
async fn load(
    orlop: &Orlop,
    node_count: usize,
    pod_count: usize,
    report: &mut Report,
) -> Result<LoadedCluster> {
    let folder = tempfile::tempdir()?;
    let data_dir = folder.path().join("data");
    let server = Server::start(orlop, &data_dir).await?;
    eprintln!(
        "the server has process ID {}; starting {node_count} nodes",
        server.target.pid
    );
    let started = Instant::now();
    let mut nodes = Tracker::start(&server.target, NODES, "", tracker::is_usable).await?;
    let hollow = HollowNodes::start(orlop, &data_dir, folder.path(), node_count).await?;
    nodes.wait_for(node_count).await?;
    report.add(Row::plain(
        format!("{node_count} hollow nodes: all Ready"),
        started.elapsed().as_secs_f64(),
        "s",
    ));
    let idle = server.cpu_share(IDLE_WINDOW).await;
    report.add(Row::plain(
        "… CPU of the server without pods, share of a core",
        idle * 100.0,
        "%",
    ));

    let mut pods = track_pods(&server.target).await?;
    let cpu_before = server.cpu_seconds();
    let hollow_before = hollow.cpu_seconds();
    let started = Instant::now();
    let namespaces = workload::plan(pod_count);
    workload::create(&server, &namespaces, &mut pods).await?;
    let what = format!("{pod_count} pods on {node_count} nodes: all Running and ready");
    report.add(Row::plain(what, started.elapsed().as_secs_f64(), "s"));
    report.add(Row::note("… objects", workload::describe(&namespaces)));
    workload::wait_until_available(&server.target, &namespaces).await?;
    server.settle(idle + QUIET, SETTLE_TIMEOUT).await;
    let cpu_per_pod = (server.cpu_seconds() - cpu_before) / pod_count as f64;
    let hollow_per_pod = (hollow.cpu_seconds() - hollow_before) / pod_count as f64;
    report.add(Row::plain(
        "… CPU of the server per pod",
        cpu_per_pod * 1000.0,
        "ms",
    ));
    report.add(Row::plain(
        "… CPU of the hollow nodes per pod",
        hollow_per_pod * 1000.0,
        "ms",
    ));
    let memory = server.memory()?;
    report.add(Row::plain("… memory of the server (PSS)", memory.pss, "MB"));
    report.add(Row::at_most(
        "… peak memory of the server (RSS)",
        memory.peak,
        MEMORY_TARGET,
        "MB",
    ));
    expect_none("nodes that became NotReady", &nodes.state().left, report)?;
    expect_none("pods that stopped being ready", &pods.state().left, report)?;
    ensure!(
        pods.count() == pod_count,
        "{} pods run instead of {pod_count}",
        pods.count()
    );
    Ok(LoadedCluster {
        nodes,
        pods,
        hollow,
        server,
        folder,
        cpu_per_pod,
    })
}

/// Tracks the ready pods of all namespaces.
async fn track_pods(target: &Target) -> Result<Tracker> {
    Tracker::start(
        target,
        "/api/v1/pods",
        "status.phase%3DRunning",
        tracker::is_ready,
    )
    .await
}

/// Reports the number of objects, and fails unless it is zero.
fn expect_none(what: &str, objects: &HashSet<String>, report: &mut Report) -> Result<()> {
    report.add(Row::at_most(
        format!("… {what}"),
        objects.len() as f64,
        0.0,
        "",
    ));
    let examples: Vec<&str> = objects
        .iter()
        .take(3)
        .map(|key| key.trim_start_matches('/'))
        .collect();
    ensure!(
        objects.is_empty(),
        "there are {} {what}, such as {}",
        objects.len(),
        examples.join(", ")
    );
    Ok(())
}
