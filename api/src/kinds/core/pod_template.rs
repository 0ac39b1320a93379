//! PodTemplate: stored template of a pod, which nothing uses by itself.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "",
        version: "v1",
        kind: "PodTemplate",
        plural: "podtemplates",
        short: &[],
        categories: &[],
    },
    set_defaults,
    validate,
    columns: COLUMNS,
    pod_template: &["template"],
    returns_deleted: true,
    ..Kind::NAMESPACED
};

const COLUMNS: Columns = Columns {
    definitions: &[NAME, Column::text("Containers"), Column::text("Images"), Column::text("Pod Labels")],
    cells,
};

fn set_defaults(map: &mut JsonObject) {
    if let Some(spec) = child(map, "template").and_then(|template| child(template, "spec")) {
        pod_defaults::spec(spec);
    }
}

fn cells(object: &Value, _: Timestamp) -> Vec<Value> {
    let [names, images] = cell::containers(&object["template"]["spec"]);
    vec![cell::name(object), names, images, cell::pairs(&object["template"]["metadata"]["labels"])]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    pod_spec::check_template(&object["template"], &FieldPath::root("template"), errors);
}
