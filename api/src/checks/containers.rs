//! Checks the containers of a pod.

use std::collections::BTreeSet;

use super::volumes::Volumes;
use super::{
    ErrorList, Field, environment, pod_security_context, probes, resources, volume_mounts,
};
use crate::json::fields::is_set;
use crate::names;

/// Values of `imagePullPolicy`.
pub const PULL_POLICIES: [&str; 3] = ["Always", "IfNotPresent", "Never"];
const MAX_RESTART_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
/// Fields that only containers have which run as long as their pod.
const HOOKS_AND_PROBES: [&str; 4] = [
    "lifecycle",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
];

/// The parts of a pod that its containers refer to.
pub struct PodContext<'a> {
    pub spec: Field<'a, 'a>,
    pub volumes: Volumes<'a>,
    /// Names of the resource claims.
    pub claims: &'a BTreeSet<&'a str>,
}

/// Checks all containers of a pod, including init and ephemeral containers.
pub fn check(pod: &PodContext<'_>, errors: &mut ErrorList) {
    let mut names = BTreeSet::new();
    let mut host_ports = BTreeSet::new();
    pod.spec.get("containers").require(errors);
    for container in pod.spec.get("containers").items() {
        check_common(pod, container, &mut names, errors);
        probes::check(container, pod.spec.value, errors);
        check_restart_policy(container, errors);
        check_host_ports(
            container,
            pod.spec.value["hostNetwork"] == true,
            &mut host_ports,
            errors,
        );
    }
    for container in pod.spec.get("initContainers").items() {
        check_common(pod, container, &mut names, errors);
        check_restart_policy(container, errors);
        // Init containers run one after the other, so they can use the same ports.
        check_host_ports(container, false, &mut BTreeSet::new(), errors);
        if crate::component::json::is_sidecar(container.value) {
            probes::check(container, pod.spec.value, errors)
        } else {
            check_init(container, errors)
        }
    }
    let targets = names.clone();
    for container in pod.spec.get("ephemeralContainers").items() {
        check_common(pod, container, &mut names, errors);
        check_ephemeral(container, &targets, errors);
    }
}

fn check_common<'v>(
    pod: &PodContext<'_>,
    container: Field<'v, '_>,
    used_names: &mut BTreeSet<&'v str>,
    errors: &mut ErrorList,
) {
    let name = container.get("name");
    name.check_required(names::dns1123_label, errors);
    container.get("image").require(errors);
    container
        .get("terminationMessagePolicy")
        .require_one_of(&["File", "FallbackToLogsOnError"], errors);
    check_ports(container.get("ports"), errors);
    environment::check(container, &pod.volumes, errors);
    volume_mounts::check(container, &pod.volumes, errors);
    container
        .get("imagePullPolicy")
        .require_one_of(&PULL_POLICIES, errors);
    resources::check_container(container.get("resources"), pod.claims, errors);
    check_resize_policy(
        container.get("resizePolicy"),
        pod.spec.text_of("restartPolicy"),
        errors,
    );
    pod_security_context::check_container(container.get("securityContext"), pod.spec.value, errors);
    name.unique(used_names, errors);
}

/// Checks an init container that is not a sidecar.
fn check_init(container: Field<'_, '_>, errors: &mut ErrorList) {
    for field in HOOKS_AND_PROBES
        .iter()
        .filter_map(|name| container.find(name))
    {
        errors.forbidden(
            &field,
            "may not be set for init containers without restartPolicy=Always",
        );
    }
    for policy in container.get("resizePolicy").items() {
        if policy.text_of("restartPolicy") == "RestartContainer" {
            policy.get("restartPolicy").invalid(
                "must not be set to 'RestartContainer' for non-sidecar initContainers",
                errors,
            );
        }
    }
}

fn check_ephemeral(container: Field<'_, '_>, targets: &BTreeSet<&str>, errors: &mut ErrorList) {
    const DETAIL: &str = "cannot be set for an Ephemeral Container";
    if let Some(target) = container
        .find("targetContainerName")
        .filter(|target| !targets.contains(target.text()))
    {
        target.not_found("", errors);
    }
    let forbidden = [
        "ports",
        "resources",
        "resizePolicy",
        "restartPolicy",
        "restartPolicyRules",
    ];
    for name in forbidden.into_iter().chain(HOOKS_AND_PROBES) {
        if container
            .find(name)
            .is_some_and(|field| name != "resources" || is_set(field.value))
        {
            errors.forbidden(&container.field(name), DETAIL);
        }
    }
    for mount in container.get("volumeMounts").items() {
        mount.get("subPath").forbid(DETAIL, errors);
        mount.get("subPathExpr").forbid(DETAIL, errors);
    }
}

fn check_ports(ports: Field<'_, '_>, errors: &mut ErrorList) {
    let mut used_names = BTreeSet::new();
    for port in ports.items() {
        if let Some(name) = port.find("name") {
            name.check(names::port_name, errors);
            name.unique(&mut used_names, errors);
        }
        match port.get("containerPort") {
            number if *number.value == 0 => errors.required(&number, ""),
            number => errors.port(&number, number.value),
        }
        if port.value["hostPort"] != 0 {
            errors.port(&port.field("hostPort"), &port.value["hostPort"]);
        }
        port.get("protocol")
            .require_one_of(&["SCTP", "TCP", "UDP"], errors);
    }
}

fn check_host_ports(
    container: Field<'_, '_>,
    host_network: bool,
    used: &mut BTreeSet<String>,
    errors: &mut ErrorList,
) {
    for port in container.get("ports").items() {
        let Some(host) = port.find("hostPort").filter(|host| *host.value != 0) else {
            continue;
        };
        let key = format!(
            "{}/{}/{}",
            port.text_of("protocol"),
            port.text_of("hostIP"),
            host.value
        );
        if let Some(key) = used.replace(key) {
            errors.duplicate(&host, key);
        }
        if host_network && port.value["containerPort"] != *host.value {
            host.invalid(
                "must match `containerPort` when `hostNetwork` is true",
                errors,
            );
        }
    }
}

fn check_resize_policy(policies: Field<'_, '_>, pod_restart_policy: &str, errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    for policy in policies.items() {
        policy
            .get("resourceName")
            .at(&policy)
            .unique(&mut seen, errors);
        policy
            .get("resourceName")
            .at(&policies)
            .require_one_of(&["cpu", "memory"], errors);
        let restart = policy.get("restartPolicy").at(&policies);
        restart.require_one_of(&["NotRequired", "RestartContainer"], errors);
        if pod_restart_policy == "Never" && restart.text() != "NotRequired" {
            restart.invalid(
                "must be 'NotRequired' when pod `restartPolicy` is 'Never'",
                errors,
            );
        }
    }
}

/// Checks the restart policy of a container, and its rules for single exit codes (KEP-5307).
fn check_restart_policy(container: Field<'_, '_>, errors: &mut ErrorList) {
    let policy = container.get("restartPolicy");
    let rules = container.get("restartPolicyRules");
    if policy.value.is_null() && is_set(rules.value) {
        errors.required(
            &policy,
            "must specify restartPolicy when restart rules are used",
        );
    }
    policy.one_of(&["Always", "Never", "OnFailure"], errors);
    rules.max_items(MAX_RESTART_RULES, errors);
    for rule in rules.items() {
        rule.get("action")
            .or_empty()
            .one_of(&["Restart", "RestartAllContainers"], errors);
        let Some(codes) = rule.find("exitCodes") else {
            errors.required(&rule.field("exitCodes"), "must be specified");
            continue;
        };
        codes
            .get("operator")
            .or_empty()
            .one_of(&["In", "NotIn"], errors);
        codes.get("values").max_items(MAX_EXIT_CODES, errors);
    }
}
