//! Benchmark of a large data set: memory, restart time, and how a member that was stopped catches up from a snapshot
//! while the others serve clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;

use super::servers::{Kind, Servers, has_etcd};
use super::wire::{PutRequest, RequestOp, TxnRequest, request_op};
use crate::process::{peak_rss_kib, pss_kib};
use crate::report::Row;

const PORTS: [(Kind, u16); 2] = [(Kind::Store, 27500), (Kind::Etcd, 27600)];
const VALUE_BYTES: usize = 1024;
/// etcd allows at most 128 operations per transaction.
const OBJECTS_PER_TXN: u64 = 100;
const WRITERS: usize = 16;
/// Data that is written while a member is stopped. The others no longer have all these log entries, so they send a
/// snapshot.
const MISSED_BYTES: u64 = 64 << 20;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

/// Measures the store with this number of objects of 1 KiB, and also etcd if `with_etcd` is true.
pub async fn run(objects: u64, with_etcd: bool) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (kind, ports) in PORTS {
        if kind == Kind::Store || with_etcd && has_etcd() {
            rows.extend(measure(kind, ports, objects).await?);
        }
    }
    Ok(rows)
}

async fn measure(kind: Kind, ports: u16, objects: u64) -> Result<Vec<Row>> {
    let name = match kind {
        Kind::Store => "store",
        Kind::Etcd => "etcd",
    };
    let label = |text: &str| format!("{name}, {objects} objects of 1 KiB: {text}");
    // Only the store has targets.
    let with_target = |text: &str, value, most: f64, unit: &str| match kind {
        Kind::Store => Row::at_most(label(text), value, most, unit),
        Kind::Etcd => Row::plain(label(text), value, unit),
    };
    let mut servers = Servers::start(kind, ports, false).await?;
    let start = Instant::now();
    write(&servers, 0..objects).await?;
    let mut rows = vec![Row::plain(
        label("time to write them"),
        start.elapsed().as_secs_f64(),
        "s",
    )];
    let stored_kib = (objects * VALUE_BYTES as u64) as f64 / 1024.0;
    let per_kib = |kib: u64| kib as f64 / stored_kib;
    let memory = (0..3)
        .map(|index| pss_kib(servers.pid(index)))
        .max()
        .unwrap_or(0);
    rows.push(with_target(
        "memory per KiB stored, largest member",
        per_kib(memory),
        1.6,
        "KiB",
    ));

    servers.kill(2).await?;
    let start = Instant::now();
    servers.restart(2).await?;
    rows.push(with_target(
        "restart of a member → linearizable read",
        start.elapsed().as_secs_f64(),
        10.0,
        "s",
    ));
    rows.push(Row::plain(
        label("memory per KiB stored, after the restart"),
        per_kib(pss_kib(servers.pid(2))),
        "KiB",
    ));

    servers.kill(2).await?;
    write(&servers, 0..MISSED_BYTES / VALUE_BYTES as u64).await?;
    let quiet = write_while(&servers, async {
        tokio::time::sleep(Duration::from_secs(5)).await
    })
    .await?;
    let start = Instant::now();
    servers.spawn_stopped(2)?;
    let caught_up =
        async { tokio::time::timeout(CATCH_UP_TIMEOUT, servers.wait_until_ready(2)).await };
    let busy = write_while(&servers, caught_up).await?;
    rows.push(Row::plain(
        label("restart of an outdated member → linearizable read"),
        start.elapsed().as_secs_f64(),
        "s",
    ));
    rows.push(Row::plain(
        label("its peak memory per KiB stored"),
        per_kib(peak_rss_kib(servers.pid(2))),
        "KiB",
    ));
    rows.push(Row::plain(
        label("p99 of writes before its restart"),
        quiet,
        "ms",
    ));
    rows.push(Row::plain(
        label("p99 of writes while it catches up"),
        busy,
        "ms",
    ));
    Ok(rows)
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("/size/{number:07}"))
}

/// A unique value, so that equal values cannot be stored only once.
fn value(number: u64) -> Bytes {
    let mut value = number.to_string().into_bytes();
    value.resize(VALUE_BYTES, b'x');
    value.into()
}

/// Writes these objects through the first two members, with many objects per transaction.
async fn write(servers: &Servers, numbers: std::ops::Range<u64>) -> Result<()> {
    let next = Arc::new(AtomicU64::new(numbers.start));
    let mut tasks = Vec::new();
    for index in [0, 1, 0, 1] {
        let mut client = servers.client(index)?;
        let next = next.clone();
        let end = numbers.end;
        tasks.push(tokio::spawn(async move {
            loop {
                let from = next.fetch_add(OBJECTS_PER_TXN, Ordering::Relaxed);
                if from >= end {
                    return Ok::<_, tonic::Status>(());
                }
                let put = |number| PutRequest {
                    key: key(number),
                    value: value(number),
                };
                let success = (from..end.min(from + OBJECTS_PER_TXN)).map(|number| RequestOp {
                    request: Some(request_op::Request::RequestPut(put(number))),
                });
                client
                    .txn(TxnRequest {
                        success: success.collect(),
                        ..TxnRequest::default()
                    })
                    .await?;
            }
        }));
    }
    for task in tasks {
        task.await?.context("a transaction failed")?;
    }
    Ok(())
}

/// Writes through the first two members until `done` completes. Returns the 99th percentile of latency in milliseconds.
async fn write_while(servers: &Servers, done: impl Future<Output = impl Sized>) -> Result<f64> {
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    for writer in 0..WRITERS {
        let mut client = servers.client(writer % 2)?;
        let stop = stop.clone();
        tasks.push(tokio::spawn(async move {
            let mut times = Vec::new();
            let mut number = writer as u64;
            while !stop.load(Ordering::Relaxed) {
                number += WRITERS as u64;
                let put = PutRequest {
                    key: key(number % 10_000),
                    value: value(number),
                };
                let start = Instant::now();
                client.put(put).await?;
                times.push(start.elapsed());
            }
            Ok::<_, tonic::Status>(times)
        }));
    }
    done.await;
    stop.store(true, Ordering::Relaxed);
    let mut times = Vec::new();
    for task in tasks {
        times.extend(task.await?.context("a write failed")?);
    }
    times.sort_unstable();
    Ok(times
        .get(times.len() * 99 / 100)
        .map_or(0.0, |time| time.as_secs_f64() * 1000.0))
}
