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
    let role_ref = &entry.object["roleRef"];
    let entry_call = RequestContext {
        resource: &entry.resource,
        served: &entry.resource,
        ..*call
    };
    let refusal = |response: ApiError| entry.refusal(call, app, &response);
    if !entry.is(kinds::ROLE_BINDING) || role_ref["kind"] != names.kind {
        return escalation::check(&entry_call, entry.object, None).map_err(refusal);
    }
    let id = ObjectId::new(
        names.group,
        names.kind,
        role_ref["name"].as_str().unwrap_or_default(),
    );
    if escalation::may_bind(&entry_call, names.plural, &id.name) {
        return Ok(());
    }

    // The author needs the permissions of each version of the Role that the binding can meet.
    let mut role_versions = Vec::new();
    if let Some(stored) = entry::stored(call, kinds::ROLE, &id.name) {
        role_versions.push(stored);
    }
    let reachable = reachable_specs(call, app).map_err(|why| entry.invalid(app, why))?;
    let objects = [&app.spec, previous]
        .into_iter()
        .chain(&reachable)
        .flat_map(|spec| &spec.objects);
    role_versions.extend(objects.filter(|object| ObjectId::of(object) == id).cloned());
    if role_versions.is_empty() {
        return Err(entry.invalid(app, format!("its Role {:?} does not exist", id.name)));
    }
    role_versions
        .iter()
        .try_for_each(|role| escalation::check_binding_to(&entry_call, entry.object, role))
        .map_err(refusal)
}

/// Revision that cannot be verified.
#[derive(Debug, thiserror::Error)]
#[error(
    "the Roles of revision {0} are unknown, because its ControllerRevision is missing or was \
     changed; this needs the verb bind"
)]
struct Unverified(i64);

/// Returns the specs that the controller can still apply. These start at the target revision or at
/// the revision to which a failure would roll back, whichever is older.
fn reachable_specs(call: &RequestContext<'_>, app: &App) -> Result<Vec<AppSpec>, Unverified> {
    let Some(status) = &app.status else {
        return Ok(Vec::new());
    };
    let fallback = status
        .fallback(i64::MAX)
        .map_or(i64::MAX, |revision| revision.number);
    let oldest_reachable = fallback.min(status.target_revision);
    let reachable = status
        .revisions
        .iter()
        .filter(|revision| revision.number >= oldest_reachable);
    reachable
        .map(|revision| entry::stored_spec(call, revision).ok_or(Unverified(revision.number)))
        .collect()
}
