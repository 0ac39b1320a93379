//! Benchmarks: `cargo benchmark BENCHMARK` prints a table, or JSON with `--json`.

mod agents;
mod api;
mod baseline;
mod chart;
mod churn;
mod cluster;
mod comparison;
mod custom_resources;
mod docker;
mod idle_server;
mod kubernetes;
mod lab;
mod load;
mod network;
mod nodes;
mod objects;
mod open_loop;
mod peers;
mod process;
mod report;
mod retry;
mod scale;
mod schedule;
mod server;
mod target;
mod tracker;
mod watchers;

use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use crate::cluster::Orlop;
use crate::peers::{PeerArguments, Peers};
use crate::report::Report;

/// The same allocator as in `orlop`, for the baseline server.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Run benchmarks of Orlop. Build the binary first: `cargo xtask dist`.
#[derive(Parser)]
struct Arguments {
    /// Print JSON instead of a table.
    #[arg(long, global = true)]
    json: bool,
    /// API port of the test clusters.
    #[arg(long, global = true, default_value_t = 16443)]
    port: u16,
    /// Binary to measure. Default: `orlop` in the folder of this executable.
    #[arg(long, global = true, value_name = "FILE")]
    orlop: Option<PathBuf>,
    /// Write the ratios to Kubernetes as an SVG bar chart.
    #[arg(long, global = true, value_name = "FILE")]
    chart: Option<PathBuf>,
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Minimal HTTP server that returns constant bytes.
    Baseline(api::Loads),
    /// GET, LIST, create, delete and watches, compared with the baseline server, and with Kubernetes if it is installed.
    Api {
        #[command(flatten)]
        peers: PeerArguments,
        #[command(flatten)]
        loads: api::Loads,
    },
    /// Pods bound per second and memory, compared with Kubernetes if it is installed.
    Schedule {
        #[command(flatten)]
        peers: PeerArguments,
        #[command(flatten)]
        size: schedule::Size,
    },
    /// Both `api` and `schedule`, for one table and one chart.
    Compare {
        #[command(flatten)]
        peers: PeerArguments,
        #[command(flatten)]
        loads: api::Loads,
        #[command(flatten)]
        size: schedule::Size,
    },
    /// Deployments, requests and memory of a Compose project, compared with Docker. Needs root and wrk.
    Docker(docker::Arguments),
    /// The first build of a Python application, and one after a change, compared with BuildKit. Needs root.
    Build(docker::build::Arguments),
    /// Kubernetes' largest cluster with hollow nodes: memory, CPU per pod, latency during churn, and a restart.
    Scale(scale::Arguments),
    /// Real agents with WireGuard: what each costs the server and the other agents, also in rollouts with a NetworkPolicy.
    /// Needs root.
    Agents(agents::Arguments),
    /// Whether memory and data directory level off while objects are created and deleted for hours.
    Churn(churn::Arguments),
    /// Start time with an existing data directory; memory and CPU of an idle cluster with three nodes; then `idle`. Needs
    /// root.
    Startup(idle_server::Arguments),
    /// Memory and CPU of an idle `orlop server` with its own node. Needs root.
    Idle(idle_server::Arguments),
    /// Time from creation to Running for one pod, and for 30 pods at once. Needs root.
    Pods,
    /// Memory of custom resources, and time until a new CRD is served.
    CustomResources {
        /// Number of CRDs.
        #[arg(long, default_value_t = 100)]
        definitions: usize,
        /// Number of objects for each CRD.
        #[arg(long, default_value_t = 100)]
        objects: usize,
    },
    /// Requests with TLS through the gateway, and memory of idle connections, compared with nginx and HAProxy. Needs root
    /// and h2load.
    Gateway(network::Rounds),
    /// Requests between two pods through a Service, compared with the address of the pod. Needs root and h2load.
    Service(network::Rounds),
    /// Time until a change of one Service is in force, among many others. Needs root.
    ServiceChanges {
        /// Number of other Services.
        #[arg(long, default_value_t = 10_000)]
        services: u64,
    },
    /// Backend of the gateway and the Service, started by other benchmarks.
    #[command(hide = true)]
    BackendServer,
    /// HTTP server that returns constant bytes, started by other benchmarks.
    #[command(hide = true)]
    BaselineServer {
        /// Folder for its certificate.
        #[arg(long)]
        folder: PathBuf,
    },
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let binary = match arguments.orlop {
        Some(binary) => std::path::absolute(binary)?,
        None => std::env::current_exe()?.with_file_name("orlop"),
    };
    let mut report = Report::default();
    let result = run(
        arguments.benchmark,
        &Orlop {
            binary,
            port: arguments.port,
        },
        &mut report,
    )
    .await;
    if !report.rows.is_empty() {
        report::print(&report.rows, arguments.json)?;
    }
    result?;
    arguments
        .chart
        .map_or(Ok(()), |file| chart::write(&report.rows, &file))
}

async fn run(benchmark: Benchmark, orlop: &Orlop, report: &mut Report) -> Result<()> {
    let rows = match benchmark {
        Benchmark::BaselineServer { folder } => return baseline::serve(&folder).await,
        Benchmark::BackendServer => return network::backend::serve().await,
        Benchmark::Baseline(loads) => until_signal(api::run(&Peers::baseline(), loads)).await?,
        Benchmark::Api { peers, loads } => {
            until_signal(api::run(&peers.find(orlop, report).await?, loads)).await?
        }
        Benchmark::Schedule { peers, size } => {
            until_signal(schedule::run(&peers.find(orlop, report).await?, size)).await?
        }
        Benchmark::Compare { peers, loads, size } => {
            let peers = peers.find(orlop, report).await?;
            report
                .rows
                .extend(until_signal(api::run(&peers, loads)).await?);
            until_signal(schedule::run(&peers, size)).await?
        }
        Benchmark::Docker(arguments) => until_signal(docker::run(orlop, arguments)).await?,
        Benchmark::Build(arguments) => until_signal(docker::build::run(orlop, arguments)).await?,
        Benchmark::Scale(arguments) => {
            return until_signal(scale::run(orlop, arguments, report)).await;
        }
        Benchmark::Agents(arguments) => {
            return until_signal(agents::run(orlop, arguments, report)).await;
        }
        Benchmark::Churn(arguments) => {
            return until_signal(churn::run(orlop, arguments, report)).await;
        }
        Benchmark::Gateway(length) => network::gateway::run(orlop, length).await?,
        Benchmark::Service(length) => network::service::run(orlop, length).await?,
        Benchmark::ServiceChanges { services } => {
            network::service_changes::run(orlop, services).await?
        }
        Benchmark::Startup(idle) => {
            report.rows.extend(nodes::startup_and_idle(orlop).await?);
            until_signal(idle_server::run(orlop, idle)).await?
        }
        Benchmark::Idle(idle) => until_signal(idle_server::run(orlop, idle)).await?,
        Benchmark::Pods => nodes::pods(orlop).await?,
        Benchmark::CustomResources {
            definitions,
            objects,
        } => custom_resources::run(orlop, definitions, objects).await?,
    };
    report.rows.extend(rows);
    Ok(())
}

/// Drops a benchmark at SIGINT or SIGTERM, which kills its servers and removes their data.
async fn until_signal<T>(benchmark: impl Future<Output = Result<T>>) -> Result<T> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = benchmark => result,
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn flags_do_not_conflict() {
        super::Arguments::command().debug_assert();
    }
}
