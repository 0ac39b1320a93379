//! Authorizes the writes of an automatic rollback.
//!
//! The author of a change can make the new revision fail. Its rollback also undoes the changes of
//! other users since the revision that it returns to.

use std::collections::BTreeMap;

use api_typed::app::{App, AppSpec, ObjectId};

use super::entry::{self, Entry, field_error, invalid};
use super::{authorize_data, grants, has_all_permissions};
use crate::admission::plugin::prelude::*;

/// Fails unless the author may make the writes that lead from the `previous` spec to each revision
/// that a failure of the new one can return to.
pub(super) fn check(
    call: &RequestContext<'_>,
    app: &App,
    previous: &AppSpec,
) -> Result<(), ApiError> {
    let Some(status) = &app.status else {
        return Ok(());
    };
    if !app.spec.rollout.auto_rollback {
        return Ok(());
    }

    // The last revision can still succeed before the controller sees the change.
    let unfinished = status
        .revisions
        .last()
        .filter(|last| last.phase.is_rolling_out());
    let digest = previous.digest();
    // `i64::MAX` stands for the new revision, which is later than all existing revisions.
    let fallback = status.fallback(i64::MAX);
    for revision in fallback
        .into_iter()
        .chain(unfinished)
        .filter(|revision| revision.digest != digest)
    {
        let number = revision.number;
        match entry::stored_spec(call, revision) {
            Some(target) => check_rollback_to(call, app, previous, number, &target)?,
            None if has_all_permissions(call) => {}
            // The ControllerRevision can be created again before the rollback.
            None => {
                let why = format!(
                    "a rollback to revision {number} cannot be authorized, because its \
                     ControllerRevision is missing or was changed; turn automatic rollbacks off \
                     until a revision has succeeded"
                );
                return Err(invalid(
                    app,
                    &[field_error("spec.rollout.autoRollback", why)],
                ));
            }
        }
    }
    Ok(())
}

/// Checks the writes that lead from the `previous` spec to `target`, the spec of revision `number`.
fn check_rollback_to(
    call: &RequestContext<'_>,
    app: &App,
    previous: &AppSpec,
    number: i64,
    target: &AppSpec,
) -> Result<(), ApiError> {
    let mut previous_objects: BTreeMap<ObjectId, &Value> = previous
        .objects
        .iter()
        .map(|object| (ObjectId::of(object), object))
        .collect();
    for entry in target
        .objects
        .iter()
        .filter_map(|object| Entry::for_rollback(call, number, object))
    {
        // Jobs do not run in a rollback.
        if previous_objects.remove(&entry.id) != Some(entry.object) && !entry.id.is_job() {
            entry.authorize_writes(call, app, false)?;
            authorize_data(call, app, entry.object)?;
            grants::check(call, app, previous, &entry)?;
        }
    }
    let pruned = previous_objects
        .into_values()
        .filter_map(|object| Entry::for_rollback(call, number, object));
    pruned
        .filter(|entry| !entry.id.is_claim())
        .try_for_each(|entry| entry.authorize(call, app, "delete"))
}
