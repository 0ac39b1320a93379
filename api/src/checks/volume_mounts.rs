//! Checks the volume mounts and block devices of a container.

use std::collections::BTreeSet;

use super::volumes::Volumes;
use super::{ErrorList, Field};
use crate::names;

/// Checks `volumeMounts` and `volumeDevices`.
pub fn check(container: Field<'_, '_>, volumes: &Volumes<'_>, errors: &mut ErrorList) {
    let mounts = container.get("volumeMounts");
    let as_mount = ("volumeMounts", "mountPath");
    let as_device = ("volumeDevices", "devicePath");
    check_names_and_paths(container, as_mount, as_device, volumes, errors);
    for mount in mounts.items() {
        if mount.has("subPath") && mount.has("subPathExpr") {
            mount
                .get("subPathExpr")
                .invalid("subPathExpr and subPath are mutually exclusive", errors);
        }
        check_options(
            mount.at(&mounts),
            container.value["securityContext"]["privileged"] == true,
            errors,
        );
        mount
            .get("bindMountOptions")
            .items()
            .for_each(|option| option.one_of(&["nodev", "noexec", "nosuid"], errors));
    }
    check_names_and_paths(container, as_device, as_mount, volumes, errors);
    let mut seen = BTreeSet::new();
    for device in container.get("volumeDevices").items() {
        let name = device.get("name");
        let path = device.get("devicePath");
        if !seen.insert(name.text()) {
            name.invalid("must be unique", errors);
        }
        if volumes.get(name.text()).is_some_and(|volume| {
            volume["persistentVolumeClaim"].is_null() && volume["ephemeral"].is_null()
        }) {
            name.invalid(
                "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode",
                errors,
            );
        }
        if !names::path_without_backsteps(path.text()).is_empty() {
            path.invalid("can not contain backsteps ('..')", errors);
        }
    }
}

/// Checks mounts against devices, or devices against mounts. Both are given by the names of their list and path field.
fn check_names_and_paths(
    container: Field<'_, '_>,
    (list, path_field): (&str, &str),
    (other_list, other_path_field): (&str, &str),
    volumes: &Volumes<'_>,
    errors: &mut ErrorList,
) {
    let (other_names, other_paths): (BTreeSet<_>, BTreeSet<_>) = container
        .get(other_list)
        .items()
        .map(|other| (other.text_of("name"), other.text_of(other_path_field)))
        .unzip();
    let mut paths = BTreeSet::new();
    for item in container.get(list).items() {
        let name = item.get("name");
        let path = item.get(path_field);
        name.require(errors);
        if !volumes.contains_key(name.text()) {
            name.not_found("", errors);
        }
        path.require(errors);
        if !paths.insert(path.text()) {
            path.invalid("must be unique", errors);
        }
        if other_names.contains(name.text()) {
            name.invalid(format!("must not already exist in {other_list}"), errors);
        }
        if other_paths.contains(path.text()) {
            path.invalid(
                format!("must not already exist as a path in {other_list}"),
                errors,
            );
        }
    }
}

fn check_options(mount: Field<'_, '_>, is_privileged: bool, errors: &mut ErrorList) {
    mount.get("subPath").check(names::relative_path, errors);
    mount.get("subPathExpr").check(names::relative_path, errors);
    let propagation = mount.get("mountPropagation");
    let recursive = mount.get("recursiveReadOnly");
    propagation.one_of(&["Bidirectional", "HostToContainer", "None"], errors);
    if propagation.text() == "Bidirectional" && !is_privileged {
        errors.forbidden(
            &propagation,
            "Bidirectional mount propagation is available only to privileged containers",
        );
    }
    recursive.one_of(&["Disabled", "Enabled", "IfPossible"], errors);
    if matches!(recursive.text(), "Enabled" | "IfPossible") {
        if mount.value["readOnly"] != true {
            errors.forbidden(&recursive, "may only be specified when readOnly is true");
        }
        if propagation
            .value
            .as_str()
            .is_some_and(|mode| mode != "None")
        {
            errors.forbidden(
                &recursive,
                "may only be specified when mountPropagation is None or not specified",
            );
        }
    }
}
