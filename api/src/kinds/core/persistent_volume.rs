//! PersistentVolume: storage that a claim can use.

use super::volumes::{class, modes, phase};
use crate::kind::prelude::*;
use crate::validation::volume_claims::{check_modes, check_positive};

pub const KIND: Kind = Kind {
    names: Names {
        group: "",
        version: "v1",
        kind: "PersistentVolume",
        plural: "persistentvolumes",
        short: &["pv"],
        categories: &[],
    },
    subresources: &[STATUS],
    no_controller: true,
    set_defaults,
    prepare_for_create,
    validate,
    validate_update,
    generation: Generation::Absent,
    columns: COLUMNS,
    returns_deleted: true,
    ..Kind::CLUSTER
};

fn prepare_for_create(volume: &mut JsonObject, context: &CreateContext<'_>) {
    let status = json!({"phase": "Pending", "lastPhaseTransitionTime": context.time});
    volume.insert("status".to_owned(), status);
}

const COLUMNS: Columns = Columns {
    definitions: &[
        NAME,
        Column::text("Capacity"),
        Column::text("Access Modes"),
        Column::text("Reclaim Policy"),
        Column::text("Status"),
        Column::text("Claim"),
        Column::text("StorageClass"),
        Column::text("VolumeAttributesClass"),
        Column::text("Reason"),
        AGE,
        Column::wide("VolumeMode"),
    ],
    cells,
};

/// Volume types: fields of a PersistentVolume's spec, of which exactly one is set.
const VOLUME_SOURCES: &[&str] = &[
    "awsElasticBlockStore",
    "azureDisk",
    "azureFile",
    "cephfs",
    "cinder",
    "csi",
    "fc",
    "flexVolume",
    "flocker",
    "gcePersistentDisk",
    "glusterfs",
    "hostPath",
    "iscsi",
    "local",
    "nfs",
    "photonPersistentDisk",
    "portworxVolume",
    "quobyte",
    "rbd",
    "scaleIO",
    "storageos",
    "vsphereVolume",
];

fn set_defaults(map: &mut JsonObject) {
    if let Some(spec) = child(map, "spec") {
        set_default(spec, "persistentVolumeReclaimPolicy", "Retain");
        set_default(spec, "volumeMode", "Filesystem");
        if let Some(source) = existing_child(spec, "hostPath") {
            set_default(source, "type", "");
        }
        for source in ["iscsi", "rbd"] {
            if let Some(source) = existing_child(spec, source) {
                match source.contains_key("iqn") {
                    true => set_default(source, "iscsiInterface", "default"),
                    false => {
                        set_default(source, "pool", "rbd");
                        set_default(source, "user", "admin");
                        set_default(source, "keyring", "/etc/ceph/keyring");
                    }
                }
            }
        }
        if let Some(disk) = existing_child(spec, "azureDisk") {
            set_default(disk, "cachingMode", "ReadWrite");
            set_default(disk, "kind", "Shared");
            set_default(disk, "fsType", "ext4");
            set_default(disk, "readOnly", false);
        }
        if let Some(source) = existing_child(spec, "scaleIO") {
            set_default(source, "storageMode", "ThinProvisioned");
            set_default(source, "fsType", "xfs");
        }
    }
    if let Some(status) = child(map, "status") {
        set_default(status, "phase", "Pending");
    }
}

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &object["spec"];
    let claim = match &spec["claimRef"] {
        Value::Null => String::new(),
        claim => format!("{}/{}", cell::str(&claim["namespace"]), cell::str(&claim["name"])),
    };
    vec![
        cell::name(object),
        cell::str(&spec["capacity"]["storage"]).into(),
        modes(&spec["accessModes"]),
        cell::str(&spec["persistentVolumeReclaimPolicy"]).into(),
        phase(object),
        claim.into(),
        class(object).into(),
        cell::or_unset(cell::str(&spec["volumeAttributesClassName"])),
        cell::str(&object["status"]["reason"]).into(),
        cell::age(object, now),
        cell::or_unset(cell::str(&spec["volumeMode"])),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    check_modes(spec, &root, "", errors);
    let (capacity, field_path) = (&spec["capacity"], root.field("capacity"));
    if !is_set(capacity) {
        errors.required(&field_path, "");
    } else if capacity["storage"].is_null() || capacity.as_object().is_some_and(|map| map.len() > 1) {
        errors.add(FieldError::not_supported(field_path.to_string(), capacity.clone(), &["storage"]));
    }
    check_positive(&capacity["storage"], &field_path.entry("storage"), errors);
    errors.optional_one_of(
        &root.field("persistentVolumeReclaimPolicy"),
        &spec["persistentVolumeReclaimPolicy"],
        &["Delete", "Recycle", "Retain"],
    );
    let mut sources = VOLUME_SOURCES.iter().filter(|source| !spec[**source].is_null());
    if sources.next().is_none() {
        errors.required(&root, "must specify a volume type");
    }
    for source in sources {
        errors.forbidden(&root.field(source), "may not specify more than 1 volume type");
    }
    if spec["local"].is_object() {
        if text(&spec["local"]["path"]).is_empty() {
            errors.required(&root.field("local").field("path"), "");
        }
        if !is_set(&spec["nodeAffinity"]) {
            errors.required(&root.field("nodeAffinity"), "Local volume requires node affinity");
        }
    }
    let host = text(&spec["hostPath"]["path"]);
    if spec["hostPath"].is_object() {
        let field_path = root.field("hostPath");
        if host.is_empty() {
            errors.required(&field_path.field("path"), "");
        }
        if host.split('/').any(|part| part == "..") {
            errors.invalid(&field_path.field("path"), host, "must not contain '..'");
        }
        if host == "/" && spec["persistentVolumeReclaimPolicy"] == "Recycle" {
            let detail = "may not be 'recycle' for a hostPath mount of '/'";
            errors.forbidden(&root.field("persistentVolumeReclaimPolicy"), detail);
        }
    }
    if spec["nfs"].is_object() {
        for field in ["server", "path"] {
            if text(&spec["nfs"][field]).is_empty() {
                errors.required(&root.field("nfs").field(field), "");
            }
        }
    }
    if spec["csi"].is_object() {
        for field in ["driver", "volumeHandle"] {
            if text(&spec["csi"][field]).is_empty() {
                errors.required(&root.field("csi").field(field), "");
            }
        }
    }
}

/// Checks the immutable fields of a PersistentVolume.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let (now, before) = (&new["spec"], &old["spec"]);
    if VOLUME_SOURCES.iter().any(|source| now[*source] != before[*source]) {
        let field_path = FieldPath::root("spec.persistentvolumesource");
        errors.forbidden(&field_path, "spec.persistentvolumesource is immutable after creation");
    }
    if now["volumeMode"] != before["volumeMode"] {
        let field_path = FieldPath::root("spec.volumeMode");
        errors.invalid(&field_path, now["volumeMode"].clone(), "field is immutable");
    }
}
