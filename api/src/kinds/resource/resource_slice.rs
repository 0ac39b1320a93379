//! ResourceSlice: devices that a driver offers.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "resource.k8s.io",
        version: "v1",
        kind: "ResourceSlice",
        plural: "resourceslices",
        short: &[],
        categories: &[],
    },
    no_controller: true,
    validate,
    validate_update: |new, old, errors| {
        check_same(new, old, &["spec", "driver"], errors);
        check_same(new, old, &["spec", "nodeName"], errors);
        check_same(new, old, &["spec", "nodeSelector"], errors);
        check_same(new, old, &["spec", "allNodes"], errors);
        check_same(new, old, &["spec", "pool", "name"], errors);
    },
    columns: COLUMNS,
    selectable_fields: &[SelectableField::new("spec.nodeName"), SelectableField::new("spec.driver")],
    returns_deleted: true,
    set_timestamps,
    ..Kind::CLUSTER
};

const COLUMNS: Columns = Columns {
    definitions: &[NAME, Column::text("Node"), Column::text("Driver"), Column::text("Pool"), AGE],
    cells,
};

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &object["spec"];
    vec![
        cell::name(object),
        cell::or_unset(cell::str(&spec["nodeName"])),
        cell::str(&spec["driver"]).into(),
        cell::str(&spec["pool"]["name"]).into(),
        cell::age(object, now),
    ]
}

fn set_timestamps(slice: &mut JsonObject, _: &Value, time: &str) {
    each(object_in(slice, "spec"), "devices", |device| {
        each(device, "taints", |taint| set_default(taint, "timeAdded", time))
    });
}

fn validate(object: &Value, errors: &mut ErrorList) {
    const MAX_DEVICES: usize = 128;
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    match text(&spec["driver"]) {
        "" => errors.required(&root.field("driver"), ""),
        driver => errors.reasons(&root.field("driver"), driver, names::dns1123_subdomain(driver)),
    }
    let pool = root.field("pool");
    if text(&spec["pool"]["name"]).is_empty() {
        errors.required(&pool.field("name"), "");
    }
    if spec["pool"]["resourceSliceCount"].as_i64().unwrap_or(0) <= 0 {
        let value = spec["pool"]["resourceSliceCount"].clone();
        errors.invalid(&pool.field("resourceSliceCount"), value, "must be greater than zero");
    }
    let node_selections = [
        is_set(&spec["nodeName"]),
        spec["nodeSelector"].is_object(),
        spec["allNodes"] == true,
        spec["perDeviceNodeSelection"] == true,
    ];
    let detail =
        "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    match node_selections.iter().filter(|is_set| **is_set).count() {
        0 => errors.required(&root, detail),
        1 => {}
        _ => errors.invalid(&root, Value::Null, detail),
    }
    let (devices, field_path) = (list(&spec["devices"]), root.field("devices"));
    if devices.len() > MAX_DEVICES {
        errors.add(FieldError::too_many(field_path.to_string(), devices.len(), MAX_DEVICES));
    }
    for (at, device) in devices.iter().enumerate() {
        let name = text(&device["name"]);
        errors.reasons(&field_path.index(at).field("name"), name, names::dns1123_label(name));
        work::charge(at * work::COMPARISON);
        if devices[..at].iter().any(|other| other["name"] == device["name"]) {
            errors.duplicate(&field_path.index(at).field("name"), name);
        }
    }
}
