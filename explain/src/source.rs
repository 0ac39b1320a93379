//! What the server provides for an answer: a thread, and the ways to its nodes.

use explain_core::Unavailable;
use explain_core::answer::{InvalidQuestion, Step};
use explain_core::observation::{
    ControlPlane, NetworkStatus, NodeHeartbeat, NodeQuery, Observation, PodRef,
};
use futures::future::BoxFuture;

/// Result of one pass of the core.
pub type JobResult = Result<Step, InvalidQuestion>;

/// One pass of the core. It is pure, and can take long.
pub type Job = Box<dyn FnOnce() -> JobResult + Send>;

/// Server that answers one question of one user.
pub trait Source: Send + Sync {
    /// Runs a job where it delays no other request. Returns `None` if it was aborted or needs too much work.
    fn compute(&self, job: Job) -> BoxFuture<'_, Option<JobResult>>;

    /// Returns the last `lines` of the log of a container, but at most `max_bytes`. With `timestamps`, each begins with
    /// its time.
    fn log<'a>(
        &'a self,
        pod: &'a PodRef,
        container: &'a str,
        previous: bool,
        timestamps: bool,
        lines: usize,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<Vec<u8>, Unavailable>>;

    /// Returns the answer of a node as JSON.
    fn ask_node<'a>(
        &'a self,
        node: &'a str,
        query: NodeQuery,
    ) -> BoxFuture<'a, Result<Vec<u8>, Unavailable>>;

    /// Returns the nodes that can be asked.
    fn connected_nodes(&self) -> Vec<String>;

    /// Returns the requests of a ServiceAccount that the servers have denied recently, and would still deny.
    fn denied_requests<'a>(
        &'a self,
        namespace: &'a str,
        service_account: &'a str,
    ) -> BoxFuture<'a, Result<Observation, Unavailable>>;

    /// Returns the last reports about the overlay network, and the names of the voters.
    fn network(&self) -> BoxFuture<'_, (NetworkStatus, Vec<String>)>;

    /// Returns the state of the control plane, within about a second.
    fn control_plane(&self) -> BoxFuture<'_, ControlPlane>;

    /// Returns the last heartbeats, sorted by the names of their nodes.
    fn heartbeats(&self) -> Vec<NodeHeartbeat>;
}
