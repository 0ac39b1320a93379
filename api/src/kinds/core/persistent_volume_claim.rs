//! PersistentVolumeClaim: request for storage.

use super::volumes::{class, modes, phase};
use crate::checks::volume_claims;
use crate::component::storage::BETA_STORAGE_CLASS;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["pvc"],
        ..Names::new("", "PersistentVolumeClaim", "persistentvolumeclaims")
    },
    subresources: &[Subresource {
        validate_update: validate_status,
        ..STATUS
    }],
    set_defaults,
    prepare_for_create: |claim, _| {
        claim.insert("status".to_owned(), json!({"phase": "Pending"}));
        normalize_data_sources(object_in(claim, "spec"));
    },
    prepare_for_update: |claim, _| normalize_data_sources(object_in(claim, "spec")),
    validate,
    validate_update,
    generation: Generation::Absent,
    columns,
    quota: QuotaUsage::Measured(QUOTA_USAGE),
    access: Access::EDIT,
    returns_deleted: true,
    ..Kind::NAMESPACED
};

pub fn set_defaults(map: &mut JsonObject) {
    if let Some(spec) = child(map, "spec") {
        set_default(spec, "volumeMode", "Filesystem");
    }
    if let Some(status) = child(map, "status") {
        set_default(status, "phase", "Pending");
    }
}

/// Copies `dataSource` to `dataSourceRef`, or the reverse. A `dataSource` alone is dropped unless it is a claim or a
/// snapshot. <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#data-source-references>
fn normalize_data_sources(spec: &mut JsonObject) {
    match (
        spec.get("dataSource").cloned(),
        spec.get("dataSourceRef").cloned(),
    ) {
        (Some(source), None) => match (text(&source["apiGroup"]), text(&source["kind"])) {
            ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot") => {
                spec.insert("dataSourceRef".to_owned(), source);
            }
            _ => drop(spec.remove("dataSource")),
        },
        (None, Some(Value::Object(mut reference)))
            if !reference.get("namespace").is_some_and(is_set) =>
        {
            reference.remove("namespace");
            spec.insert("dataSource".to_owned(), reference.into());
        }
        _ => {}
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let status = &object["status"];
    let bound = !text(&spec["volumeName"]).is_empty();
    vec![
        Column::name(object),
        Column::text("Status", phase(object)),
        Column::text("Volume", text(&spec["volumeName"]).into()),
        Column::text(
            "Capacity",
            if bound {
                text(&status["capacity"]["storage"]).into()
            } else {
                "".into()
            },
        ),
        Column::text(
            "Access Modes",
            if bound {
                modes(&status["accessModes"])
            } else {
                "".into()
            },
        ),
        Column::text("StorageClass", class(object).into()),
        Column::text(
            "VolumeAttributesClass",
            cell::or_unset(text(&spec["volumeAttributesClassName"])),
        ),
        Column::age(object, now),
        Column::wide("VolumeMode", cell::or_unset(text(&spec["volumeMode"]))),
    ]
}

pub fn validate(object: &Value, errors: &mut ErrorList) {
    volume_claims::check_spec(Field::root(object).get("spec"), errors);
}

/// Checks the immutable fields of a PersistentVolumeClaim. Volume and class can be set once. The requested size and
/// the VolumeAttributesClass can change while the claim is bound.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let spec_of = |claim: &Value| {
        let mut spec = claim["spec"].as_object().cloned().unwrap_or_default();
        normalize_data_sources(&mut spec);
        spec
    };
    let mut now = spec_of(new);
    let before = spec_of(old);
    if old["status"]["phase"] == "Bound" {
        restore_field(&mut now, &before, "volumeAttributesClassName");
        if let Some(size) = now
            .get_mut("resources")
            .and_then(|resources| resources.pointer_mut("/requests/storage"))
        {
            *size = old["spec"]["resources"]["requests"]["storage"].clone();
        }
    }
    if text(&old["spec"]["volumeName"]).is_empty() {
        restore_field(&mut now, &before, "volumeName");
    }
    let class = storage_class_name(new);
    let old_class = storage_class_name(old);
    if old["spec"]["storageClassName"].is_null()
        && new["spec"]["storageClassName"].as_str() == class
    {
        restore_field(&mut now, &before, "storageClassName");
    }
    if now != before {
        let detail = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        errors.forbidden(&FieldPath::root("spec"), detail);
    } else if class != old_class
        && (old_class.is_some() || new["spec"]["storageClassName"].is_null())
    {
        let annotations = FieldPath::root("metadata.annotations");
        errors.invalid(
            &annotations.field(BETA_STORAGE_CLASS),
            class.unwrap_or_default(),
            "field is immutable",
        );
    }
    check_size_update(new, old, errors);
    if !old["status"]["currentVolumeAttributesClassName"].is_null()
        && is_set(&old["spec"]["volumeAttributesClassName"])
        && !is_set(&new["spec"]["volumeAttributesClassName"])
    {
        let value = if new["spec"]["volumeAttributesClassName"].is_null() {
            "nil"
        } else {
            "empty string"
        };
        let detail = format!(
            "update to {value} is forbidden when status.currentVolumeAttributesClassName is not nil"
        );
        errors.forbidden(&FieldPath::root("spec.volumeAttributesClassName"), detail);
    }
}

/// The request can only shrink to retry a failed expansion with a smaller size, which is still above the capacity.
fn check_size_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let size = |resources: &Value| resources["storage"].as_str()?.parse::<Quantity>().ok();
    let requested = |claim: &Value| size(&claim["spec"]["resources"]["requests"]);
    if requested(new) < requested(old) && requested(new) <= size(&old["status"]["capacity"]) {
        let field_path = FieldPath::root("spec.resources.requests.storage");
        errors.forbidden(&field_path, "field can not be less than status.capacity");
    }
}

fn validate_status(new: &Value, _: &Value, errors: &mut ErrorList) {
    const RESIZE_STATES: &[&str] = &[
        "ControllerResizeInProgress",
        "ControllerResizeInfeasible",
        "NodeResizeInProgress",
        "NodeResizeInfeasible",
        "NodeResizePending",
    ];
    let status = Field::new(&new["status"], &FieldPath::root("status"));
    for field in ["capacity", "allocatedResources"] {
        status
            .get(field)
            .entries()
            .for_each(|(_, amount)| amount.quantity_not_negative(errors));
    }
    for (_, state) in entries(&new["status"]["allocatedResourceStatuses"]) {
        errors.one_of(
            &status.field("allocatedResourceStatuses"),
            state,
            RESIZE_STATES,
        );
    }
}

/// Part of the quota resource names that limit one storage class.
const CLASS: &str = ".storageclass.storage.k8s.io/";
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
    let Some(requested) = amount(&object["spec"]["resources"]["requests"]["storage"]) else {
        return;
    };
    let allocated = amount(&object["status"]["allocatedResources"]["storage"]);
    let storage = allocated
        .filter(|allocated| *allocated > requested)
        .unwrap_or(requested)
        .rounded_up();
    usage.insert(STORAGE.to_owned(), storage);
    if let Some(class) = class {
        usage.insert(format!("{class}{CLASS}{STORAGE}"), storage);
    }
}

/// Returns the storage class of a claim. `Some("")` means that the claim must not get the default class.
pub fn storage_class_name(claim: &Value) -> Option<&str> {
    let annotation = claim["metadata"]["annotations"]
        .get(BETA_STORAGE_CLASS)
        .and_then(Value::as_str);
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
