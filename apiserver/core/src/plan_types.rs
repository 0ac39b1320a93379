//! Plans for requests: a response, or an operation with the response that follows it.

use api::status::Status;
use http::{HeaderName, HeaderValue, StatusCode};
use store_core::{Txn, TxnOutcome, Value};

use crate::errors::ApiError;
use crate::object;
use crate::request::{Consistency, RequestInfo};
use crate::response::{Response, warning};
use crate::webhook_calls::WebhookCalls;

pub mod connect_plan;
pub mod deletion_batch;
pub mod explain_plan;
pub mod history_plan;
pub mod initial_events;
pub mod metrics_plan;
pub mod route_errors_plan;
pub mod watch_events;

use connect_plan::ConnectPlan;
use deletion_batch::DeletionBatch;
use explain_plan::ExplainPlan;
use history_plan::HistoryPlan;
use metrics_plan::MetricsPlan;
use route_errors_plan::RouteErrorsPlan;
use watch_events::WatchPlan;

/// Plan that the server executes.
pub enum RequestPlan {
    /// Respond immediately. Nothing is written.
    Respond(Response),
    /// Commit, then respond. If a compare fails, plan again on a newer snapshot.
    Commit(CommitPlan),
    /// Commit one batch of a deletion, then plan the next one.
    DeleteBatch(Box<DeletionBatch>),
    /// Start a watch.
    Watch(Box<WatchPlan>),
    /// Connect to a node.
    Connect(Box<ConnectPlan>),
    /// Call webhooks, then plan again with their responses.
    CallWebhooks(WebhookCalls),
    /// Query the histories of nodes, then respond.
    QueryHistory(Box<HistoryPlan>),
    /// Query the gateways for the errors of routes, then respond.
    QueryRouteErrors(Box<RouteErrorsPlan>),
    /// Query the resource usage of nodes, then respond.
    QueryMetrics(Box<MetricsPlan>),
    /// Explain an object or list the problems, then respond.
    Explain(Box<ExplainPlan>),
}

/// A transaction, and the response after its commit.
pub struct CommitPlan {
    /// Writes with their preconditions.
    pub txn: Txn,
    /// The response.
    pub reply: ResponseTemplate,
}

/// Renders the response when the result of the transaction is known.
pub struct ResponseTemplate {
    kind: TemplateKind,
    /// Whether the response is converted to protobuf.
    protobuf: bool,
    /// Headers that are added to the rendered response.
    headers: Vec<(HeaderName, HeaderValue)>,
}

/// Result of a commit.
pub enum CommitResponse {
    /// Send this response.
    Respond(Response),
    /// The state has changed since planning: plan again on a newer snapshot.
    Retry,
}

/// Builds a response from the revision of each operation of the transaction.
type RenderFn = Box<dyn FnOnce(&[u64]) -> Response + Send>;

enum TemplateKind {
    /// A response that does not depend on the revisions.
    Fixed(Response),
    /// The stored value of the first operation.
    Stored {
        value: Value,
        status: StatusCode,
        headers: Vec<(HeaderName, HeaderValue)>,
    },
    /// A response that is built from the revisions.
    FromRevisions(RenderFn),
}

/// Result of planning a request or a part of it.
pub(crate) type PlanResult<T = RequestPlan> = Result<T, PlanError>;

/// Reason why planning stops early.
#[derive(derive_more::From)]
pub(crate) enum PlanError {
    /// The request is rejected.
    #[from(ApiError, Status)]
    Rejected(ApiError),
    /// Webhooks must be called first.
    NeedsWebhooks(WebhookCalls),
}

// === impl RequestPlan ===

impl RequestPlan {
    /// Whether the request must be planned again on the latest state before this response is sent.
    ///
    /// The store checks a transaction against the latest state. A write that is answered without a
    /// transaction, for example with a 404, has no such check. So a server that lags behind must
    /// not send this response.
    pub fn needs_fresh_state(&self, info: &RequestInfo, planned_on: Consistency) -> bool {
        matches!(self, RequestPlan::Respond(_) | RequestPlan::Explain(_))
            && info.is_write()
            && planned_on == Consistency::Any
    }

    /// Converts the response to protobuf.
    pub(crate) fn into_protobuf(self) -> RequestPlan {
        match self {
            RequestPlan::Respond(response) => RequestPlan::Respond(response.into_protobuf()),
            RequestPlan::Commit(CommitPlan { txn, reply }) => RequestPlan::Commit(CommitPlan {
                txn,
                reply: ResponseTemplate {
                    protobuf: true,
                    ..reply
                },
            }),
            // Nothing to convert: watches and deletecollection encode protobuf themselves, streams
            // are passed through, and resource metrics and explanations have no protobuf form.
            other @ (RequestPlan::DeleteBatch(_)
            | RequestPlan::CallWebhooks(_)
            | RequestPlan::QueryHistory(_)
            | RequestPlan::QueryRouteErrors(_)
            | RequestPlan::QueryMetrics(_)
            | RequestPlan::Explain(_)
            | RequestPlan::Watch(_)
            | RequestPlan::Connect(_)) => other,
        }
    }

    /// Adds warnings to the response.
    pub(crate) fn warn(mut self, warnings: &[&str]) -> RequestPlan {
        if warnings.is_empty() {
            return self;
        }
        let headers = warnings.iter().filter_map(|text| warning(text));
        match &mut self {
            RequestPlan::Respond(response) => response.headers.extend(headers),
            RequestPlan::Commit(commit) => commit.reply.headers.extend(headers),
            RequestPlan::DeleteBatch(batch) => batch.headers.extend(headers),
            RequestPlan::CallWebhooks(_)
            | RequestPlan::QueryHistory(_)
            | RequestPlan::QueryRouteErrors(_)
            | RequestPlan::QueryMetrics(_)
            | RequestPlan::Explain(_)
            | RequestPlan::Watch(_)
            | RequestPlan::Connect(_) => {}
        }
        self
    }
}

// === impl ResponseTemplate ===

impl ResponseTemplate {
    fn new(kind: TemplateKind) -> ResponseTemplate {
        ResponseTemplate {
            kind,
            protobuf: false,
            headers: Vec::new(),
        }
    }

    /// Returns a response that does not depend on the revisions.
    pub fn fixed(response: Response) -> ResponseTemplate {
        ResponseTemplate::new(TemplateKind::Fixed(response))
    }

    /// Returns a response with the value that the first operation stores.
    pub fn stored(
        value: Value,
        status: StatusCode,
        headers: Vec<(HeaderName, HeaderValue)>,
    ) -> Self {
        ResponseTemplate::new(TemplateKind::Stored {
            value,
            status,
            headers,
        })
    }

    /// Returns a response that is built from the revisions of the operations.
    pub fn from_revisions(
        finish: impl FnOnce(&[u64]) -> Response + Send + 'static,
    ) -> ResponseTemplate {
        ResponseTemplate::new(TemplateKind::FromRevisions(Box::new(finish)))
    }

    /// Renders the response for the result of the transaction.
    pub fn render(self, outcome: &TxnOutcome) -> CommitResponse {
        let TxnOutcome::Committed { revisions } = outcome else {
            return CommitResponse::Retry;
        };

        let mut response = match self.kind {
            TemplateKind::Fixed(response) => response,
            TemplateKind::FromRevisions(finish) => finish(revisions),
            TemplateKind::Stored {
                value,
                status,
                headers,
            } => {
                let revision = revisions.first().copied().unwrap_or_default();
                Response {
                    headers,
                    ..Response::json(status, object::stored_bytes(&value, revision))
                }
            }
        };

        response.headers.extend(self.headers);
        if self.protobuf {
            response = response.into_protobuf();
        }
        CommitResponse::Respond(response)
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    #[test]
    fn writes_without_transaction_need_fresh_state() {
        let info = |method| {
            RequestInfo::parse(&method, "/api/v1/namespaces/a/pods/b", "").expect("parsed")
        };
        let respond = || RequestPlan::Respond(Response::bad_request("no"));
        let commit = RequestPlan::Commit(CommitPlan {
            txn: Txn::default(),
            reply: ResponseTemplate::fixed(Response::bad_request("no")),
        });
        let delete = info(Method::DELETE);
        assert!(respond().needs_fresh_state(&delete, Consistency::Any));
        assert!(
            !respond().needs_fresh_state(&delete, Consistency::Latest),
            "planned on the latest state"
        );
        assert!(!respond().needs_fresh_state(&info(Method::GET), Consistency::Any));
        assert!(!commit.needs_fresh_state(&delete, Consistency::Any));
    }
}
