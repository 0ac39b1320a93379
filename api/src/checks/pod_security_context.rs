//! Checks the security contexts of pods and containers.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{ErrorList, Field, pod_os};
use crate::json::fields::items;
use crate::names;

/// Maximum length of the name of an AppArmor profile, which is the maximum length of a path.
const MAX_PROFILE_BYTES: usize = 4095;
/// Sysctls below `kernel` that belong to the IPC namespace.
const IPC_SYSCTLS: &[&str] = &[
    "msg",
    "msgmax",
    "msgmnb",
    "msgmni",
    "sem",
    "shm",
    "shm_rmid_forced",
    "shmall",
    "shmmax",
    "shmmni",
];

/// Checks the `securityContext` of a pod spec.
pub fn check_pod(spec: Field<'_, '_>, errors: &mut ErrorList) {
    let context = spec.get("securityContext");
    context.get("fsGroup").check_id(errors);
    check_common(context, errors);
    context
        .get("supplementalGroups")
        .items()
        .for_each(|group| group.check_id(errors));
    context
        .get("fsGroupChangePolicy")
        .one_of(&["Always", "OnRootMismatch"], errors);
    context
        .get("supplementalGroupsPolicy")
        .one_of(&["Merge", "Strict"], errors);
    context
        .get("seLinuxChangePolicy")
        .one_of(&["MountOption", "Recursive"], errors);
    let mut seen = BTreeSet::new();
    for sysctl in context.get("sysctls").items() {
        let name = sysctl.get("name");
        name.check_required(names::sysctl_name, errors);
        name.unique(&mut seen, errors);
        let host_namespace = match name.text().split(['.', '/']).collect::<Vec<_>>()[..] {
            ["net", _, ..] => "hostNetwork",
            ["fs", "mqueue", _, ..] => "hostIPC",
            ["kernel", name] if IPC_SYSCTLS.contains(&name) => "hostIPC",
            _ => continue,
        };
        if spec.value[host_namespace] == true {
            name.invalid(
                format!("may not be specified when '{host_namespace}' is true"),
                errors,
            );
        }
    }
}

/// Checks the `securityContext` of a container in the pod with this spec.
pub fn check_container(context: Field<'_, '_>, spec: &Value, errors: &mut ErrorList) {
    check_common(context, errors);
    let proc_mount = context.get("procMount");
    proc_mount.one_of(&["Default", "Unmasked"], errors);
    // An unmasked `/proc` is safe only in a user namespace.
    if proc_mount.text() == "Unmasked" && spec["hostUsers"] != false {
        proc_mount.invalid("`hostUsers` must be false to use `Unmasked`", errors);
    }
    if context.value["allowPrivilegeEscalation"] == false {
        if context.value["privileged"] == true {
            context.invalid(
                "cannot set `allowPrivilegeEscalation` to false and `privileged` to true",
                errors,
            );
        }
        if items(&context.value["capabilities"]["add"])
            .iter()
            .any(|name| name == "CAP_SYS_ADMIN")
        {
            context.invalid(
                "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN",
                errors,
            );
        }
    }
}

fn check_common(context: Field<'_, '_>, errors: &mut ErrorList) {
    context.get("runAsUser").check_id(errors);
    context.get("runAsGroup").check_id(errors);
    if let Some(profile) = context.find("seccompProfile") {
        check_profile_type(profile, "seccompProfile", errors);
        let file = profile.get("localhostProfile");
        match (profile.text_of("type"), file.value.as_str()) {
            ("Localhost", None) => {
                errors.required(&file, "must be set when seccomp type is Localhost")
            }
            ("Localhost", Some(_)) => file.check(names::relative_path, errors),
            (_, Some(_)) => profile
                .at(&file)
                .invalid("can only be set when seccomp type is Localhost", errors),
            (_, None) => {}
        }
    }
    pod_os::check_windows_options(context.get("windowsOptions"), errors);
    if let Some(profile) = context.find("appArmorProfile") {
        check_app_armor(profile, errors);
    }
}

fn check_profile_type(profile: Field<'_, '_>, name: &str, errors: &mut ErrorList) {
    match profile.get("type") {
        kind if kind.text().is_empty() => {
            errors.required(&kind, &format!("type is required when {name} is set"))
        }
        kind => kind.one_of(&["Localhost", "RuntimeDefault", "Unconfined"], errors),
    }
}

/// Checks an `appArmorProfile`.
pub fn check_app_armor(profile: Field<'_, '_>, errors: &mut ErrorList) {
    check_profile_type(profile, "appArmorProfile", errors);
    let name = profile.get("localhostProfile");
    match (profile.text_of("type"), name.value.as_str()) {
        ("Localhost", None | Some("")) => {
            errors.required(&name, "must be set when AppArmor type is Localhost")
        }
        ("Localhost", Some(text)) if text.trim() != text => {
            name.invalid("must not be padded with whitespace", errors)
        }
        ("Localhost", _) => name.max_bytes(MAX_PROFILE_BYTES, errors),
        ("RuntimeDefault" | "Unconfined", Some(_)) => {
            name.invalid("can only be set when AppArmor type is Localhost", errors)
        }
        _ => {}
    }
}
