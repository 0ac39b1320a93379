//! RBAC escalation check for the Roles and RoleBindings of an App.
//!
//! A dry run is not enough. It accepts whatever an object has already, but the controller can write
//! that again after an administrator has revoked it. And it sees one version of a Role, but a
//! rollout or a rollback can combine a RoleBinding with the others.

use api_typed::app::{App, AppSpec, ObjectId};

use super::entry::{self, Entry};
use crate::admission::plugin::prelude::*;
use crate::authz::escalation;

/// Fails if an entry grants permissions that the author may not grant.
pub(super) fn check(
    call: &RequestContext<'_>,
    app: &App,
    previous: &AppSpec,
    entry: &Entry<'_>,
) -> Result<(), ApiError> {
    let names = &kinds::ROLE.names;
    let reference = &entry.object["roleRef"];
    let for_entry = RequestContext {
        resource: &entry.resource,
        served: &entry.resource,
        ..*call
    };
    let refusal = |response: ApiError| entry.refusal(call, app, &response);
    if !entry.is(kinds::ROLE_BINDING) || reference["kind"] != names.kind {
        return escalation::check(&for_entry, entry.object, None).map_err(refusal);
    }
    let id = ObjectId::new(
        names.group,
        names.kind,
        reference["name"].as_str().unwrap_or_default(),
    );
    if escalation::may_bind(&for_entry, names.plural, &id.name) {
        return Ok(());
    }

    // The author needs the permissions of each version of the Role that the binding can meet.
    let mut versions = Vec::new();
    if let Some(stored) = entry::stored(call, kinds::ROLE, &id.name) {
        versions.push(stored);
    }
    let reachable = reachable_specs(call, app).map_err(|why| entry.invalid(app, why))?;
    let objects = [&app.spec, previous]
        .into_iter()
        .chain(&reachable)
        .flat_map(|spec| &spec.objects);
    versions.extend(objects.filter(|object| ObjectId::of(object) == id).cloned());
    if versions.is_empty() {
        return Err(entry.invalid(app, format!("its Role {:?} does not exist", id.name)));
    }
    versions
        .iter()
        .try_for_each(|role| escalation::check_binding_to(&for_entry, entry.object, role))
        .map_err(refusal)
}

/// Revision that cannot be verified.
#[derive(Debug, thiserror::Error)]
#[error(
    "the Roles of revision {0} are unknown, because its ControllerRevision is missing or was \
     changed; this needs the verb bind"
)]
struct Unverified(i64);

/// Returns the specs that the controller can still apply: from the one that a failure would return
/// to.
fn reachable_specs(call: &RequestContext<'_>, app: &App) -> Result<Vec<AppSpec>, Unverified> {
    let Some(status) = &app.status else {
        return Ok(Vec::new());
    };
    let fallback = status
        .fallback(i64::MAX)
        .map_or(i64::MAX, |revision| revision.number);
    let first = fallback.min(status.target_revision);
    let reachable = status
        .revisions
        .iter()
        .filter(|revision| revision.number >= first);
    reachable
        .map(|revision| entry::stored_spec(call, revision).ok_or(Unverified(revision.number)))
        .collect()
}
