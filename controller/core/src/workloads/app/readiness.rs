//! How far a workload of an App has come with its current template.

use api::component::revision::CONTROLLER_REVISION_HASH;
use api_typed::app::{Workload, WorkloadKind, WorkloadState, is_stopped};
use api_typed::idle::is_scaled_to_zero;
use api_typed::object::Object as _;
use api_typed::pod::phase;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::core::v1::Pod;

use super::view::View;
use crate::framework::cache::{Cache, Key};
use crate::framework::plan::Plan;
use crate::workloads::blocker::Blocker;
use crate::workloads::deployment::replica_sets::same_template;

/// State of a workload.
pub(super) struct Readiness<'a> {
    pub state: WorkloadState,
    pub message: String,
    /// Pods of the current template.
    pub pods: Vec<&'a Pod>,
    /// Whether it does not run with the template of the revision, which cannot change that and does not wait for it.
    pub is_outdated: bool,
}

/// Numbers from the status of a workload.
struct Counts {
    desired: i32,
    /// Pods that are missing from those that should have the current template.
    not_updated: i32,
    /// Pods that the update strategy leaves at an earlier template.
    left_out: i32,
    /// Pods beyond those, with an earlier template.
    surplus: i32,
    available: i32,
}

// === impl Readiness ===

impl<'a> Readiness<'a> {
    pub fn new(state: WorkloadState, message: impl Into<String>) -> Self {
        Self {
            state,
            message: message.into(),
            pods: Vec::new(),
            is_outdated: false,
        }
    }

    /// Returns the state of an applied Deployment, StatefulSet or DaemonSet.
    pub fn of(view: &View<'a>, workload: &Workload, plan: &mut Plan) -> Self {
        if is_stopped(workload.entry) {
            return Self::new(WorkloadState::Ready, "is stopped");
        }
        let cache = view.cache;
        let key = Key::new(view.app.namespace(), workload.id.name.as_str());
        let observed = match workload.kind {
            WorkloadKind::Deployment => match cache.get::<Deployment>(&key) {
                Some(it) if is_scaled_to_zero(it) => {
                    return Self::new(WorkloadState::Ready, "idle; the next request starts it");
                }
                found => found.and_then(|it| deployment(cache, it)),
            },
            WorkloadKind::StatefulSet => cache
                .get::<StatefulSet>(&key)
                .and_then(|it| stateful_set(cache, it)),
            WorkloadKind::DaemonSet => cache
                .get::<DaemonSet>(&key)
                .and_then(|it| daemon_set(cache, it)),
            WorkloadKind::Job => None,
        };
        let Some((
            Counts {
                desired,
                not_updated,
                left_out,
                surplus,
                available,
            },
            pods,
        )) = observed
        else {
            return Self::new(WorkloadState::Progressing, "waiting for its controller");
        };
        if desired == 0
            && workload.entry["spec"]["replicas"]
                .as_i64()
                .is_some_and(|replicas| replicas > 0)
        {
            let message = "was scaled to 0 outside of the App; start it with `orlop scale`";
            return Self {
                is_outdated: true,
                ..Self::new(WorkloadState::Ready, message)
            };
        }
        let (state, message) = if not_updated > 0 {
            (
                WorkloadState::Progressing,
                format!("{} of {desired} pods are updated", desired - not_updated),
            )
        } else if surplus > 0 {
            (
                WorkloadState::Progressing,
                "waiting until updated pods have replaced the others".to_owned(),
            )
        } else if available < desired {
            (
                WorkloadState::Progressing,
                format!("{available} of {desired} updated pods are ready"),
            )
        } else if left_out > 0 {
            (
                WorkloadState::Ready,
                format!(
                    "its update strategy leaves {left_out} of {desired} pods at an earlier template"
                ),
            )
        } else {
            (
                WorkloadState::Ready,
                format!("{desired} of {desired} pods are ready"),
            )
        };
        let is_outdated = state == WorkloadState::Ready && left_out > 0;
        Self {
            state,
            message,
            pods,
            is_outdated,
        }
        .with_blocker(view, plan)
    }

    /// Adds to the message why a pod does not become ready.
    pub fn with_blocker(mut self, view: &View, plan: &mut Plan) -> Self {
        if self.state == WorkloadState::Progressing
            && let Some(blocker) = self
                .pods
                .iter()
                .find_map(|pod| Blocker::of_unready_pod(pod, view.now, plan))
        {
            self.message = format!("{}. {}", self.message, blocker.message);
        }
        self
    }

    /// Returns whether a revision needs nothing more of the workload.
    pub fn is_done(&self) -> bool {
        matches!(self.state, WorkloadState::Ready | WorkloadState::Completed)
    }

    /// Returns whether a pod of the current template runs, or none has to.
    pub fn has_started(&self) -> bool {
        self.is_done()
            || self
                .pods
                .iter()
                .any(|pod| phase(pod) == "Running" && !pod.is_terminating())
    }
}

fn deployment<'a>(cache: &Cache<'a>, deployment: &Deployment) -> Option<(Counts, Vec<&'a Pod>)> {
    let status = deployment
        .status
        .as_ref()
        .filter(|it| it.observed_generation >= deployment.metadata.generation)?;
    let desired = deployment.spec.replicas.unwrap_or(1);
    let updated = status.updated_replicas.unwrap_or(0);
    let counts = Counts {
        desired,
        not_updated: desired - updated,
        left_out: 0,
        surplus: status.replicas.unwrap_or(0) - updated,
        available: status.available_replicas.unwrap_or(0),
    };
    let sets = cache.owned_by::<ReplicaSet>(deployment.uid());
    let current = sets.filter(|set| same_template(set, &deployment.spec.template));
    Some((
        counts,
        current
            .flat_map(|set| cache.owned_by::<Pod>(set.uid()))
            .map(AsRef::as_ref)
            .collect(),
    ))
}

fn stateful_set<'a>(cache: &Cache<'a>, set: &StatefulSet) -> Option<(Counts, Vec<&'a Pod>)> {
    let status = set
        .status
        .as_ref()
        .filter(|it| it.observed_generation >= set.metadata.generation)?;
    let desired = set.spec.replicas.unwrap_or(1);
    let strategy = set.spec.update_strategy.as_ref();
    let excluded = match strategy {
        Some(strategy) if strategy.type_.as_deref() == Some("OnDelete") => desired,
        _ => strategy
            .and_then(|it| it.rolling_update.as_ref()?.partition)
            .unwrap_or(0),
    };
    let counts = Counts {
        desired,
        not_updated: desired - excluded - status.updated_replicas.unwrap_or(0),
        left_out: desired - status.updated_replicas.unwrap_or(0),
        surplus: status.replicas - desired,
        available: status.available_replicas.unwrap_or(0),
    };
    Some((
        counts,
        pods_with_hash(cache, set.uid(), status.update_revision.as_deref()),
    ))
}

fn daemon_set<'a>(cache: &Cache<'a>, set: &DaemonSet) -> Option<(Counts, Vec<&'a Pod>)> {
    let status = set
        .status
        .as_ref()
        .filter(|it| it.observed_generation >= set.metadata.generation)?;
    let desired = status.desired_number_scheduled;
    let is_rolling = set
        .spec
        .update_strategy
        .as_ref()
        .is_none_or(|it| it.type_.as_deref() != Some("OnDelete"));
    let counts = Counts {
        desired,
        not_updated: if is_rolling {
            desired - status.updated_number_scheduled.unwrap_or(0)
        } else {
            0
        },
        left_out: desired - status.updated_number_scheduled.unwrap_or(0),
        surplus: 0,
        available: status.number_available.unwrap_or(0),
    };
    let newest = cache
        .owned_by::<ControllerRevision>(set.uid())
        .max_by_key(|it| it.revision);
    Some((
        counts,
        pods_with_hash(
            cache,
            set.uid(),
            newest.and_then(|it| it.label(CONTROLLER_REVISION_HASH)),
        ),
    ))
}

fn pods_with_hash<'a>(cache: &Cache<'a>, owner: &str, hash: Option<&str>) -> Vec<&'a Pod> {
    cache
        .owned_by::<Pod>(owner)
        .filter(|pod| pod.label(CONTROLLER_REVISION_HASH) == hash)
        .map(AsRef::as_ref)
        .collect()
}
