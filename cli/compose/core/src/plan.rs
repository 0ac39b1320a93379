//! Describes how a deployment changes the objects of an App.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::{App, AppSpec, ObjectId};
use command_plan::{Action, Impact, Object, Plan, Step};
use serde_json::Value;

use crate::change::Change;

/// Maximum number of changed fields that the message of a step names.
const MAX_FIELDS: usize = 4;

/// Returns the plan for a change of the App `name`, without the steps for images. `app` is the App in the cluster.
pub fn plan(namespace: &str, name: &str, app: Option<&App>, change: &Change) -> Plan {
    let own = Object::new("App", namespace, name);
    let mut plan = Plan::default();

    match change {
        Change::None => {}
        Change::Retry(_) => {
            let message = format!("retry {own}, whose last revision has failed");
            plan.steps.push(Step::new(Action::Retry, own, message));
        }
        Change::Revision(spec) => {
            let current = app.map(|app| &app.spec);
            add_objects(&mut plan, namespace, current, spec);
            if current.is_some_and(|current| current.rollout != spec.rollout) {
                let step = Step::new(Action::Update, own, "update the rollout policy".to_owned());
                plan.steps.push(Step { fields: vec!["rollout".to_owned()], ..step });
            }

            let last = app.and_then(|app| app.status.as_ref()?.revisions.last());
            if let Some(last) = last.filter(|last| last.phase.has_failed()) {
                plan.warnings.push(format!("compared with revision {}, which has failed", last.number));
            }
        }
    }
    plan
}

/// Adds the objects that differ between two specs.
fn add_objects(plan: &mut Plan, namespace: &str, old: Option<&AppSpec>, new: &AppSpec) {
    let old_objects = old.iter().flat_map(|spec| &spec.objects);
    let mut before: BTreeMap<_, _> = old_objects.map(|entry| (ObjectId::of(entry), entry)).collect();

    for entry in &new.objects {
        let id = ObjectId::of(entry);
        let object = Object::new(&id.kind, namespace, &id.name);
        match before.remove(&id) {
            None if id.is_job() => plan.steps.push(Step::new(Action::Run, object, format!("run {id}"))),
            None => plan.steps.push(Step::new(Action::Create, object, format!("create {id}"))),
            Some(earlier) if earlier == entry => {}
            Some(earlier) => plan.steps.push(update_step(&id, object, earlier, entry)),
        }
    }

    // What remains in `before` is no longer in the spec.
    for id in before.into_keys() {
        let object = Object::new(&id.kind, namespace, &id.name);
        if id.is_claim() {
            plan.data_loss
                .push(Impact::new(&object, "it is no longer used; the claim and its data are kept"));
            let message = format!("keep {id} and its data, which is no longer used");
            plan.steps.push(Step::new(Action::Keep, object, message));
        } else {
            if id.workload_kind().is_some() {
                plan.interruptions.push(Impact::new(&object, "it is deleted"));
            }
            plan.steps.push(Step::new(Action::Delete, object, format!("delete {id}")));
        }
    }
}

/// Returns the step for an object that has changed. Values are left out, because they can be long or secret.
fn update_step(id: &ObjectId, object: Object, old: &Value, new: &Value) -> Step {
    let mut fields = BTreeSet::new();
    add_changed_fields("", old, new, &mut fields);

    let mut names: Vec<String> = fields.iter().take(MAX_FIELDS).cloned().collect();
    if fields.len() > MAX_FIELDS {
        names.push(format!("{} more", fields.len() - MAX_FIELDS));
    }

    let runs = id.is_job() && old["spec"]["template"] != new["spec"]["template"];
    let (action, verb) = if runs { (Action::Run, "run") } else { (Action::Update, "update") };
    let message = format!("{verb} {id}: {}", names.join(", "));
    Step { action, object, fields: fields.into_iter().collect(), message }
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

    fn entry(version: &str, kind: &str, name: &str, spec: Value) -> Value {
        json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec})
    }

    fn plan_for(old: &[Value], phase: &str, new: &[Value]) -> Plan {
        let spec = |objects: &[Value]| AppSpec { objects: objects.to_vec(), ..AppSpec::default() };
        let status = json!({"revisions": [{"number": 3, "digest": spec(old).digest(), "phase": phase}]});
        let app = json!({"metadata": {"name": "shop"}, "spec": spec(old), "status": status});
        let app: App = serde_json::from_value(app).unwrap();
        plan("prod", "shop", Some(&app), &Change::between(Some(&app), spec(new)))
    }

    #[test]
    fn deleted_workload_is_an_interruption_and_unused_claim_is_data_loss() {
        let old = [
            entry("v1", "PersistentVolumeClaim", "data", json!({})),
            entry("v1", "Service", "web", json!({})),
            entry("apps/v1", "Deployment", "web", json!({})),
        ];
        let expected = [
            "keep PersistentVolumeClaim/data and its data, which is no longer used",
            "delete Service/web",
            "delete Deployment/web",
            "interruption: Deployment/web in namespace prod: it is deleted",
            "data loss: PersistentVolumeClaim/data in namespace prod: it is no longer used; the claim and its data \
             are kept",
        ];
        assert_eq!(plan_for(&old, "Succeeded", &[]).lines(), expected);
    }

    #[test]
    fn step_has_all_fields_and_its_message_the_first_ones() {
        let web =
            |n: u8| [entry("apps/v1", "Deployment", "web", json!({"a": n, "b": n, "c": n, "d": n, "e": n}))];
        let expected = Step {
            action: Action::Update,
            object: Object::new("Deployment", "prod", "web"),
            fields: ["a", "b", "c", "d", "e"].map(str::to_owned).to_vec(),
            message: "update Deployment/web: a, b, c, d, 1 more".to_owned(),
        };
        assert_eq!(plan_for(&web(1), "Succeeded", &web(2)).steps, [expected]);
    }

    #[test]
    fn failed_revision_is_retried_or_named() {
        let web = [entry("v1", "Service", "web", json!({}))];
        assert_eq!(plan_for(&web, "Succeeded", &web), Plan::default());
        assert_eq!(
            plan_for(&web, "Failed", &web).lines(),
            ["retry App/shop, whose last revision has failed"]
        );
        assert_eq!(plan_for(&[], "Failed", &web).warnings, ["compared with revision 3, which has failed"]);
    }
}
