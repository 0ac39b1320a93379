//! Table of the Pod Security checks: the level of each one, and the Kubernetes versions that changed it.
//!
//! Rules and texts follow <https://kubernetes.io/docs/concepts/security/pod-security-standards/>.

use std::collections::BTreeSet;

use crate::json::fields::items;
use serde_json::Value;

use super::policy::SecurityLevel;
use super::{baseline, restricted};

/// A pod or a pod template.
pub(super) struct PodView<'a> {
    pub annotations: &'a Value,
    pub spec: &'a Value,
    /// Minor version of Kubernetes whose rules apply to the pod.
    pub minor: u32,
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

/// Returns the violations of a pod.
pub(super) fn violations(level: SecurityLevel, pod: &PodView<'_>) -> Vec<Violation> {
    if level == SecurityLevel::Privileged {
        return Vec::new();
    }

    let is_restricted = level == SecurityLevel::Restricted;
    let restricted_since = |minor: u32| is_restricted && pod.minor >= minor;
    let exempt_as_windows = pod.minor >= 25 && pod.spec["os"]["name"] == "windows";
    // In a pod with its own user namespace, root has no root privileges on the node, and may unmask `/proc`.
    let exempt_by_user_namespace = pod.minor >= 35 && pod.spec["hostUsers"] == false;

    // Each check, and whether it applies, in the order in which violations are reported. For restricted pods, stricter
    // checks replace some of the baseline.
    let checks: &[(CheckFn, bool)] = &[
        (baseline::app_armor, true),
        (baseline::capabilities, !restricted_since(22)),
        (baseline::host_namespaces, true),
        (baseline::networks, true),
        (baseline::host_path, !is_restricted),
        (baseline::host_ports, true),
        (baseline::probe_hosts, pod.minor >= 34),
        (baseline::privileged, true),
        (
            baseline::proc_mount,
            !restricted_since(35) && !exempt_by_user_namespace,
        ),
        (baseline::se_linux, true),
        (baseline::seccomp_annotations, pod.minor < 19),
        (baseline::seccomp, pod.minor >= 19 && !is_restricted),
        (baseline::sysctls, true),
        (baseline::host_process, true),
        (
            restricted::escalation,
            restricted_since(8) && !exempt_as_windows,
        ),
        (
            restricted::capabilities,
            restricted_since(22) && !exempt_as_windows,
        ),
        (baseline::proc_mount, restricted_since(35)),
        (restricted::volumes, is_restricted),
        (
            restricted::non_root,
            is_restricted && !exempt_by_user_namespace,
        ),
        (
            restricted::user,
            restricted_since(23) && !exempt_by_user_namespace,
        ),
        (
            restricted::seccomp,
            restricted_since(19) && !exempt_as_windows,
        ),
    ];
    checks
        .iter()
        .filter(|(_, applies)| *applies)
        .filter_map(|(check, _)| check(pod))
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

    /// Returns the names of the containers in which `find` finds forbidden values, and all of these values.
    pub fn find_in_containers<T: Ord>(
        &self,
        find: impl Fn(&'a Value) -> Vec<T>,
    ) -> (Vec<&'a str>, BTreeSet<T>) {
        let mut names = Vec::new();
        let mut values = BTreeSet::new();
        for container in self.containers() {
            let found = find(container);
            names.extend((!found.is_empty()).then(|| name(container)));
            values.extend(found);
        }
        (names, values)
    }

    pub fn security(&self) -> &'a Value {
        &self.spec["securityContext"]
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
    Some(Violation {
        reason,
        detail: detail.into(),
    })
}

/// Returns the violation of these containers, if there are any. In the detail, `text` follows their names.
pub(super) fn violated_by(
    containers: &[&str],
    reason: &'static str,
    text: &str,
) -> Option<Violation> {
    let detail = || format!("{} {text}", with_names("container", containers));
    (!containers.is_empty()).then(|| Violation {
        reason,
        detail: detail(),
    })
}

/// Returns `uses` and a noun, each in the form for its count: `uses hostPorts`, or `use hostPort`.
pub(super) fn uses(users: usize, noun: &str, count: usize) -> String {
    format!(
        "{} {noun}{}",
        pluralize("uses", "use", users),
        pluralize("", "s", count)
    )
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
    names
        .into_iter()
        .map(|name| format!("\"{name}\""))
        .collect::<Vec<_>>()
        .join(", ")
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
    let own = bad(pod.security())
        .map(|value| values.insert(value))
        .is_some();
    let containers = pod.containers_where(|container| {
        bad(&container["securityContext"])
            .map(|value| values.insert(value))
            .is_some()
    });
    (own, containers, values)
}
