//! Explains why an object does not work: cluster state and observations in; root causes and fixes out (ADR 045).
//!
//! [`answer::answer`] is the entry point. It runs the explanations in `kinds`, which read the cluster through a
//! [`View`] with the permissions of the caller, and return [`Finding`]s.

pub mod alerts;
pub mod answer;
pub mod apps;
pub mod context;
pub mod denials;
pub mod destination;
pub mod finding;
pub mod fix;
mod kinds;
pub mod near_match;
pub mod network;
pub mod object_id;
pub mod observation;
pub mod plan;
pub mod render;
pub mod review;
pub mod shell;
pub mod simulation;
pub mod view;
pub mod write_request;

#[cfg(test)]
mod fixture;

pub use context::{Context, Registry};
pub use destination::Destination;
pub use finding::{Finding, Verdict};
pub use fix::{Confidence, Fix, Risk, Write};
pub use object_id::ObjectId;
pub use observation::Unavailable;
pub use view::{ObjectCache, Permission, Unreadable, View};
