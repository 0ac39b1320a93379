//! Interface to the code that computes explanations (`orlop why`) and plans.
//!
//! That code runs the cores of the controllers, the scheduler, the proxy and the node agent. The
//! API server calls it only through [`Explainer`], so that a change to these components does not
//! recompile the server. The crate `explain` implements the trait. In return, the server passes a
//! [`Source`], which provides a worker thread and the facts that are not in the store.

use std::error::Error;
use std::sync::Arc;

use api_typed::heartbeat::NodeHeartbeat;
use api_typed::observation::{DeniedRequest, NodeQuery};
use apiserver_core::{ApiServerConfig, ClusterState, StateIndexes, User};
use explain_types::observation::{ControlPlane, PodRef, Unavailable};
use explain_types::plan::{PlanSpec, Report, Voter};
use explain_types::review::{Answer, Question};
use futures::future::BoxFuture;
use jiff::Timestamp;
use overlay::status::NetworkStatus;
use store::Snapshot;

/// Computes explanations and plans for an API server.
pub trait Explainer: Send + Sync {
    /// Answers a question with the permissions of `user`.
    ///
    /// # Errors
    ///
    /// Fails if the question is invalid, if too many questions are in progress, or if the
    /// computation is aborted.
    fn answer<'a>(
        &'a self,
        source: &'a dyn Source,
        cluster: Cluster,
        user: Arc<User>,
        question: Question,
    ) -> BoxFuture<'a, Result<Answer, ExplainError>>;

    /// Simulates the scenario in `spec` with the permissions of `user`. This can take seconds, so
    /// the server calls it on a worker thread.
    ///
    /// `voters` are the servers that count towards the quorum. The list is empty unless the
    /// scenario is about a node.
    ///
    /// # Errors
    ///
    /// Fails if `spec` is invalid, for example because it names a node that does not exist.
    fn plan(
        &self,
        cluster: &Cluster,
        user: &User,
        now: Timestamp,
        voters: &[Voter],
        spec: &PlanSpec,
    ) -> Result<Report, InvalidSpec>;
}

/// Services that the server provides to an [`Explainer`] for one question of one user.
///
/// The methods do not check permissions. The explainer must authorize the user first.
pub trait Source: Send + Sync {
    /// Runs a job on a worker thread, where it delays no other request. Fails with
    /// [`ExplainError::Aborted`] if the job panics or exceeds its work limit.
    fn compute(&self, job: Job) -> BoxFuture<'_, Result<(), ExplainError>>;

    /// Returns the end of a container's log.
    fn log<'a>(
        &'a self,
        pod: &'a PodRef,
        container: &'a str,
        options: LogOptions,
    ) -> BoxFuture<'a, Result<Vec<u8>, Unavailable>>;

    /// Sends a query to the agent of a node, and returns the answer as JSON.
    fn ask_node<'a>(
        &'a self,
        node: &'a str,
        query: NodeQuery,
    ) -> BoxFuture<'a, Result<Vec<u8>, Unavailable>>;

    /// Returns the names of the nodes whose agents are connected to this server.
    fn connected_nodes(&self) -> Vec<String>;

    /// Returns the requests of a ServiceAccount that the servers denied recently, and would still
    /// deny.
    fn denied_requests<'a>(
        &'a self,
        namespace: &'a str,
        service_account: &'a str,
    ) -> BoxFuture<'a, DeniedRequests>;

    /// Returns the last reports about the overlay network, and the names of the voters.
    fn network(&self) -> BoxFuture<'_, (NetworkStatus, Vec<String>)>;

    /// Returns the state of the control plane, within about a second.
    fn control_plane(&self) -> BoxFuture<'_, ControlPlane>;

    /// Returns the last heartbeat of each node, sorted by node name.
    fn heartbeats(&self) -> Vec<NodeHeartbeat>;
}

/// Computation that does no I/O, but can take long.
pub type Job = Box<dyn FnOnce() + Send>;

/// State from which an explanation or a plan is computed. It is cheap to clone.
#[derive(Clone)]
pub struct Cluster {
    /// Snapshot of the store.
    pub snapshot: Arc<Snapshot>,
    /// Indexes of the snapshot, or of a nearby revision.
    pub indexes: Arc<StateIndexes>,
    /// Settings of the cluster.
    pub config: Arc<ApiServerConfig>,
}

/// Selects the part of a log that [`Source::log`] returns.
#[derive(Clone, Copy, Debug)]
pub struct LogOptions {
    /// Whether to read the container's previous run instead of its current run.
    pub previous: bool,
    /// Whether each line begins with its time.
    pub timestamps: bool,
    /// Number of lines, counted from the end of the log.
    pub tail_lines: usize,
    /// Size at which the result is cut off, even within a line.
    pub max_bytes: usize,
}

/// Denied requests of one ServiceAccount, merged from all servers that answered.
#[derive(Debug)]
pub struct DeniedRequests {
    /// The requests, the most recent first.
    pub requests: Vec<DeniedRequest>,
    /// Number of servers that answered.
    pub answered_servers: usize,
    /// Number of servers in the cluster.
    pub total_servers: usize,
}

/// Mistake in the spec of an `Explanation` or a `Plan`. The client receives its text.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct InvalidSpec(pub Box<dyn Error + Send + Sync>);

/// Reason why a question has no answer.
#[derive(Debug, thiserror::Error)]
pub enum ExplainError {
    /// The question is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidSpec),
    /// Too many questions are in progress.
    #[error("too many explanations are in progress, please try again later")]
    Busy,
    /// The computation did not finish.
    #[error(
        "the explanation was aborted: it needs too much processing time, or has failed; \
         ask about one object"
    )]
    Aborted,
}

// === impl Cluster ===

impl Cluster {
    /// Borrows the state in the form that the cores take.
    pub fn state(&self) -> ClusterState<'_> {
        ClusterState {
            snapshot: &self.snapshot,
            derived: &self.indexes,
            config: &self.config,
        }
    }
}
