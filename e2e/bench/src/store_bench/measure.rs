//! Benchmark of durable writes and linearizable reads with three members. Each connection waits for its response before
//! it sends the next request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;

use super::servers::{Kind, Servers, has_etcd};
use super::wire::{CompactionRequest, PutRequest, RangeRequest};
use crate::report::Row;

const PORTS: [(Kind, u16); 2] = [(Kind::Store, 27200), (Kind::Etcd, 27300)];
const KEYS: u64 = 10_000;
const WARM_UP: Duration = Duration::from_millis(500);

/// Parameters of a load.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Load {
    write: bool,
    value_bytes: usize,
    connections: usize,
}

/// Results of a load.
#[derive(Clone, Copy, Default)]
struct LoadResult {
    per_second: f64,
    per_cpu_second: f64,
    p50_ms: f64,
    p99_ms: f64,
}

/// Measures the store and etcd: first without background work, then during snapshots and compaction.
///
/// Each load runs `rounds` times, alternating between the store and etcd, so that other activity on the host affects
/// both. The result is the median. `only` selects loads whose name contains this text.
pub async fn run(seconds: u64, only: &str, rounds: usize) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    if !has_etcd() {
        rows.push(Row::plain(
            "etcd not measured: it is not installed (package etcd-server)",
            0.0,
            "",
        ));
    }
    let mut quiet = Vec::new();
    for (busy, loads) in [
        (false, loads(&[256, 1024], &[1, 64])),
        (true, loads(&[1024], &[64])),
    ] {
        let loads: Vec<_> = loads
            .into_iter()
            .filter(|load| load.name(busy).contains(only))
            .collect();
        if loads.is_empty() {
            continue;
        }
        let mut targets = Vec::new();
        for (kind, ports) in PORTS {
            if kind == Kind::Store || has_etcd() {
                targets.push(Servers::start(kind, ports, busy).await?);
            }
        }
        for load in loads {
            let mut results = vec![Vec::new(); targets.len()];
            for _ in 0..rounds.max(1) {
                for (servers, results) in targets.iter().zip(&mut results) {
                    results
                        .push(run_load(servers, load, busy, Duration::from_secs(seconds)).await?);
                }
            }
            let results: Vec<_> = results
                .iter()
                .map(|results| LoadResult::median(results))
                .collect();
            compare(&mut rows, load, busy, results[0], results.get(1).copied());
            if busy {
                compare_with_quiet(&mut rows, load, results[0], &quiet);
            } else {
                quiet.push((load, results[0]));
            }
        }
    }
    Ok(rows)
}

fn loads(values: &[usize], connections: &[usize]) -> Vec<Load> {
    let mut loads = Vec::new();
    for write in [true, false] {
        for value_bytes in values.iter().copied() {
            for connections in connections.iter().copied() {
                loads.push(Load {
                    write,
                    value_bytes,
                    connections,
                });
            }
        }
    }
    loads
}

fn compare_with_quiet(
    rows: &mut Vec<Row>,
    load: Load,
    results: LoadResult,
    quiet: &[(Load, LoadResult)],
) {
    let same = quiet.iter().find(|(quiet, _)| load.write && *quiet == load);
    if let Some((_, before)) = same {
        let p99 = results.p99_ms / before.p99_ms.max(1e-9);
        rows.push(Row::at_most(
            format!(
                "{}: p99, relative to the store without snapshots",
                load.name(true)
            ),
            p99,
            2.0,
            "×",
        ));
    }
}

fn compare(
    rows: &mut Vec<Row>,
    load: Load,
    busy: bool,
    store: LoadResult,
    etcd: Option<LoadResult>,
) {
    let load = load.name(busy);
    for (name, result) in [("store", Some(store)), ("etcd", etcd)] {
        let Some(result) = result else { continue };
        rows.push(Row::plain(
            format!("{load}: {name}"),
            result.per_second,
            "/s",
        ));
        rows.push(Row::plain(
            format!("{load}: {name}, per CPU second"),
            result.per_cpu_second,
            "",
        ));
        rows.push(Row::plain(
            format!("{load}: {name}, p50"),
            result.p50_ms,
            "ms",
        ));
        rows.push(Row::plain(
            format!("{load}: {name}, p99"),
            result.p99_ms,
            "ms",
        ));
    }
    if let Some(etcd) = etcd {
        let ratio = store.per_cpu_second / etcd.per_cpu_second.max(1e-9);
        rows.push(Row::at_least(
            format!("{load}: per CPU second, store / etcd"),
            ratio,
            3.0,
            "×",
        ));
        let p99 = store.p99_ms / etcd.p99_ms.max(1e-9);
        rows.push(Row::at_most(
            format!("{load}: p99, store / etcd"),
            p99,
            1.0,
            "×",
        ));
    }
}

// === impl Load ===

impl Load {
    fn name(self, busy: bool) -> String {
        format!(
            "{} of {} B, {} connections{}",
            if self.write {
                "durable writes"
            } else {
                "linearizable reads"
            },
            self.value_bytes,
            self.connections,
            if busy {
                ", during snapshots and compaction"
            } else {
                ""
            }
        )
    }
}

// === impl LoadResult ===

impl LoadResult {
    /// Median of each value.
    fn median(results: &[LoadResult]) -> LoadResult {
        let median = |value: fn(&LoadResult) -> f64| {
            let mut sorted: Vec<f64> = results.iter().map(value).collect();
            sorted.sort_unstable_by(f64::total_cmp);
            sorted.get(sorted.len() / 2).copied().unwrap_or_default()
        };
        LoadResult {
            per_second: median(|result| result.per_second),
            per_cpu_second: median(|result| result.per_cpu_second),
            p50_ms: median(|result| result.p50_ms),
            p99_ms: median(|result| result.p99_ms),
        }
    }
}

/// Runs one load, distributed evenly over all members.
async fn run_load(servers: &Servers, load: Load, busy: bool, time: Duration) -> Result<LoadResult> {
    let value = Bytes::from(vec![b'x'; load.value_bytes]);
    let stop = Arc::new(AtomicBool::new(false));
    let counting = Arc::new(AtomicBool::new(false));
    let newest = Arc::new(AtomicI64::new(0));
    let mut tasks = Vec::new();
    for connection in 0..load.connections {
        let mut client = servers.client(connection % servers.members.len())?;
        let value = value.clone();
        let stop = stop.clone();
        let counting = counting.clone();
        let newest = newest.clone();
        tasks.push(tokio::spawn(async move {
            let mut times = Vec::new();
            let mut number = connection as u64 * 7919;
            while !stop.load(Ordering::Relaxed) {
                number = number.wrapping_add(1);
                let key = Bytes::from(format!("/bench/{:05}", number % KEYS));
                let start = Instant::now();
                if load.write {
                    let reply = client
                        .put(PutRequest {
                            key,
                            value: value.clone(),
                        })
                        .await?;
                    if let Some(header) = reply.into_inner().header {
                        newest.fetch_max(header.revision, Ordering::Relaxed);
                    }
                } else {
                    client
                        .range(RangeRequest {
                            key,
                            ..RangeRequest::default()
                        })
                        .await?;
                }
                if counting.load(Ordering::Relaxed) {
                    times.push(start.elapsed());
                }
            }
            Ok::<_, tonic::Status>(times)
        }));
    }
    tokio::time::sleep(WARM_UP).await;
    let cpu = servers.cpu_seconds();
    let start = Instant::now();
    counting.store(true, Ordering::Relaxed);
    while start.elapsed() < time {
        tokio::time::sleep(Duration::from_millis(500).min(time)).await;
        let revision = newest.load(Ordering::Relaxed) - 1000;
        if busy && revision > 0 {
            // Fails if this revision was already compacted, which is fine.
            let _ = servers
                .client(0)?
                .compact(CompactionRequest {
                    revision,
                    physical: true,
                })
                .await;
        }
    }
    counting.store(false, Ordering::Relaxed);
    let cpu = servers.cpu_seconds() - cpu;
    let elapsed = start.elapsed().as_secs_f64();
    stop.store(true, Ordering::Relaxed);
    let mut times = Vec::new();
    for task in tasks {
        times.extend(task.await?.context("a request failed")?);
    }
    times.sort_unstable();
    let quantile = |share: f64| {
        let index = (times.len() as f64 * share) as usize;
        times
            .get(index)
            .map_or(0.0, |time| time.as_secs_f64() * 1000.0)
    };
    let count = times.len() as f64;
    Ok(LoadResult {
        per_second: count / elapsed,
        per_cpu_second: count / cpu.max(0.01),
        p50_ms: quantile(0.5),
        p99_ms: quantile(0.99),
    })
}
