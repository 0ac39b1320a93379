//! What the server of an aggregated API publishes: its resources, and the hash of its OpenAPI
//! document.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use store_core::Snapshot;

use super::AggregatedApi;
use crate::cluster_state::StateIndexes;
use crate::{json_scan, object, storage_keys};

/// Maximum size of a stored [`DiscoveredApi`].
const MAX_STORED_BYTES: usize = 1024 * 1024;

/// Stored JSON with `resources` in the form of aggregated discovery, and the hash `openapi`.
#[derive(Clone, Debug)]
pub struct DiscoveredApi(pub(super) Bytes);

/// `APIResourceList`. Its types are checked, because one wrong value would break discovery for all
/// clients.
#[derive(Deserialize)]
struct ResourceList {
    resources: Option<Vec<ListedResource>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListedResource {
    name: String,
    singular_name: String,
    namespaced: bool,
    group: Option<String>,
    version: Option<String>,
    kind: String,
    verbs: Option<Vec<String>>,
    short_names: Option<Vec<String>>,
    categories: Option<Vec<String>>,
}

// === impl DiscoveredApi ===

impl DiscoveredApi {
    /// Returns the value for an unavailable server.
    pub(super) fn empty() -> DiscoveredApi {
        DiscoveredApi(Bytes::from_static(b"{}"))
    }

    /// Converts a server's responses for `/apis/GROUP/VERSION` and `/openapi/v3`. `openapi_index`
    /// may be empty.
    pub fn new(api: &AggregatedApi, resource_list: &[u8], openapi_index: &[u8]) -> DiscoveredApi {
        // Error ignored: OpenAPI is optional.
        let index: Value = serde_json::from_slice(openapi_index).unwrap_or_default();
        let url = index["paths"][api.path()]["serverRelativeURL"].as_str();
        let hash = url.map(|url| api::openapi::hash(url.as_bytes()));

        // As in Kubernetes, a server with an invalid document is available, and its discovery is
        // stale.
        let Ok(list) = serde_json::from_slice::<ResourceList>(resource_list) else {
            return Self::empty();
        };
        let mut listed = list.resources.unwrap_or_default();
        // Some servers use a random order, which would cause a write after each check.
        listed.sort_by(|a, b| a.name.cmp(&b.name));

        let encode = |listed: &[ListedResource]| {
            json!({"openapi": hash, "resources": to_aggregated_discovery(api, listed)}).to_string()
        };
        let mut encoded = encode(&listed);
        if encoded.len() > MAX_STORED_BYTES {
            // Metrics adapters list each metric as a subresource, so try without subresources.
            listed.retain(|resource| !resource.name.contains('/'));
            encoded = encode(&listed);
        }
        if encoded.len() > MAX_STORED_BYTES {
            return Self::empty();
        }
        DiscoveredApi(encoded.into())
    }
}

/// Converts resources, sorted by name, to the form of aggregated discovery (KEP-3352).
fn to_aggregated_discovery(api: &AggregatedApi, listed: &[ListedResource]) -> Vec<Value> {
    let mut resources = BTreeMap::<&str, (Value, Vec<Value>)>::new();
    for item in listed {
        let (name, subresource) = item.name.split_once('/').unwrap_or((&item.name, ""));
        // A resource without a kind only has subresources.
        let (resource, subresources) = resources.entry(name).or_insert_with(|| {
            let scope = if item.namespaced {
                "Namespaced"
            } else {
                "Cluster"
            };
            let resource = json!({
                "resource": name,
                "scope": scope,
                "singularResource": item.singular_name,
                "responseKind": {"group": "", "version": "", "kind": ""},
                "verbs": [],
            });
            (resource, Vec::new())
        });

        let kind = json!({
            "group": item.group.as_ref().unwrap_or(&api.group),
            "version": item.version.as_ref().unwrap_or(&api.version),
            "kind": item.kind,
        });
        let verbs = json!(item.verbs.as_deref().unwrap_or_default());
        if !subresource.is_empty() {
            subresources
                .push(json!({"subresource": subresource, "responseKind": kind, "verbs": verbs}));
            continue;
        }
        resource["responseKind"] = kind;
        resource["verbs"] = verbs;
        for (field, names) in [
            ("shortNames", &item.short_names),
            ("categories", &item.categories),
        ] {
            if let Some(names) = names {
                resource[field] = json!(names);
            }
        }
    }

    let with_subresources = |(mut resource, subresources): (Value, Vec<Value>)| {
        if !subresources.is_empty() {
            resource["subresources"] = subresources.into();
        }
        resource
    };
    resources.into_values().map(with_subresources).collect()
}

fn stored_if_available(snapshot: &Snapshot, api: &AggregatedApi) -> Option<Bytes> {
    let entry = snapshot.get(&storage_keys::discovered_api(&api.name))?;
    if !api.is_available {
        return None;
    }
    Some(entry.value())
}

/// Returns the entry of an API in aggregated discovery.
pub(crate) fn version_discovery(snapshot: &Snapshot, api: &AggregatedApi) -> Value {
    let discovered = stored_if_available(snapshot, api)
        .and_then(|bytes| object::parse(&bytes))
        .unwrap_or_default();
    match discovered.get("resources") {
        Some(resources) => {
            json!({"version": api.version, "resources": resources, "freshness": "Current"})
        }
        None => json!({"version": api.version, "freshness": "Stale"}),
    }
}

/// Returns path and hash of the OpenAPI v3 documents of all available APIs.
pub fn openapi_documents(snapshot: &Snapshot, indexes: &StateIndexes) -> Vec<(String, String)> {
    let hash = |api: &AggregatedApi| {
        Some(json_scan::text(&stored_if_available(snapshot, api)?, &["openapi"])?.into_owned())
    };
    indexes
        .aggregated()
        .all()
        .filter_map(|api| Some((api.path(), hash(api)?)))
        .collect()
}
