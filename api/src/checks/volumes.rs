//! Checks the volumes of a pod.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    ErrorList, Field, annotations, containers, labels, volume_claims, volume_drivers as drivers,
    volume_files as files,
};
use crate::field_error::quote;
use crate::json::fields::entries;
use crate::names;

/// Volumes of a pod by name.
pub type Volumes<'v> = BTreeMap<&'v str, &'v Value>;

/// Name of a volume type, its required fields, and its other checks.
type VolumeType = (
    &'static str,
    &'static [&'static str],
    fn(Field<'_, '_>, &mut ErrorList),
);

/// All volume types. If a volume has several, the first one counts and the others are reported.
const TYPES: &[VolumeType] = &[
    ("emptyDir", &[], check_empty_dir),
    ("hostPath", &["path"], check_host_path),
    ("gitRepo", &["repository"], |source, errors| {
        source.get("directory").check(names::relative_path, errors)
    }),
    ("gcePersistentDisk", &["pdName"], drivers::check_partition),
    (
        "awsElasticBlockStore",
        &["volumeID"],
        drivers::check_partition,
    ),
    ("secret", &["secretName"], files::check_keys),
    ("nfs", &["server", "path"], drivers::check_nfs),
    ("iscsi", &["targetPortal"], drivers::check_iscsi),
    ("glusterfs", &["endpoints", "path"], |_, _| {}),
    ("flocker", &[], drivers::check_flocker),
    ("persistentVolumeClaim", &["claimName"], |_, _| {}),
    ("rbd", &["monitors", "image"], |_, _| {}),
    ("cinder", &["volumeID"], drivers::check_secret_ref),
    ("cephfs", &["monitors"], |_, _| {}),
    ("quobyte", &["volume"], drivers::check_quobyte),
    ("downwardAPI", &[], files::check_downward_api),
    ("fc", &[], drivers::check_fibre_channel),
    ("flexVolume", &["driver"], drivers::check_flex),
    ("configMap", &["name"], files::check_keys),
    ("azureFile", &["secretName", "shareName"], |_, _| {}),
    ("vsphereVolume", &["volumePath"], |_, _| {}),
    ("photonPersistentDisk", &["pdID"], |_, _| {}),
    ("portworxVolume", &["volumeID"], |_, _| {}),
    (
        "azureDisk",
        &["diskName", "diskURI"],
        drivers::check_azure_disk,
    ),
    ("storageos", &["volumeName"], drivers::check_storage_os),
    ("projected", &[], files::check_projected),
    ("scaleIO", &["gateway", "system", "volumeName"], |_, _| {}),
    ("csi", &[], drivers::check_csi),
    ("ephemeral", &["volumeClaimTemplate"], check_ephemeral),
    ("image", &["reference"], |source, errors| {
        source
            .get("pullPolicy")
            .require_one_of(&containers::PULL_POLICIES, errors)
    }),
];

/// Checks all volumes and returns them. `pod_name` is empty for a template.
pub fn check<'v>(volumes: Field<'v, '_>, pod_name: &str, errors: &mut ErrorList) -> Volumes<'v> {
    let mut by_name = Volumes::new();
    for volume in volumes.items() {
        check_source(volume, errors);
        let name = volume.get("name");
        name.check_required(names::dns1123_label, errors);
        if by_name.insert(name.text(), volume.value).is_some() {
            errors.duplicate(&name, name.text());
        }
    }
    if names::is_dns1123_subdomain(pod_name) {
        volumes
            .items()
            .for_each(|volume| check_claim_name(volume, pod_name, &by_name, errors));
    }
    by_name
}

fn check_source(volume: Field<'_, '_>, errors: &mut ErrorList) {
    let mut types = TYPES.iter().filter(|(name, ..)| volume.has(name));
    let Some((name, ..)) = types.next() else {
        return errors.required(&volume, "must specify a volume type");
    };
    let source = volume.get(name);
    check_type(name, source, errors);
    types.for_each(|(other, ..)| {
        errors.forbidden(
            &volume.field(other),
            "may not specify more than 1 volume type",
        )
    });
    if source.has("initiatorName")
        && volume.text_of("name").len() + source.text_of("targetPortal").len() >= 64
    {
        let detail = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";
        volume.get("name").invalid(detail, errors);
    }
}

/// Checks the source of a volume of the type `name`.
pub fn check_type(name: &str, source: Field<'_, '_>, errors: &mut ErrorList) {
    let Some((_, required, check)) = TYPES.iter().find(|(known, ..)| *known == name) else {
        return;
    };
    for field in *required {
        source.get(field).require(errors);
    }
    check(source, errors);
}

/// Checks `POD-VOLUME`, the name of the claim of an ephemeral volume: it must be valid, and no other volume can use it.
fn check_claim_name(
    volume: Field<'_, '_>,
    pod_name: &str,
    all: &Volumes<'_>,
    errors: &mut ErrorList,
) {
    let name = volume.get("name");
    if volume.has("ephemeral") && !name.text().is_empty() {
        let claim = format!("{pod_name}-{}", name.text());
        for reason in names::dns1123_subdomain(&claim) {
            name.invalid(format!("PVC name {}: {reason}", quote(&claim)), errors);
        }
    }
    let source = volume.get("persistentVolumeClaim");
    let owner = source
        .text_of("claimName")
        .strip_prefix(pod_name)
        .and_then(|rest| all.get(rest.strip_prefix('-')?));
    if owner.is_some_and(|owner| owner["ephemeral"].is_object()) {
        source.get("claimName").invalid(
            "must not reference a PVC that gets created for an ephemeral volume",
            errors,
        );
    }
}

fn check_empty_dir(source: Field<'_, '_>, errors: &mut ErrorList) {
    if source.text_of("sizeLimit").starts_with('-') {
        errors.forbidden(
            &source.field("sizeLimit"),
            "SizeLimit field must be a valid resource quantity",
        );
    }
    source.get("mode").in_range(
        0..=0o1777,
        "must be a number between 0 and 01777 (octal), both inclusive",
        errors,
    );
}

fn check_host_path(source: Field<'_, '_>, errors: &mut ErrorList) {
    source
        .get("path")
        .check(names::path_without_backsteps, errors);
    let types = [
        "",
        "BlockDevice",
        "CharDevice",
        "Directory",
        "DirectoryOrCreate",
        "File",
        "FileOrCreate",
        "Socket",
    ];
    source.get("type").one_of(&types, errors);
}

fn check_ephemeral(source: Field<'_, '_>, errors: &mut ErrorList) {
    let Some(template) = source.find("volumeClaimTemplate") else {
        return;
    };
    let metadata = template.get("metadata");
    for (name, value) in entries(metadata.value) {
        match name {
            "annotations" => annotations::check(value, &metadata.field(name), errors),
            "labels" => labels::check(value, &metadata.field(name), errors),
            _ => errors.forbidden(&metadata.field(name), "cannot be set"),
        }
    }
    volume_claims::check_spec(template.get("spec"), errors);
}
