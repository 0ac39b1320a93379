//! PersistentVolume: storage that a claim can use.

use super::volumes::{class, modes, phase};
use crate::checks::volume_claims::{check_modes, check_positive};
use crate::checks::{volume_drivers, volumes};
use crate::component::storage::BETA_TOPOLOGY_LABELS;
use crate::component::storage::LOCAL_DRIVER;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["pv"],
        ..Names::new("", "PersistentVolume", "persistentvolumes")
    },
    subresources: &[Subresource {
        prepare_for_update: set_phase_transition_time,
        ..STATUS
    }],
    set_defaults,
    prepare_for_create,
    validate,
    validate_update,
    generation: Generation::Absent,
    columns,
    returns_deleted: true,
    ..Kind::CLUSTER
};

fn prepare_for_create(volume: &mut JsonObject, context: &CreateContext<'_>) {
    let status = json!({"phase": "Pending", "lastPhaseTransitionTime": context.time});
    volume.insert("status".to_owned(), status);
}

/// Sets `lastPhaseTransitionTime`, unless the client has set it.
fn set_phase_transition_time(new: &mut Value, old: &Value, time: &str) {
    const FIELD: &str = "lastPhaseTransitionTime";
    let Some(status) = new.get_mut("status").filter(|status| status.is_object()) else {
        return;
    };
    let before = &old["status"];
    if !status[FIELD].is_null() && status[FIELD] != before[FIELD] {
        return;
    }
    if status["phase"] != before["phase"] {
        status[FIELD] = time.into();
    } else if !before[FIELD].is_null() {
        status[FIELD] = before[FIELD].clone();
    }
}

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
                if source.contains_key("iqn") {
                    set_default(source, "iscsiInterface", "default")
                } else {
                    set_default(source, "pool", "rbd");
                    set_default(source, "user", "admin");
                    set_default(source, "keyring", "/etc/ceph/keyring");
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

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let claim = match &spec["claimRef"] {
        Value::Null => String::new(),
        claim => format!("{}/{}", text(&claim["namespace"]), text(&claim["name"])),
    };
    vec![
        Column::name(object),
        Column::text("Capacity", text(&spec["capacity"]["storage"]).into()),
        Column::text("Access Modes", modes(&spec["accessModes"])),
        Column::text(
            "Reclaim Policy",
            text(&spec["persistentVolumeReclaimPolicy"]).into(),
        ),
        Column::text("Status", phase(object)),
        Column::text("Claim", claim.into()),
        Column::text("StorageClass", class(object).into()),
        Column::text(
            "VolumeAttributesClass",
            cell::or_unset(text(&spec["volumeAttributesClassName"])),
        ),
        Column::text("Reason", text(&object["status"]["reason"]).into()),
        Column::age(object, now),
        Column::wide("VolumeMode", cell::or_unset(text(&spec["volumeMode"]))),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    check_modes(spec, "", errors);
    let capacity = spec.get("capacity");
    if capacity.require(errors) && (!capacity.has("storage") || capacity.entries().count() > 1) {
        errors.add(FieldError::not_supported(
            capacity.to_string(),
            capacity.value.clone(),
            &["storage"],
        ));
    }
    check_positive(
        capacity.get("storage").at(&capacity.entry("storage")),
        errors,
    );
    spec.get("persistentVolumeReclaimPolicy")
        .empty_or_one_of(&["Delete", "Recycle", "Retain"], errors);
    check_source(spec, errors);
    if let Some(affinity) = spec.find("nodeAffinity") {
        match affinity.find("required") {
            Some(required) => scheduling::check_node_selector(required, errors),
            None => errors.required(
                &affinity.field("required"),
                "must specify required node constraints",
            ),
        }
    } else if spec.has("local") {
        errors.required(
            &spec.field("nodeAffinity"),
            "Local volume requires node affinity",
        );
    }
    if spec.value["hostPath"]["path"] == "/"
        && spec.text_of("persistentVolumeReclaimPolicy") == "Recycle"
    {
        let detail = "may not be 'recycle' for a hostPath mount of '/'";
        errors.forbidden(&spec.field("persistentVolumeReclaimPolicy"), detail);
    }
}

fn check_source(spec: Field<'_, '_>, errors: &mut ErrorList) {
    let mut types = VOLUME_SOURCES.iter().filter(|name| spec.has(name));
    match types.next().copied() {
        None => errors.required(&spec, "must specify a volume type"),
        Some("csi") => check_csi(spec.get("csi"), errors),
        Some("local") => spec
            .get("local")
            .get("path")
            .check_required(names::path_without_backsteps, errors),
        Some(name) => volumes::check_type(name, spec.get(name), errors),
    }
    types.for_each(|other| {
        errors.forbidden(
            &spec.field(other),
            "may not specify more than 1 volume type",
        )
    });
}

fn check_csi(source: Field<'_, '_>, errors: &mut ErrorList) {
    const SECRETS: [&str; 4] = [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ];
    volume_drivers::check_csi_driver_name(source.get("driver"), errors);
    source.get("volumeHandle").require(errors);
    for secret in SECRETS.iter().filter_map(|name| source.find(name)) {
        secret
            .get("name")
            .check_required(names::dns1123_subdomain, errors);
        secret
            .get("namespace")
            .check_required(names::dns1123_label, errors);
    }
}

/// Checks the immutable fields of a PersistentVolume.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let mut now = new["spec"].clone();
    let before = &old["spec"];
    // A volume can get a Secret for expansion later.
    if let Some(Value::Object(csi)) = now.get_mut("csi")
        && before["csi"]["controllerExpandSecretRef"].is_null()
    {
        csi.remove("controllerExpandSecretRef");
    }
    // Unlike in Kubernetes, a volume of the built-in provisioner can move to another node in one write.
    if now["csi"]["driver"] == LOCAL_DRIVER && now["nodeAffinity"].is_object() {
        now["nodeAffinity"] = before["nodeAffinity"].clone();
        if let Some(attributes) = now["csi"].get_mut("volumeAttributes") {
            *attributes = before["csi"]["volumeAttributes"].clone();
        }
    }
    if VOLUME_SOURCES
        .iter()
        .any(|source| now[*source] != before[*source])
    {
        let field_path = FieldPath::root("spec.persistentvolumesource");
        errors.forbidden(
            &field_path,
            "spec.persistentvolumesource is immutable after creation",
        );
    }
    check_same(new, old, &["spec", "volumeMode"], errors);
    let affinity = &now["nodeAffinity"];
    if !before["nodeAffinity"].is_null()
        && with_stable_labels(affinity) != with_stable_labels(&before["nodeAffinity"])
    {
        let detail = "field is immutable, except for updating from beta label to GA";
        errors.invalid(&FieldPath::root("nodeAffinity"), affinity.clone(), detail);
    }
    if !before["volumeAttributesClassName"].is_null() && now["volumeAttributesClassName"].is_null()
    {
        let field_path = FieldPath::root("spec.volumeAttributesClassName");
        errors.forbidden(&field_path, "update from non-nil value to nil is forbidden");
    }
}

/// Returns the JSON of a node affinity in which deprecated topology labels are replaced.
fn with_stable_labels(affinity: &Value) -> String {
    BETA_TOPOLOGY_LABELS
        .iter()
        .fold(affinity.to_string(), |json, (beta, stable)| {
            json.replace(beta, stable)
        })
}
