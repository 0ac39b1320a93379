//! Dependency graph of all objects. To save memory, it only stores details of objects that have
//! owners or a garbage collection finalizer. For all others it only stores that they exist.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use client_core::uid::Uid;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::framework::watches::{ChangeKind, MetadataChange, ObjectSummary};
use crate::framework::write::{ObjectKey, RestMapping};

/// Finalizer of an owner that is deleted in the foreground, after its dependents.
pub const FOREGROUND: &str = "foregroundDeletion";
/// Finalizer of an owner whose dependents become orphans.
pub const ORPHAN: &str = "orphan";

/// Object with owners or a garbage collection finalizer.
#[derive(Clone, Debug)]
pub struct GraphNode {
    /// Resource.
    pub resource: Arc<RestMapping>,
    /// Namespace and name.
    pub key: ObjectKey,
    /// Revision.
    pub revision: u64,
    /// Whether it is being deleted.
    pub is_terminating: bool,
    /// Finalizers.
    pub finalizers: Box<[Arc<str>]>,
    /// Owner references.
    pub owners: Arc<[OwnerReference]>,
}

/// Resource and namespace of an object.
struct Location {
    resource: RestMapping,
    namespace: Box<str>,
}

/// Dependency graph.
#[derive(Default)]
pub struct DependencyGraph {
    nodes: BTreeMap<Arc<str>, GraphNode>,
    /// Objects without details. Most objects are here.
    plain: BTreeMap<Uid, Arc<Location>>,
    dependents: BTreeMap<Arc<str>, BTreeSet<Arc<str>>>,
    /// Locations that the objects in `plain` share, by namespace. Each is removed with its last
    /// object.
    locations: BTreeMap<Box<str>, Vec<Arc<Location>>>,
    /// Recently deleted owners. A uid is never reused.
    deleted_owners: BTreeSet<Arc<str>>,
    deleted_order: VecDeque<Arc<str>>,
}

/// Maximum number of deleted owners to store.
const ABSENT_OWNER_CACHE_SIZE: usize = 500;

// === impl DependencyGraph ===

impl DependencyGraph {
    /// Returns the details of an object.
    pub fn node(&self, uid: &str) -> Option<&GraphNode> {
        self.nodes.get(uid)
    }

    /// Returns whether an object with this uid, namespace and resource exists without details.
    pub fn exists(&self, uid: &str, namespace: &str, resource: &RestMapping) -> bool {
        let location = self.plain.get(&Uid::from(uid));
        location.is_some_and(|location| {
            *location.namespace == *namespace && location.resource == *resource
        })
    }

    /// Returns the dependents of the object `uid`.
    pub fn dependents<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a Arc<str>> {
        self.dependents.get(uid).into_iter().flatten()
    }

    /// Returns the objects with an owner that satisfies `predicate`.
    pub fn owned_by<'a>(
        &'a self,
        predicate: impl Fn(&OwnerReference) -> bool + 'a,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        self.nodes
            .iter()
            .filter(move |(_, node)| node.owners.iter().any(&predicate))
            .map(|(uid, _)| uid)
    }

    /// Returns whether the object was deleted recently.
    pub fn is_deleted(&self, uid: &str) -> bool {
        self.deleted_owners.contains(uid)
    }

    /// Applies a change. Returns the uids of the objects to reconcile.
    pub fn process_event(&mut self, change: &MetadataChange) -> Vec<Arc<str>> {
        if change.object.uid.is_empty() {
            return Vec::new();
        }
        match change.kind {
            ChangeKind::Created | ChangeKind::Updated => {
                self.applied(change.resource, change.object)
            }
            ChangeKind::Deleted => self.deleted(change.object),
        }
    }

    fn applied(&mut self, resource: &RestMapping, object: &ObjectSummary<'_>) -> Vec<Arc<str>> {
        let uid_text = &*object.uid;
        let uid = Uid::from(&*object.uid);
        if let Some(old) = self.nodes.get_mut(uid_text) {
            if old.revision > object.revision {
                return Vec::new();
            }
            if old.is_unchanged(object) {
                old.revision = object.revision;
                return Vec::new();
            }
        }

        // An owner that is deleted in the foreground may have waited for a reference that has
        // changed now.
        let mut affected = self.terminating_owners(uid_text);
        let has_gc_finalizer = object
            .finalizers
            .iter()
            .any(|name| name == FOREGROUND || name == ORPHAN);
        if object.owners.is_empty() && !has_gc_finalizer {
            if !self.plain.contains_key(&uid) {
                self.remove_details(uid_text);
                let location = self.location(resource, object.namespace);
                self.plain.insert(uid, location);
            }
            return affected;
        }

        self.remove_plain(&uid);
        let old = self.nodes.get(uid_text);
        let uid: Arc<str> = uid_text.into();
        let node = self.new_node(resource, object);
        let old_owners = old.map(|old| Arc::clone(&old.owners)).unwrap_or_default();
        affected.extend(self.affected(&uid, &node));

        for owner in old_owners
            .iter()
            .filter(|owner| node.owners.iter().all(|new| new.uid != owner.uid))
        {
            self.remove_dependent(&owner.uid, &uid);
        }
        for owner in node.owners.iter() {
            self.dependents
                .entry(Arc::from(owner.uid.as_str()))
                .or_default()
                .insert(Arc::clone(&uid));
        }
        self.nodes.insert(uid, node);
        affected
    }

    /// Returns the uids to reconcile after an object has changed.
    fn affected(&self, uid: &Arc<str>, node: &GraphNode) -> Vec<Arc<str>> {
        let mut affected = Vec::new();
        if node.is_terminating && (node.has(FOREGROUND) || node.has(ORPHAN)) {
            affected.push(Arc::clone(uid));
            let was_waiting = self
                .nodes
                .get(uid)
                .is_some_and(|old| old.is_terminating && old.has(FOREGROUND));
            if node.has(FOREGROUND) && !was_waiting {
                affected.extend(self.dependents(uid).cloned());
            }
        }

        // A new owner needs a check if it is unknown, terminating, or in another namespace.
        let is_new_owner = |owner: &OwnerReference| {
            self.nodes
                .get(uid)
                .is_none_or(|old| old.owners.iter().all(|previous| previous.uid != owner.uid))
        };
        let in_other_namespace =
            |location: &str| !location.is_empty() && *location != *node.key.namespace;
        let needs_check = |owner: &OwnerReference| match self.node(&owner.uid) {
            Some(owner) => owner.is_terminating || in_other_namespace(&owner.key.namespace),
            None => self
                .plain
                .get(&Uid::from(&*owner.uid))
                .is_none_or(|location| in_other_namespace(&location.namespace)),
        };
        if !node.is_terminating
            && node
                .owners
                .iter()
                .any(|owner| is_new_owner(owner) && needs_check(owner))
        {
            affected.push(Arc::clone(uid));
        }
        affected
    }

    fn deleted(&mut self, object: &ObjectSummary<'_>) -> Vec<Arc<str>> {
        let uid = &*object.uid;
        self.remove_plain(&Uid::from(uid));
        let owners = self.terminating_owners(uid);
        self.remove_details(uid);

        let mut affected: Vec<Arc<str>> = self.dependents(uid).cloned().collect();
        if !affected.is_empty() {
            self.record_deleted_owner(uid);
        }
        affected.extend(owners);
        affected
    }

    /// Returns the owners of an object that are being deleted.
    fn terminating_owners(&self, uid: &str) -> Vec<Arc<str>> {
        let references = self
            .nodes
            .get(uid)
            .into_iter()
            .flat_map(|node| node.owners.iter());
        let owners = references.filter_map(|owner| self.nodes.get_key_value(owner.uid.as_str()));
        owners
            .filter(|(_, owner)| owner.is_terminating)
            .map(|(uid, _)| Arc::clone(uid))
            .collect()
    }

    fn record_deleted_owner(&mut self, uid: &str) {
        let uid: Arc<str> = uid.into();
        if self.deleted_owners.insert(Arc::clone(&uid)) {
            self.deleted_order.push_back(uid);
        }
        if self.deleted_order.len() > ABSENT_OWNER_CACHE_SIZE
            && let Some(oldest) = self.deleted_order.pop_front()
        {
            self.deleted_owners.remove(&oldest);
        }
    }

    fn remove_details(&mut self, uid: &str) {
        if let Some((uid, node)) = self.nodes.remove_entry(uid) {
            for owner in node.owners.iter() {
                self.remove_dependent(&owner.uid, &uid);
            }
        }
    }

    fn remove_dependent(&mut self, owner: &str, dependent: &Arc<str>) {
        if let Some(dependents) = self.dependents.get_mut(owner) {
            dependents.remove(dependent);
            if dependents.is_empty() {
                self.dependents.remove(owner);
            }
        }
    }

    /// Returns the details of an object. To save memory, equal values are shared with a sibling:
    /// another dependent of its first owner.
    fn new_node(&self, resource: &RestMapping, object: &ObjectSummary<'_>) -> GraphNode {
        let sibling = object
            .owners
            .first()
            .and_then(|owner| self.node(self.dependents(&owner.uid).next()?));
        let resource = match sibling {
            Some(sibling) if *sibling.resource == *resource => Arc::clone(&sibling.resource),
            _ => Arc::new(resource.clone()),
        };
        let namespace = match sibling {
            Some(sibling) if *sibling.key.namespace == *object.namespace => {
                Arc::clone(&sibling.key.namespace)
            }
            _ => object.namespace.into(),
        };
        let owners = match sibling {
            Some(sibling) if *sibling.owners == *object.owners => Arc::clone(&sibling.owners),
            _ => Arc::from(object.owners),
        };

        GraphNode {
            resource,
            key: ObjectKey {
                namespace,
                name: object.name.into(),
            },
            revision: object.revision,
            is_terminating: object.is_terminating,
            finalizers: object
                .finalizers
                .iter()
                .map(|name| Arc::from(name.as_str()))
                .collect(),
            owners,
        }
    }

    fn location(&mut self, resource: &RestMapping, namespace: &str) -> Arc<Location> {
        let mut known = self.locations.get(namespace).into_iter().flatten();
        if let Some(location) = known.find(|location| location.resource == *resource) {
            return Arc::clone(location);
        }

        let location = Arc::new(Location {
            resource: resource.clone(),
            namespace: namespace.into(),
        });
        self.locations
            .entry(namespace.into())
            .or_default()
            .push(Arc::clone(&location));
        location
    }

    fn remove_plain(&mut self, uid: &Uid) {
        // A location is unused if only this object and `locations` refer to it.
        let Some(unused) = self
            .plain
            .remove(uid)
            .filter(|location| Arc::strong_count(location) == 2)
        else {
            return;
        };

        let Some(locations) = self.locations.get_mut(&unused.namespace) else {
            return;
        };
        locations.retain(|location| !Arc::ptr_eq(location, &unused));
        if locations.is_empty() {
            self.locations.remove(&unused.namespace);
        }
    }
}

// === impl GraphNode ===

impl GraphNode {
    /// Returns whether only the revision has changed.
    fn is_unchanged(&self, object: &ObjectSummary<'_>) -> bool {
        self.is_terminating == object.is_terminating
            && self
                .finalizers
                .iter()
                .map(AsRef::as_ref)
                .eq(object.finalizers.iter().map(String::as_str))
            && *self.owners == *object.owners
    }

    /// Returns whether the object has this finalizer.
    pub fn has(&self, finalizer: &str) -> bool {
        self.finalizers.iter().any(|name| **name == *finalizer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_is_forgotten_with_its_last_object() {
        let object = |uid: &'static str| ObjectSummary {
            uid: uid.into(),
            namespace: "test-1",
            name: uid,
            revision: 1,
            is_terminating: false,
            finalizers: &[],
            owners: &[],
        };
        let mut graph = DependencyGraph::default();
        let pods = RestMapping::new("", "v1", "Pod", "pods", true);
        graph.applied(&pods, &object("a"));
        graph.applied(&pods, &object("b"));
        graph.deleted(&object("a"));
        assert!(graph.exists("b", "test-1", &pods) && !graph.exists("b", "test-2", &pods));
        assert_eq!(graph.locations["test-1"].len(), 1);
        graph.deleted(&object("b"));
        assert!(graph.locations.is_empty());
    }
}
