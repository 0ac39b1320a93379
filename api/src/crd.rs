//! Custom resources: builds the registry entries of a CustomResourceDefinition and accepts its names.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Map, Value};

use crate::json::fields::{items, text};
use crate::kind::{self, ALL_VERBS, Kind, ResourceScope, SCALE, STATUS};
use crate::registry::{CrdVersion, Resource, Subresource};
use crate::schema::{self, CowStr, Schemas};

mod names;

pub use names::{CrdNames, accept_names, set_terminating};

/// API group of CustomResourceDefinitions.
pub const GROUP: &str = "apiextensions.k8s.io";
/// Plural name of CustomResourceDefinitions.
pub const PLURAL: &str = "customresourcedefinitions";
/// Finalizer that delays the deletion of a CRD until its custom resources are deleted.
pub const CLEANUP_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Parsed CustomResourceDefinition.
#[derive(Clone, Debug)]
pub struct Crd {
    /// `metadata.name`.
    pub name: Box<str>,
    /// API group of the custom resources.
    pub group: Box<str>,
    /// `status.acceptedNames`.
    pub accepted_names: CrdNames,
    /// Whether another CRD uses some of the requested names: the condition `NamesAccepted` is not true.
    pub names_conflict: bool,
    /// Revision at which the current versions and schemas took effect.
    pub schema_revision: u64,
    /// Served versions, preferred version first. Empty until the condition `Established` is true.
    pub resources: Vec<Arc<Resource>>,
    /// Versions that are not served. Entries of `managedFields` may still refer to them.
    pub unserved: Vec<Arc<Resource>>,
}

// === impl Crd ===

impl Crd {
    /// Parses a stored CRD. `since` is the revision at which its current schemas took effect.
    pub fn read(stored: &Bytes, since: u64) -> Option<Crd> {
        // Error ignored: stored objects are valid JSON.
        let object: Value = serde_json::from_slice(stored).ok()?;
        let spec = &object["spec"];
        let status = &object["status"];
        let mut definition = Crd {
            name: text(&object["metadata"]["name"]).into(),
            group: text(&spec["group"]).into(),
            accepted_names: CrdNames::of(&status["acceptedNames"]),
            names_conflict: !names::is_condition_true(&object, "NamesAccepted"),
            schema_revision: since,
            resources: Vec::new(),
            unserved: Vec::new(),
        };
        if names::is_condition_true(&object, "Established") {
            let origin = CrdSource {
                object: &object,
                stored,
                since,
            };
            for (at, version) in items(&spec["versions"]).iter().enumerate() {
                let resources = if version["served"] == true {
                    &mut definition.resources
                } else {
                    &mut definition.unserved
                };
                resources.push(Arc::new(origin.resource(at)));
            }
            definition
                .resources
                .sort_by(|a, b| crate::registry::compare_kube_versions(&a.version, &b.version));
        }
        Some(definition)
    }
}

/// Source of the registry entries of a CRD.
struct CrdSource<'a> {
    object: &'a Value,
    stored: &'a Bytes,
    since: u64,
}

// === impl CrdSource ===

impl CrdSource<'_> {
    fn resource(&self, at: usize) -> Resource {
        let spec = &self.object["spec"];
        let status = &self.object["status"];
        let version = &spec["versions"][at];
        let names = &status["acceptedNames"];
        let owned = |value: &Value| CowStr::Owned(text(value).to_owned());
        let all = |value: &Value| items(value).iter().map(owned).collect();
        let group = owned(&spec["group"]);
        let name = owned(&version["name"]);
        let kind = owned(&names["kind"]);
        let storage = items(&spec["versions"])
            .iter()
            .find(|version| version["storage"] == true);
        let storage = storage.map_or(CowStr::Borrowed(""), |version| owned(&version["name"]));
        // Whether all objects are stored in this version.
        let sole_storage_version = storage == name
            && items(&status["storedVersions"])
                .iter()
                .all(|stored| *stored == *name);
        let sub =
            |behavior: &'static kind::Subresource, group: CowStr, version: CowStr, kind: CowStr| {
                Subresource {
                    // The status has the schema of the object.
                    schema: behavior
                        .body
                        .and_then(|_| schema::builtin().type_of(&group, &version, &kind)),
                    name: behavior.name.into(),
                    group,
                    version,
                    kind,
                    verbs: behavior.verbs.to_vec(),
                    behavior,
                }
            };
        let mut subresources = Vec::new();
        if version["subresources"]["scale"].is_object() {
            subresources.push(sub(
                &SCALE,
                "autoscaling".into(),
                "v1".into(),
                "Scale".into(),
            ));
        }
        if version["subresources"]["status"].is_object() {
            subresources.push(sub(&STATUS, group.clone(), name.clone(), kind.clone()));
        }
        Resource {
            list_kind: owned(&names["listKind"]),
            plural: owned(&names["plural"]),
            singular: owned(&names["singular"]),
            short_names: all(&names["shortNames"]),
            categories: all(&names["categories"]),
            scope: if spec["scope"] == "Namespaced" {
                ResourceScope::Namespaced
            } else {
                ResourceScope::Cluster
            },
            verbs: ALL_VERBS.to_vec(),
            subresources,
            schema: Schemas::first_custom(),
            stored_as: (!sole_storage_version).then(|| (group.clone(), storage)),
            behavior: &Kind::CUSTOM,
            deprecation: deprecation(version, &group, &name, &kind),
            crd_version: Some(Arc::new(CrdVersion::read(
                self.object,
                self.stored,
                at,
                self.since,
            ))),
            group,
            version: name,
            kind,
        }
    }
}

/// Returns the warning for requests that use a deprecated version.
fn deprecation(version: &Value, group: &str, name: &str, kind: &str) -> Option<CowStr> {
    let custom_warning = version["deprecationWarning"].as_str().map(str::to_owned);
    let warning =
        || custom_warning.unwrap_or_else(|| format!("{group}/{name} {kind} is deprecated"));
    (version["deprecated"] == true)
        .then(warning)
        .map(CowStr::Owned)
}

/// Returns the value at a path of field names.
pub fn at<'v>(object: &'v Value, path: &[Box<str>]) -> Option<&'v Value> {
    path.iter()
        .try_fold(object, |value, name| value.get(&**name))
}

/// Sets the value at a path of field names. Creates missing parent objects.
pub fn put(object: &mut Value, path: &[Box<str>], value: Value) {
    let mut target = object;
    for name in path {
        if !target.is_object() {
            *target = Value::Object(Map::new());
        }
        target = &mut target[&**name];
    }
    *target = value;
}

#[cfg(test)]
mod tests;
