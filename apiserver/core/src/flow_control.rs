//! API Priority and Fairness: which priority level a request belongs to, and when it may execute.
//!
//! - A *seat* is the permission to execute one request. A server has a fixed number of seats.
//! - A *priority level* owns a share of the seats, its *nominal* seats. It can lend unused seats to
//!   other levels.
//! - A *FlowSchema* assigns requests to a priority level, and divides them into *flows* by user or
//!   namespace.
//! - The *hand* of a flow is the subset of its level's queues in which its requests may wait. Hands
//!   differ, so one busy flow cannot fill all queues.
//!
//! [`FlowConfig`] classifies a request, and the [`Dispatcher`] lets it execute, queues it or
//! rejects it.
//!
//! Source: <https://kubernetes.io/docs/concepts/cluster-administration/flow-control/>. The
//! differences are in docs/adr/043-priority-and-fairness.md.

mod config;
mod dispatcher;
mod flow_schema;
#[cfg(test)]
mod tests;

pub use config::{Classification, FlowConfig};
pub use dispatcher::{Admission, Dispatcher, LevelUsage, Rejection, Ticket};
