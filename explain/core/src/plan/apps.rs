//! Changes that the App controller makes to objects when a plan writes their App.

use std::collections::BTreeSet;

use api_typed::app::{APPLIED_DIGEST, APPLIED_REPLICAS, App, job_name};
use apiserver_core::storage_keys;
use explain_types::ObjectId;
use explain_types::plan::{Action, ObjectChange, Report};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};
use store_core::Snapshot;

use super::changes::changed_fields;
use crate::view::View;

const ASSUMPTION: &str = "a new revision of an App causes no crashes, and no errors at the gateway";

/// Adds the changes of each App's objects after the change of the App itself, and reports a
/// revision that fails.
pub(super) fn add_effects(view: &View<'_>, states: [&Snapshot; 2], report: &mut Report) {
    let mut seen = BTreeSet::new();
    for change in std::mem::take(&mut report.changes) {
        let id = change.object.clone();
        let action = change.action;
        report.changes.push(change);
        if !id.is::<App>()
            || matches!(action, Action::Refused | Action::Unchanged)
            || !seen.insert(id.clone())
        {
            continue;
        }
        let Some(apps) = read(view, states, &id) else {
            continue;
        };
        // Error ignored: the API server has validated the App.
        let [before, after] = apps.map(|app| serde_json::from_value::<App>(app?).ok());
        let generation = |app: &Option<App>| app.as_ref().map(|app| app.metadata.generation);
        if generation(&before) == generation(&after) {
            continue;
        }
        let declared = after.as_ref().map(objects).unwrap_or_default();
        for object in before
            .iter()
            .flat_map(objects)
            .chain(declared.clone())
            .collect::<BTreeSet<_>>()
        {
            report.changes.extend(object_change(
                view,
                states,
                &object,
                declared.contains(&object),
            ));
        }
        let failure = after.and_then(|app| app.status?.failure());
        report
            .problems
            .extend(failure.map(|failure| format!("{}: {failure}", id.arguments())));
    }
    if !seen.is_empty() {
        report.assumptions.push(ASSUMPTION.to_owned());
    }
}

/// Returns the objects of an App, with the latest run of each Job.
fn objects(app: &App) -> BTreeSet<ObjectId> {
    let runs = app.status.iter().flat_map(|status| &status.jobs);
    let jobs = runs.map(|run| {
        explain_types::apps::workload_id(app, "Job", &job_name(&run.name, run.revision))
    });
    explain_types::apps::objects(app)
        .into_iter()
        .chain(jobs)
        .collect()
}

/// Returns an object before and after the change. `None` if the caller may not read it.
fn read(view: &View<'_>, states: [&Snapshot; 2], id: &ObjectId) -> Option<[Option<Value>; 2]> {
    let plural = &view.resource(&id.group, &id.kind)?.plural;
    let key = storage_keys::object(&id.group, plural, &id.namespace, &id.name);
    // Error ignored: stored objects are valid JSON.
    view.may_get(&id.group, plural, &id.namespace, &id.name)
        .then(|| states.map(|state| serde_json::from_slice(&state.get(&key)?.value()).ok()))
}

fn object_change(
    view: &View<'_>,
    states: [&Snapshot; 2],
    id: &ObjectId,
    is_declared: bool,
) -> Option<ObjectChange> {
    let (action, fields) = match read(view, states, id) {
        None => (
            Action::Configured,
            vec!["you may not read it, so it may also be unchanged".to_owned()],
        ),
        Some([None, None]) => return None,
        Some([None, Some(_)]) => (Action::Created, Vec::new()),
        Some([Some(_), None]) => (Action::Deleted, Vec::new()),
        Some(_) if !is_declared && id.is::<PersistentVolumeClaim>() => (
            Action::Unchanged,
            vec!["the App no longer has this claim, but it is kept with its data".to_owned()],
        ),
        Some([Some(before), Some(after)]) => {
            let fields = changed_fields(&settings(id, before), &settings(id, after));
            (
                Action::Configured,
                Some(fields).filter(|fields| !fields.is_empty())?,
            )
        }
    };
    Some(ObjectChange {
        object: id.clone(),
        action,
        fields,
    })
}

/// Returns an object without what controllers record in it.
fn settings(id: &ObjectId, mut object: Value) -> Value {
    (object["kind"], object["status"]) = (json!(id.kind), Value::Null);
    for name in [
        APPLIED_DIGEST,
        APPLIED_REPLICAS,
        api::component::revision::DEPLOYMENT_REVISION,
    ] {
        object["metadata"]["annotations"][name] = Value::Null;
    }
    object
}
