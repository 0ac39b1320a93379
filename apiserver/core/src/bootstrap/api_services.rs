//! APIServices for the built-in and custom resources that this server serves itself. The resource
//! metrics get no APIService, because metrics-server and prometheus-adapter install their own.
//!
//! Like kube-aggregator, the server marks the APIServices that it manages with a label. It does not
//! change others.

use api::registry::{ApiGroup, ResourceRegistry};
use serde_json::{Value, json};

use crate::cluster_state::aggregated_apis::{CRD_GROUP_PRIORITY, CRD_VERSION_PRIORITY};

/// Label of APIServices that the server manages: `onstart` if they always exist, `true` if they
/// depend on CRDs.
pub(super) const LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";
/// Label value of APIServices that are created and deleted with the versions of CRDs.
pub(super) const DYNAMIC: &str = "true";

/// Group of the APIService kind. It has no APIService itself.
const API_SERVICE_GROUP: &str = "apiregistration.k8s.io";

/// Priorities of the groups. Clients such as `kubectl api-resources` list groups with a higher
/// priority first.
const PRIORITIES: &[(&str, u32)] = &[
    ("", 18000),
    ("apps", 17800),
    ("events.k8s.io", 17750),
    ("authentication.k8s.io", 17700),
    ("authorization.k8s.io", 17600),
    ("autoscaling", 17500),
    ("batch", 17400),
    ("certificates.k8s.io", 17300),
    ("networking.k8s.io", 17200),
    ("policy", 17100),
    ("rbac.authorization.k8s.io", 17000),
    ("storage.k8s.io", 16800),
    ("admissionregistration.k8s.io", 16700),
    ("apiextensions.k8s.io", 16700),
    ("scheduling.k8s.io", 16600),
    ("coordination.k8s.io", 16500),
    ("node.k8s.io", 16300),
    ("discovery.k8s.io", 16200),
    ("flowcontrol.apiserver.k8s.io", 16100),
    ("resource.k8s.io", 15900),
    ("storagemigration.k8s.io", 15800),
];

/// Returns the APIServices of these groups.
pub(super) fn desired(groups: &[ApiGroup]) -> Vec<Value> {
    let mut services = Vec::new();
    for group in groups
        .iter()
        .filter(|group| group.name != API_SERVICE_GROUP)
    {
        for version in &group.versions {
            services.push(api_service(&group.name, version));
        }
    }
    services
}

fn api_service(group: &str, version: &str) -> Value {
    let builtin = ResourceRegistry::builtin()
        .groups()
        .iter()
        .find(|known| known.name == group);
    let is_builtin =
        builtin.is_some_and(|known| known.versions.iter().any(|known| known == version));

    let group_priority = PRIORITIES.iter().find(|(known, _)| *known == group);
    let (group_priority, version_priority) = match group_priority {
        Some((_, priority)) if is_builtin => (*priority, version_priority(group, version)),
        _ => (CRD_GROUP_PRIORITY, CRD_VERSION_PRIORITY),
    };

    let label = if is_builtin { "onstart" } else { DYNAMIC };
    let mut spec = json!({
        "version": version,
        "groupPriorityMinimum": group_priority,
        "versionPriority": version_priority,
    });
    if !group.is_empty() {
        spec["group"] = group.into();
    }
    json!({
        "metadata": {"name": format!("{version}.{group}"), "labels": {LABEL: label}},
        "spec": spec,
    })
}

fn version_priority(group: &str, version: &str) -> u32 {
    match (group, version) {
        // The core group has only one version.
        ("", _) => 1,
        ("autoscaling", "v2") => 30,
        ("flowcontrol.apiserver.k8s.io", "v1") => 21,
        _ => 15,
    }
}
