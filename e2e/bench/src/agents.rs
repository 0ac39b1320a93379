//! One server and many real agents in a lab: what an agent costs the server, and what another node costs an agent.
//!
//! The cluster is measured at each size. The costs are the slopes between the first and the last size.

mod cluster;
mod rollouts;
mod usage;

use std::time::Duration;

use anyhow::{Result, bail, ensure};

use self::cluster::Cluster;
use self::usage::{Counters, Usage};
use crate::cluster::Orlop;
use crate::lab::Lab;
use crate::process::busy_percent;
use crate::report::{Report, Row};

/// Number of agents that join at the same time.
const BATCH: usize = 10;
/// Number of seconds within which the machine must have finished the work for a batch.
const BATCH_SECONDS: usize = 8;
/// Number of peers up to which a WireGuard process probes all of them, also without traffic.
const MAX_ALWAYS_ACTIVE: usize = 64;
/// Time within which a WireGuard process has saved its peers, with which the next one starts.
const SAVE_TIME: Duration = Duration::from_secs(5);

/// Flags of the benchmark.
#[derive(clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// Numbers of agents at which to measure, in ascending order.
    #[arg(long, default_value = "25,200", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(3..250))]
    sizes: Vec<u8>,
    /// Share of all cores, in percent, above which no further agents are started.
    #[arg(long, default_value_t = 60.0)]
    max_busy: f64,
    /// Let the hosts ignore ICMP echo requests, so that the nodes do not probe each other. Many more agents then fit on
    /// a machine. All sizes must be above 65.
    #[arg(long)]
    no_probes: bool,
    /// Time from the last join until a measurement. An agent closes the connections of its start within 40 seconds.
    #[arg(long, default_value_t = 28)]
    settle_seconds: u64,
    /// Duration of a measurement.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// Runs the benchmark.
pub async fn run(orlop: &Orlop, arguments: Arguments, report: &mut Report) -> Result<()> {
    let sizes: Vec<usize> = arguments.sizes.iter().copied().map(usize::from).collect();
    let [first, .., last] = sizes[..] else {
        bail!("--sizes needs at least two numbers")
    };
    ensure!(
        sizes.is_sorted_by(|a, b| a < b),
        "--sizes must be in ascending order"
    );
    ensure!(
        !arguments.no_probes || first > MAX_ALWAYS_ACTIVE + 1,
        "--no-probes needs sizes above 65"
    );

    let agents: Vec<String> = (1..=last)
        .map(|number| format!("agent-{number:03}"))
        .collect();
    let lab = Lab::with_site(&format!("server,{}=large", agents.join(","))).await?;
    let measured = async {
        let mut cluster = Cluster::start(orlop, &lab, first, arguments.no_probes).await?;
        let measured = measure(&mut cluster, &sizes, &arguments, report).await;
        if measured.is_err() {
            cluster.print_logs().await;
        }
        measured
    };
    let measured = measured.await;
    lab.down().await?;
    measured
}

async fn measure(
    cluster: &mut Cluster,
    sizes: &[usize],
    arguments: &Arguments,
    report: &mut Report,
) -> Result<()> {
    let mut usages: Vec<Usage> = Vec::new();
    for &size in sizes {
        let before = Counters::read(cluster).await?;
        grow(cluster, size, usages.is_empty(), arguments, report).await?;
        if usages
            .last()
            .is_some_and(|last| last.agents == cluster.size())
        {
            break;
        }

        // Peers from the time when the cluster was small would be probed for two more minutes.
        if arguments.no_probes && usages.is_empty() {
            tokio::time::sleep(SAVE_TIME).await;
            cluster.restart_wireguard()?;
        }
        tokio::time::sleep(Duration::from_secs(arguments.settle_seconds)).await;
        let settled = Counters::read(cluster).await?;

        let usage = Usage::measure(cluster, Duration::from_secs(arguments.seconds)).await?;
        cluster.check_nodes().await?;
        usage.rows().for_each(|row| report.add(row));
        // The growing load of the probes would hide the cost of the joins.
        if let Some(previous) = usages.last().filter(|_| arguments.no_probes) {
            usage
                .join_rows(previous, &settled.since(&before))
                .into_iter()
                .for_each(|row| report.add(row));
        }
        usages.push(usage);
        if cluster.size() < size {
            break;
        }
    }

    let [first, .., last] = &usages[..] else {
        bail!("only the first size fits on this machine")
    };
    last.slopes(first).for_each(|row| report.add(row));
    rollouts::run(cluster, last, report).await?;
    cluster.check_nodes().await?;
    report.add(Row::note(
        "nodes that became NotReady, or cannot reach a pod",
        "none",
    ));
    Ok(())
}

/// Starts agents until the cluster has `size`. Unless `is_required`, stops earlier if the machine is saturated.
async fn grow(
    cluster: &mut Cluster,
    size: usize,
    is_required: bool,
    arguments: &Arguments,
    report: &mut Report,
) -> Result<()> {
    while cluster.size() < size {
        if !is_required && !has_room(arguments.max_busy).await? {
            let reason = format!("the machine is more than {}% busy", arguments.max_busy);
            report.add(Row::note(
                format!("stopped at {} of {size} agents", cluster.size()),
                reason,
            ));
            break;
        }
        cluster.join(BATCH.min(size - cluster.size())).await?;
    }
    Ok(())
}

/// Returns whether the load of the machine falls to `max_busy` percent.
async fn has_room(max_busy: f64) -> Result<bool> {
    for _ in 0..BATCH_SECONDS {
        if busy_percent(Duration::from_secs(1)).await? <= max_busy {
            return Ok(true);
        }
    }
    Ok(false)
}
