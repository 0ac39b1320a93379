//! ReplicationController: keeps a number of pods running. Replaced by ReplicaSet.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["rc"],
        categories: &["all"],
        ..Names::new("", "ReplicationController", "replicationcontrollers")
    },
    subresources: &[SCALE, STATUS],
    // The kind is older than the garbage collector.
    orphans_dependents: true,
    set_defaults,
    validate,
    columns,
    quota: QuotaUsage::Name,
    selectable_fields: &[SelectableField { default: "0", ..SelectableField::new("status.replicas") }],
    pod_template: &["spec", "template"],
    access: Access::EDIT,
    warnings_on_create: pod_warnings::of_workload_name,
    ..Kind::NAMESPACED
};

fn set_defaults(map: &mut JsonObject) {
    pod_defaults::labels_from_template(map);
    let Some(spec) = child(map, "spec") else { return };
    if let Some(labels) = pod_defaults::template_labels(spec) {
        set_default(spec, "selector", labels);
    }
    set_default(spec, "replicas", 1);
    if spec.contains_key("template") {
        pod_defaults::template(spec);
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let status = &object["status"];
    let [names, images] = cell::containers(&spec["template"]["spec"]);
    vec![
        Column::name(object),
        Column::number("Desired", cell::count(&spec["replicas"])),
        Column::number("Current", cell::count(&status["replicas"])),
        Column::number("Ready", cell::count(&status["readyReplicas"])),
        Column::age(object, now),
        Column::wide("Containers", names),
        Column::wide("Images", images),
        Column::wide("Selector", cell::pairs(&spec["selector"])),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    for field in ["replicas", "minReadySeconds"] {
        errors.not_negative(&root.field(field), &spec[field]);
    }
    if !is_set(&spec["selector"]) {
        errors.required(&root.field("selector"), "");
    }
    if spec["template"].is_null() {
        errors.required(&root.field("template"), "");
        return;
    }
    let template = &spec["template"]["metadata"]["labels"];
    if entries(&spec["selector"]).any(|(key, value)| template.get(key) != Some(value)) {
        let field_path = FieldPath::root("spec.template.metadata.labels");
        errors.invalid(&field_path, template.clone(), "`selector` does not match template `labels`");
    }
    pod_spec::check_template(&spec["template"], &root.field("template"), errors);

    let policy = &spec["template"]["spec"]["restartPolicy"];
    if policy != "Always" {
        errors.add(FieldError::not_supported(
            "spec.template.spec.restartPolicy",
            policy.clone(),
            &["Always"],
        ));
    }
}
