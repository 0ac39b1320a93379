//! PodTemplate: stored template of a pod, which nothing uses by itself.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("", "PodTemplate", "podtemplates"),
    set_defaults,
    validate,
    columns,
    pod_template: &["template"],
    returns_deleted: true,
    ..Kind::NAMESPACED
};

fn set_defaults(map: &mut JsonObject) {
    if let Some(spec) = child(map, "template").and_then(|template| child(template, "spec")) {
        pod_defaults::spec(spec);
    }
}

fn columns(object: &Value, _: Timestamp) -> Vec<Column> {
    let [names, images] = cell::containers(&object["template"]["spec"]);
    vec![
        Column::name(object),
        Column::text("Containers", names),
        Column::text("Images", images),
        Column::text(
            "Pod Labels",
            cell::pairs(&object["template"]["metadata"]["labels"]),
        ),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    pod_spec::check_template(&object["template"], &FieldPath::root("template"), errors);
}
