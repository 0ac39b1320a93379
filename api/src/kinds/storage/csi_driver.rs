//! CSIDriver: capabilities of a storage driver.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("storage.k8s.io", "CSIDriver", "csidrivers"),
    requires_resource_version: true,
    set_defaults,
    validate,
    validate_update: |new, old, errors| {
        check_same(new, old, &["spec", "attachRequired"], errors);
        check_same(new, old, &["spec", "volumeLifecycleModes"], errors);
    },
    columns,
    returns_deleted: true,
    generation: Generation::ContentFromZero,
    ..Kind::CLUSTER
};

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    set_default(spec, "attachRequired", true);
    for name in [
        "podInfoOnMount",
        "storageCapacity",
        "requiresRepublish",
        "seLinuxMount",
        "preventPodSchedulingIfMissing",
    ] {
        set_default(spec, name, false);
    }
    set_default(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
    set_default(spec, "volumeLifecycleModes", json!(["Persistent"]));
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let audiences = items(&spec["tokenRequests"])
        .iter()
        .map(|token| text(&token["audience"]));
    let tokens = match items(&spec["tokenRequests"]) {
        [] => cell::UNSET.to_owned(),
        _ => cell::joined(audiences),
    };
    vec![
        Column::name(object),
        Column::flag(
            "AttachRequired",
            spec["attachRequired"].as_bool().unwrap_or(true).into(),
        ),
        Column::flag("PodInfoOnMount", (spec["podInfoOnMount"] == true).into()),
        Column::flag("StorageCapacity", (spec["storageCapacity"] == true).into()),
        Column::text("TokenRequests", tokens.into()),
        Column::flag(
            "RequiresRepublish",
            (spec["requiresRepublish"] == true).into(),
        ),
        Column::text(
            "Modes",
            cell::or_none(&cell::joined(
                items(&spec["volumeLifecycleModes"]).iter().map(text),
            )),
        ),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    Field::root(object)
        .get("metadata")
        .get("name")
        .max_bytes(63, errors);
    spec.get("fsGroupPolicy")
        .empty_or_one_of(&["File", "None", "ReadWriteOnceWithFSType"], errors);
    let modes = spec.get("volumeLifecycleModes");
    modes.items().for_each(|mode| {
        mode.at(&modes)
            .require_one_of(&["Ephemeral", "Persistent"], errors)
    });
    for token in spec.get("tokenRequests").items() {
        let detail = "may not specify a duration less than 10 minutes";
        token
            .get("expirationSeconds")
            .in_range(600..=i64::MAX, detail, errors);
    }
}
