//! The scheduler's cache, which each answer updates with the changes since the last one.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use api_typed::object::{Object as _, ObjectKey, TypedObject};
use explain_types::Permission;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use scheduler_core::node::NodeInfo;
use scheduler_core::selector::Labels;
use scheduler_core::{PodInfo, Reason, SchedulerCache, StorageChange, StorageObject};

use crate::context::Context;
use crate::view::{Change, Listed, ObjectCache, Unreadable};

/// Taint that follows `spec.unschedulable` with a delay.
const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";
/// Time after the end of its grace period in which a deleted pod is expected to be gone.
const STOP_DELAY: SignedDuration = SignedDuration::from_secs(60);
/// Maximum work of reading the pods, or the storage objects, of the whole cluster.
const MAX_READ_WORK: u64 = 1 << 30;

/// Reasons against each node, or the reason why the pod fits on no node at all.
type Rejections = Result<BTreeMap<Arc<str>, Vec<Reason>>, Reason>;

/// [`State`] of one answer. When it is dropped, the next answer gets it.
#[derive(derive_more::Deref)]
pub(super) struct Cluster {
    #[deref]
    state: State,
    /// Result of updating the storage objects, which only pods with claims need.
    storage: OnceCell<Result<(), Unreadable>>,
    /// Whether a check has begun and not ended.
    is_checking: Cell<bool>,
    shared: Arc<ObjectCache>,
}

/// Nodes and pods, as they will be when the deleted pods have stopped.
#[derive(Default)]
pub(super) struct State {
    pub(super) nodes: BTreeMap<Arc<str>, NodeInfo>,
    /// Pods that use the resources of a node.
    pub(super) placed: BTreeMap<ObjectKey, PlacedPod>,
    pub(super) namespaces: BTreeMap<String, Labels>,
    /// Whether pods were left out, because they are about to be gone.
    pub(super) has_stopping_pods: bool,
    /// Deleted pods with the end of their grace period. Whether they count depends on the time.
    terminating: BTreeMap<ObjectKey, (Arc<PodInfo>, Timestamp)>,
    cache: RefCell<SchedulerCache>,
    /// Pods that were applied.
    listed_pods: Listed,
    /// Other objects that were applied, by kind.
    listed: RefCell<BTreeMap<String, Listed>>,
}

/// Pod on a node.
pub(super) struct PlacedPod {
    pub(super) info: Arc<PodInfo>,
    pub(super) node: Arc<str>,
}

// === impl Cluster ===

impl Cluster {
    /// Returns the cluster, if the caller may read all of it.
    pub(super) fn of(cx: &Context<'_>) -> Rc<Result<Self, Unreadable>> {
        cx.cached("", || with_own_limit(cx, || Self::read(cx)))
    }

    /// Runs all filters on every node.
    pub(super) fn check(&self, cx: &Context<'_>, pod: &PodInfo) -> Result<Rejections, Unreadable> {
        if !pod.claims.is_empty() {
            self.storage
                .get_or_init(|| with_own_limit(cx, || self.update_storage(cx)))
                .clone()?;
        }
        let was_checking = self.is_checking.replace(true);
        let rejections = self.cache.borrow_mut().check_all_nodes(pod);
        self.is_checking.set(was_checking);
        Ok(rejections)
    }

    pub(super) fn has_pod_of_scheduler(&self, scheduler: &str) -> bool {
        self.placed
            .values()
            .any(|pod| pod.info.scheduler == scheduler)
    }

    fn read(cx: &Context<'_>) -> Result<Self, Unreadable> {
        // A caller who cannot update the state must not take it from the others.
        for resource in ["nodes", "namespaces", "pods"] {
            cx.require(Permission::new("list", "", resource, ""), "")?;
        }
        let mut state: State = cx.cache.take().unwrap_or_default();
        state.update_nodes(cx)?;
        state.update_namespaces(cx)?;
        state.update_pods(cx)?;
        Ok(Self {
            state,
            storage: OnceCell::new(),
            is_checking: Cell::new(false),
            shared: Arc::clone(&cx.cache),
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Unwinding can leave the scheduler's cache in the middle of a change.
        if !self.is_checking.get() {
            self.shared.put(std::mem::take(&mut self.state));
        }
    }
}

// === impl State ===

impl State {
    fn changes<K: TypedObject>(&self, cx: &Context<'_>) -> Result<Vec<Change<K>>, Unreadable> {
        cx.changes(
            self.listed
                .borrow_mut()
                .entry(K::kind(&()).into_owned())
                .or_default(),
        )
    }

    fn update_nodes(&mut self, cx: &Context<'_>) -> Result<(), Unreadable> {
        for Change { before, after } in self.changes::<Node>(cx)? {
            if let Some(node) = after {
                // Images only affect scores.
                let mut info = NodeInfo {
                    images: BTreeMap::new(),
                    ..NodeInfo::read(&node)
                };
                info.taints.retain(|taint| taint.key != CORDON_TAINT);
                self.cache.get_mut().set_node_info(info.clone());
                self.nodes.insert(Arc::clone(&info.name), info);
            } else if let Some(node) = before {
                self.cache.get_mut().remove_node(node.name());
                self.nodes.remove(node.name());
            }
        }
        Ok(())
    }

    fn update_namespaces(&mut self, cx: &Context<'_>) -> Result<(), Unreadable> {
        for Change { before, after } in self.changes::<Namespace>(cx)? {
            if let Some(namespace) = after {
                let labels = namespace.metadata.labels.clone().unwrap_or_default();
                self.cache
                    .get_mut()
                    .set_namespace(namespace.name(), labels.clone());
                self.namespaces.insert(namespace.name().to_owned(), labels);
            } else if let Some(namespace) = before {
                self.cache.get_mut().remove_namespace(namespace.name());
                self.namespaces.remove(namespace.name());
            }
        }
        Ok(())
    }

    fn update_pods(&mut self, cx: &Context<'_>) -> Result<(), Unreadable> {
        let mut listed = std::mem::take(&mut self.listed_pods);
        cx.for_each_change::<Pod>(&mut listed, |key, pod| {
            // The scheduler would prefer the nominated node that it knows to that in the status.
            self.remove_pod(&key);
            self.terminating.remove(&key);
            let Some(pod) = pod else { return };
            let info = self.cache.get_mut().pod_info(&pod);
            match pod.metadata.deletion_timestamp {
                Some(end) => drop(self.terminating.insert(key, (info, end.0))),
                None => self.add_pod(info),
            }
        })?;
        self.listed_pods = listed;
        self.has_stopping_pods = false;
        for (key, (pod, end)) in self.terminating.clone() {
            self.remove_pod(&key);
            if cx.age(end) < STOP_DELAY {
                self.has_stopping_pods = true;
            } else {
                self.add_pod(pod);
            }
        }
        Ok(())
    }

    fn add_pod(&mut self, info: Arc<PodInfo>) {
        self.cache.get_mut().set_pod(Arc::clone(&info));
        if info.uses_node_resources()
            && let Some(node) = info.node.clone()
        {
            self.placed
                .insert(info.key.clone(), PlacedPod { info, node });
        }
    }

    fn remove_pod(&mut self, key: &ObjectKey) {
        self.cache.get_mut().remove_pod(key);
        self.placed.remove(key);
    }

    fn update_storage(&self, cx: &Context<'_>) -> Result<(), Unreadable> {
        self.update(cx, StorageObject::Claim)?;
        self.update(cx, StorageObject::Volume)?;
        self.update(cx, StorageObject::Class)?;
        self.update(cx, StorageObject::Driver)?;
        self.update(cx, StorageObject::CsiNode)?;
        self.update(cx, StorageObject::Capacity)?;
        self.update(cx, StorageObject::Attachment)
    }

    fn update<K: TypedObject>(
        &self,
        cx: &Context<'_>,
        variant: fn(Arc<K>) -> StorageObject,
    ) -> Result<(), Unreadable> {
        for Change { before, after } in self.changes::<K>(cx)? {
            for (object, is_deleted) in [(before, true), (after, false)] {
                if let Some(object) = object.map(variant) {
                    self.cache
                        .borrow_mut()
                        .apply_storage(&StorageChange { object, is_deleted });
                }
            }
        }
        Ok(())
    }
}

/// Runs a read that all namespaces share, so that it does not count as the work of the first one that needs it.
pub(super) fn with_own_limit<T>(
    cx: &Context<'_>,
    read: impl FnOnce() -> Result<T, Unreadable>,
) -> Result<T, Unreadable> {
    api::work::limited(MAX_READ_WORK, read).unwrap_or_else(|_| Err(cx.fail(Unreadable::TooMany)))
}
