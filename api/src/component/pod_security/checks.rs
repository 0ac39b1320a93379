//! Table of the Pod Security checks: the level of each one, and the Kubernetes versions that changed it.
//!
//! Rules and texts follow <https://kubernetes.io/docs/concepts/security/pod-security-standards/>.

use std::collections::BTreeSet;

use crate::json::fields::items;
use serde_json::Value;

use super::policy::{LevelVersion, SecurityLevel, SecurityVersion};
use super::{baseline, restricted};

/// A pod or a pod template.
pub(super) struct PodView<'a> {
    pub annotations: &'a Value,
    pub spec: &'a Value,
}

/// Violation of a Pod Security level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Short reason, such as `privileged`.
    pub reason: &'static str,
    /// Location of the violation, and the required value.
    pub detail: String,
}

/// Checks a pod.
type CheckFn = fn(&PodView<'_>) -> Option<Violation>;

/// A check and its revisions. Each revision applies from a minor version of Kubernetes on.
struct PodCheck {
    level: SecurityLevel,
    revisions: &'static [(u32, CheckFn)],
    /// Minor version from which a stricter check replaces this one for restricted pods.
    replaced_since: Option<u32>,
}

const fn baseline(revisions: &'static [(u32, CheckFn)]) -> PodCheck {
    PodCheck { level: SecurityLevel::Baseline, revisions, replaced_since: None }
}

const fn replaced(since: u32, revisions: &'static [(u32, CheckFn)]) -> PodCheck {
    PodCheck { level: SecurityLevel::Baseline, revisions, replaced_since: Some(since) }
}

const fn restricted(revisions: &'static [(u32, CheckFn)]) -> PodCheck {
    PodCheck { level: SecurityLevel::Restricted, revisions, replaced_since: None }
}

/// All checks, in the order in which violations are reported.
const CHECKS: &[PodCheck] = &[
    baseline(&[(0, baseline::app_armor)]),
    replaced(22, &[(0, baseline::capabilities)]),
    baseline(&[(0, baseline::host_namespaces)]),
    replaced(0, &[(0, baseline::host_path)]),
    baseline(&[(0, baseline::host_ports)]),
    baseline(&[(34, baseline::probe_hosts)]),
    baseline(&[(0, baseline::privileged)]),
    replaced(35, &[(0, baseline::proc_mount), (35, baseline::proc_mount_1_35)]),
    baseline(&[(0, baseline::se_linux), (31, baseline::se_linux_1_31)]),
    replaced(19, &[(0, baseline::seccomp_annotations), (19, baseline::seccomp)]),
    baseline(&[
        (0, |pod| baseline::sysctls(pod, 0)),
        (27, |pod| baseline::sysctls(pod, 27)),
        (29, |pod| baseline::sysctls(pod, 29)),
        (32, |pod| baseline::sysctls(pod, 32)),
    ]),
    baseline(&[(0, baseline::host_process)]),
    restricted(&[(8, restricted::escalation), (25, restricted::escalation_1_25)]),
    restricted(&[(22, restricted::capabilities), (25, restricted::capabilities_1_25)]),
    restricted(&[(35, baseline::proc_mount)]),
    restricted(&[(0, restricted::volumes)]),
    restricted(&[(0, restricted::non_root), (35, restricted::non_root_1_35)]),
    restricted(&[(23, restricted::user), (35, restricted::user_1_35)]),
    restricted(&[(19, restricted::seccomp), (25, restricted::seccomp_1_25)]),
];

/// Returns the violations of a pod.
pub(super) fn violations(standard: LevelVersion, pod: &PodView<'_>) -> Vec<Violation> {
    let minor = match standard.version {
        SecurityVersion::Latest => u32::MAX,
        SecurityVersion::Minor(minor) => minor,
    };
    CHECKS
        .iter()
        .filter(|check| check.level <= standard.level)
        .filter(|check| {
            standard.level != SecurityLevel::Restricted
                || check.replaced_since.is_none_or(|since| minor < since)
        })
        .filter_map(|check| check.revisions.iter().rev().find(|(since, _)| *since <= minor))
        .filter_map(|(_, check)| check(pod))
        .collect()
}

// === impl PodView ===

impl<'a> PodView<'a> {
    /// Iterates over all containers: init, regular, then ephemeral ones.
    pub fn containers(&self) -> impl Iterator<Item = &'a Value> {
        let lists = ["initContainers", "containers", "ephemeralContainers"];
        let spec = self.spec;
        lists.into_iter().flat_map(move |list| items(&spec[list]))
    }

    /// Returns the names of the containers for which `is_bad` returns true.
    pub fn containers_where(&self, is_bad: impl FnMut(&&'a Value) -> bool) -> Vec<&'a str> {
        self.containers().filter(is_bad).map(name).collect()
    }

    pub fn security(&self) -> &'a Value {
        &self.spec["securityContext"]
    }

    /// Whether the pod has its own user namespace (`hostUsers: false`).
    pub fn has_user_namespace(&self) -> bool {
        self.spec["hostUsers"] == false
    }

    pub fn is_windows(&self) -> bool {
        self.spec["os"]["name"] == "windows"
    }

    /// Lists the pod and the containers that set a forbidden value; `None` if there are none.
    pub fn offenders(&self, pod: bool, containers: &[&str]) -> Option<String> {
        let mut setters: Vec<String> = pod.then(|| "pod".to_owned()).into_iter().collect();
        if !containers.is_empty() {
            setters.push(with_names("container", containers));
        }
        (!setters.is_empty()).then(|| setters.join(" and "))
    }
}

/// Returns the name of a container or volume.
pub(super) fn name(object: &Value) -> &str {
    object["name"].as_str().unwrap_or_default()
}

pub(super) fn violation(reason: &'static str, detail: impl Into<String>) -> Option<Violation> {
    Some(Violation { reason, detail: detail.into() })
}

/// Returns the violation of these containers, if there are any. In the detail, `text` follows their names.
pub(super) fn violated_by(containers: &[&str], reason: &'static str, text: &str) -> Option<Violation> {
    let detail = || format!("{} {text}", with_names("container", containers));
    (!containers.is_empty()).then(|| Violation { reason, detail: detail() })
}

/// Returns `uses` and a noun, each in the form for its count: `uses hostPorts`, or `use hostPort`.
pub(super) fn uses(users: usize, noun: &str, count: usize) -> String {
    format!("{} {noun}{}", pluralize("uses", "use", users), pluralize("", "s", count))
}

/// Returns a noun with quoted names: `container "a"`, or `containers "a", "b"`.
pub(super) fn with_names(noun: &str, names: &[&str]) -> String {
    let plural = if names.len() == 1 { "" } else { "s" };
    format!("{noun}{plural} {}", quoted(names.iter().copied()))
}

/// Returns the singular or the plural form.
pub(super) fn pluralize<'w>(one: &'w str, several: &'w str, count: usize) -> &'w str {
    if count == 1 { one } else { several }
}

/// Joins quoted names with commas.
pub(super) fn quoted<'n>(names: impl IntoIterator<Item = &'n str>) -> String {
    names.into_iter().map(|name| format!("\"{name}\"")).collect::<Vec<_>>().join(", ")
}

/// Iterates over the strings of a list.
pub(super) fn strings(value: &Value) -> impl Iterator<Item = &str> {
    items(value).iter().filter_map(Value::as_str)
}

/// Looks for forbidden values in the security contexts of the pod and its containers. Returns whether the pod has
/// one, the names of the containers that have one, and the values.
pub(super) fn bad_values<'a>(
    pod: &PodView<'a>,
    mut bad: impl FnMut(&'a Value) -> Option<&'a str>,
) -> (bool, Vec<&'a str>, BTreeSet<&'a str>) {
    let mut values = BTreeSet::new();
    let own = bad(pod.security()).map(|value| values.insert(value)).is_some();
    let containers = pod.containers_where(|container| {
        bad(&container["securityContext"]).map(|value| values.insert(value)).is_some()
    });
    (own, containers, values)
}
