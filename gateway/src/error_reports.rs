//! Answers queries for the errors of routes, and sends the probes that they ask for.
//!
//! A *probe* is a GET request that the gateway itself sends to a route. It shows whether the errors
//! that one client sees affect all clients. A query starts a *round* of probes in the background,
//! and later queries return the results.

use std::sync::Arc;
use std::time::Duration;

use gateway_core::error_counts::failures::Failures;
use gateway_core::error_counts::outcome::Outcome;
use gateway_core::error_counts::probe::{self, PROBES_PER_ROUND, Probe};
use gateway_core::error_counts::{MAX_ROUTES, Query, Report, failed_requests};
use gateway_core::message::Failure;
use http::request::Parts;
use http_body_util::{BodyExt as _, Limited};
use tokio::runtime::Handle;
use tracing::debug;

use crate::request_body::BackendBody;
use crate::snapshot::Snapshot;
use crate::state::State;

/// Time between two probes of a round.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for the head of a probe's response, and for its body.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the body that is read, in bytes.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Seconds by which the process may be younger than the observed period without counting as
/// restarted. The process only starts when the node gets its first route.
const START_GRACE_SECONDS: u64 = 5;
/// Worker that sends the probes.
const PROBE_WORKER: usize = 0;

/// Returns the answer to a query, and starts the probes that it asks for.
pub(crate) fn answer(state: &Arc<State>, workers: &[Handle], query: &Query) -> Report {
    let snapshot = state.snapshot.load();
    let restarted = state.started.elapsed().as_secs() + START_GRACE_SECONDS < query.observed;
    let mut report = Report {
        restarted,
        ..Report::default()
    };
    if query.failures {
        let series = snapshot
            .route_metrics()
            .flat_map(|route| route.errors.series(&route.name));
        report.failures = Failures::new(series.collect(), snapshot.last_errors());
    }

    for route in query.routes.iter().take(MAX_ROUTES) {
        let Some((kind, name)) = route.split_once('/') else {
            continue;
        };
        let name = format!("{kind}/{}/{name}", query.namespace);
        let Some(counts) = snapshot.metrics_named(&name).map(|metrics| &metrics.errors) else {
            continue;
        };
        if query.failed_requests {
            report
                .failed_requests
                .extend(counts.failed_requests(query.observed));
            continue;
        }

        report.routes.insert(route.clone(), counts.query(query));
        if let Some(worker) = workers.get(PROBE_WORKER)
            && query.probe
            && counts.try_begin_probe_round()
        {
            worker.spawn(probe_round(state.clone(), name.into()));
        }
    }

    report.failed_requests = failed_requests::merge(report.failed_requests);
    report
}

async fn probe_round(state: Arc<State>, route: Arc<str>) {
    for _ in 0..PROBES_PER_ROUND {
        tokio::spawn(probe_once(state.clone(), route.clone()));
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Sends one probe, and counts its outcome. Does nothing if the route cannot be probed.
async fn probe_once(state: Arc<State>, route: Arc<str>) {
    let snapshot = state.snapshot.load_full();
    let Some(metrics) = snapshot.metrics_named(&route) else {
        return;
    };
    let Some(target) = snapshot.probe_target(&route) else {
        return;
    };

    let context = crate::request::context(&state, &snapshot);
    let probe = probe::plan(
        context,
        &snapshot.config,
        (&route, target),
        &mut rand::random::<u64>,
    );
    let outcome = match probe {
        Some(Probe::Send(service, head)) => {
            send_probe(&state, &snapshot, &route, service, *head).await
        }
        Some(Probe::Failed) => Some(Outcome::Error),
        None => return,
    };
    metrics.errors.record_probe(outcome);
}

/// Sends a probe on a new connection. Returns `None` if the result says nothing about the release.
/// That includes timeouts, because the load of a single client can cause them.
async fn send_probe(
    state: &State,
    snapshot: &Snapshot,
    route: &str,
    service: &str,
    head: Parts,
) -> Option<Outcome> {
    // Wake a Service that is scaled to zero. Otherwise a client could provoke errors, and then
    // leave the Service idle so that all probes fail.
    let activity = state.gates.begin(snapshot, service);
    let snapshot = state
        .wait_for_snapshot(service, activity.as_deref(), Some(PROBE_TIMEOUT))
        .await
        .inspect_err(|error| debug!(%error, route, "no pod is ready for a probe; not sending it"))
        .ok()?;
    let Some(endpoint) = snapshot
        .upstream(service)
        .and_then(|upstream| upstream.pick(None))
    else {
        return Some(Outcome::Error);
    };

    let may_reuse = false;
    let sent = endpoint.send_once(PROBE_WORKER, head, BackendBody::Empty, may_reuse, route);
    let Ok(result) = tokio::time::timeout(PROBE_TIMEOUT, sent).await else {
        debug!(route, "a probe timed out; not counting it as an error");
        return None;
    };

    match result {
        Ok((response, _lease)) => {
            let outcome = Outcome::of_backend(&response);
            let mut body = Limited::new(response.into_body(), MAX_BODY_BYTES);
            let discard = async { while let Some(Ok(_)) = body.frame().await {} };
            // The body is only read so that the backend logs no broken connection.
            let _ = tokio::time::timeout(PROBE_TIMEOUT, discard).await;
            outcome
        }
        Err(error) if error.failure == Failure::Timeout => None,
        Err(error) => {
            debug!(error = %error.cause, route, "a probe failed");

            // The program in a pod that was just started may not listen yet.
            let is_starting =
                activity.is_some_and(|activity| activity.retry_delay(error.outcome).is_some());
            if is_starting {
                return None;
            }
            Outcome::of_failure(error.failure)
        }
    }
}
