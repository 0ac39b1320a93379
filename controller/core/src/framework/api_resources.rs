//! Resources that the API server serves, as found by API discovery.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::{core, events};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

use crate::framework::write::RestMapping;

/// Served resources.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ApiResources {
    /// All resources by apiVersion and kind, to resolve owner references.
    pub by_kind: BTreeMap<(String, String), RestMapping>,
    /// Resources that support list and delete, each in its preferred version.
    pub deletable: Vec<RestMapping>,
    /// Deletable resources whose objects can have dependents or finalizers, and must be watched.
    pub watchable: Vec<RestMapping>,
    /// First available version of each group.
    pub preferred_versions: BTreeMap<String, String>,
    /// apiVersions of aggregated APIs whose servers are unavailable. Their resources are unknown.
    pub unavailable: BTreeSet<String>,
    /// Reason why resources may be missing.
    pub failure: Option<String>,
}

/// Response of aggregated discovery (KEP-3352): an `APIGroupDiscoveryList`.
#[derive(Deserialize)]
pub struct GroupDiscoveryList {
    items: Vec<GroupDiscovery>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GroupDiscovery {
    metadata: ObjectMeta,
    versions: Vec<VersionDiscovery>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct VersionDiscovery {
    version: String,
    freshness: String,
    resources: Vec<ResourceDiscovery>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ResourceDiscovery {
    resource: String,
    response_kind: BTreeMap<String, String>,
    scope: String,
    verbs: Option<Vec<String>>,
}

// === impl ApiResources ===

impl ApiResources {
    /// Adds the resources of all groups. The preferred version of a resource is the first available
    /// one that has it.
    pub fn add_groups(&mut self, list: GroupDiscoveryList) {
        for GroupDiscovery { metadata, versions } in list.items {
            let group = metadata.name.unwrap_or_default();
            let mut seen = BTreeSet::new();
            for VersionDiscovery {
                version,
                freshness,
                resources,
            } in versions
            {
                if freshness == "Stale" {
                    self.unavailable.insert(format!("{group}/{version}"));
                    continue;
                }

                self.preferred_versions
                    .entry(group.clone())
                    .or_insert_with(|| version.clone());
                for mut discovered in resources {
                    let Some(kind) = discovered
                        .response_kind
                        .remove("kind")
                        .filter(|kind| !kind.is_empty())
                    else {
                        continue;
                    };

                    let is_preferred = seen.insert(discovered.resource.clone());
                    let resource = RestMapping::new(
                        &*group,
                        &*version,
                        kind,
                        discovered.resource,
                        discovered.scope == "Namespaced",
                    );
                    self.add(
                        resource,
                        &discovered.verbs.unwrap_or_default(),
                        is_preferred,
                    );
                }
            }
        }
    }

    /// Whether a resource is served and available.
    pub fn serves(&self, resource: &RestMapping) -> bool {
        self.of_kind(&resource.api_version(), &resource.kind)
            .is_some()
    }

    /// Adds a resource with its verbs.
    pub fn add(&mut self, resource: RestMapping, verbs: &[String], is_preferred_version: bool) {
        let supports = |verb: &str| verbs.iter().any(|supported| supported == verb);
        if is_preferred_version && supports("delete") && supports("list") {
            self.deletable.push(resource.clone());
            // Events expire on their own.
            if supports("watch")
                && !resource.is::<core::v1::Event>()
                && !resource.is::<events::v1::Event>()
            {
                self.watchable.push(resource.clone());
            }
        }

        self.by_kind.insert(
            (resource.api_version(), resource.kind.to_string()),
            resource,
        );
    }

    /// Returns the resource of an apiVersion and kind.
    pub fn of_kind(&self, api_version: &str, kind: &str) -> Option<&RestMapping> {
        self.by_kind.get(&(api_version.to_owned(), kind.to_owned()))
    }

    /// Like [`Self::of_kind`], but uses another version of the group if this one is not served.
    pub fn of_group_kind(&self, api_version: &str, kind: &str) -> Option<&RestMapping> {
        if let Some(resource) = self.of_kind(api_version, kind) {
            return Some(resource);
        }

        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        self.by_kind
            .values()
            .find(|resource| &*resource.group == group && &*resource.kind == kind)
    }

    /// Returns the namespaced resources that must be empty before a namespace can be removed.
    pub fn namespaced(&self) -> impl Iterator<Item = &RestMapping> {
        self.deletable.iter().filter(|resource| resource.namespaced)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unavailable_versions_are_skipped_without_a_failure() {
        let resource = |name: &str| {
            json!({"resource": name, "responseKind": {"kind": name},
            "scope": "Namespaced", "verbs": ["list", "delete"]})
        };
        let list = json!({"items": [{"metadata": {"name": "g"}, "versions": [
            {"version": "v3", "freshness": "Stale", "resources": [resource("a")]},
            {"version": "v2", "resources": [resource("a")]},
            {"version": "v1", "resources": [resource("a"), resource("b")]}]}]});
        let mut resources = ApiResources::default();
        resources.add_groups(serde_json::from_value(list).unwrap());
        let paths: Vec<String> = resources
            .namespaced()
            .map(|each| each.collection_path(None))
            .collect();
        assert_eq!(paths, ["/apis/g/v2/a", "/apis/g/v1/b"]);
        assert_eq!(
            (resources.unavailable, resources.failure),
            (["g/v3".to_owned()].into(), None)
        );
    }
}
