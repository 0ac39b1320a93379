//! ReplicationController: keeps a number of pods running. Replaced by ReplicaSet.

use crate::kinds::apps::replica_set;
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
    columns: |object, now| {
        replica_set::columns(object, cell::pairs(&object["spec"]["selector"]), now)
    },
    quota: QuotaUsage::Name,
    selectable_fields: &[SelectableField {
        default: "0",
        ..SelectableField::new("status.replicas")
    }],
    pod_template: &["spec", "template"],
    access: Access::EDIT,
    warnings_on_create: pod_warnings::of_workload_name,
    ..Kind::NAMESPACED
};

fn set_defaults(map: &mut JsonObject) {
    pod_defaults::labels_from_template(map);
    let Some(spec) = child(map, "spec") else {
        return;
    };
    if let Some(labels) = pod_defaults::template_labels(spec) {
        set_default(spec, "selector", labels);
    }
    set_default(spec, "replicas", 1);
    if spec.contains_key("template") {
        pod_defaults::template(spec);
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    spec.fields_not_negative(&["replicas", "minReadySeconds"], errors);
    spec.get("selector").require(errors);
    let Some(template) = spec.find("template") else {
        return errors.required(&spec.field("template"), "");
    };
    let labels = &template.value["metadata"]["labels"];
    if entries(&spec.value["selector"]).any(|(key, value)| labels.get(key) != Some(value)) {
        template
            .get("metadata")
            .get("labels")
            .invalid("`selector` does not match template `labels`", errors);
    }
    pod_spec::check_template(template.value, &template, errors);
    template
        .get("spec")
        .get("restartPolicy")
        .one_of(&["Always"], errors);
}
