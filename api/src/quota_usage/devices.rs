//! Quota usage of ResourceClaims under the names of extended resources (KEP-5004).

use jiff::Timestamp;
use serde_json::Value;

use super::{ResourceList, pod};
use crate::component::devices::{extended_resources, is_extended_resource};
use crate::json::fields::{items, text};

/// Suffix of the quota resource for the devices of a class.
pub(crate) const PER_CLASS: &str = ".deviceclass.resource.k8s.io/devices";

/// Whether claims count towards the quota resource `name`.
pub(crate) fn counts_as(name: &str) -> bool {
    name.ends_with(PER_CLASS)
        || name
            .strip_prefix("requests.")
            .is_some_and(is_extended_resource)
}

/// Adds the devices in the `usage` of a claim under the extended resources of their classes, so that a claim cannot
/// bypass a limit such as `requests.example.com/gpu`. `class` and `pod` return an object by name, or null.
///
/// What a pod requests is charged to the pod, and so not to the one claim that its status names. Annotations and
/// owners alone prove nothing, because users can set them.
pub fn add_extended_resources(
    claim: &Value,
    class: &dyn Fn(&str) -> Value,
    pod: &dyn Fn(&str) -> Value,
    now: Timestamp,
    usage: &mut ResourceList,
) {
    let mut charged = ResourceList::new();
    if let Some(owner) = items(&claim["metadata"]["ownerReferences"])
        .iter()
        .find(|owner| owner["controller"] == true)
    {
        let owning = pod(text(&owner["name"]));
        let named = &owning["status"]["extendedResourceClaimStatus"]["resourceClaimName"];
        if owning["metadata"]["uid"] == owner["uid"] && *named == claim["metadata"]["name"] {
            (pod::USAGE.add)(&owning, now, &mut charged);
        }
    }
    let mut extended = ResourceList::new();
    for (name, count) in usage.iter() {
        let Some(name) = name.strip_suffix(PER_CLASS) else {
            continue;
        };
        for resource in extended_resources(name, &class(name)) {
            *extended.entry(format!("requests.{resource}")).or_default() += *count;
        }
    }
    for (name, count) in extended {
        let rest = count - charged.get(&name).copied().unwrap_or_default();
        if !rest.is_negative() {
            usage.insert(name, rest);
        }
    }
}
