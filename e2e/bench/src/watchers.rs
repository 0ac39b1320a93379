//! Load of watch fan-out: many watchers receive the objects that other clients create.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::load::{self, Limit, LoadStats, Request};
use crate::target::Target;

/// Maximum time from the last write to the last event.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens `watchers` watches of the collection `path`, creates objects with `writers` clients, and waits until every
/// watcher has received every event. The elapsed time ends with the last event.
pub async fn run(
    target: &Target,
    watchers: usize,
    writers: usize,
    limit: Limit,
    path: &str,
    create: Request,
) -> Result<LoadStats> {
    let list = target
        .connect()
        .await?
        .get(&format!("{path}?limit=1"))
        .await?;
    let revision = list["metadata"]["resourceVersion"]
        .as_str()
        .context("the list has no resourceVersion")?;
    let path = format!("{path}?watch=true&resourceVersion={revision}");
    let (total, expected) = watch::channel(u64::MAX);
    let mut tasks = JoinSet::new();
    for _ in 0..watchers {
        let mut connection = target.connect().await?;
        let response = connection.open(&Method::GET, &path, Bytes::new()).await?;
        ensure!(
            response.status().is_success(),
            "GET {path}: {}",
            response.status()
        );
        let events = receive(response.into_body(), expected.clone());
        tasks.spawn(async move { events.await.map(|()| connection) });
    }
    let created = load::run_until(target, writers, limit, create).await?;
    let written = Instant::now();
    total.send_replace(created.requests);
    let received = tokio::time::timeout(DELIVERY_TIMEOUT, tasks.join_all()).await;
    let elapsed = created.elapsed + written.elapsed();
    received
        .context("a watch has not received all events")?
        .into_iter()
        .try_for_each(|one| one.map(drop))?;
    Ok(LoadStats { elapsed, ..created })
}

/// Counts events until their number is the expected one, which is only known after the last write.
async fn receive(mut body: Incoming, mut expected: watch::Receiver<u64>) -> Result<()> {
    let mut received = 0;
    let mut total = u64::MAX;
    let known = async move { expected.changed().await.map(|()| *expected.borrow()) };
    tokio::pin!(known);
    while received < total {
        tokio::select! {
            biased;
            frame = body.frame() => {
                let Some(frame) = frame else { bail!("a watch has ended after {received} events") };
                received += frame?.data_ref().map_or(0, |data| count_lines(data));
            }
            value = &mut known, if total == u64::MAX => total = value?,
        }
    }
    ensure!(
        received == total,
        "a watch has received {received} events for {total} writes"
    );
    Ok(())
}

/// Counts line ends. Sums of single bytes let the compiler use wide vector instructions.
fn count_lines(data: &[u8]) -> u64 {
    let count = |chunk: &[u8]| {
        chunk
            .iter()
            .fold(0u8, |sum, byte| sum.wrapping_add(u8::from(*byte == b'\n')))
    };
    data.chunks(128).map(|chunk| u64::from(count(chunk))).sum()
}
