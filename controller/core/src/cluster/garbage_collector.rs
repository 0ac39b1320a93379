//! Garbage collector: deletes objects whose owners are gone, and handles foreground deletion and
//! orphaning.
//!
//! An object with an owner reference is a *dependent* of that owner. By default, dependents are
//! deleted after all their owners. In a *foreground* deletion, a finalizer keeps the owner until
//! its blocking dependents are gone. *Orphaning* removes the references, so that the dependents
//! stay.

mod graph;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use api::rbac::Rule;
use api_typed::finalizer;
use api_typed::object::Object as _;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::json;

use self::graph::{DependencyGraph, FOREGROUND, GraphNode, ORPHAN};
use crate::framework::api_resources::ApiResources;
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::plan::{
    LiveRead, LiveReadResult, LiveReadResults, Plan, PlannedWrite, merge_patch_any,
};
use crate::framework::time::add_seconds;
use crate::framework::watches::{MetadataChange, Watches};
use crate::framework::write::{
    ApiWrite, ObjectKey, ObjectRef, Precondition, Propagation, RestMapping,
};

/// Delay before a failed lookup of an owner is retried.
const RETRY_SECONDS: i64 = 5;

/// Garbage collector. Its keys have the uid of an object as name.
#[derive(Default)]
pub struct GarbageCollector {
    graph: ControllerState<DependencyGraph>,
}

/// State of an owner, as in Kubernetes' garbage collector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnerState {
    /// The owner exists.
    Solid,
    /// The owner exists and is being deleted in the foreground: it waits for its dependents.
    Waiting,
    /// The owner does not exist, as confirmed by its deletion event or a live read.
    Dangling,
    /// The lookup failed: keep the dependent and retry later.
    LookupFailed,
    /// The owner cannot be looked up: keep the dependent.
    Unknown,
}

impl Controller for GarbageCollector {
    const NAME: &'static str = "generic-garbage-collector";
    const RULES: &'static [Rule] = &[rule(
        "*",
        &["*"],
        &["delete", "get", "list", "patch", "update", "watch"],
    )];

    fn watches(w: &mut impl Watches<Self>) {
        w.all_metadata(|this, change: &MetadataChange| {
            this.graph
                .lock()
                .process_event(change)
                .into_iter()
                .map(Key::cluster)
                .collect()
        });
        w.api_resources(Self::resources_changed);
        w.api_resources(Self::resources_removed);
    }

    /// Reconciles one object of the graph.
    ///
    /// An owner is absent if its deletion was seen. An owner that the graph does not contain is
    /// looked up with a live read; it is absent if it is not found or has another uid. The object
    /// itself is deleted only at the revision that the graph has seen.
    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let graph = self.graph.lock();
        let uid = &*key.name;
        let Some(node) = graph.node(uid) else {
            return Plan::default();
        };

        if node.is_terminating && node.has(ORPHAN) {
            return orphan(&graph, uid, node);
        }
        if node.is_terminating && node.has(FOREGROUND) {
            return foreground(&graph, uid, node, cache.resources());
        }
        if node.is_terminating || node.owners.is_empty() {
            return Plan::default();
        }
        collect(&graph, uid, node, cache.resources(), cx.live_reads, cx.now)
    }
}

impl GarbageCollector {
    /// Checks the owners of objects whose API was removed or has become unavailable.
    fn resources_removed(&self, cache: &Cache, previous: &ApiResources) -> Vec<Key> {
        let removed: Vec<_> = previous
            .watchable
            .iter()
            .filter(|resource| !cache.resources().serves(resource))
            .collect();
        if removed.is_empty() {
            return Vec::new();
        }

        let graph = self.graph.lock();
        let dependents = graph.owned_by(|_| true).filter_map(|uid| graph.node(uid));
        let owners = dependents
            .filter(|node| removed.contains(&node.resource.as_ref()))
            .flat_map(|node| node.owners.iter());
        owners
            .map(|owner| Key::cluster(owner.uid.as_str()))
            .collect()
    }

    /// Checks the objects whose owners have a kind that was unknown before.
    fn resources_changed(&self, cache: &Cache, previous: &ApiResources) -> Vec<Key> {
        let kinds = cache.resources().by_kind.keys();
        let new_kinds: BTreeSet<_> = kinds
            .filter(|kind| !previous.by_kind.contains_key(*kind))
            .collect();
        if new_kinds.is_empty() {
            return Vec::new();
        }

        let is_new = |owner: &OwnerReference| {
            new_kinds.contains(&(owner.api_version.clone(), owner.kind.clone()))
        };
        self.graph
            .lock()
            .owned_by(is_new)
            .cloned()
            .map(Key::cluster)
            .collect()
    }
}

/// Removes the owner from its dependents, then removes its finalizer.
fn orphan(graph: &DependencyGraph, uid: &str, node: &GraphNode) -> Plan {
    let mut plan = Plan::default();
    let dependents = graph
        .dependents(uid)
        .filter_map(|dependent| Some((dependent, graph.node(dependent)?)));
    plan.push_parallel(
        dependents
            .map(|(dependent, node)| remove_owners(node, dependent, &[uid]))
            .collect(),
    );
    plan.push_sequential(remove_finalizer(node, uid, ORPHAN));
    plan
}

/// Removes the owner's finalizer when no dependent blocks its deletion any more. Each dependent is
/// deleted by its own reconcile. Dependents in an unavailable API do not block, and are deleted
/// when that API returns.
fn foreground(
    graph: &DependencyGraph,
    uid: &str,
    node: &GraphNode,
    resources: &ApiResources,
) -> Plan {
    let mut plan = Plan::default();
    let mut blocking = graph
        .dependents(uid)
        .filter_map(|dependent| graph.node(dependent))
        .filter(|dependent| {
            dependent
                .owners
                .iter()
                .any(|owner| owner.uid == uid && owner.block_owner_deletion == Some(true))
        });
    if !blocking.any(|dependent| resources.serves(&dependent.resource)) {
        plan.push_sequential(remove_finalizer(node, uid, FOREGROUND));
    }
    plan
}

/// Deletes an object that has no solid owner left, or else removes the references to the other
/// owners.
fn collect(
    graph: &DependencyGraph,
    uid: &str,
    node: &GraphNode,
    resources: &ApiResources,
    live_read_results: &LiveReadResults,
    now: Timestamp,
) -> Plan {
    let mut live_reads = Vec::new();
    let owner_states: Vec<OwnerState> = node
        .owners
        .iter()
        .map(|owner| {
            owner_state(
                graph,
                node,
                owner,
                resources,
                live_read_results,
                &mut live_reads,
            )
        })
        .collect();
    if !live_reads.is_empty() {
        return Plan::with_live_reads(live_reads);
    }

    let owners_in = |state: OwnerState| {
        let owners = node
            .owners
            .iter()
            .zip(&owner_states)
            .filter(move |(_, owner_state)| **owner_state == state);
        owners.map(|(owner, _)| &*owner.uid).collect::<Vec<_>>()
    };
    let absent = owners_in(OwnerState::Dangling);
    let waiting = owners_in(OwnerState::Waiting);
    let mut plan = Plan::default();
    if owner_states.contains(&OwnerState::LookupFailed) {
        return Plan::with_requeue(add_seconds(now, RETRY_SECONDS));
    }
    if owner_states.contains(&OwnerState::Unknown) || absent.len() + waiting.len() == 0 {
        return plan;
    }
    if owner_states.contains(&OwnerState::Solid) {
        let removed: Vec<&str> = absent.into_iter().chain(waiting).collect();
        return Plan::with_write(remove_owners(node, uid, &removed));
    }

    let has_dependents = graph.dependents(uid).next().is_some();
    let has_waiting_owner = !waiting.is_empty() && has_dependents;
    // Break cycles of owners that wait for each other.
    let mut dependents = graph
        .dependents(uid)
        .filter_map(|dependent| graph.node(dependent));
    let is_cycle = has_waiting_owner
        && dependents.any(|dependent| dependent.is_terminating && dependent.has(FOREGROUND));
    if is_cycle {
        plan.push_sequential(unblock_owner_deletion(node, uid));
    }

    let propagation = if has_waiting_owner {
        Propagation::Foreground
    } else if node.has(ORPHAN) {
        Propagation::Orphan
    } else if node.has(FOREGROUND) {
        Propagation::Foreground
    } else {
        Propagation::Background
    };

    // Delete only the resourceVersion that the graph has seen, because an owner may have been added
    // since. In an ownership cycle, our own patch has just changed the version.
    let resource_version = if is_cycle {
        None
    } else {
        Some(node.revision.to_string())
    };
    plan.push_sequential(
        PlannedWrite::from(ApiWrite::Delete {
            target: ObjectRef {
                resource: RestMapping::clone(&node.resource),
                key: node.key.clone(),
            },
            precondition: Precondition {
                uid: Some(uid.to_owned()),
                resource_version,
            },
            grace_period_seconds: None,
            propagation: Some(propagation),
        })
        .ignore_missing_or_existing(),
    );
    plan
}

fn owner_state(
    graph: &DependencyGraph,
    node: &GraphNode,
    owner: &OwnerReference,
    resources: &ApiResources,
    live_read_results: &LiveReadResults,
    live_reads: &mut Vec<LiveRead>,
) -> OwnerState {
    let existing_owner = |terminating: bool, is_foreground: bool| {
        if terminating && is_foreground {
            OwnerState::Waiting
        } else {
            OwnerState::Solid
        }
    };
    if graph.is_deleted(&owner.uid) {
        return OwnerState::Dangling;
    }

    let Some(resource) = resources.of_kind(&owner.api_version, &owner.kind).cloned() else {
        return OwnerState::Unknown;
    };
    let namespace = if resource.namespaced {
        &*node.key.namespace
    } else {
        ""
    };
    if resource.namespaced && node.key.namespace.is_empty() {
        // A cluster-scoped object cannot have a namespaced owner.
        return OwnerState::Unknown;
    }

    // Look for the owner in the graph, and only then at the API server.
    let cached = graph.node(&owner.uid);
    if let Some(cached) =
        cached.filter(|cached| *cached.resource == resource && *cached.key.namespace == *namespace)
    {
        return existing_owner(cached.is_terminating, cached.has(FOREGROUND));
    }
    if cached.is_none() && graph.exists(&owner.uid, namespace, &resource) {
        return OwnerState::Solid;
    }

    let live_read = LiveRead::Get(ObjectRef {
        resource,
        key: ObjectKey::new(namespace, &*owner.name),
    });
    match live_read_results.get(&live_read) {
        None => {
            live_reads.push(live_read);
            OwnerState::Unknown
        }
        Some(LiveReadResult::Found(meta)) if meta.uid.as_deref() == Some(&*owner.uid) => {
            let is_foreground = meta.has_finalizer(FOREGROUND);
            existing_owner(meta.is_terminating(), is_foreground)
        }
        Some(LiveReadResult::Found(_) | LiveReadResult::Absent) => OwnerState::Dangling,
        Some(_) => OwnerState::LookupFailed,
    }
}

// === writes ===

fn patch(node: &GraphNode, uid: &str, body: serde_json::Value) -> PlannedWrite {
    let target = ObjectRef {
        resource: RestMapping::clone(&node.resource),
        key: node.key.clone(),
    };
    merge_patch_any(target, uid, node.revision, body)
}

/// Returns a patch that removes the owners `removed`.
fn remove_owners(node: &GraphNode, uid: &str, removed: &[&str]) -> PlannedWrite {
    set_owners(
        node,
        uid,
        node.owners
            .iter()
            .filter(|owner| !removed.contains(&&*owner.uid))
            .cloned(),
    )
}

fn unblock_owner_deletion(node: &GraphNode, uid: &str) -> PlannedWrite {
    let unblocked = |owner: &OwnerReference| OwnerReference {
        block_owner_deletion: None,
        ..owner.clone()
    };
    set_owners(node, uid, node.owners.iter().map(unblocked))
}

/// Returns a patch that replaces the owner references. Their fields that are false are left out.
fn set_owners(
    node: &GraphNode,
    uid: &str,
    owners: impl Iterator<Item = OwnerReference>,
) -> PlannedWrite {
    let owners = owners.map(|owner| OwnerReference {
        controller: owner.controller.filter(|is_set| *is_set),
        block_owner_deletion: owner.block_owner_deletion.filter(|is_set| *is_set),
        ..owner
    });
    patch(
        node,
        uid,
        json!({"metadata": {"ownerReferences": owners.collect::<Vec<_>>()}}),
    )
}

fn remove_finalizer(node: &GraphNode, uid: &str, finalizer: &str) -> PlannedWrite {
    patch(
        node,
        uid,
        finalizer::merge_patch(&node.finalizers, finalizer, false),
    )
}
