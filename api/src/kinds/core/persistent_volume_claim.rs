//! PersistentVolumeClaim: request for storage.

use super::volumes::{class, modes, phase};
use crate::kind::prelude::*;
use crate::validation::{Field, volume_claims};

pub const KIND: Kind = Kind {
    names: Names {
        group: "",
        version: "v1",
        kind: "PersistentVolumeClaim",
        plural: "persistentvolumeclaims",
        short: &["pvc"],
        categories: &[],
    },
    subresources: &[STATUS],
    no_controller: true,
    set_defaults,
    prepare_for_create: |claim, _| {
        claim.insert("status".to_owned(), json!({"phase": "Pending"}));
    },
    validate,
    validate_update,
    generation: Generation::Absent,
    columns: COLUMNS,
    quota: QuotaUsage::Measured(QUOTA_USAGE),
    access: Access::EDIT,
    returns_deleted: true,
    ..Kind::NAMESPACED
};

const COLUMNS: Columns = Columns {
    definitions: &[
        NAME,
        Column::text("Status"),
        Column::text("Volume"),
        Column::text("Capacity"),
        Column::text("Access Modes"),
        Column::text("StorageClass"),
        Column::text("VolumeAttributesClass"),
        AGE,
        Column::wide("VolumeMode"),
    ],
    cells,
};

pub fn set_defaults(map: &mut JsonObject) {
    if let Some(spec) = child(map, "spec") {
        set_default(spec, "volumeMode", "Filesystem");
    }
    if let Some(status) = child(map, "status") {
        set_default(status, "phase", "Pending");
    }
}

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let bound = !cell::str(&spec["volumeName"]).is_empty();
    vec![
        cell::name(object),
        phase(object),
        cell::str(&spec["volumeName"]).into(),
        if bound { cell::str(&status["capacity"]["storage"]).into() } else { "".into() },
        if bound { modes(&status["accessModes"]) } else { "".into() },
        class(object).into(),
        cell::or_unset(cell::str(&spec["volumeAttributesClassName"])),
        cell::age(object, now),
        cell::or_unset(cell::str(&spec["volumeMode"])),
    ]
}

pub fn validate(object: &Value, errors: &mut ErrorList) {
    volume_claims::check_spec(Field::root(object).get("spec"), errors);
}

/// Checks the immutable fields of a PersistentVolumeClaim: only the requested size and the VolumeAttributesClass of a
/// bound claim can change. The size cannot shrink below the capacity.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let (now, before) = (&new["spec"], &old["spec"]);
    let mut comparable = now.clone();
    let is_bound = text(&old["status"]["phase"]) == "Bound";
    let mut restore = |field: &str| match before.get(field) {
        Some(value) => comparable[field] = value.clone(),
        None => drop(comparable.as_object_mut().map(|spec| spec.remove(field))),
    };
    if is_bound {
        restore("resources");
        restore("volumeAttributesClassName");
    }
    // `volumeName` can be set once, to bind the claim.
    if text(&before["volumeName"]).is_empty() {
        restore("volumeName");
    }
    if comparable != *before {
        let detail = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        errors.forbidden(&root, detail);
    }
    let size = |spec: &Value| -> Option<Quantity> {
        spec["resources"]["requests"]["storage"].as_str()?.parse().ok()
    };
    let capacity =
        old["status"]["capacity"]["storage"].as_str().and_then(|text| text.parse::<Quantity>().ok());
    if let (Some(new_size), Some(old_size), Some(capacity)) = (size(now), size(before), capacity)
        && new_size.milli_value() < old_size.milli_value()
        && new_size.milli_value() < capacity.milli_value()
    {
        let field_path = FieldPath::root("spec.resources.requests.storage");
        errors.forbidden(&field_path, "field can not be less than status.capacity");
    }
}

/// Part of the quota resource names that limit one storage class.
const CLASS: &str = ".storageclass.storage.k8s.io/";
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const CLAIMS: &str = "persistentvolumeclaims";
const STORAGE: &str = "requests.storage";

const QUOTA_USAGE: MeasuredUsage = MeasuredUsage {
    counts_as: |name| {
        let is_class_limit = |(_, name): (&str, &str)| matches!(name, CLAIMS | STORAGE);
        matches!(name, CLAIMS | STORAGE) || name.split_once(CLASS).is_some_and(is_class_limit)
    },
    add: add_usage,
    is_in_scope: |scope, claim| {
        scope.name == "VolumeAttributesClass" && scope.compare(&attribute_classes(claim))
    },
};

/// Adds the claim and its storage, in total and by storage class: the larger of requested and allocated size.
fn add_usage(object: &Value, _: Timestamp, usage: &mut ResourceList) {
    usage.insert(CLAIMS.to_owned(), quantity_of(1));
    let class = storage_class_name(object).filter(|class| !class.is_empty());
    if let Some(class) = class {
        usage.insert(format!("{class}{CLASS}{CLAIMS}"), quantity_of(1));
    }
    let amount = |value: &Value| value.as_str()?.parse::<Quantity>().ok();
    let Some(requested) = amount(&object["spec"]["resources"]["requests"]["storage"]) else { return };
    let allocated = amount(&object["status"]["allocatedResources"]["storage"]);
    let storage = allocated.filter(|allocated| *allocated > requested).unwrap_or(requested).rounded_up();
    usage.insert(STORAGE.to_owned(), storage);
    if let Some(class) = class {
        usage.insert(format!("{class}{CLASS}{STORAGE}"), storage);
    }
}

/// Returns the storage class of a claim. `Some("")` means that the claim must not get the default class.
pub fn storage_class_name(claim: &Value) -> Option<&str> {
    let annotation = claim["metadata"]["annotations"].get(CLASS_ANNOTATION).and_then(Value::as_str);
    annotation.or_else(|| claim["spec"]["storageClassName"].as_str())
}

/// Returns the requested, current and target VolumeAttributesClass of a claim.
fn attribute_classes(claim: &Value) -> Vec<&str> {
    [
        &claim["spec"]["volumeAttributesClassName"],
        &claim["status"]["currentVolumeAttributesClassName"],
        &claim["status"]["modifyVolumeStatus"]["targetVolumeAttributesClassName"],
    ]
    .into_iter()
    .filter_map(Value::as_str)
    .filter(|name| !name.is_empty())
    .collect()
}
