//! Collects observations. The core has authorized each request as the caller, and bounds their number.

use std::time::Duration;

use explain_core::Unavailable;
use explain_core::observation::{
    ContainerRun, Failures, GatewayError, GatewayQuery, GatewayReport, LOG_LINES, NodeQuery,
    Observation, ObservationRequest, Observations, TIMED_LOG_LINES,
};
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::source::Source;

/// Maximum size of the tail of a log.
const MAX_LOG_BYTES: usize = 16 * 1024;
/// Maximum size of the tail of a log with times.
const MAX_TIMED_LOG_BYTES: usize = 48 * 1024;
/// Maximum number of gateways that are asked.
const MAX_GATEWAYS: usize = 128;

/// Observations that are collected together.
struct Round<'a> {
    source: &'a dyn Source,
    deadline: Instant,
}

/// Returns a result for each request. They run concurrently, so a silent node costs `timeout` only once.
pub(crate) async fn collect(
    source: &dyn Source,
    requests: Vec<ObservationRequest>,
    timeout: Duration,
    without_logs: bool,
) -> Observations {
    let round = &Round {
        source,
        deadline: Instant::now() + timeout,
    };
    let results = requests.into_iter().map(|request| async move {
        if without_logs
            && matches!(
                request,
                ObservationRequest::Log { .. }
                    | ObservationRequest::TimedLog { .. }
                    | ObservationRequest::KeptLog { .. }
            )
        {
            return (
                request,
                Err(Unavailable::Failed("the question excludes logs".into())),
            );
        }
        let result = observe(round, &request).await;
        (request, result)
    });
    futures::future::join_all(results)
        .await
        .into_iter()
        .collect()
}

async fn observe(
    round: &Round<'_>,
    request: &ObservationRequest,
) -> Result<Observation, Unavailable> {
    match request {
        ObservationRequest::Log {
            pod,
            container,
            previous,
        } => {
            let log = round
                .source
                .log(pod, container, *previous, false, LOG_LINES, MAX_LOG_BYTES);
            Ok(Observation::Log(complete_lines(
                &round.wait(log).await?,
                LOG_LINES,
                MAX_LOG_BYTES,
            )))
        }
        ObservationRequest::TimedLog { pod, container } => {
            let log = round.source.log(
                pod,
                container,
                false,
                true,
                TIMED_LOG_LINES,
                MAX_TIMED_LOG_BYTES,
            );
            let bytes = round.wait(log).await?;
            Ok(Observation::TimedLog(complete_lines(
                &bytes,
                TIMED_LOG_LINES,
                MAX_TIMED_LOG_BYTES,
            )))
        }
        ObservationRequest::KeptLog {
            pod,
            container,
            restarts,
        } => {
            let run = ContainerRun {
                namespace: pod.namespace.clone(),
                pod: pod.name.clone(),
                uid: pod.uid.clone(),
                container: container.clone(),
                restarts: *restarts,
            };
            round
                .ask(&pod.node, NodeQuery::KeptLog(run))
                .await
                .map(Observation::KeptLog)
        }
        ObservationRequest::Sockets(pod) => round
            .ask(&pod.node, NodeQuery::Sockets(pod.uid.clone()))
            .await
            .map(Observation::Sockets),
        ObservationRequest::FailedLookups(pod) => round
            .ask(&pod.node, NodeQuery::FailedLookups(pod.uid.clone()))
            .await
            .map(Observation::FailedLookups),
        ObservationRequest::PolicyDrops(pod) => round
            .ask(&pod.node, NodeQuery::PolicyDrops(pod.uid.clone()))
            .await
            .map(Observation::PolicyDrops),
        ObservationRequest::Usage(pod) => round
            .ask(&pod.node, NodeQuery::Usage(pod.uid.clone()))
            .await
            .map(Observation::Usage),
        ObservationRequest::Storage(node) => round
            .ask(node, NodeQuery::Storage)
            .await
            .map(Observation::Storage),
        ObservationRequest::GatewayErrors => Ok(gateway_errors(round).await),
        ObservationRequest::DeniedRequests {
            namespace,
            service_account,
        } => {
            let denied = round.source.denied_requests(namespace, service_account);
            tokio::time::timeout_at(round.deadline, denied)
                .await
                .unwrap_or(Err(Unavailable::Timeout))
        }
        ObservationRequest::Network => {
            let (status, servers) = round.source.network().await;
            Ok(Observation::Network { status, servers })
        }
        ObservationRequest::ControlPlane => {
            // It has a time limit of its own, which grows with the distance between the servers.
            Ok(Observation::ControlPlane(Box::new(
                round.source.control_plane().await,
            )))
        }
        ObservationRequest::Heartbeats => Ok(Observation::Heartbeats(round.source.heartbeats())),
    }
}

/// Returns the lines of a log that was read with these limits.
fn complete_lines(log: &[u8], max_lines: usize, max_bytes: usize) -> Vec<String> {
    let text = String::from_utf8_lossy(log);
    let mut lines: Vec<String> = text.lines().take(max_lines).map(str::to_owned).collect();
    // A line that was cut can end with a part of a Secret, which the core would not recognize.
    if log.len() >= max_bytes {
        lines.pop();
    }
    lines
}

/// Asks each gateway once, about all its routes and Services.
async fn gateway_errors(round: &Round<'_>) -> Observation {
    let mut nodes = round.source.connected_nodes();
    nodes.sort();
    let mut asked = Vec::new();
    for node in nodes.iter().take(MAX_GATEWAYS) {
        asked.push(gateway_failures(round, node));
    }

    let mut sum = Failures::default();
    let mut complete = 0;
    for (node, answer) in nodes.iter().zip(futures::future::join_all(asked).await) {
        sum.silent_gateways += usize::from(matches!(answer, Err(Unavailable::Timeout)));
        let Ok(failures) = answer else { continue };
        complete += usize::from(!failures.is_truncated);
        sum.series.extend(failures.series);
        let errors = failures.unanswered.into_iter();
        sum.unanswered.extend(errors.map(|error| GatewayError {
            node: node.clone(),
            ..error
        }));
    }

    let found = Observation::GatewayErrors(sum);
    if complete == nodes.len() {
        return found;
    }
    let reason = format!(
        "only {complete} of {} nodes have answered in full",
        nodes.len()
    );
    Observation::Partial(Box::new(found), reason)
}

async fn gateway_failures(round: &Round<'_>, node: &str) -> Result<Failures, Unavailable> {
    let query = serde_json::json!(GatewayQuery {
        failures: true,
        ..GatewayQuery::default()
    });
    let report: GatewayReport = round
        .ask(node, NodeQuery::RouteErrors(query.to_string()))
        .await?;
    Ok(report.failures)
}

fn invalid(error: serde_json::Error) -> Unavailable {
    Unavailable::Failed(format!("the answer of the node is invalid: {error}"))
}

// === impl Round ===

impl Round<'_> {
    async fn ask<T: DeserializeOwned>(
        &self,
        node: &str,
        query: NodeQuery,
    ) -> Result<T, Unavailable> {
        serde_json::from_slice(&self.wait(self.source.ask_node(node, query)).await?)
            .map_err(invalid)
    }

    async fn wait(
        &self,
        answer: BoxFuture<'_, Result<Vec<u8>, Unavailable>>,
    ) -> Result<Vec<u8>, Unavailable> {
        tokio::time::timeout_at(self.deadline, answer)
            .await
            .unwrap_or(Err(Unavailable::Timeout))
    }
}
