//! Input of one reconcile of an App.

use std::collections::BTreeMap;

use api_typed::app::{
    APPLIED_DIGEST, App, AppObjects, AppSpec, AppStatus, BY_EXIT, ObjectId, Phase, STOPPED,
    Workload, WorkloadKind, has_exited,
};
use api_typed::object::Object as _;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;

use super::history;
use super::kept::Migration;
use super::live::Live;
use crate::framework::cache::Cache;
use crate::framework::plan::{EventInfo, LiveReadResults, PlannedWrite};

/// Stage of the target revision, which decides which objects the controller writes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Stage {
    /// It applies the workloads in their order, and runs Jobs.
    Progressing,
    /// It prunes, and looks for crashes and errors.
    Observing,
    /// It applies all objects at once, and prunes. That goes on after the deadline.
    RollingBack,
    /// It only repairs objects that are missing or belong to another revision.
    Settled,
    /// It writes no objects: the revision has failed, and is not rolled back. It goes on if its
    /// workloads recover.
    Stopped,
}

/// Input of the decisions about an App.
pub(super) struct View<'a> {
    pub cache: &'a Cache<'a>,
    pub app: &'a App,
    /// Content of the target revision.
    pub spec: &'a AppSpec,
    /// Its objects, read through their types.
    pub objects: &'a AppObjects<'a>,
    /// Digests of its entries.
    pub digests: BTreeMap<ObjectId, String>,
    pub live: BTreeMap<ObjectId, Live>,
    /// Workloads that the rollback must not stop yet.
    pub migrations: Vec<Migration>,
    pub now: Timestamp,
    pub reads: &'a LiveReadResults,
    /// Error of a write of the previous attempt.
    pub write_error: Option<&'a str>,
    pub stage: Stage,
    /// Number of the target revision.
    pub target: i64,
    /// Whether an automatic rollback or `rollout undo` has chosen the target.
    pub is_rollback: bool,
    /// Value of `ControllerSettings::awaits_nodes`.
    pub awaits_nodes: bool,
}

// === impl Stage ===

impl Stage {
    pub fn of(status: &AppStatus) -> Self {
        match status.phase.unwrap_or_default() {
            Phase::Progressing => Self::Progressing,
            Phase::Observing => Self::Observing,
            Phase::Succeeded | Phase::RolledBack => Self::Settled,
            Phase::RollingBack | Phase::Failed if history::is_rolled_back(status) => {
                Self::RollingBack
            }
            Phase::RollingBack | Phase::Failed | Phase::Superseded => Self::Stopped,
        }
    }
}

// === impl View ===

impl<'a> View<'a> {
    /// Returns the pods of a workload, with any template.
    pub fn pods(&self, id: &ObjectId) -> Vec<&'a Pod> {
        let Some(Live::Found(meta)) = self.live.get(id) else {
            return Vec::new();
        };

        let mut owners = vec![meta.uid()];
        if id.workload_kind() == Some(WorkloadKind::Deployment) {
            owners.extend(
                self.cache
                    .owned_by::<ReplicaSet>(meta.uid())
                    .map(|set| set.uid()),
            );
        }
        let pods = owners
            .into_iter()
            .flat_map(|uid| self.cache.owned_by::<Pod>(uid));
        pods.map(AsRef::as_ref).collect()
    }

    /// Returns whether a workload was stopped because it had exited, or has a pod that has exited.
    pub fn has_exited_pods(&self, id: &ObjectId) -> bool {
        let Some(Live::Found(meta)) = self.live.get(id) else {
            return false;
        };
        meta.annotation(STOPPED) == Some(BY_EXIT) || self.pods(id).into_iter().any(has_exited)
    }

    pub fn live(&self, id: &ObjectId) -> Live {
        self.live
            .get(id)
            .cloned()
            .unwrap_or_else(|| Live::Unknown("it has not been read yet".into()))
    }

    /// Returns the digest of the entry that an object has. Empty if it does not exist.
    pub fn applied_digest(&self, id: &ObjectId) -> &str {
        match self.live.get(id) {
            Some(Live::Found(meta)) if !meta.is_terminating() => {
                meta.annotation(APPLIED_DIGEST).unwrap_or_default()
            }
            _ => "",
        }
    }

    /// Returns whether a workload that is no Job has its entry.
    pub fn is_applied(&self, workload: &Workload) -> bool {
        self.digests
            .get(&workload.id)
            .is_some_and(|digest| digest == self.applied_digest(&workload.id))
    }

    /// If this reconcile begins a revision, returns whether the previous one had settled.
    pub fn beginning(&self) -> Option<bool> {
        let Some(stored) = &self.app.status else {
            return Some(false);
        };
        let is_new = stored
            .revisions
            .last()
            .is_none_or(|last| last.number < self.target);
        is_new.then(|| Stage::of(stored) == Stage::Settled)
    }

    /// Adds the event for the failure of a write.
    pub fn reported(
        &self,
        write: PlannedWrite,
        reason: &'static str,
        action: &str,
    ) -> PlannedWrite {
        write.on_failure(EventInfo::warning(
            self.app,
            reason,
            format!("cannot {action}: "),
        ))
    }

    /// Makes a write that creates or adopts an object depend on the App. The cache may not show its
    /// deletion yet.
    pub fn guarded(&self, write: PlannedWrite) -> PlannedWrite {
        write.guarded_by(self.app)
    }
}
