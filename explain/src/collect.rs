//! Collects the observations that `explain-core` has requested. An *observation* is a fact that
//! is not in the store, such as the log of a container.
//!
//! This module assumes that the core has checked the caller's permission for each request, and has
//! limited the number of requests.

use std::time::Duration;

use apiserver::explainer::{LogOptions, Source};
use explain_core::Unavailable;
use explain_core::observation::{
    ContainerRun, Failures, GatewayError, GatewayQuery, GatewayReport, LOG_LINES, NodeQuery,
    Observation, ObservationRequest, Observations, PodRef, TIMED_LOG_LINES, unless_partial,
};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

/// Maximum size of the tail of a log.
const MAX_LOG_BYTES: usize = 16 * 1024;
/// Maximum size of the tail of a log with times.
const MAX_TIMED_LOG_BYTES: usize = 48 * 1024;
/// Maximum number of gateways that are asked.
const MAX_GATEWAYS: usize = 128;

/// Source and deadline that all requests of one round share.
struct Round<'a> {
    source: &'a dyn Source,
    deadline: Instant,
}

/// Returns a result for each request. The requests run concurrently, so unresponsive nodes delay
/// the round by `timeout` only once.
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
        let result = if without_logs && reads_log(&request) {
            Err(Unavailable::Failed("the question excludes logs".into()))
        } else {
            observe(round, &request).await
        };
        (request, result)
    });
    futures::future::join_all(results)
        .await
        .into_iter()
        .collect()
}

fn reads_log(request: &ObservationRequest) -> bool {
    matches!(
        request,
        ObservationRequest::Log { .. }
            | ObservationRequest::TimedLog { .. }
            | ObservationRequest::KeptLog { .. }
    )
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
            let options = LogOptions {
                previous: *previous,
                timestamps: false,
                tail_lines: LOG_LINES,
                max_bytes: MAX_LOG_BYTES,
            };
            let lines = round.log_lines(pod, container, options).await?;
            Ok(Observation::Log(lines))
        }
        ObservationRequest::TimedLog { pod, container } => {
            let options = LogOptions {
                previous: false,
                timestamps: true,
                tail_lines: TIMED_LOG_LINES,
                max_bytes: MAX_TIMED_LOG_BYTES,
            };
            let lines = round.log_lines(pod, container, options).await?;
            Ok(Observation::TimedLog(lines))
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
                .ask_node(&pod.node, NodeQuery::KeptLog(run))
                .await
                .map(Observation::KeptLog)
        }
        ObservationRequest::Sockets(pod) => round
            .ask_node(&pod.node, NodeQuery::Sockets(pod.uid.clone()))
            .await
            .map(Observation::Sockets),
        ObservationRequest::FailedLookups(pod) => round
            .ask_node(&pod.node, NodeQuery::FailedLookups(pod.uid.clone()))
            .await
            .map(Observation::FailedLookups),
        ObservationRequest::PolicyDrops(pod) => round
            .ask_node(&pod.node, NodeQuery::PolicyDrops(pod.uid.clone()))
            .await
            .map(Observation::PolicyDrops),
        ObservationRequest::Usage(pod) => round
            .ask_node(&pod.node, NodeQuery::Usage(pod.uid.clone()))
            .await
            .map(Observation::Usage),
        ObservationRequest::Storage(node) => round
            .ask_node(node, NodeQuery::Storage)
            .await
            .map(Observation::Storage),
        ObservationRequest::GatewayErrors => Ok(ask_all_gateways(round).await),
        ObservationRequest::DeniedRequests {
            namespace,
            service_account,
        } => {
            let denied = round.source.denied_requests(namespace, service_account);
            let denied = round.with_deadline(denied).await?;
            // An empty list proves nothing unless all servers have answered.
            unless_partial(
                denied.requests,
                Observation::DeniedRequests,
                denied.answered_servers,
                denied.total_servers,
                "servers",
            )
        }
        ObservationRequest::Network => {
            let (status, servers) = round.source.network().await;
            Ok(Observation::Network { status, servers })
        }
        ObservationRequest::ControlPlane => {
            // This call has its own timeout, which grows with the latency between the servers.
            let control_plane = round.source.control_plane().await;
            Ok(Observation::ControlPlane(Box::new(control_plane)))
        }
        ObservationRequest::Heartbeats => Ok(Observation::Heartbeats(round.source.heartbeats())),
    }
}

/// Asks each gateway once, about all its routes and Services.
async fn ask_all_gateways(round: &Round<'_>) -> Observation {
    let mut nodes = round.source.connected_nodes();
    nodes.sort();
    let mut requests = Vec::new();
    for node in nodes.iter().take(MAX_GATEWAYS) {
        requests.push(ask_gateway(round, node));
    }
    let answers = futures::future::join_all(requests).await;

    let mut total = Failures::default();
    let mut complete_answers = 0;
    for (node, answer) in nodes.iter().zip(answers) {
        let failures = match answer {
            Ok(failures) => failures,
            Err(error) => {
                tracing::debug!(%error, node, "cannot get the errors of a gateway; omitting them");
                if error == Unavailable::Timeout {
                    total.silent_gateways += 1;
                }
                continue;
            }
        };

        if !failures.is_truncated {
            complete_answers += 1;
        }
        total.series.extend(failures.series);
        for error in failures.unanswered {
            total.unanswered.push(GatewayError {
                node: node.clone(),
                ..error
            });
        }
    }

    let observation = Observation::GatewayErrors(total);
    if complete_answers == nodes.len() {
        return observation;
    }
    let reason = format!(
        "only {complete_answers} of {} nodes have answered in full",
        nodes.len()
    );
    Observation::Partial(Box::new(observation), reason)
}

async fn ask_gateway(round: &Round<'_>, node: &str) -> Result<Failures, Unavailable> {
    let query = serde_json::json!(GatewayQuery {
        failures: true,
        ..GatewayQuery::default()
    });
    let report: GatewayReport = round
        .ask_node(node, NodeQuery::RouteErrors(query.to_string()))
        .await?;
    Ok(report.failures)
}

// === impl Round ===

impl Round<'_> {
    /// Sends a query to the agent of a node, and decodes the answer.
    async fn ask_node<T: DeserializeOwned>(
        &self,
        node: &str,
        query: NodeQuery,
    ) -> Result<T, Unavailable> {
        let request = self.source.ask_node(node, query);
        let json = self.with_deadline(request).await??;
        serde_json::from_slice(&json).map_err(|error| {
            Unavailable::Failed(format!("the answer of the node is invalid: {error}"))
        })
    }

    /// Returns the last complete lines of a container's log.
    async fn log_lines(
        &self,
        pod: &PodRef,
        container: &str,
        options: LogOptions,
    ) -> Result<Vec<String>, Unavailable> {
        let request = self.source.log(pod, container, options);
        let log = self.with_deadline(request).await??;
        let mut lines: Vec<String> = String::from_utf8_lossy(&log)
            .lines()
            .take(options.tail_lines)
            .map(str::to_owned)
            .collect();

        // A truncated line can end with a part of a Secret, which the core would fail to redact.
        if log.len() >= options.max_bytes {
            lines.pop();
        }
        Ok(lines)
    }

    async fn with_deadline<T>(&self, request: impl Future<Output = T>) -> Result<T, Unavailable> {
        tokio::time::timeout_at(self.deadline, request)
            .await
            .map_err(|_| Unavailable::Timeout)
    }
}
