//! The gateway compared with nginx and HAProxy: requests with TLS from outside the node to a pod, and idle connections.

use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::Rounds;
use super::h2load::{self, Route, Stats, median};
use super::idle::{Client, Connection, Protocol};
use super::proxies::{self, HOST, Proxy};
use super::testbed::{self, Testbed};
use crate::cluster::Orlop;
use crate::process::{process_tree, pss_kib};
use crate::report::Row;

/// Name and h2load arguments of each load. All have 64 requests in flight.
const LOADS: [(&str, &[&str]); 3] = [
    ("HTTP/1.1, 64 connections", &["--h1", "--clients=64"]),
    ("HTTP/2, 64 connections", &["--npn-list=h2", "--clients=64"]),
    (
        "HTTP/2, 8 connections with 8 streams",
        &["--npn-list=h2", "--clients=8", "--max-concurrent-streams=8"],
    ),
];
const IDLE_CONNECTIONS: usize = 10_000;

/// Measures the gateway and the installed peers.
pub async fn run(orlop: &Orlop, length: Rounds) -> Result<Vec<Row>> {
    h2load::require()?;
    // The peers inherit this limit.
    let (_, descriptors) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, descriptors, descriptors)?;
    let missing = proxies::missing().map(|(name, package)| {
        Row::plain(
            format!("{name} not measured: it is not installed (package {package})"),
            0.0,
            "",
        )
    });
    let mut rows: Vec<Row> = missing.collect();
    rows.extend(testbed::with(orlop, async |testbed| requests(testbed, length).await).await?);
    for (name, protocol) in [("HTTP/1.1", Protocol::Http1), ("HTTP/2", Protocol::Http2)] {
        // New processes: allocators keep memory of earlier connections.
        rows.extend(
            testbed::with(orlop, async |testbed| {
                idle_memory(testbed, name, protocol).await
            })
            .await?,
        );
    }
    Ok(rows)
}

async fn requests(testbed: &Testbed<'_>, length: Rounds) -> Result<Vec<Row>> {
    let (proxies, _) = proxies::start(testbed).await?;
    let route = |proxy: &Proxy| Route {
        name: proxy.name,
        client: std::process::id(),
        arguments: vec![
            format!("https://{HOST}/"),
            format!("--connect-to={}", proxy.address),
            "--tls13-ciphers=TLS_AES_128_GCM_SHA256".to_owned(),
        ],
        processes: process_tree(proxy.pid),
        counts_client: false,
    };
    let routes: Vec<Route> = proxies.iter().map(route).collect();
    let mut rows = Vec::new();
    for (load, arguments) in LOADS {
        let rounds = h2load::compare(&routes, arguments, length, testbed.folder).await?;
        rows.extend(h2load::rows(load, &routes, &rounds));
        let efficiency = |index: &usize| median(&rounds, |round| round[*index].per_cpu_second);
        let Some(best) = (1..routes.len()).max_by(|a, b| efficiency(a).total_cmp(&efficiency(b)))
        else {
            continue;
        };
        let ratio =
            |value: fn(Stats) -> f64| median(&rounds, |round| value(round[0]) / value(round[best]));
        let what = |value| format!("{load}: {value}, gateway / {}", routes[best].name);
        rows.push(Row::at_least(
            what("per CPU second"),
            ratio(|it| it.per_cpu_second),
            0.95,
            "×",
        ));
        rows.push(Row::at_most(what("p99"), ratio(|it| it.p99_ms), 2.0, "×"));
    }
    Ok(rows)
}

async fn idle_memory(testbed: &Testbed<'_>, name: &str, protocol: Protocol) -> Result<Vec<Row>> {
    let (proxies, certificate) = proxies::start(testbed).await?;
    let client = Client::new(HOST, &certificate, protocol)?;
    let mut rows = Vec::new();
    for proxy in &proxies {
        let connections = client.open_many(&proxy.address, IDLE_CONNECTIONS).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let memory = process_tree(proxy.pid)
            .into_iter()
            .map(pss_kib)
            .sum::<u64>() as f64
            / 1024.0;
        ensure!(
            !connections.iter().any(Connection::is_closed),
            "{} has closed idle connections",
            proxy.name
        );
        let what = format!(
            "{name}, {IDLE_CONNECTIONS} idle connections: {}, memory (PSS)",
            proxy.name
        );
        rows.push(if rows.is_empty() {
            Row::at_most(what, memory, 400.0, "MiB")
        } else {
            Row::plain(what, memory, "MiB")
        });
    }
    Ok(rows)
}
