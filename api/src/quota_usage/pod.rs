//! Quota usage of pods.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::{MeasuredUsage, ResourceList, quantity_of};
use crate::component::devices::is_extended_resource;
use crate::component::json::{self, amounts};
use crate::component::resources::{self, ResourceKind};
use crate::json::fields::items;

/// Quota resource names for pods, except hugepages and extended resources.
const NAMES: &[&str] = &[
    "pods",
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
];

/// Resources that each container must specify if a quota limits them.
const MANDATORY: &[&str] = &[
    "cpu",
    "memory",
    "requests.cpu",
    "requests.memory",
    "limits.cpu",
    "limits.memory",
];

const STANDARD: &[&str] = &["cpu", "memory", "ephemeral-storage"];

pub(crate) const USAGE: MeasuredUsage = MeasuredUsage {
    counts_as,
    add: usage,
    is_in_scope: |scope, pod| scope.matches_pod(pod),
};

/// Whether pods count towards the quota resource `name`.
fn counts_as(name: &str) -> bool {
    NAMES.contains(&name)
        || name.starts_with("hugepages-")
        || name
            .strip_prefix("requests.")
            .is_some_and(|rest| rest.starts_with("hugepages-") || is_extended_resource(rest))
}

/// Adds the usage of a pod. Finished pods only count as objects (`count/pods`).
fn usage(pod: &Value, now: Timestamp, usage: &mut ResourceList) {
    if is_finished(pod, now) {
        return;
    }
    let total = |kind| json::pod_resources(pod, kind).effective();
    add_by_quota_name(
        &total(ResourceKind::Requests),
        &total(ResourceKind::Limits),
        usage,
    );
    usage.insert("pods".to_owned(), quantity_of(1));
}

/// Adds requests and limits under their quota resource names.
fn add_by_quota_name(
    requests: &resources::ResourceList<'_>,
    limits: &resources::ResourceList<'_>,
    usage: &mut ResourceList,
) {
    for name in STANDARD {
        if let Some(amount) = requests.get(name) {
            usage.insert((*name).to_owned(), *amount);
            usage.insert(format!("requests.{name}"), *amount);
        }
        if let Some(amount) = limits.get(name) {
            usage.insert(format!("limits.{name}"), *amount);
        }
    }
    for (name, amount) in requests {
        if name.starts_with("hugepages-") {
            usage.insert((*name).to_owned(), *amount);
        }
        if name.starts_with("hugepages-") || is_extended_resource(name) {
            usage.insert(format!("requests.{name}"), *amount);
        }
    }
}

fn is_finished(pod: &Value, now: Timestamp) -> bool {
    json::is_terminal(pod) || counted_until(pod).is_some_and(|end| now > end)
}

/// Returns the time after which a deleted pod no longer counts. `None` if the pod is not being deleted.
pub fn counted_until(pod: &Value) -> Option<Timestamp> {
    let deleted = crate::time::parse(pod["metadata"]["deletionTimestamp"].as_str()?).ok()?;
    let grace = pod["metadata"]["deletionGracePeriodSeconds"].as_i64()?;
    deleted.checked_add(SignedDuration::from_secs(grace)).ok()
}

/// Returns an error message if containers do not specify all resources in `limited`, which quotas limit.
pub fn missing_requests<'n>(pod: &Value, limited: impl Iterator<Item = &'n str>) -> Option<String> {
    let spec = &pod["spec"];
    let has_resources = |list: &str| {
        spec["resources"][list]
            .as_object()
            .is_some_and(|map| !map.is_empty())
    };
    if has_resources("requests") || has_resources("limits") {
        return None;
    }
    let limited: BTreeSet<&str> = limited.filter(|name| MANDATORY.contains(name)).collect();
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for container in items(&spec["containers"])
        .iter()
        .chain(items(&spec["initContainers"]))
    {
        let mut usage = ResourceList::new();
        let resources = &container["resources"];
        add_by_quota_name(
            &amounts(&resources["requests"]),
            &amounts(&resources["limits"]),
            &mut usage,
        );
        for name in limited.iter().filter(|name| !usage.contains_key(**name)) {
            missing
                .entry(name)
                .or_default()
                .insert(container["name"].as_str().unwrap_or_default());
        }
    }
    let parts: Vec<String> = missing
        .into_iter()
        .map(|(name, containers)| {
            format!(
                "{name} for: {}",
                containers.into_iter().collect::<Vec<_>>().join(",")
            )
        })
        .collect();
    (!parts.is_empty()).then(|| format!("must specify {}", parts.join("; ")))
}
