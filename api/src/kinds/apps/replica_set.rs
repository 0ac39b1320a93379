//! ReplicaSet: keeps a number of pods running.

use super::workload::{check_selector, check_template};
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["rs"],
        categories: &["all"],
        ..Names::new("apps", "ReplicaSet", "replicasets")
    },
    subresources: &[SCALE, WORKLOAD_STATUS],
    set_defaults,
    validate,
    validate_update: |new, old, errors| check_same(new, old, &["spec", "selector"], errors),
    columns: |object, now| columns(object, cell::selector(&object["spec"]["selector"]), now),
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
    pod_defaults::template(spec);
}

/// Returns the columns of a ReplicaSet or ReplicationController. Only their selectors have different forms.
pub fn columns(object: &Value, selector: Value, now: Timestamp) -> Vec<Column> {
    let status = &object["status"];
    let [names, images] = cell::containers(&object["spec"]["template"]["spec"]);
    vec![
        Column::name(object),
        Column::number("Desired", cell::count(&object["spec"]["replicas"])),
        Column::number("Current", cell::count(&status["replicas"])),
        Column::number("Ready", cell::count(&status["readyReplicas"])),
        Column::age(object, now),
        Column::wide("Containers", names),
        Column::wide("Images", images),
        Column::wide("Selector", selector),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    spec.fields_not_negative(&["replicas", "minReadySeconds"], errors);
    check_selector(spec, "deployment", errors);
    check_template(spec, errors);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn selector_is_immutable() {
        let set = |label: &str| {
            json!({"spec": {"selector": {"matchLabels": {"a": label}}, "template": {"metadata": {"labels": {"a": label}},
                "spec": {"containers": [{"name": "c", "image": "i"}]}}}})
        };
        check_update_errors(
            &KIND,
            set("b"),
            set("c"),
            &[r#"spec.selector: Invalid value: {"matchLabels":{"a":"c"}}: field is immutable"#],
        );
    }
}
