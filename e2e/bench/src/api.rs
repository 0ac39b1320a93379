//! Loads of the API server. All servers get the same requests from the same code.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http::Method;

use crate::comparison::{Measurement, Role, Targets};
use crate::load::{self, Limit, LoadStats, Request};
use crate::peers::Peers;
use crate::process::cpu_seconds;
use crate::report::Row;
use crate::server::{QUIET, Server};
use crate::{objects, watchers};

/// Number of objects in a list, of which the controllers create one.
const LISTED: u64 = 1000;
const WATCHERS: usize = 100;
/// Maximum time for a server to finish its start.
const START_SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for a server to finish the work of a load.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Flags for the length of the loads.
#[derive(clap::Args, Clone, Copy)]
pub struct Loads {
    /// Maximum number of requests of each load.
    #[arg(long, default_value_t = 200_000)]
    requests: u64,
    /// Maximum duration of each load. Those that the chart does not show get a third of it.
    #[arg(long, default_value_t = 2)]
    seconds: u64,
}

/// Measurements of one server so far.
struct Recorder<'a> {
    server: &'a Server,
    measurements: Vec<Measurement>,
}

/// Description of a load.
#[derive(Clone, Copy)]
struct Load {
    name: &'static str,
    /// Number of results of a request: the watchers that receive it, or 1.
    deliveries: usize,
    targets: Targets,
    in_chart: bool,
}

const fn secondary(name: &'static str) -> Load {
    Load {
        name,
        deliveries: 1,
        targets: &[],
        in_chart: false,
    }
}

const fn primary(name: &'static str, targets: Targets) -> Load {
    Load {
        name,
        deliveries: 1,
        targets,
        in_chart: true,
    }
}

const GET: Load = primary("GET, 64 clients", &[(Role::Baseline, 0.9)]);
const LIST: Load = primary("LIST of 1,000 objects, 8 clients", &[(Role::Baseline, 0.8)]);
const CACHED_LIST: Load = secondary("LIST with resourceVersion=0, 8 clients");
const WATCH: Load = Load {
    deliveries: WATCHERS,
    ..primary("100 watches, one writer", &[(Role::Kubernetes, 4.0)])
};
const BUSY_WATCH: Load = Load {
    deliveries: WATCHERS,
    targets: &[(Role::Baseline, 0.5)],
    ..secondary("100 watches, 8 writers")
};
const SINGLE_CREATE: Load = secondary("create, one client");
const CREATE: Load = primary(
    "create, 64 clients",
    &[(Role::Kubernetes, 15.0), (Role::Baseline, 0.35)],
);
const DELETE: Load = secondary("delete, 64 clients");

/// Measures all peers.
pub async fn run(peers: &Peers, loads: Loads) -> Result<Vec<Row>> {
    peers
        .compare(None, async |role, server| {
            measure(role, server, loads).await
        })
        .await
}

async fn measure(role: Role, server: &Server, loads: Loads) -> Result<Vec<Measurement>> {
    let target = &server.target;
    let long = Limit {
        count: loads.requests,
        time: Duration::from_secs(loads.seconds),
    };
    let short = Limit {
        time: long.time / 3,
        ..long
    };
    let mut connection = target.connect().await?;
    for namespace in ["read", "watch", "write"] {
        objects::create_namespace(&mut connection, namespace).await?;
    }
    let [read, watch, write] =
        ["read", "watch", "write"].map(|name| objects::core(name, "configmaps"));
    load::run(target, 64, LISTED - 1, create(&read, "bench")).await?;
    server.settle(QUIET, START_SETTLE_TIMEOUT).await;
    let mut all = Recorder {
        server,
        measurements: Vec::new(),
    };
    all.record(
        GET,
        load::run_until(target, 64, long, named(Method::GET, &read, LISTED - 1)),
    )
    .await?;
    all.record(LIST, load::run_until(target, 8, long, list(read.clone())))
        .await?;
    let cached = list(format!("{read}?resourceVersion=0"));
    all.record(CACHED_LIST, load::run_until(target, 8, short, cached))
        .await?;
    all.record(
        WATCH,
        watchers::run(target, WATCHERS, 1, long, &watch, create(&watch, "one")),
    )
    .await?;
    all.record(
        SINGLE_CREATE,
        load::run_until(target, 1, short, create(&write, "single")),
    )
    .await?;
    let count = all
        .record(
            CREATE,
            load::run_until(target, 64, long, create(&write, "bench")),
        )
        .await?;
    let delete = named(Method::DELETE, &write, count);
    all.record(
        DELETE,
        load::run_until(target, 64, Limit { count, ..short }, delete),
    )
    .await?;
    // kube-apiserver ends watches that lag, and cannot keep up with this load on two cores. It must be the last one,
    // because measurements are matched by their position.
    if role != Role::Kubernetes {
        let load = watchers::run(target, WATCHERS, 8, short, &watch, create(&watch, "eight"));
        all.record(BUSY_WATCH, load).await?;
    }
    Ok(all.measurements)
}

impl Recorder<'_> {
    /// Runs a load, records its rate and CPU time, and returns its number of requests.
    async fn record(
        &mut self,
        load: Load,
        run: impl Future<Output = Result<LoadStats>>,
    ) -> Result<u64> {
        let cpu = || [self.server.cpu_seconds(), cpu_seconds(std::process::id())];
        let before = cpu();
        let stats = run.await.context(load.name)?;
        self.server.settle(QUIET, SETTLE_TIMEOUT).await;
        let after = cpu();
        let results = (stats.requests * load.deliveries as u64) as f64;
        let each = |index: usize| (after[index] - before[index]) * 1e6 / results;
        let unit = if load.deliveries > 1 {
            "events/s"
        } else {
            "/s"
        };
        let rate = Measurement::rate(load.name, results / stats.elapsed.as_secs_f64(), unit);
        self.measurements
            .push(rate.with(load.targets, load.in_chart));
        if load.in_chart {
            self.measurements.extend([
                Measurement::detail("… CPU of the server", each(0), "µs each"),
                Measurement::detail("… CPU of the load generator", each(1), "µs each"),
                Measurement::detail("… p99 of a request", stats.p99_ms, "ms"),
                Measurement::detail("… size of a response", stats.response_bytes, "B"),
            ]);
        }
        Ok(stats.requests)
    }
}

/// Returns requests that create the ConfigMaps `PREFIX-NUMBER`.
fn create(path: &str, prefix: &'static str) -> Request {
    let path = path.to_owned();
    let template = objects::config_map("NAME").to_string();
    let (start, end) = template.split_once("NAME").unwrap_or_default();
    let start = start.to_owned();
    let end = end.to_owned();
    Arc::new(move |number| {
        let body = [start.as_str(), prefix, "-", &number.to_string(), &end].concat();
        (Method::POST, path.clone(), body.into())
    })
}

/// Returns requests for each of the `count` ConfigMaps with the prefix `bench` in turn.
fn named(method: Method, path: &str, count: u64) -> Request {
    let path = path.to_owned();
    Arc::new(move |number| {
        (
            method.clone(),
            format!("{path}/bench-{}", number % count),
            Bytes::new(),
        )
    })
}

fn list(path: String) -> Request {
    Arc::new(move |_| (Method::GET, path.clone(), Bytes::new()))
}
