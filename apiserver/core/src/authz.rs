//! Authorization decides whether a user may make a request.
//!
//! The group `system:masters` may do everything, and a node whose name another host has taken may
//! do nothing. For all other users, a request is allowed if one of three authorizers allows it: the
//! authorizer for preview logins, the [`node`] authorizer, or RBAC.

use api::status::{GroupResource, Status};

use crate::audit_annotations::{AuditAnnotations, DECISION, REASON};
use crate::cluster_state::ClusterState;
use crate::errors::ApiError;
use crate::node_names;
use crate::user::{MASTERS, User};

pub use crate::authorizer::{AuthzAttributes, AuthzDecision};

pub(crate) mod escalation;
pub mod node;
mod previews;

/// Decides whether a user may make a request.
pub fn authorize(
    state: &ClusterState<'_>,
    user: &User,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    if user.in_group(MASTERS) {
        return AuthzDecision::Allow(String::new());
    }
    if node_names::is_replaced(state.snapshot, user) {
        return AuthzDecision::NoOpinion("another host has joined as this node".to_owned());
    }
    if previews::allows(state.snapshot, user, attributes) {
        return AuthzDecision::Allow("login for previews".to_owned());
    }

    // If RBAC does not allow the request either, report the reason of the node authorizer.
    let mut reason = String::new();
    if let Some(node) = user.node() {
        match node::authorize(state, node, attributes) {
            AuthzDecision::Allow(why) => return AuthzDecision::Allow(why),
            AuthzDecision::NoOpinion(why) => reason = why,
        }
    }
    match state.derived.rules().authorize(user, attributes) {
        AuthzDecision::Allow(why) => AuthzDecision::Allow(why),
        AuthzDecision::NoOpinion(_) => AuthzDecision::NoOpinion(reason),
    }
}

/// Checks that a user may make a request.
///
/// # Errors
///
/// Returns the 403 response if no authorizer allows the request.
pub fn check(
    state: &ClusterState<'_>,
    user: &User,
    attributes: &AuthzAttributes<'_>,
) -> Result<(), ApiError> {
    check_audited(state, user, attributes, &AuditAnnotations::default())
}

/// Like [`check`], and records the decision for the audit log.
///
/// # Errors
///
/// Returns the 403 response if no authorizer allows the request.
pub fn check_audited(
    state: &ClusterState<'_>,
    user: &User,
    attributes: &AuthzAttributes<'_>,
    audit: &AuditAnnotations,
) -> Result<(), ApiError> {
    let decision = authorize(state, user, attributes);
    let (AuthzDecision::Allow(reason) | AuthzDecision::NoOpinion(reason)) = &decision;
    audit_decision(decision.allowed(), audit);
    audit.add(REASON, reason);
    if decision.allowed() {
        Ok(())
    } else {
        Err(forbidden(user, attributes, reason))
    }
}

/// Records a decision for the audit log. Only the first decision of a request is kept.
pub fn audit_decision(is_allowed: bool, audit: &AuditAnnotations) {
    audit.add(DECISION, if is_allowed { "allow" } else { "forbid" });
}

/// Returns the 403 response, with the wording of Kubernetes.
pub fn forbidden(user: &User, attributes: &AuthzAttributes<'_>, reason: &str) -> ApiError {
    let mut why = forbidden_message(user, attributes);
    if !reason.is_empty() {
        why.push_str(": ");
        why.push_str(reason);
    }
    let (resource, name) = if attributes.is_resource {
        (attributes.resource, attributes.name)
    } else {
        ("", "")
    };
    Status::forbidden(
        GroupResource {
            group: attributes.group,
            resource,
        },
        name,
        why,
    )
    .into()
}

/// Returns the sentence that says what a user cannot do.
pub(crate) fn forbidden_message(user: &User, attributes: &AuthzAttributes<'_>) -> String {
    let name = &user.name;
    let verb = attributes.verb;
    if !attributes.is_resource {
        return format!("User {name:?} cannot {verb} path {:?}", attributes.path);
    }
    let scope = match attributes.namespace {
        "" => "at the cluster scope".to_owned(),
        namespace => format!("in the namespace {namespace:?}"),
    };
    format!(
        "User {name:?} cannot {verb} resource {:?} in API group {:?} {scope}",
        attributes.full_resource(),
        attributes.group
    )
}
