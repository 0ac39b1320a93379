//! Latency of API calls while pods are created, deleted and replaced.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::json;

use super::{expect_none, workload};
use crate::load::{Request, quantile_ms};
use crate::report::{Report, Row};
use crate::server::Server;
use crate::tracker::Tracker;
use crate::{objects, open_loop};

/// Pods that are created each second. As many pods of Deployments are deleted, and then replaced.
const POD_RATE: u64 = 50;
const GET_RATE: u64 = 100;
const PATCH_RATE: u64 = 50;
/// Lists of all pods of a namespace, each second.
const LIST_RATE: u64 = 2;

/// Fails if the churn would delete more than half of the pods.
pub fn check_size(pods: usize, seconds: u64) -> Result<()> {
    let most = pods as u64 / 2 / POD_RATE;
    ensure!(
        seconds <= most,
        "{pods} pods are too few for the churn; set --churn-seconds to at most {most}"
    );
    Ok(())
}

/// Times API calls for `seconds`, and waits until all new pods are ready. Returns the number of failed calls.
pub async fn run(
    server: &Server,
    pods: &mut Tracker,
    seconds: u64,
    report: &mut Report,
) -> Result<usize> {
    eprintln!("creating and deleting {POD_RATE} pods per second for {seconds} s");
    // The order of a hash set is random. No pod is both deleted and read, so the calls are independent of each other.
    let mut deleted: Vec<String> = pods.state().matching.iter().cloned().collect();
    let total = deleted.len();
    let churned = (POD_RATE * seconds) as usize;
    let kept = Arc::new(deleted.split_off(churned));
    let deleted = Arc::new(deleted);
    let duration = Duration::from_secs(seconds);
    let cpu_before = server.cpu_seconds();
    let calls = calls(&kept, &deleted).map(|(name, rate, request)| async move {
        (
            name,
            rate,
            open_loop::run(&server.target, rate * seconds, duration, request).await,
        )
    });
    let mut failed = 0;
    for (name, rate, outcome) in futures::future::join_all(calls).await {
        let quantile = |share| quantile_ms(&outcome.latencies, share);
        report.add(Row::at_most(
            format!("churn: {name}, {rate}/s: p99"),
            quantile(0.99),
            1000.0,
            "ms",
        ));
        report.add(Row::note(
            "… median, maximum",
            format!("{:.1} ms, {:.0} ms", quantile(0.5), quantile(1.0)),
        ));
        outcome
            .failures
            .iter()
            .take(3)
            .for_each(|error| eprintln!("error: {name}: {error:#}"));
        failed += outcome.failures.len();
    }
    report.add(Row::at_most("… failed calls", failed as f64, 0.0, ""));
    let share = (server.cpu_seconds() - cpu_before) / duration.as_secs_f64();
    report.add(Row::plain(
        "… CPU of the server, share of a core",
        share * 100.0,
        "%",
    ));
    // The effect of a failed call is unknown.
    let least = churned.saturating_sub(failed);
    pods.wait_until(|state| state.left.len() >= least && state.matching.len() >= total + least)
        .await?;
    let deleted: HashSet<String> = deleted.iter().cloned().collect();
    let lost = &pods.state().left - &deleted;
    expect_none("other pods that stopped being ready", &lost, report)?;
    Ok(failed)
}

/// Returns the name, the rate and the requests of each kind of call. The pods are given as `NAMESPACE/NAME`.
fn calls(kept: &Arc<Vec<String>>, deleted: &Arc<Vec<String>>) -> [(&'static str, u64, Request); 5] {
    let each = |method: Method, pods: &Arc<Vec<String>>, body: fn(u64) -> Bytes| -> Request {
        let pods = pods.clone();
        Arc::new(move |number| {
            let (namespace, name) = pods[number as usize % pods.len()]
                .split_once('/')
                .unwrap_or_default();
            (
                method.clone(),
                objects::core(namespace, &format!("pods/{name}")),
                body(number),
            )
        })
    };
    let patch = |number: u64| {
        json!({"metadata": {"annotations": {"bench": number.to_string()}}})
            .to_string()
            .into()
    };
    let namespaces = workload::plan(kept.len() + deleted.len()).len();
    let collection = move |number: u64| {
        objects::core(
            &workload::namespace_name(number as usize % namespaces),
            "pods",
        )
    };
    let create: Request = Arc::new(move |number| {
        let metadata = json!({"name": format!("churn-{number}")});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": objects::application_spec()});
        (Method::POST, collection(number), pod.to_string().into())
    });
    let list: Request = Arc::new(move |number| (Method::GET, collection(number), Bytes::new()));
    [
        ("create a pod", POD_RATE, create),
        (
            "get a pod",
            GET_RATE,
            each(Method::GET, kept, |_| Bytes::new()),
        ),
        ("patch a pod", PATCH_RATE, each(Method::PATCH, kept, patch)),
        (
            "delete a pod",
            POD_RATE,
            each(Method::DELETE, deleted, |_| Bytes::new()),
        ),
        ("list the pods of a namespace", LIST_RATE, list),
    ]
}
