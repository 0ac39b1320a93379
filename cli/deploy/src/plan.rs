//! Describes how a deployment changes the objects of an App.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::{App, AppSpec, ObjectId};
use serde_json::Value;

use crate::revision::Change;

/// Maximum number of changed fields that are named for one object.
const MAX_FIELDS: usize = 4;

/// Returns the plan. `name` is that of the App, and `pending` has the steps that a dry run leaves out.
pub fn lines(name: &str, app: Option<&App>, change: &Change, pending: &[String]) -> Vec<String> {
    let mut steps = pending.to_vec();
    let heading = match change {
        Change::None if pending.is_empty() => format!("No changes for {name}"),
        Change::Retry(_) => {
            format!("No changes for {name}, but its last revision has failed, and is tried again")
        }
        _ => format!("Plan for {name}:"),
    };

    if let Change::Revision(spec) = change {
        steps.extend(differences(app.map(|app| &app.spec), spec));
        let last = app.and_then(|app| app.status.as_ref()?.revisions.last());
        if let Some(last) = last.filter(|last| last.phase.has_failed()) {
            steps.push(format!("(compared with revision {}, which has failed)", last.number));
        }
    }

    [heading].into_iter().chain(steps.iter().map(|step| format!("  {step}"))).collect()
}

fn differences(old: Option<&AppSpec>, new: &AppSpec) -> Vec<String> {
    let old_objects = old.iter().flat_map(|spec| &spec.objects);
    let mut before: BTreeMap<_, _> = old_objects.map(|object| (ObjectId::of(object), object)).collect();

    let mut lines = Vec::new();
    for object in &new.objects {
        let id = ObjectId::of(object);
        match before.remove(&id) {
            None if id.is_job() => lines.push(format!("run {id}")),
            None => lines.push(format!("create {id}")),
            Some(earlier) if earlier == object => {}
            Some(earlier) => {
                let runs = id.is_job() && earlier["spec"]["template"] != object["spec"]["template"];
                lines.push(format!(
                    "{} {id}: {}",
                    if runs { "run" } else { "update" },
                    summary(earlier, object)
                ));
            }
        }
    }

    // What remains in `before` is no longer in the spec.
    lines.extend(before.into_keys().map(|id| {
        if id.is_claim() {
            format!("keep {id} and its data, which is no longer used")
        } else {
            format!("delete {id}")
        }
    }));

    if old.is_some_and(|old| old.rollout != new.rollout) {
        lines.push("update the rollout policy".to_owned());
    }
    lines
}

/// Returns the names of the fields that differ. Values are left out, because they can be long or secret.
fn summary(old: &Value, new: &Value) -> String {
    let mut fields = BTreeSet::new();
    add_changed_fields("", old, new, &mut fields);
    let mut names: Vec<String> = fields.iter().take(MAX_FIELDS).cloned().collect();
    if fields.len() > MAX_FIELDS {
        names.push(format!("{} more", fields.len() - MAX_FIELDS));
    }
    names.join(", ")
}

/// Adds the innermost name that says what has changed: `image`, and `envFrom` rather than `name`.
fn add_changed_fields(name: &str, old: &Value, new: &Value, fields: &mut BTreeSet<String>) {
    let is_whole = ["env", "envFrom", "volumes", "volumeMounts", "ports", "resources", "rules", "tls"]
        .contains(&name)
        || name.ends_with("Probe");

    match (old, new) {
        _ if old == new => {}
        (Value::Object(before), Value::Object(after)) if !is_whole => {
            for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
                add_changed_fields(key, &old[key], &new[key], fields);
            }
        }
        (Value::Array(before), Value::Array(after)) if !is_whole && before.len() == after.len() => {
            before.iter().zip(after).for_each(|(old, new)| add_changed_fields(name, old, new, fields));
        }
        _ => drop(fields.insert(name.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_arguments::app;

    fn workload(version: &str, kind: &str, name: &str, value: &str) -> Value {
        let containers = json!([{"image": value, "env": [{"name": "PASSWORD", "value": value}]}]);
        json!({"apiVersion": version, "kind": kind, "metadata": {"name": name},
            "spec": {"template": {"spec": {"containers": containers}}}})
    }

    #[test]
    fn plan_names_changed_fields_without_values_and_keeps_claims() {
        let plain = |kind, name| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}});
        let spec = |value, more: &[Value]| {
            let both = [
                workload("apps/v1", "Deployment", "web", value),
                workload("batch/v1", "Job", "migrate", value),
            ];
            AppSpec { objects: [&both, more].concat(), ..AppSpec::default() }
        };
        let old = [plain("PersistentVolumeClaim", "data"), plain("Service", "old"), plain("Service", "web")];
        let app = app(&spec("1", &old), json!({}));
        let change = Change::Revision(spec("2", &[plain("Service", "new"), plain("Service", "web")]));
        let expected = [
            "Plan for shop:",
            "  build web",
            "  update Deployment/web: env, image",
            "  run Job/migrate: env, image",
            "  create Service/new",
            "  keep PersistentVolumeClaim/data and its data, which is no longer used",
            "  delete Service/old",
        ];
        assert_eq!(lines("shop", Some(&app), &change, &["build web".into()]), expected);
        assert_eq!(lines("shop", Some(&app), &Change::None, &[]), ["No changes for shop"]);
    }
}
