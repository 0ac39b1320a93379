//! Deployment: updates the pods of an application without interruption.

use super::workload::{check_rolling, check_selector, check_template, set_default_strategy};
use crate::component::idle::{SCALED_TO_ZERO, ScaledToZero};
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["deploy"],
        categories: &["all"],
        ..Names::new("apps", "Deployment", "deployments")
    },
    subresources: &[SCALE, WORKLOAD_STATUS],
    set_defaults,
    prepare_for_update: scale_up_for_rollout,
    validate,
    validate_update: |new, old, errors| check_same(new, old, &["spec", "selector"], errors),
    generation: Generation::ContentAndAnnotations,
    columns,
    pod_template: &["spec", "template"],
    access: Access::EDIT,
    warnings_on_create: pod_warnings::of_workload_name,
    ..Kind::NAMESPACED
};

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    set_default(spec, "replicas", 1);
    set_default(spec, "revisionHistoryLimit", 10);
    set_default(spec, "progressDeadlineSeconds", 600);
    set_default_strategy(spec, "strategy", json!("25%"), json!("25%"));
    pod_defaults::template(spec);
}

/// Gives an idle Deployment its replicas back when its template changes. Without pods, every rollout would succeed.
fn scale_up_for_rollout(new: &mut JsonObject, old: &JsonObject) {
    let (Some(metadata), Some(before)) = (old.get("metadata"), old.get("spec")) else {
        return;
    };
    let annotation = metadata["annotations"][SCALED_TO_ZERO].as_str();
    let Some(idle) = ScaledToZero::of(before["replicas"].as_i64(), annotation) else {
        return;
    };
    let spec = object_in(new, "spec");
    if spec.get("template") == before.get("template") {
        return;
    }
    if spec.get("replicas") == before.get("replicas") {
        spec.insert("replicas".to_owned(), idle.replicas.into());
    }
    if let Some(annotations) = object_in(new, "metadata")
        .get_mut("annotations")
        .and_then(Value::as_object_mut)
    {
        annotations.remove(SCALED_TO_ZERO);
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let status = &object["status"];
    let ready = status["readyReplicas"].as_i64().unwrap_or(0);
    let [names, images] = cell::containers(&object["spec"]["template"]["spec"]);
    vec![
        Column::name(object),
        Column::text(
            "Ready",
            format!("{ready}/{}", spec["replicas"].as_i64().unwrap_or(0)).into(),
        ),
        Column::number("Up-to-date", cell::count(&status["updatedReplicas"])),
        Column::number("Available", cell::count(&status["availableReplicas"])),
        Column::age(object, now),
        Column::wide("Containers", names),
        Column::wide("Images", images),
        Column::wide("Selector", cell::selector(&object["spec"]["selector"])),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    let numbers = [
        "replicas",
        "minReadySeconds",
        "revisionHistoryLimit",
        "progressDeadlineSeconds",
    ];
    spec.fields_not_negative(&numbers, errors);
    check_selector(spec, "deployment", errors);
    check_template(spec, errors);
    let strategy = spec.get("strategy");
    strategy
        .get("type")
        .require_one_of(&["Recreate", "RollingUpdate"], errors);
    let rolling = strategy.get("rollingUpdate");
    match strategy.text_of("type") {
        "Recreate" => rolling.forbid(
            "may not be specified when strategy `type` is 'Recreate'",
            errors,
        ),
        "RollingUpdate" => check_rolling(rolling, false, errors),
        _ => {}
    }
    let min_ready = spec.value["minReadySeconds"].as_i64().unwrap_or(0);
    let deadline = spec.get("progressDeadlineSeconds");
    deadline.in_range(
        min_ready.saturating_add(1)..=i64::MAX,
        "must be greater than minReadySeconds",
        errors,
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn updates_a_quarter_of_the_pods_by_default() {
        let mut deployment = json!({"spec": {"template": {"spec": {"containers": []}}}});
        crate::defaults::apply(resource(&KIND), &mut deployment).unwrap();
        let spec = &deployment["spec"];
        assert_eq!(spec["replicas"], 1);
        assert_eq!(
            spec["strategy"],
            json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "25%", "maxSurge": "25%"}})
        );
        assert_eq!(spec["template"]["spec"]["dnsPolicy"], "ClusterFirst");
        assert!(spec["template"]["spec"].get("enableServiceLinks").is_none());
    }

    #[test]
    fn checks_selector_and_strategy() {
        check_errors(
            &KIND,
            json!({"spec": {"replicas": -1, "selector": {"matchLabels": {"a": "b"}},
                "template": {"metadata": {"labels": {"a": "c"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
                "strategy": {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 0}}}}),
            &[
                "spec.replicas: Invalid value: -1: must be greater than or equal to 0",
                "spec.template.metadata.labels: Invalid value: {\"a\":\"c\"}: `selector` does not match template `labels`",
                "spec.strategy.rollingUpdate.maxUnavailable: Invalid value: 0: may not be 0 when `maxSurge` is 0",
            ],
        );
    }

    #[test]
    fn another_template_scales_an_idle_deployment_up() {
        let deployment = |is_idle: bool, replicas: i32, image: &str| {
            let record = json!({SCALED_TO_ZERO: r#"{"replicas":2,"service":"web"}"#});
            let metadata = json!({"annotations": if is_idle { record } else { json!({}) }});
            json!({"metadata": metadata, "spec": {"replicas": replicas, "template": image}})
        };
        for (old, new, expected) in [
            ((true, 0, "a"), (true, 0, "b"), (false, 2, "b")),
            // `rollout undo` replaces all annotations.
            ((true, 0, "a"), (false, 0, "b"), (false, 2, "b")),
            ((true, 0, "a"), (true, 3, "b"), (false, 3, "b")),
            ((true, 0, "a"), (true, 0, "a"), (true, 0, "a")),
            ((false, 0, "a"), (false, 0, "b"), (false, 0, "b")),
        ] {
            let [old, mut new, expected] =
                [old, new, expected].map(|it| deployment(it.0, it.1, it.2));
            scale_up_for_rollout(new.as_object_mut().unwrap(), old.as_object().unwrap());
            assert_eq!(new, expected);
        }
    }

    #[test]
    fn prints_progress() {
        check_row(
            &KIND,
            json!({"spec": {"replicas": 3, "selector": {"matchLabels": {"app": "web"}},
                "template": {"spec": {"containers": [{"name": "c", "image": "i:1"}]}}},
                "status": {"readyReplicas": 2, "updatedReplicas": 3}}),
            "it | 2/3 | 3 | 0 | 60m | c | i:1 | app=web",
        );
    }
}
