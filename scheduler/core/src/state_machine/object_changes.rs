//! Changes of API objects: each updates the cache, and requeues the unschedulable pods that it may
//! help.

use std::sync::Arc;

use api_typed::object::{Object as _, ObjectKey};
use client_core::clock::MonotonicTime;
use client_core::reflector::CacheChange;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use super::{Scheduler, SchedulerAction};
use crate::cluster::StorageChange;
use crate::diagnosis::ClusterEvents;

// === impl Scheduler ===

impl Scheduler {
    pub(super) fn set_pod(&mut self, pod: &Pod, now: MonotonicTime) {
        let info = self.cache.pod_info(pod);
        let is_pending = info.node.is_none() && !info.terminating && !info.finished;
        let is_responsible = info.scheduler == self.name;

        if is_pending && is_responsible {
            if info.may_use_claims() && !self.watches_devices {
                self.watches_devices = true;
                self.actions.push_back(SchedulerAction::WatchDevices);
            }
            self.queue.set(Arc::clone(&info), now);
        } else {
            self.queue.remove(&info.key);
        }

        // The nominations of other schedulers are known only from the pod's status, so the status
        // overrides the cache.
        let previous_node = self.cache.node_of(&info.key).cloned();
        let has_stale_nomination = is_pending
            && !is_responsible
            && self.cache.nominated_node(&info.key) != info.nominated_node.as_ref();
        let released = if has_stale_nomination {
            self.cache.remove_pod(&info.key)
        } else {
            ClusterEvents::none()
        };

        let changes = self.cache.set_pod(info).with(released);
        self.requeue(changes, previous_node.as_deref(), now);
    }

    pub(super) fn remove_pod(&mut self, key: &ObjectKey, now: MonotonicTime) {
        self.queue.remove(key);

        let node = self.cache.node_of(key).cloned();
        let changes = self.cache.remove_pod(key);
        self.requeue(changes, node.as_deref(), now);
    }

    pub(super) fn apply_node(&mut self, change: CacheChange<Node>, now: MonotonicTime) {
        let event = match change {
            CacheChange::Applied { new, .. } => self.cache.set_node(&new),
            CacheChange::Deleted { last } => self.cache.remove_node(last.name()),
            CacheChange::Synced | CacheChange::Relisted { .. } => return,
        };
        self.requeue(event.changes, Some(&event.node), now);
    }

    pub(super) fn apply_namespace(&mut self, change: CacheChange<Namespace>, now: MonotonicTime) {
        match change {
            CacheChange::Applied { new, .. } => {
                let labels = new.metadata.labels.clone().unwrap_or_default();
                let changes = self.cache.set_namespace(new.name(), labels);
                self.requeue(changes, None, now);
            }
            CacheChange::Deleted { last } => self.cache.remove_namespace(last.name()),
            CacheChange::Synced | CacheChange::Relisted { .. } => {}
        }
    }

    /// Budgets only affect the choice of victims, so no pod is requeued.
    pub(super) fn apply_budget(&mut self, change: CacheChange<PodDisruptionBudget>) {
        match change {
            CacheChange::Applied { new, .. } => {
                self.budgets.insert(new.key(), new);
            }
            CacheChange::Deleted { last } => {
                self.budgets.remove(&last.key());
            }
            CacheChange::Synced | CacheChange::Relisted { .. } => {}
        }
    }

    pub(super) fn apply_storage(&mut self, change: &StorageChange, now: MonotonicTime) {
        self.cache.apply_storage(change);
        self.queue
            .move_to_active_or_backoff(ClusterEvents::STORAGE, now, |pod, _| change.may_help(pod));
    }
}
