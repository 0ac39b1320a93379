//! Index of the custom resources that the cluster's CRDs serve.

use std::sync::Arc;

use api::crd::{Crd, CrdNames};
use api::registry::{ApiGroup, Resource, ResourceRegistry, compare_kube_versions};
use bytes::Bytes;
use imbl::OrdMap;
use store_core::Snapshot;

use super::orlop_registry;
use crate::{json_scan, storage_keys};

/// Resources that the CRDs serve. Cheap to clone.
#[derive(Clone, Default)]
pub struct CrdIndex {
    /// By the key of the CRD.
    definitions: OrdMap<Bytes, Arc<Crd>>,
    /// By group, version and plural name, joined as in a URL path.
    resources: OrdMap<Box<str>, Arc<Resource>>,
    revision: u64,
}

// === impl CrdIndex ===

impl CrdIndex {
    /// Builds the index from a snapshot.
    pub fn build(snapshot: &Snapshot) -> CrdIndex {
        let mut index = CrdIndex::default();
        for (key, entry) in snapshot.prefix(storage_keys::DEFINITIONS) {
            index.put(key, &entry.value(), None, entry.mod_revision);
        }
        index
    }

    /// Adds or replaces a CRD.
    pub fn put(&mut self, key: &Bytes, value: &Bytes, previous: Option<&Bytes>, revision: u64) {
        // A changed status does not change the schemas.
        let same_versions =
            previous.is_some_and(|previous| versions_json(previous) == versions_json(value));
        let schema_revision = match self.definitions.get(key) {
            Some(old) if same_versions => old.schema_revision,
            _ => revision,
        };

        self.remove_resources(key);
        self.revision = revision;

        let Some(definition) = Crd::read(value, schema_revision) else {
            return;
        };
        for resource in &definition.resources {
            let path = resource_path(&resource.group, &resource.version, &resource.plural);
            self.resources.insert(path, resource.clone());
        }
        self.definitions.insert(key.clone(), Arc::new(definition));
    }

    /// Removes a CRD.
    pub fn remove(&mut self, key: &[u8], revision: u64) {
        self.remove_resources(key);
        self.revision = revision;
    }

    fn remove_resources(&mut self, key: &[u8]) {
        let Some(old) = self.definitions.remove(key) else {
            return;
        };
        for resource in &old.resources {
            self.resources.remove(&resource_path(
                &resource.group,
                &resource.version,
                &resource.plural,
            ));
        }
    }

    /// Returns the revision of the last change to any CRD.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns a served resource.
    pub fn resource(&self, group: &str, version: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.resources.get(&resource_path(group, version, plural))
    }

    /// Iterates over all served resources.
    pub fn resources(&self) -> impl Iterator<Item = &Resource> {
        self.resources.values().map(Arc::as_ref)
    }

    /// Iterates over the resources of a group and version.
    pub fn of_version<'a>(
        &'a self,
        group: &'a str,
        version: &'a str,
    ) -> impl Iterator<Item = &'a Resource> + 'a {
        let from = resource_path(group, version, "");
        self.resources
            .range(from..)
            .map(|(_, resource)| resource.as_ref())
            .take_while(move |resource| resource.group == group && resource.version == version)
    }

    /// Returns all groups, built-in ones first.
    pub fn groups(&self) -> Vec<ApiGroup> {
        let mut groups = ResourceRegistry::builtin().groups().to_vec();
        let builtin_count = groups.len();
        for resource in self.resources() {
            let index = groups
                .iter()
                .position(|group| group.name == resource.group)
                .unwrap_or(groups.len());
            if index == groups.len() {
                groups.push(ApiGroup {
                    name: resource.group.clone(),
                    versions: Vec::new(),
                });
            }

            let versions = &mut groups[index].versions;
            if !versions.contains(&resource.version) {
                versions.push(resource.version.clone());
                if index >= builtin_count {
                    versions.sort_by(|a, b| compare_kube_versions(a, b));
                }
            }
        }
        groups
    }

    /// Iterates over the CRDs of a group, each with its key.
    pub fn of_group<'a>(
        &'a self,
        group: &'a str,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Crd)> + 'a {
        self.definitions
            .iter()
            .filter(move |(_, definition)| &*definition.group == group)
            .map(|(key, definition)| (key, definition.as_ref()))
    }

    /// Iterates over all served versions of a custom resource.
    pub fn versions_of(&self, resource: &Resource) -> impl Iterator<Item = &Arc<Resource>> {
        self.definition_of(resource)
            .into_iter()
            .flat_map(|definition| &definition.resources)
    }

    /// Returns the CRD of a custom resource.
    pub fn definition_of(&self, resource: &Resource) -> Option<&Crd> {
        if let Some(builtin) = orlop_registry::definition_of(resource) {
            return Some(builtin);
        }
        let name = &resource.crd_version.as_ref()?.definition;
        let key = storage_keys::object(api::crd::GROUP, api::crd::PLURAL, "", name);
        self.definitions.get(&key).map(Arc::as_ref)
    }

    /// Returns the names that the CRDs and built-in definitions of a group use. The CRD named
    /// `except` is skipped.
    pub fn names_in_use(&self, group: &str, except: &str) -> CrdNames {
        let mut names = CrdNames::default();
        for builtin in orlop_registry::definitions_in(group) {
            names.add(&builtin.accepted_names);
        }
        for (_, definition) in self.of_group(group) {
            if &*definition.name != except {
                names.add(&definition.accepted_names);
            }
        }
        names
    }
}

/// Returns the JSON bytes of `spec.versions`.
fn versions_json(definition: &Bytes) -> Option<&[u8]> {
    Some(&definition[json_scan::locate(definition, &["spec", "versions"])?])
}

/// Joins a path. In the order of paths, the resources of one version are adjacent.
fn resource_path(group: &str, version: &str, plural: &str) -> Box<str> {
    [group, version, plural].join("/").into()
}
