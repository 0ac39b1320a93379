//! Explains why an object does not work: cluster state and observations in; root causes and fixes out (ADR 045).
//!
//! [`answer::answer`] is the entry point. It runs the explanations in `kinds`, which read the cluster through a
//! [`View`] with the permissions of the caller, and return [`Finding`](explain_types::Finding)s.

pub mod alerts;
pub mod answer;
pub mod context;
pub mod destination;
mod kinds;
pub mod near_match;
pub mod observation;
mod owners;
pub mod plan;
pub mod simulation;
pub mod view;
pub mod write_request;

#[cfg(test)]
mod fixture;

pub use context::{Context, Registry};
pub use destination::Destination;
pub use observation::Unavailable;
pub use view::{ObjectCache, Unreadable, View};
