//! The text form of the plan of a deployment.

use command_plan::{Action, Impact, Plan};
use compose_core::Change;

/// Returns the lines of the plan for a change. `name` is the name of the App.
pub fn lines(name: &str, change: &Change, plan: &Plan) -> Vec<String> {
    let heading = match change {
        Change::None if plan.steps.is_empty() => format!("No changes for {name}"),
        Change::Retry(_) => {
            format!("No changes for {name}, but what has failed is tried again")
        }
        _ => format!("Plan for {name}:"),
    };

    // The heading tells of a retry, and the steps of what is deleted.
    let steps = plan
        .steps
        .iter()
        .filter(|step| step.action != Action::Retry);
    let steps = steps.map(|step| format!("  {}", step.message));
    let warnings = plan.warnings.iter().map(|warning| format!("  ({warning})"));
    let is_deleted = |impact: &&Impact| {
        plan.steps
            .iter()
            .any(|step| step.action == Action::Delete && step.object == impact.object)
    };
    let line = |label: &str, Impact { object, reason }: &Impact| {
        format!("  {label} of {object}: {reason}")
    };
    let interruptions = plan
        .interruptions
        .iter()
        .filter(|impact| !is_deleted(impact))
        .map(|impact| line("interruption", impact));
    let losses = plan
        .data_loss
        .iter()
        .map(|impact| line("data loss", impact));
    [heading]
        .into_iter()
        .chain(steps)
        .chain(interruptions)
        .chain(losses)
        .chain(warnings)
        .collect()
}

#[cfg(test)]
mod tests {
    use api_typed::app::AppSpec;
    use command_plan::{Object, Step};
    use compose_core::Current;
    use serde_json::{Value, json};

    use super::*;
    use crate::test_arguments::app;

    fn workload(version: &str, kind: &str, name: &str, value: &str) -> Value {
        let containers = json!([{"image": value, "env": [{"name": "PASSWORD", "value": value}]}]);
        json!({"apiVersion": version, "kind": kind, "metadata": {"name": name},
            "spec": {"template": {"spec": {"containers": containers}}}})
    }

    #[test]
    fn plan_names_changed_fields_without_values_and_keeps_claims() {
        let plain =
            |kind, name| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}});
        let spec = |value, more: &[Value]| {
            let both = [
                workload("apps/v1", "Deployment", "web", value),
                workload("batch/v1", "Job", "migrate", value),
            ];
            AppSpec {
                objects: [&both, more].concat(),
                ..AppSpec::default()
            }
        };
        let old = [
            plain("PersistentVolumeClaim", "data"),
            plain("Service", "old"),
            plain("Service", "web"),
        ];
        let app = app(&spec("1", &old), json!({}));
        let change = Change::Revision(spec(
            "2",
            &[plain("Service", "new"), plain("Service", "web")],
        ));
        let expected = [
            "Plan for shop:",
            "  build web",
            "  update Deployment/web: image; variable PASSWORD",
            "  run Job/migrate: image; variable PASSWORD",
            "  create Service/new",
            "  keep PersistentVolumeClaim/data and its data, which is no longer used",
            "  delete Service/old",
        ];
        let mut plan = compose_core::plan(
            "shop",
            "shop",
            Some(&app),
            &Current {
                applied: app.spec.clone(),
                ..Current::default()
            },
            &change,
        )
        .unwrap();
        plan.steps.insert(
            0,
            Step::new(
                Action::Build,
                Object::new("Image", "shop", "web"),
                "build web".into(),
            ),
        );
        assert_eq!(lines("shop", &change, &plan), expected);
        assert_eq!(
            lines("shop", &Change::None, &Plan::default()),
            ["No changes for shop"]
        );
    }

    #[test]
    fn retry_is_in_the_heading_and_warnings_are_last() {
        let retry = Change::Retry(AppSpec::default());
        let mut plan =
            compose_core::plan("shop", "shop", None, &Current::default(), &retry).unwrap();
        plan.warnings.push("a remark".to_owned());
        let expected = [
            "No changes for shop, but what has failed is tried again",
            "  (a remark)",
        ];
        assert_eq!(lines("shop", &retry, &plan), expected);
    }
}
