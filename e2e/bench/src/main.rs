//! Benchmarks: `cargo benchmark BENCHMARK` prints a table, or JSON with `--json`.

mod api;
mod baseline;
mod custom_resources;
mod load;
mod network;
mod nodes;
mod process;
mod report;
mod store_bench;
mod target;
mod watchers;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

/// The same allocator as in `orlop`, for the store members and the baseline server.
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
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Minimal HTTP server that returns constant bytes.
    Baseline(Requests),
    /// GET, LIST, create, delete and watch fan-out of the API server, compared with the baseline server.
    Api(Requests),
    /// Start time with an existing data directory; memory and CPU of an idle cluster with three nodes.
    Startup,
    /// Time from creation to Running for one pod, and for 30 pods at once. Needs root.
    Pods,
    /// Scheduling throughput with hollow nodes.
    Schedule {
        /// Number of hollow nodes.
        #[arg(long, default_value_t = 1000)]
        nodes: usize,
        /// Number of pods.
        #[arg(long, default_value_t = 5000)]
        pods: u64,
    },
    /// Memory of custom resources, and time until a new CRD is served.
    CustomResources {
        /// Number of CRDs.
        #[arg(long, default_value_t = 100)]
        definitions: usize,
        /// Number of objects for each CRD.
        #[arg(long, default_value_t = 100)]
        objects: usize,
    },
    /// Durable writes and linearizable reads with three store members, compared with three etcd members.
    Store {
        /// Duration of each run in seconds.
        #[arg(long, default_value_t = 4)]
        seconds: u64,
        /// Run only loads whose name contains this text, for example "writes of 1024 B, 64".
        #[arg(long, default_value = "")]
        only: String,
        /// Number of runs of each load, alternating between the store and etcd. The result is the median.
        #[arg(long, default_value_t = 1)]
        rounds: usize,
    },
    /// Large data set in three store members: memory, restart time, and catching up from a snapshot under load.
    StoreSize {
        /// Number of objects of 1 KiB.
        #[arg(long, default_value_t = 1_000_000)]
        objects: u64,
        /// Also measure etcd.
        #[arg(long)]
        with_etcd: bool,
    },
    /// Time from `kill -9` of the store's leader to the next acknowledged write.
    Failover {
        /// Number of kills.
        #[arg(long, default_value_t = 50)]
        kills: usize,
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
    /// One store member, started by other benchmarks.
    #[command(hide = true)]
    StoreMember(store_bench::member::Arguments),
    /// HTTP server that returns constant bytes, started by other benchmarks.
    #[command(hide = true)]
    BaselineServer {
        /// Folder for its certificate.
        #[arg(long)]
        folder: PathBuf,
    },
}

#[derive(clap::Args)]
struct Requests {
    /// Number of requests of each run.
    #[arg(long, default_value_t = 40_000)]
    requests: u64,
}

impl Requests {
    fn counts(&self) -> api::RequestCounts {
        api::RequestCounts {
            requests: self.requests,
            lists: self.requests / 40,
            creates_watched: self.requests / 10,
        }
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let port = arguments.port;
    let rows = match arguments.benchmark {
        Benchmark::BaselineServer { folder } => return baseline::serve(&folder).await,
        Benchmark::BackendServer => return network::backend::serve().await,
        Benchmark::StoreMember(arguments) => return store_bench::member::run(arguments).await,
        Benchmark::Store { seconds, only, rounds } => {
            store_bench::measure::run(seconds, &only, rounds).await?
        }
        Benchmark::StoreSize { objects, with_etcd } => store_bench::size::run(objects, with_etcd).await?,
        Benchmark::Failover { kills } => store_bench::failover::run(kills).await?,
        Benchmark::Baseline(requests) => api::baseline(requests.counts()).await?,
        Benchmark::Api(requests) => api::api(requests.counts(), port).await?,
        Benchmark::Gateway(length) => network::gateway::run(port, length).await?,
        Benchmark::Service(length) => network::service::run(port, length).await?,
        Benchmark::ServiceChanges { services } => network::service_changes::run(port, services).await?,
        Benchmark::Startup => nodes::startup_and_idle(port).await?,
        Benchmark::Pods => nodes::pods(port).await?,
        Benchmark::CustomResources { definitions, objects } => {
            custom_resources::run(port, definitions, objects).await?
        }
        Benchmark::Schedule { nodes, pods } => nodes::schedule(port, nodes, pods).await?,
    };
    report::print(&rows, arguments.json)
}
