//! Explanations, plans and alerts as clients see them: questions, answers, reports, and their text (ADR 045).
//!
//! Servers compute them with `explain-core`, which depends on most of the control plane. Clients need only this crate.

pub mod alerts;
pub mod apps;
pub mod expiry;
pub mod finding;
pub mod fix;
pub mod network;
pub mod object_id;
pub mod observation;
pub mod permission;
pub mod plan;
pub mod render;
pub mod replica;
pub mod review;
pub mod servers;
pub mod shell;

pub use finding::{Finding, Verdict};
pub use fix::{Confidence, Fix, Risk, Write};
pub use object_id::ObjectId;
pub use permission::Permission;
