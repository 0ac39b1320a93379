//! DaemonSet: runs one pod on each node.

use super::workload::{check_rolling, check_selector, check_template, set_default_strategy};
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["ds"],
        categories: &["all"],
        ..Names::new("apps", "DaemonSet", "daemonsets")
    },
    subresources: &[WORKLOAD_STATUS],
    set_defaults,
    prepare_for_create,
    prepare_for_update,
    validate,
    validate_update: |new, old, errors| check_same(new, old, &["spec", "selector"], errors),
    columns,
    pod_template: &["spec", "template"],
    access: Access::EDIT,
    ..Kind::NAMESPACED
};

/// Annotation that counts the changes of the pod template.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

fn prepare_for_create(daemon_set: &mut JsonObject, _: &CreateContext<'_>) {
    let annotations = object_in(object_in(daemon_set, "metadata"), "annotations");
    annotations.insert(TEMPLATE_GENERATION.to_owned(), "1".into());
}

fn prepare_for_update(daemon_set: &mut JsonObject, before: &JsonObject) {
    let template = |object: &JsonObject| {
        object
            .get("spec")
            .and_then(|spec| spec.get("template"))
            .cloned()
    };
    let metadata = before.get("metadata").unwrap_or(&Value::Null);
    // Error ignored: without a valid annotation, counting starts again.
    let old: i64 = text(&metadata["annotations"][TEMPLATE_GENERATION])
        .parse()
        .unwrap_or_default();
    let new = if template(daemon_set) == template(before) {
        old
    } else {
        old.saturating_add(1)
    };
    let annotations = object_in(object_in(daemon_set, "metadata"), "annotations");
    annotations.insert(TEMPLATE_GENERATION.to_owned(), new.to_string().into());
}

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    set_default(spec, "revisionHistoryLimit", 10);
    set_default_strategy(spec, "updateStrategy", json!(1), json!(0));
    pod_defaults::template(spec);
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let status = &object["status"];
    let [names, images] = cell::containers(&object["spec"]["template"]["spec"]);
    vec![
        Column::name(object),
        Column::number("Desired", cell::count(&status["desiredNumberScheduled"])),
        Column::number("Current", cell::count(&status["currentNumberScheduled"])),
        Column::number("Ready", cell::count(&status["numberReady"])),
        Column::number("Up-to-date", cell::count(&status["updatedNumberScheduled"])),
        Column::number("Available", cell::count(&status["numberAvailable"])),
        Column::text(
            "Node Selector",
            cell::pairs(&object["spec"]["template"]["spec"]["nodeSelector"]),
        ),
        Column::age(object, now),
        Column::wide("Containers", names),
        Column::wide("Images", images),
        Column::wide("Selector", cell::selector(&object["spec"]["selector"])),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    spec.fields_not_negative(&["minReadySeconds", "revisionHistoryLimit"], errors);
    check_selector(spec, "deployment", errors);
    check_template(spec, errors);
    let strategy = spec.get("updateStrategy");
    strategy
        .get("type")
        .require_one_of(&["OnDelete", "RollingUpdate"], errors);
    if strategy.text_of("type") == "RollingUpdate" {
        check_rolling(strategy.get("rollingUpdate"), true, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn strategy_without_rolling_update_has_no_limits() {
        let mut set = json!({"spec": {"updateStrategy": {"type": "OnDelete"}}});
        crate::defaults::apply(resource(&KIND), &mut set).unwrap();
        assert_eq!(set["spec"]["updateStrategy"], json!({"type": "OnDelete"}));
    }

    #[test]
    fn prints_progress() {
        check_row(
            &KIND,
            json!({"spec": {"selector": {"matchLabels": {"app": "web"}},
                "template": {"spec": {"containers": [{"name": "c", "image": "i:1"}]}}},
                "status": {"desiredNumberScheduled": 3, "numberReady": 1}}),
            "it | 3 | 0 | 1 | 0 | 0 | <none> | 60m | c | i:1 | app=web",
        );
    }
}
