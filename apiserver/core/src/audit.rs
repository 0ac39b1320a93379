//! Audit log: the policy that selects requests, and the events of `audit.k8s.io/v1`.
//! See <https://kubernetes.io/docs/tasks/debug/debug-cluster/audit/>.

mod body;
mod event;
mod policy;
#[cfg(test)]
mod tests;

pub use body::AuditedBody;
pub use event::{AuditEvent, AuditedRequest};
pub use policy::{AuditLevel, AuditPolicy, AuditPolicyError, AuditSettings, AuditStage};

pub use crate::audit_annotations::AuditAnnotations;
