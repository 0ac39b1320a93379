//! Handles `Explanation` in `orlop.dev`.
//!
//! The [`Explainer`](crate::explainer::Explainer) computes the answer. This module gives it a
//! snapshot, a worker thread, and access to the nodes and the other servers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::status::Status;
use api::work;
use api_typed::heartbeat::NodeHeartbeat;
use api_typed::observation::NodeQuery;
use apiserver_core::authn::impersonation;
use apiserver_core::denials::{self, Denials};
use apiserver_core::errors;
use apiserver_core::keyring::KeyUsers;
use apiserver_core::plan_types::explain_plan::ExplainPlan;
use apiserver_core::{ParsedRequest, Response, User};
use explain_types::observation::{ControlPlane, PodRef, Unavailable};
use explain_types::review::Question;
use explain_types::servers::Members;
use futures::future::BoxFuture;
use http::StatusCode;
use overlay::status::NetworkStatus;
use proto::tunnel::{Logs, frame, session_request};
use serde::Deserialize as _;
use store::{MemberStatus, Snapshot, Store};
use tokio::sync::OnceCell;

use crate::admin_handlers::to_member_info;
use crate::denial_log::ClusterDenials;
use crate::explainer::{Cluster, DeniedRequests, ExplainError, Job, LogOptions, Source};
use crate::server_state::{AuthenticatedUser, ServerState};
use crate::{stats_client, upgrades};

/// Maximum work of one pass over the state, as [`work::charge`] measures it: some seconds.
const MAX_WORK: u64 = 4 << 30;
/// Maximum size of a node's answer to a [`NodeQuery`].
const MAX_ANSWER_BYTES: usize = 128 << 10;
/// How long a member may take to catch up with this server before it counts as lagging.
const CATCH_UP_TIME: Duration = Duration::from_millis(1500);
/// Interval at which the members are asked during [`CATCH_UP_TIME`].
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(100);

/// [`Source`] for one question of one user.
struct ServerSource<'a> {
    state: &'a ServerState,
    caller: &'a AuthenticatedUser,
    /// Cached, so that the other servers are asked only once for all ServiceAccounts.
    denials: OnceCell<ClusterDenials>,
}

/// Answers a question, and returns the response.
pub(crate) async fn respond(
    state: &ServerState,
    caller: &AuthenticatedUser,
    snapshot: Arc<Snapshot>,
    plan: ExplainPlan,
) -> Response {
    let Some(explainer) = &state.explainer else {
        return *errors::internal("this server cannot compute explanations");
    };
    let question = match Option::<Question>::deserialize(plan.spec()) {
        Ok(question) => question.unwrap_or_default(),
        Err(error) => {
            return Response::bad_request(&format!(
                "the spec of the Explanation is invalid: {error}"
            ));
        }
    };

    let cluster = Cluster {
        snapshot,
        indexes: state.derived.load_full(),
        config: state.config.load_full(),
    };
    let source = ServerSource {
        state,
        caller,
        denials: OnceCell::new(),
    };
    let answer = explainer.answer(&source, cluster, caller.user.clone(), question);

    match answer.await {
        Ok(answer) => match serde_json::to_value(answer) {
            Ok(status) => plan.render(status),
            Err(error) => *errors::internal(&format!("cannot encode the explanation: {error}")),
        },
        Err(error @ ExplainError::Invalid(_)) => Response::bad_request(&error.to_string()),
        Err(error @ ExplainError::Busy) => {
            errors::response(&Status::too_many_requests(error.to_string(), 1))
        }
        Err(error @ ExplainError::Aborted) => *errors::internal(&error.to_string()),
    }
}

/// Records a request that was rejected with status 403, so that explanations can mention it.
pub(crate) fn record_denial(state: &ServerState, user: &User, request: &ParsedRequest) {
    // An impersonated request does not come from a pod of the ServiceAccount.
    if impersonation::is_requested(&request.headers) {
        return;
    }
    if let Some(denied) =
        state.with_cluster(|cluster| Denials::denied(cluster, user, &request.info))
    {
        state.denials.record(user, denied);
    }
}

// === impl ServerSource ===

impl Source for ServerSource<'_> {
    fn compute(&self, job: Job) -> BoxFuture<'_, Result<(), ExplainError>> {
        Box::pin(async move {
            let limited_job = move || work::limited(MAX_WORK, job);
            let queue = self.caller.limit.worker_queue();
            match self.state.workers.run(queue, limited_job).await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(_)) => {
                    tracing::debug!("explanation exceeds its work limit; aborting it");
                    Err(ExplainError::Aborted)
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot compute an explanation; aborting it");
                    Err(ExplainError::Aborted)
                }
            }
        })
    }

    fn log<'a>(
        &'a self,
        pod: &'a PodRef,
        container: &'a str,
        options: LogOptions,
    ) -> BoxFuture<'a, Result<Vec<u8>, Unavailable>> {
        let max_bytes = options.max_bytes;
        let request = session_request::Request::Logs(Logs {
            namespace: pod.namespace.clone(),
            pod: pod.name.clone(),
            uid: pod.uid.clone(),
            container: container.to_owned(),
            previous: options.previous,
            timestamps: options.timestamps,
            tail_lines: i64::try_from(options.tail_lines).ok(),
            limit_bytes: i64::try_from(max_bytes).ok(),
            ..Logs::default()
        });

        Box::pin(async move {
            let session = self
                .state
                .tunnels
                .open(&pod.node, request)
                .await
                .map_err(to_unavailable)?;
            // The session ends when its sender is dropped.
            let (_sender, mut receiver) = session.split();

            let mut log = Vec::new();
            while log.len() < max_bytes {
                match receiver.next().await.map_err(to_unavailable)? {
                    Some(frame::Frame::Data(bytes)) => log.extend_from_slice(&bytes),
                    Some(frame::Frame::Error(failure)) => {
                        return Err(Unavailable::Failed(failure.message));
                    }
                    Some(_) => {}
                    None => break,
                }
            }
            log.truncate(max_bytes);
            Ok(log)
        })
    }

    fn ask_node<'a>(
        &'a self,
        node: &'a str,
        query: NodeQuery,
    ) -> BoxFuture<'a, Result<Vec<u8>, Unavailable>> {
        Box::pin(async move {
            let response =
                stats_client::observe(&self.state.tunnels, node, &query, MAX_ANSWER_BYTES);
            let (status, body) = response.await.map_err(to_unavailable)?;
            match status {
                StatusCode::OK => Ok(body.to_vec()),
                StatusCode::SERVICE_UNAVAILABLE => {
                    Err(to_unavailable(String::from_utf8_lossy(&body)))
                }
                _ => Err(to_unavailable(format!(
                    "the node has answered {status}; it may need an upgrade"
                ))),
            }
        })
    }

    fn connected_nodes(&self) -> Vec<String> {
        self.state.tunnels.connected_nodes()
    }

    fn denied_requests<'a>(
        &'a self,
        namespace: &'a str,
        service_account: &'a str,
    ) -> BoxFuture<'a, DeniedRequests> {
        Box::pin(async move {
            let state = self.state;
            let reports = self
                .denials
                .get_or_init(|| state.denials.collect(&state.store))
                .await;
            let user = User::service_account(namespace, service_account);
            let mut requests = denials::merge(&reports.answers, &user);

            // The permission may have been granted since the denial.
            state.with_cluster(|cluster| {
                requests.retain(|request| Denials::is_still_denied(cluster, &user, request));
            });
            DeniedRequests {
                requests,
                answered_servers: reports.answers.len(),
                total_servers: reports.servers,
            }
        })
    }

    fn network(&self) -> BoxFuture<'_, (NetworkStatus, Vec<String>)> {
        Box::pin(async {
            (
                self.state.relay.status(),
                self.state.store.voter_names().await,
            )
        })
    }

    fn control_plane(&self) -> BoxFuture<'_, ControlPlane> {
        Box::pin(async {
            let state = self.state;
            let (statuses, members) = poll_members(&state.store).await;
            let snapshot = state.store.snapshot();
            let names: Vec<_> = statuses
                .iter()
                .map(|member| (member.id, member.name.clone()))
                .collect();

            ControlPlane {
                members,
                keys: state
                    .ca
                    .keyring()
                    .status(&KeyUsers::read(&snapshot, &names)),
                ca: state.ca.ca_pem(),
                upgrade: upgrades::cluster(&snapshot, &statuses),
            }
        })
    }

    fn heartbeats(&self) -> Vec<NodeHeartbeat> {
        self.state.heartbeats.list()
    }
}

/// Asks all members for their status. They answer at slightly different times, so a healthy member
/// can seem to lag. In that case the members are asked again, for up to [`CATCH_UP_TIME`].
async fn poll_members(store: &Store) -> (Vec<MemberStatus>, Members) {
    let own_id = store.leadership().borrow().member;
    let deadline = Instant::now() + CATCH_UP_TIME;
    let mut statuses = store.members().await;
    // A member has caught up when it has applied as much of the log as this server has now.
    let expected_index = statuses
        .iter()
        .find(|member| member.id == own_id)
        .and_then(|member| member.applied)
        .unwrap_or(0);

    loop {
        let members = Members {
            list: statuses.iter().cloned().map(to_member_info).collect(),
            expected_index,
        };
        let any_lagging = members.list.iter().any(|member| members.is_lagging(member));
        if !any_lagging || Instant::now() >= deadline {
            return (statuses, members);
        }

        tokio::time::sleep(CATCH_UP_INTERVAL).await;
        statuses = store.members().await;
    }
}

fn to_unavailable(error: impl std::fmt::Display) -> Unavailable {
    Unavailable::Failed(error.to_string())
}
