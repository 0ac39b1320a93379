//! VolumeAttachment: attaches a volume to a node.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("storage.k8s.io", "VolumeAttachment", "volumeattachments"),
    requires_resource_version: true,
    subresources: &[STATUS_ONLY],
    validate,
    validate_update: |new, old, errors| {
        check_same(new, old, &["spec"], errors);
    },
    generation: Generation::Absent,
    columns,
    returns_deleted: true,
    ..Kind::CLUSTER
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    vec![
        Column::name(object),
        Column::text("Attacher", text(&spec["attacher"]).into()),
        Column::text("PV", text(&spec["source"]["persistentVolumeName"]).into()),
        Column::text("Node", text(&spec["nodeName"]).into()),
        Column::flag("Attached", (object["status"]["attached"] == true).into()),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    errors.required_fields(&root, spec, &["attacher", "nodeName"]);

    let detail = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (
        is_set(&spec["source"]["inlineVolumeSpec"]),
        is_set(&spec["source"]["persistentVolumeName"]),
    ) {
        (false, false) => errors.required(&root.field("source"), detail),
        (true, true) => errors.forbidden(&root.field("source"), detail),
        _ => {}
    }
}
