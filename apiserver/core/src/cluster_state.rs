//! Cluster state that requests are planned on: a snapshot of the store, and its indexes.
//!
//! The *indexes* hold data that is derived from stored objects, such as parsed RBAC rules and the
//! schemas of CRDs. They follow the events of the store, so their revision can differ slightly from
//! the revision of the snapshot. Code that needs an exact match compares the two revisions.

use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use store_core::{KvChange, KvEvent, Snapshot};

use api::registry::{ApiGroup, Resource, ResourceRegistry};

use crate::config::ApiServerConfig;
use crate::flow_control::FlowConfig;
use crate::served_resource::ServedResource;
use crate::{json_scan, storage_keys};

pub(crate) mod admission_policies;
pub(crate) mod admission_webhooks;
pub mod aggregated_apis;
pub mod crd_index;
pub(crate) mod list_cache;
pub(crate) mod match_constraints;
pub(crate) mod metrics_registry;
pub mod orlop_registry;
pub mod rbac;

use admission_policies::AdmissionPolicies;
use admission_webhooks::WebhookIndex;
use aggregated_apis::AggregatedApis;
use crd_index::CrdIndex;
use list_cache::ListCache;
use rbac::RbacIndex;

/// State that [`crate::plan_request`] reads.
#[derive(Clone, Copy)]
pub struct ClusterState<'a> {
    /// Snapshot of the store.
    pub snapshot: &'a Snapshot,
    /// Indexes of this snapshot, or of a similar revision.
    pub derived: &'a StateIndexes,
    /// The settings of the cluster.
    pub config: &'a ApiServerConfig,
}

/// Indexes that are too expensive to build for each request. Cheap to clone. The store's observer
/// calls [`StateIndexes::apply`] with each batch of events.
#[derive(Clone, Default)]
pub struct StateIndexes {
    revision: u64,
    rules: Arc<RbacIndex>,
    /// Node of each bound pod, by the pod's key.
    node_of_pod: OrdMap<Bytes, Arc<str>>,
    /// Pairs of a node and the key of a pod on it.
    pods_of_node: OrdMap<(Arc<str>, Bytes), ()>,
    /// Number of objects below the prefix of each resource, and of each of its namespaces.
    counts: OrdMap<Bytes, u64>,
    /// Resources that CRDs serve.
    crds: Arc<CrdIndex>,
    /// APIs that other servers serve.
    aggregated: AggregatedApis,
    /// Admission webhooks.
    webhooks: WebhookIndex,
    /// Admission policies.
    policies: AdmissionPolicies,
    flow_control: Arc<FlowConfig>,
    lists: ListCache,
}

// === impl ClusterState ===

impl<'a> ClusterState<'a> {
    /// Returns a built-in or custom resource.
    pub(crate) fn resource(
        &self,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Option<ServedResource> {
        for registry in [
            ResourceRegistry::builtin,
            metrics_registry::registry,
            orlop_registry::registry,
        ] {
            if let Some(resource) = registry().resource(group, version, plural) {
                return Some(ServedResource::Builtin(resource));
            }
        }

        let resource = self.derived.crds.resource(group, version, plural)?;
        Some(ServedResource::Custom(resource.clone()))
    }

    /// Returns the other resources that serve the same objects, such as other versions.
    pub(crate) fn equivalent_resources(&self, served: &ServedResource) -> Vec<ServedResource> {
        match served {
            ServedResource::Builtin(resource) => {
                let registry = ResourceRegistry::builtin();
                let storage = registry.storage_of(resource);
                let shares_storage = |other: &&Resource| {
                    !std::ptr::eq(*other, *resource)
                        && std::ptr::eq(registry.storage_of(other), storage)
                };
                registry
                    .resources()
                    .filter(shares_storage)
                    .map(ServedResource::Builtin)
                    .collect()
            }
            ServedResource::Custom(resource) => {
                let versions = self.derived.crds.versions_of(resource);
                versions
                    .filter(|other| other.version != resource.version)
                    .cloned()
                    .map(ServedResource::Custom)
                    .collect()
            }
        }
    }

    /// Iterates over the resources of a group and version.
    pub(crate) fn of_version<'b>(
        &self,
        group: &'b str,
        version: &'b str,
    ) -> impl Iterator<Item = &'b Resource>
    where
        'a: 'b,
    {
        let crds = &self.derived.crds;
        let builtin = ResourceRegistry::builtin().of_version(group, version);
        let metrics = metrics_registry::registry().of_version(group, version);
        let orlop = orlop_registry::registry().of_version(group, version);
        builtin
            .chain(crds.of_version(group, version))
            .chain(metrics)
            .chain(orlop)
    }

    /// Returns all served groups: of built-in resources, custom resources, aggregated APIs and
    /// resource metrics.
    pub(crate) fn groups(&self) -> Vec<ApiGroup> {
        self.derived.groups()
    }

    /// Returns the number of objects below a prefix; `None` if indexes and snapshot have different
    /// revisions.
    pub(crate) fn object_count(&self, prefix: &str) -> Option<u64> {
        if self.derived.revision() != self.snapshot.revision() {
            return None;
        }
        Some(self.derived.count_of(prefix))
    }
}

// === impl StateIndexes ===

impl StateIndexes {
    /// Builds the indexes of a snapshot.
    pub fn build(snapshot: &Snapshot) -> StateIndexes {
        let mut indexes = StateIndexes {
            revision: snapshot.revision(),
            ..StateIndexes::default()
        };

        let mut rules = RbacIndex::default();
        for (key, entry) in snapshot.prefix(storage_keys::RBAC) {
            rules.put(key, &entry.value());
        }
        indexes.rules = Arc::new(rules);

        indexes.crds = Arc::new(CrdIndex::build(snapshot));
        for (key, entry) in snapshot.prefix(storage_keys::API_SERVICES) {
            indexes.aggregated.put(key, &entry.value());
        }
        for (key, entry) in snapshot.prefix(storage_keys::ADMISSION) {
            indexes.webhooks.put(key, &entry.value());
            indexes.policies.put(key, &entry.value());
        }
        indexes.flow_control = Arc::new(FlowConfig::build(snapshot));

        for (key, _) in snapshot.prefix(b"/") {
            indexes.increment_counts(key);
        }
        for (key, entry) in snapshot.prefix(storage_keys::PODS) {
            indexes.index_pod(key, &entry.value());
        }
        indexes
    }

    /// Returns a copy for a simulation. A clone shares the cache of lists, which would then serve
    /// simulated objects when the real store reaches the same revision.
    pub fn fork(&self) -> StateIndexes {
        StateIndexes {
            lists: ListCache::default(),
            ..self.clone()
        }
    }

    /// Updates the indexes with store events, in order.
    pub fn apply<'e>(&mut self, events: impl IntoIterator<Item = &'e KvEvent>) {
        for event in events {
            self.revision = event.revision;
            match &event.change {
                KvChange::Put { previous: None, .. } => self.increment_counts(&event.key),
                KvChange::Put { .. } => {}
                KvChange::Delete { .. } => self.decrement_counts(&event.key),
            }

            if event.key.starts_with(storage_keys::PODS) {
                match &event.change {
                    KvChange::Put { value, .. } => self.index_pod(&event.key, value),
                    KvChange::Delete { .. } => self.remove_pod(&event.key),
                }
            } else if event.key.starts_with(storage_keys::RBAC) {
                let rules = Arc::make_mut(&mut self.rules);
                match &event.change {
                    KvChange::Put { value, .. } => rules.put(&event.key, value),
                    KvChange::Delete { .. } => rules.remove(&event.key),
                }
            } else if event.key.starts_with(storage_keys::ADMISSION) {
                match &event.change {
                    KvChange::Put { value, .. } => {
                        self.webhooks.put(&event.key, value);
                        self.policies.put(&event.key, value);
                    }
                    KvChange::Delete { .. } => {
                        self.webhooks.remove(&event.key);
                        self.policies.remove(&event.key);
                    }
                }
            } else if event.key.starts_with(storage_keys::API_SERVICES) {
                match &event.change {
                    KvChange::Put { value, .. } => self.aggregated.put(&event.key, value),
                    KvChange::Delete { .. } => self.aggregated.remove(&event.key),
                }
            } else if event.key.starts_with(storage_keys::FLOW_CONTROL) {
                let config = Arc::make_mut(&mut self.flow_control);
                match &event.change {
                    KvChange::Put { value, .. } => config.put(&event.key, value, event.revision),
                    KvChange::Delete { .. } => config.remove(&event.key, event.revision),
                }
            } else if event.key.starts_with(storage_keys::DEFINITIONS) {
                let crds = Arc::make_mut(&mut self.crds);
                match &event.change {
                    KvChange::Put { value, previous } => {
                        crds.put(&event.key, value, previous.as_ref(), event.revision);
                    }
                    KvChange::Delete { .. } => crds.remove(&event.key, event.revision),
                }
            }
        }
    }

    /// Returns the store revision of the indexes.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the RBAC index.
    pub fn rules(&self) -> &RbacIndex {
        &self.rules
    }

    /// Returns the resources that CRDs serve.
    pub fn crds(&self) -> &Arc<CrdIndex> {
        &self.crds
    }

    /// Returns all served groups.
    pub(crate) fn groups(&self) -> Vec<ApiGroup> {
        let mut groups = self.aggregated.merge_groups(self.crds.groups());

        // Clients must prefer the metrics of an installed server to the built-in metrics.
        for builtin in metrics_registry::registry().groups() {
            if groups.iter().all(|group| group.name != builtin.name) {
                groups.push(builtin.clone());
            }
        }

        // CRDs can serve other resources and versions in the same group.
        for orlop_group in orlop_registry::registry().groups() {
            match groups
                .iter_mut()
                .find(|group| group.name == orlop_group.name)
            {
                Some(group) => {
                    group
                        .versions
                        .retain(|version| !orlop_group.versions.contains(version));
                    group.versions =
                        [orlop_group.versions.as_slice(), group.versions.as_slice()].concat();
                }
                None => groups.push(orlop_group.clone()),
            }
        }
        groups
    }

    /// Returns the APIs that other servers serve.
    pub fn aggregated(&self) -> &AggregatedApis {
        &self.aggregated
    }

    /// Returns the FlowSchemas and priority levels.
    pub fn flow_control(&self) -> &Arc<FlowConfig> {
        &self.flow_control
    }

    /// Returns the admission webhooks.
    pub(crate) fn webhooks(&self) -> &WebhookIndex {
        &self.webhooks
    }

    /// Returns the admission policies.
    pub(crate) fn policies(&self) -> &AdmissionPolicies {
        &self.policies
    }

    /// Returns the cache of encoded lists.
    pub(crate) fn lists(&self) -> &ListCache {
        &self.lists
    }

    /// Returns the number of objects below the prefix of a resource or of one of its namespaces.
    pub fn count_of(&self, prefix: &str) -> u64 {
        self.counts.get(prefix.as_bytes()).copied().unwrap_or(0)
    }

    /// Iterates over the keys of the pods that are bound to `node`.
    pub fn pods_of<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let node: Arc<str> = node.into();
        let from = (node.clone(), Bytes::new());
        self.pods_of_node
            .range(from..)
            .map(|(key, ())| key)
            .take_while(move |(pod_node, _)| *pod_node == node)
            .map(|(_, key)| key)
    }

    /// Returns the node that the pod at `key` is bound to.
    pub fn node_of(&self, key: &[u8]) -> Option<&str> {
        self.node_of_pod.get(key).map(Arc::as_ref)
    }

    fn increment_counts(&mut self, key: &[u8]) {
        for prefix in counted_prefixes(key) {
            if let Some(count) = self.counts.get_mut(prefix) {
                *count += 1;
            } else {
                self.counts.insert(Bytes::copy_from_slice(prefix), 1);
            }
        }
    }

    fn decrement_counts(&mut self, key: &[u8]) {
        for prefix in counted_prefixes(key) {
            match self.counts.get_mut(prefix) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) => {
                    self.counts.remove(prefix);
                }
                None => {}
            }
        }
    }

    fn index_pod(&mut self, key: &Bytes, value: &[u8]) {
        // The node of a bound pod never changes.
        if self.node_of_pod.contains_key(key) {
            return;
        }
        let Some(node) =
            json_scan::text(value, &["spec", "nodeName"]).filter(|node| !node.is_empty())
        else {
            return;
        };
        let node: Arc<str> = node.as_ref().into();
        self.node_of_pod.insert(key.clone(), node.clone());
        self.pods_of_node.insert((node, key.clone()), ());
    }

    fn remove_pod(&mut self, key: &Bytes) {
        if let Some(node) = self.node_of_pod.remove(key) {
            self.pods_of_node.remove(&(node, key.clone()));
        }
    }
}

/// Returns the prefixes under which a key is counted: `/GROUP/RESOURCE/` and, for a namespaced
/// object, `/GROUP/RESOURCE/NAMESPACE/`.
fn counted_prefixes(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    let slashes = memchr::memchr_iter(b'/', key);
    slashes.skip(2).take(2).map(|slash| &key[..=slash])
}
