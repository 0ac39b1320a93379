//! How far a workload of an App has come with its current template.

use api::component::revision::CONTROLLER_REVISION_HASH;
use api_typed::app::{Workload, WorkloadKind, WorkloadState, has_exited, is_stopped};
use api_typed::idle::is_scaled_to_zero;
use api_typed::object::Object as _;
use api_typed::pod::phase;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::core::v1::Pod;

use super::exits;
use super::view::View;
use crate::framework::cache::{Cache, Key};
use crate::framework::plan::{Plan, PlannedWrite};
use crate::framework::pod::count;
use crate::workloads::blocker::Blocker;
use crate::workloads::deployment::replica_sets::same_template;

/// State of a workload.
pub(super) struct Readiness<'a> {
    pub state: WorkloadState,
    pub message: String,
    /// Pods of the current template.
    pub pods: Vec<&'a Pod>,
    /// Whether the workload does not run as the revision declares. The revision cannot change
    /// that, and does not wait for the workload.
    pub is_outdated: bool,
    /// Whether at least one replica has exited.
    pub has_exited_pods: bool,
}

/// What a workload needs from the controller.
pub(super) enum Need {
    Nothing,
    Write(Box<PlannedWrite>),
    /// The workload cannot be written yet, for this reason.
    Wait(String),
}

/// Numbers from the status of a workload.
struct Counts {
    desired: i32,
    /// Pods that have yet to get the current template.
    not_updated: i32,
    /// Pods that the update strategy leaves at an earlier template.
    left_out: i32,
    /// Pods beyond the desired number, with an earlier template.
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
            has_exited_pods: false,
        }
    }

    /// Returns the state of an applied Deployment, StatefulSet or DaemonSet.
    pub fn of(view: &View<'a>, workload: &Workload, plan: &mut Plan) -> Self {
        if is_stopped(workload.entry) {
            return Self::new(WorkloadState::Ready, "is stopped");
        }
        if exits::is_stopped_by_exit(view, workload) {
            return Self::exited(workload, Vec::new());
        }

        let cache = view.cache;
        let key = Key::new(view.app.namespace(), workload.id.name.as_str());
        let observed = match workload.kind {
            WorkloadKind::Deployment => match cache.get::<Deployment>(&key) {
                Some(object) if is_scaled_to_zero(object) => {
                    return Self::new(WorkloadState::Ready, "idle; the next request starts it");
                }
                found => found.and_then(|object| deployment(cache, object)),
            },
            WorkloadKind::StatefulSet => cache
                .get::<StatefulSet>(&key)
                .and_then(|set| stateful_set(cache, set)),
            WorkloadKind::DaemonSet => cache
                .get::<DaemonSet>(&key)
                .and_then(|set| daemon_set(cache, set)),
            WorkloadKind::Job => None,
        };
        let Some((counts, pods)) = observed else {
            return Self::new(WorkloadState::Progressing, "waiting for its controller");
        };

        if counts.desired == 0 && workload.replicas.is_some_and(|replicas| replicas > 0) {
            let message = "was scaled to 0 outside of the App; start it with `orlop scale`";
            return Self {
                is_outdated: true,
                ..Self::new(WorkloadState::Ready, message)
            };
        }
        let exited = count(pods.iter().filter(|pod| has_exited(pod)));
        if exited > 0 && exited >= counts.desired {
            return Self::exited(workload, pods);
        }

        let (state, message) = counts.describe(exited);
        let readiness = Self {
            state,
            message,
            pods,
            is_outdated: state == WorkloadState::Ready && counts.left_out > 0,
            has_exited_pods: exited > 0,
        };
        readiness.with_blocker(view, plan)
    }

    /// Returns the state of a workload whose replicas have all exited.
    fn exited(workload: &Workload, pods: Vec<&'a Pod>) -> Self {
        let message = if workload.has_route {
            "ended with status 0, so its route has no backend"
        } else {
            "ended with status 0"
        };
        Self {
            pods,
            is_outdated: workload.has_route,
            has_exited_pods: true,
            ..Self::new(WorkloadState::Completed, message)
        }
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

// === impl Counts ===

impl Counts {
    /// Returns the state and the message of a workload, of which some replicas can have `exited`.
    fn describe(&self, exited: i32) -> (WorkloadState, String) {
        let Self {
            desired,
            not_updated,
            left_out,
            surplus,
            available,
        } = *self;
        let is_ready = not_updated <= 0 && surplus <= 0 && available >= desired;
        let state = if is_ready {
            WorkloadState::Ready
        } else {
            WorkloadState::Progressing
        };

        let message = if not_updated > 0 {
            format!("{} of {desired} pods are updated", desired - not_updated)
        } else if surplus > 0 {
            "waiting until updated pods have replaced the others".to_owned()
        } else if available < desired {
            format!("{available} of {desired} updated pods are ready")
        } else if left_out > 0 {
            format!(
                "its update strategy leaves {left_out} of {desired} pods at an earlier template"
            )
        } else if exited > 0 {
            format!("{exited} of {desired} pods have exited, and the others are ready")
        } else {
            format!("{desired} of {desired} pods are ready")
        };
        (state, message)
    }
}

fn deployment<'a>(cache: &Cache<'a>, deployment: &Deployment) -> Option<(Counts, Vec<&'a Pod>)> {
    let status = deployment
        .status
        .as_ref()
        .filter(|status| status.observed_generation >= deployment.metadata.generation)?;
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
        .filter(|status| status.observed_generation >= set.metadata.generation)?;
    let desired = set.spec.replicas.unwrap_or(1);
    let strategy = set.spec.update_strategy.as_ref();
    let excluded = match strategy {
        Some(strategy) if strategy.type_.as_deref() == Some("OnDelete") => desired,
        _ => strategy
            .and_then(|strategy| strategy.rolling_update.as_ref()?.partition)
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
        .filter(|status| status.observed_generation >= set.metadata.generation)?;
    let desired = status.desired_number_scheduled;
    let is_rolling = set
        .spec
        .update_strategy
        .as_ref()
        .is_none_or(|strategy| strategy.type_.as_deref() != Some("OnDelete"));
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
        .max_by_key(|stored| stored.revision);
    Some((
        counts,
        pods_with_hash(
            cache,
            set.uid(),
            newest.and_then(|stored| stored.label(CONTROLLER_REVISION_HASH)),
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
