//! Makes the writes of a plan, and lists the fields that they change after defaulting and admission.

use std::collections::BTreeSet;

use api_typed::app::App;
use client_core::list_watch_codec::JSON;
use explain_types::fix::WriteRequest;
use explain_types::plan::{Action, ObjectChange, Report};
use serde_json::Value;

use crate::simulation::{Cluster, Request, SimulationError};

/// Maximum number of changed fields that are listed for one object.
const MAX_FIELDS: usize = 50;

/// Fields that change with every write, or repeat the others.
const IGNORED: [&str; 7] = [
    "metadata.annotations[app.orlop.dev/changed-by]",
    "metadata.annotations[app.orlop.dev/provenance]",
    "metadata.annotations[app.orlop.dev/last-deployment]",
    "metadata.annotations[kubectl.kubernetes.io/last-applied-configuration]",
    "metadata.generation",
    "metadata.managedFields",
    "metadata.resourceVersion",
];

/// Makes a write, and adds its result to the report. As with `apply`, a refusal does not stop later writes.
pub(super) fn write(
    cluster: &mut Cluster<'_>,
    write: &WriteRequest,
    report: &mut Report,
) -> Result<(), SimulationError> {
    let path = write.path.split('?').next().unwrap_or_default();
    let is_update = matches!(write.method.as_str(), "PATCH" | "PUT");
    let before = is_update.then(|| cluster.send(Request::get(path.to_owned(), JSON)));
    let (action, fields) = match (cluster.write(write), before) {
        (Err(SimulationError::Refused(message)), _) => {
            report.problems.push(format!(
                "{} is refused: {message}",
                write.object.arguments()
            ));
            (Action::Refused, Vec::new())
        }
        (Err(error), _) => return Err(error),
        (Ok(_), None) if write.method == "DELETE" => (Action::Deleted, Vec::new()),
        (Ok(_), None) => (Action::Created, Vec::new()),
        (Ok(_), Some(Err(error))) if error.is_not_found() => (Action::Created, Vec::new()),
        (Ok(_), Some(Err(_))) => (
            Action::Configured,
            vec!["you may not read its fields".to_owned()],
        ),
        (Ok(after), Some(Ok(before))) => {
            // Error ignored: the simulated API server answers with JSON.
            let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap_or_default();
            let mut before = parse(&before);
            let mut after = parse(&after);
            let has_revision =
                write.object.is::<App>() && take_revision(&mut before) != take_revision(&mut after);
            let mut fields = changed_fields(&before, &after);
            fields.extend(has_revision.then(|| "spec: a new revision".to_owned()));
            (
                if fields.is_empty() {
                    Action::Unchanged
                } else {
                    Action::Configured
                },
                fields,
            )
        }
    };
    report.changes.push(ObjectChange {
        object: write.object.clone(),
        action,
        fields,
    });
    Ok(())
}

/// Removes the fields of an App whose effect the changes of its objects show, and returns them.
fn take_revision(app: &mut Value) -> [Option<Value>; 3] {
    ["/spec/objects", "/spec/secrets", "/spec/images"]
        .map(|field| app.pointer_mut(field).map(Value::take))
}

pub(super) fn changed_fields(before: &Value, after: &Value) -> Vec<String> {
    let is_secret = before["kind"] == "Secret";
    let mut lines = Vec::new();
    let mut omitted = 0_usize;
    compare("", before, after, &mut |path, old, new| {
        let show = |value: &Value| match value {
            Value::Null => "(none)".to_owned(),
            _ if is_secret => "(hidden)".to_owned(),
            value => value.to_string(),
        };
        if lines.len() < MAX_FIELDS {
            lines.push(format!("{path}: {} -> {}", show(old), show(new)));
        } else {
            omitted += 1;
        }
    });
    if omitted > 0 {
        lines.push(format!("and {omitted} more fields"));
    }
    lines
}

/// Calls `found` for each field that differs. A missing field is `null`.
fn compare(path: &str, old: &Value, new: &Value, found: &mut dyn FnMut(&str, &Value, &Value)) {
    if old == new || IGNORED.contains(&path) {
        return;
    }
    let both = |test: fn(&Value) -> bool| {
        [old, new]
            .into_iter()
            .all(|value| test(value) || value.is_null())
    };
    // An added or removed item of a list is one line.
    let is_item = path.ends_with(']') && (old.is_null() || new.is_null());
    if both(Value::is_object) && !is_item {
        let keys: BTreeSet<&String> = [old, new]
            .into_iter()
            .filter_map(Value::as_object)
            .flat_map(|fields| fields.keys())
            .collect();
        for key in keys {
            let field = if key.contains(['.', '/']) {
                format!("{path}[{key}]")
            } else if path.is_empty() {
                key.clone()
            } else {
                format!("{path}.{key}")
            };
            compare(&field, &old[key], &new[key], found);
        }
    } else if both(Value::is_array) {
        let length = |list: &Value| list.as_array().map_or(0, Vec::len);
        (0..length(old).max(length(new))).for_each(|index| {
            compare(&format!("{path}[{index}]"), &old[index], &new[index], found)
        });
    } else {
        found(path, old, new);
    }
}
