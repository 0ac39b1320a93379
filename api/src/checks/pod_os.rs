//! Checks the fields of a pod that depend on its operating system.

use super::{ErrorList, Field};
use crate::names;

const MAX_CREDENTIAL_SPEC_BYTES: usize = 64 << 10;
/// Fields of the pod spec that only Linux has.
const LINUX_POD_FIELDS: [&str; 4] = ["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace"];
/// Fields of the pod's `securityContext` that only Linux has.
const LINUX_POD_SECURITY_FIELDS: [&str; 11] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
];
/// Fields of a container's `securityContext` that only Linux has.
const LINUX_CONTAINER_SECURITY_FIELDS: [&str; 10] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
];

/// Checks `os`, and that the pod has no fields of another operating system.
///
/// Other checks rely on this: the Pod Security Standards do not apply Linux rules to Windows pods.
pub fn check(spec: Field<'_, '_>, errors: &mut ErrorList) {
    check_host_process(spec, errors);
    let Some(os) = spec.find("os") else { return };
    let (fields, detail): ([&[&str]; 3], _) = match os.text_of("name") {
        "linux" => (
            [&[], &["windowsOptions"], &["windowsOptions"]],
            "windows options cannot be set for a linux pod",
        ),
        "windows" => (
            [
                &LINUX_POD_FIELDS,
                &LINUX_POD_SECURITY_FIELDS,
                &LINUX_CONTAINER_SECURITY_FIELDS,
            ],
            "cannot be set for a windows pod",
        ),
        "" => return errors.required(&os.field("name"), ""),
        _ => return os.get("name").at(&os).one_of(&["linux", "windows"], errors),
    };
    let [on_spec, on_pod, on_container] = fields;
    let mut forbid = |parent: Field<'_, '_>, names: &[&str]| {
        names
            .iter()
            .filter_map(|name| parent.find(name))
            .for_each(|field| errors.forbidden(&field, detail));
    };
    forbid(spec.get("securityContext"), on_pod);
    forbid(spec, on_spec);
    spec.each_container(|container| forbid(container.get("securityContext"), on_container));
}

/// Checks that either no container is a Windows host process, or all are and the pod uses the host's network.
fn check_host_process(spec: Field<'_, '_>, errors: &mut ErrorList) {
    let flag = |parent: Field<'_, '_>| {
        parent.value["securityContext"]["windowsOptions"]["hostProcess"].as_bool()
    };
    let mut any = false;
    let mut all = true;
    spec.each_container(|container| {
        if let Some((own, of_pod)) = flag(container)
            .zip(flag(spec))
            .filter(|(own, of_pod)| own != of_pod)
        {
            let detail = format!(
                "pod hostProcess value must be identical if both are specified, was {of_pod}"
            );
            errors.invalid(
                &container.field("securityContext.windowsOptions.hostProcess"),
                own,
                detail,
            );
        }
        let is_host_process = flag(container).or(flag(spec)) == Some(true);
        any |= is_host_process;
        all &= is_host_process;
    });
    if any && !all {
        errors.invalid(
            &spec,
            "",
            "If pod contains any hostProcess containers then all containers must be HostProcess containers",
        );
    }
    if any && spec.value["hostNetwork"] != true {
        errors.invalid(
            &spec.field("hostNetwork"),
            false,
            "hostNetwork must be true if pod contains any hostProcess containers",
        );
    }
}

/// Checks the `windowsOptions` of a security context.
pub fn check_windows_options(options: Field<'_, '_>, errors: &mut ErrorList) {
    options
        .get("gmsaCredentialSpecName")
        .check(names::dns1123_subdomain, errors);
    let credentials = options.get("gmsaCredentialSpec");
    if credentials.value == "" {
        credentials.invalid("gmsaCredentialSpec cannot be an empty string", errors);
    } else if credentials.text().len() > MAX_CREDENTIAL_SPEC_BYTES {
        credentials.invalid("gmsaCredentialSpec size must be under 64 KiB", errors);
    }
    options
        .get("runAsUserName")
        .check(windows_user_name, errors);
}

/// Validates `[DOMAIN\]USER`.
fn windows_user_name(name: &str) -> Vec<String> {
    let (domain, user) = name
        .split_once('\\')
        .map_or((None, name), |(domain, user)| (Some(domain), user));
    let malformed = [
        (name.is_empty(), "be an empty string"),
        (
            name.contains(|letter: char| letter.is_ascii_control()),
            "contain control characters",
        ),
        (user.contains('\\'), "contain more than one backslash"),
    ];
    if let Some((_, problem)) = malformed.iter().find(|(applies, _)| *applies) {
        return vec![format!("runAsUserName cannot {problem}")];
    }
    let has_any = |text: &str, letters: &str| text.contains(|letter| letters.contains(letter));
    let is_net_bios = |domain: &str| {
        (1..=15).contains(&domain.chars().count())
            && !domain.starts_with('.')
            && !has_any(domain, "/:*?\"<>|")
    };
    let is_dns = |domain: &str| {
        domain
            .to_ascii_lowercase()
            .split('.')
            .all(names::is_dns1123_label)
    };
    let problems = [
        (
            domain.is_some_and(|domain| domain.len() >= 256),
            "Domain length must be under 256 characters",
        ),
        (
            domain.is_some_and(|domain| !is_net_bios(domain) && !is_dns(domain)),
            "Domain doesn't match the NetBios nor the DNS format",
        ),
        (user.is_empty(), "User cannot be empty"),
        (
            user.len() > 104,
            "User length must not be longer than 104 characters",
        ),
        (
            !user.is_empty() && user.trim_matches(['.', ' ']).is_empty(),
            "User cannot contain only periods or spaces",
        ),
        (
            has_any(user, "\"/:;|=,+*?<>@[]"),
            r#"User cannot contain the following characters: "/\:;|=,+*?<>@[]"#,
        ),
    ];
    problems
        .iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, problem)| format!("runAsUserName's {problem}"))
        .collect()
}
