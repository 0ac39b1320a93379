//! Revisions of an App: their records in the status, and the ControllerRevisions with their
//! content.

use std::borrow::Cow;
use std::collections::BTreeMap;

use api_typed::app::{
    self, APP_LABEL, App, AppSpec, AppStatus, CHANGE_CAUSE, CHANGED_BY, LostRevision,
    MAX_REVISIONS, ObjectId, Phase, Provenance, Revision,
};
use api_typed::object::{Object as _, controller_reference};
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use serde_json::{Value, json};

use crate::framework::cache::Cache;
use crate::framework::plan::{EventInfo, Plan, PlannedWrite, create, delete};

/// Maximum number of characters of a change cause or an author in the status.
const MAX_CHANGE_CAUSE: usize = 1024;

/// Returns whether the `spec` is known to be the last revision, and is stored. It neither copies
/// nor hashes the objects.
pub(super) fn is_recorded(cache: &Cache, app: &App, status: &AppStatus) -> bool {
    if app.metadata.generation != Some(status.observed_generation) {
        return false;
    }
    let last = status.revisions.last();
    let Some(data) = last.and_then(|last| stored(cache, app, &last.name)?.data.0.as_object())
    else {
        return false;
    };

    let secrets = app.spec.secrets.clone();
    let images = app.spec.images.clone();
    let rollout = app.spec.rollout.clone();
    let follow = app.spec.follow.clone();
    let rest = json!(AppSpec {
        objects: Vec::new(),
        secrets,
        images,
        follow,
        rollout,
        ..app.spec
    });
    let is_other = |(name, _): &(&String, &Value)| *name != "objects";
    data.get("objects").and_then(Value::as_array) == Some(&app.spec.objects)
        && rest.as_object().is_some_and(|rest| {
            rest.iter()
                .filter(is_other)
                .eq(data.iter().filter(is_other))
        })
}

/// Adds a revision if the `spec` differs from the last revision, and makes it the target.
pub(super) fn begin_revision(app: &App, status: &mut AppStatus, now: Timestamp) {
    status.observed_generation = app.metadata.generation.unwrap_or(0);
    let digest = app.spec.digest();
    let mut number = 1;
    if let Some(last) = status.revisions.last_mut() {
        if last.digest == digest {
            return;
        }
        number = last.number.saturating_add(1);
        last.phase = match last.phase {
            Phase::Progressing | Phase::Observing => Phase::Superseded,
            Phase::RollingBack => Phase::Failed,
            phase => phase,
        };
    }

    // The ControllerRevisions of a deleted App with the same name can still exist.
    let suffix: String = app::digest(&json!([app.uid(), digest]))
        .chars()
        .take(10)
        .collect();
    let text = |name: &str| {
        app.annotation(name)
            .map(|text| text.chars().take(MAX_CHANGE_CAUSE).collect::<String>())
    };
    let provenance = Provenance::of(app, &digest).unwrap_or_default();
    let copied = app
        .spec
        .rollback_to
        .and_then(|number| status.revision(number)?.commit.clone());
    status.revisions.push(Revision {
        number,
        name: format!("{}-{number}-{suffix}", app.name()),
        digest,
        change_cause: text(CHANGE_CAUSE),
        author: text(CHANGED_BY),
        commit: provenance.commit.or(copied),
        builds: provenance.builds,
        started_at: Some(to_api_time(now)),
        ..Revision::default()
    });
    status.target_revision = number;
    status.phase = Some(Phase::Progressing);
    status.kept.clear();

    let fallback = status.fallback(number).map(|revision| revision.number);
    while status.revisions.len() > MAX_REVISIONS {
        let oldest = status
            .revisions
            .iter()
            .position(|revision| Some(revision.number) != fallback);
        status.revisions.remove(oldest.unwrap_or(0));
    }
}

/// Returns whether the target is an earlier revision than the last revision.
pub(super) fn is_rolled_back(status: &AppStatus) -> bool {
    status
        .revisions
        .last()
        .is_some_and(|last| last.number != status.target_revision)
}

/// Changes the phase of the last revision.
pub(super) fn set_phase(status: &mut AppStatus, phase: Phase) -> Option<&mut Revision> {
    status.phase = Some(phase);
    let last = status.revisions.last_mut()?;
    last.phase = phase;
    Some(last)
}

/// Adds a remark, once, to the failure of the last revision. Does nothing unless it has failed.
pub(super) fn add_remark(status: &mut AppStatus, remark: &str) {
    if let Some(last) = status.revisions.last_mut()
        && last.phase.has_failed()
        && let Some(message) = &mut last.message
        && !message.contains(remark)
    {
        message.extend(["; ", remark]);
    }
}

/// Continues the rollout of the last revision, whose failure is over. Its deadlines and its crashes
/// count from `now`.
pub(super) fn resume(status: &mut AppStatus, now: Timestamp) {
    if let Some(last) = set_phase(status, Phase::Progressing) {
        *last = Revision {
            reason: None,
            message: None,
            workload: None,
            pod: None,
            started_at: Some(to_api_time(now)),
            ready_at: None,
            failed_at: None,
            stopped_for: None,
            ..std::mem::take(last)
        };
    }
}

/// Returns the content of the target revision, or why it is unknown.
pub(super) fn target_spec<'a>(
    cache: &Cache,
    app: &'a App,
    status: &AppStatus,
) -> Result<Cow<'a, AppSpec>, LostRevision> {
    let spec = if is_rolled_back(status) {
        let stored = |name: &str| stored(cache, app, name);
        Cow::Owned(app.target_spec(status, &stored)?)
    } else {
        Cow::Borrowed(&app.spec)
    };
    Ok(spec)
}

/// Returns the content of a kept revision, or why it is unknown.
pub(super) fn content(
    cache: &Cache,
    app: &App,
    status: &AppStatus,
    number: i64,
) -> Result<AppSpec, LostRevision> {
    app.content(status, number, &|name| stored(cache, app, name))
}

/// Returns the last entry of each object of the kept revisions, as far as their content is known.
pub(super) fn last_entries(cache: &Cache, app: &App, status: &AppStatus) -> Vec<Value> {
    let mut entries = BTreeMap::new();
    for revision in &status.revisions {
        if let Ok(spec) = content(cache, app, status, revision.number) {
            entries.extend(
                spec.objects
                    .into_iter()
                    .map(|entry| (ObjectId::of(&entry), entry)),
            );
        }
    }
    entries.into_values().collect()
}

fn stored<'a>(cache: &Cache<'a>, app: &App, name: &str) -> Option<&'a ControllerRevision> {
    cache
        .named::<ControllerRevision>(app.namespace(), name)
        .map(AsRef::as_ref)
}

/// Adds the writes that store the content of the last revision, while it is the target.
pub(super) fn store_revision(cache: &Cache, app: &App, status: &AppStatus, plan: &mut Plan) {
    if is_rolled_back(status) {
        return;
    }
    let Some(last) = status.revisions.last() else {
        return;
    };

    let data = json!(app.spec);
    match cache.named::<ControllerRevision>(app.namespace(), &last.name) {
        Some(stored) if stored.data.0 == data || last.verified_spec_of(stored).is_some() => return,
        // Its data is immutable.
        Some(stored) if stored.is_terminating() => return,
        Some(stored) => plan.push_sequential(delete::<ControllerRevision>(&stored.metadata)),
        None => {}
    }

    let metadata = json!({
        "name": last.name,
        "namespace": app.namespace(),
        "labels": {APP_LABEL: app.name()},
        "ownerReferences": [controller_reference(app)],
    });
    let object = json!({"metadata": metadata, "data": data, "revision": last.number});
    let message = format!("cannot create ControllerRevision/{}: ", last.name);
    let write =
        create::<ControllerRevision>(Some(app.namespace()), object).ignore_missing_or_existing();
    plan.push_sequential(write.on_failure(EventInfo::warning(app, "FailedCreate", message)));
}

/// Returns the deletions of the ControllerRevisions that the status does not name.
pub(super) fn delete_expired(cache: &Cache, app: &App, status: &AppStatus) -> Vec<PlannedWrite> {
    let is_kept = |name: &str| {
        status
            .revisions
            .iter()
            .any(|revision| revision.name == name)
    };
    cache
        .owned_by::<ControllerRevision>(app.uid())
        .filter(|stored| stored.namespace() == app.namespace())
        .filter(|stored| !is_kept(stored.name()) && !stored.is_terminating())
        .map(|stored| delete::<ControllerRevision>(&stored.metadata))
        .collect()
}

/// Returns the names of the Secrets that the kept revisions need. Some are missing unless
/// [`is_intact`].
pub(super) fn kept_secrets<'a>(
    cache: &Cache<'a>,
    app: &'a App,
    status: &AppStatus,
) -> Vec<&'a str> {
    let stored = status
        .revisions
        .iter()
        .filter_map(|revision| cache.named::<ControllerRevision>(app.namespace(), &revision.name));
    let names = stored
        .filter_map(|stored| stored.data.0["secrets"].as_array())
        .flatten();
    names
        .filter_map(|name| name.as_str())
        .chain(app.spec.secrets.iter().map(String::as_str))
        .collect()
}

/// Returns whether the revisions before the last revision have their content. This hashes all of
/// them.
pub(super) fn is_intact(cache: &Cache, app: &App, status: &AppStatus) -> bool {
    status
        .revisions
        .iter()
        .rev()
        .skip(1)
        .all(|revision| content(cache, app, status, revision.number).is_ok())
}
