//! `orlop demo`: starts a temporary cluster, runs typical tasks and failures on it, and reports the result of each
//! step.

mod cluster;
mod load;
mod report;
mod steps;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args as _, Command, FromArgMatches as _};
use futures::future::LocalBoxFuture;

use crate::stop_signals::StopSignals;
use crate::up::{LocalCluster, RuntimeKind, UpArgs};
use agent_process::doctor;
use cluster::DemoCluster;
use config::data_dir::DataDir;
use report::DemoReport;

/// Number of nodes.
const NODES: usize = 3;

/// Runs the demo. Returns whether all steps passed.
pub fn run() -> LocalBoxFuture<'static, Result<bool>> {
    Box::pin(run_demo())
}

async fn run_demo() -> Result<bool> {
    let folder = tempfile::Builder::new()
        .prefix("orlop-demo-")
        .tempdir()
        .context("creating a temporary data directory")?;
    let mut arguments = up_arguments(folder.path())?;
    if let Err(problem) = doctor::first_problem(folder.path()) {
        eprintln!(
            "Containers cannot run here: {problem}\nThe demo continues with simulated nodes."
        );
        arguments.runtime = RuntimeKind::Hollow;
    }

    let before = HostSnapshot::now()?;
    let mut report = DemoReport::new();
    let mut signals = StopSignals::new()?;
    let mut cluster = None;
    report
        .step(
            "start a cluster with 3 nodes",
            start(&arguments, &mut cluster),
        )
        .await;
    let Some(cluster) = cluster else {
        report.finish();
        return Ok(false);
    };
    let bridge = cluster
        .local_network
        .as_ref()
        .map(|network| network.bridge.clone());
    let demo = DemoCluster::new(cluster)?;
    let interrupted = tokio::select! {
        () = steps::run_all(&demo, arguments.runtime, &mut report) => false,
        () = signals.recv() => true,
    };
    let data_dir = folder.path().to_owned();
    report
        .step("stop the cluster and clean up", async move {
            stop_at_once(demo.into_cluster()).await?;
            folder.close().context("deleting the temporary data directory")?;
            let Some(bridge) = bridge else { return Ok("deleted the data directory".to_owned()) };
            before.check_clean(&data_dir, &bridge)?;
            Ok("no leftover process, mount, network namespace, link, route, nftables table or cgroup"
                .to_owned())
        })
        .await;
    let succeeded = report.finish();
    ensure!(!interrupted, "interrupted");
    match arguments.runtime {
        RuntimeKind::Embedded => {
            println!(
                "next: `orlop up` starts a cluster that stays, and `orlop ui` opens its web page"
            );
        }
        RuntimeKind::Hollow => println!(
            "Containers cannot run here, so the nodes were simulated. Left out: requests, rollouts under load, \
             killed containers and network failures.\nnext: `orlop doctor` says what this host lacks"
        ),
    }
    Ok(succeeded)
}

/// Starts the cluster, and puts it into `ready` when all its nodes are Ready.
async fn start(arguments: &UpArgs, ready: &mut Option<LocalCluster>) -> Result<String> {
    let cluster = LocalCluster::start(arguments).await?;
    if let Err(error) = cluster.wait_until_ready().await {
        stop_at_once(cluster).await?;
        return Err(error);
    }

    let kubeconfig = ready.insert(cluster).layout.kubeconfig();
    Ok(format!(
        "{NODES} nodes Ready; KUBECONFIG={}",
        kubeconfig.display()
    ))
}

/// Stops the cluster without a grace period for its containers.
async fn stop_at_once(cluster: LocalCluster) -> Result<()> {
    cluster.nodes.kill_token().cancel();
    cluster.stop().await
}

/// Returns the defaults of `orlop up`, with [`NODES`] nodes and a free port.
fn up_arguments(data_dir: &Path) -> Result<UpArgs> {
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .context("finding a free port")?
        .local_addr()?
        .port();
    let line = [Path::new("--data-dir"), data_dir];
    let matches =
        UpArgs::augment_args(Command::new("up").no_binary_name(true)).try_get_matches_from(line)?;
    Ok(UpArgs {
        nodes: NODES,
        port,
        ..UpArgs::from_arg_matches(&matches)?
    })
}

/// Network links and routes of this host, to find what a cluster left behind.
struct HostSnapshot {
    links: BTreeSet<String>,
    routes: String,
}

impl HostSnapshot {
    fn now() -> Result<HostSnapshot> {
        // Not `/sys/class/net`, which has the links of the network namespace in which it was mounted.
        let devices = std::fs::read_to_string("/proc/net/dev")?;
        let links = devices
            .lines()
            .filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned()))
            .collect();
        Ok(HostSnapshot {
            links,
            routes: std::fs::read_to_string("/proc/net/route")?,
        })
    }

    /// Fails if something of the cluster in `data_dir` is left on this host.
    fn check_clean(&self, data_dir: &Path, bridge: &str) -> Result<()> {
        let cluster = DataDir::new(data_dir).cluster();
        let now = HostSnapshot::now()?;
        // Links with another number belong to other clusters of this host.
        let number = bridge.trim_start_matches("orlop");
        let is_own = |link: &&String| *link == bridge || link.starts_with(&format!("orl{number}n"));
        if let Some(link) = now.links.difference(&self.links).find(is_own) {
            bail!("leftover network link: {link}");
        }
        if let Some(route) = now
            .routes
            .lines()
            .find(|route| route.starts_with(&format!("{bridge}\t")))
        {
            bail!("leftover route: {route}");
        }
        ensure!(
            !proxy::masquerade::is_installed(bridge)?,
            "leftover nftables table for {bridge}"
        );
        if Path::new("/run/orlop").join(&cluster).exists() {
            bail!("leftover network namespace in /run/orlop/{cluster}");
        }
        check_no_mount_or_process(data_dir, &cluster)?;
        check_no_cgroup(Path::new("/sys/fs/cgroup"), &cluster)
    }
}

fn check_no_mount_or_process(data_dir: &Path, cluster: &str) -> Result<()> {
    let paths = [
        data_dir.to_string_lossy().into_owned(),
        format!("/run/orlop/{cluster}"),
        format!("/orlop/{cluster}"),
    ];
    let is_own = |text: &str| paths.iter().any(|path| text.contains(path.as_str()));
    let mounts = std::fs::read_to_string("/proc/self/mounts")?;
    if let Some(mount) = mounts.lines().find(|line| is_own(line)) {
        bail!("leftover mount: {mount}");
    }
    for process in std::fs::read_dir("/proc")?.flatten() {
        let name = process.file_name();
        let is_self = name.to_string_lossy() == std::process::id().to_string();
        let cgroups = std::fs::read_to_string(process.path().join("cgroup")).unwrap_or_default();
        let command = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
        if !is_self && (is_own(&cgroups) || is_own(&String::from_utf8_lossy(&command))) {
            bail!("leftover process {}", name.to_string_lossy());
        }
    }
    Ok(())
}

/// Checks every cgroup hierarchy: v2 has one, v1 has one per controller.
fn check_no_cgroup(root: &Path, cluster: &str) -> Result<()> {
    let hierarchies = std::fs::read_dir(root)?.flatten().map(|entry| entry.path());
    for hierarchy in hierarchies.chain([root.to_owned()]) {
        let path = hierarchy.join("orlop").join(cluster);
        ensure!(!path.exists(), "leftover cgroup {}", path.display());
    }
    Ok(())
}
