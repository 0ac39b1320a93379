//! Describes what a deployment does to the objects of an App, to its visitors and to its data.

mod anonymous;
mod data;
mod fields;
mod images;
mod summary;
mod tasks;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use api_typed::app::{
    App, AppObjects, AppSpec, JobRuns, ObjectId, Phase, RollbackPolicy, SERVICE_LABEL, SpecError,
    Workload, WorkloadKind, is_stopped, overlap, stops_first,
};
use api_typed::object::Object as _;
use command_plan::{Action, Impact, Object, Plan, Step};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::Value;

pub use self::images::is_downgrade;
pub use self::summary::summary;
use crate::change::Change;
use crate::variables::Variables;

/// Interruption of a service that the release itself does not stop.
const STOPPED_BY_ROLLBACK: &str = "only if the release fails: a rollback stops it first";

/// What a deployment is compared with.
#[derive(Clone, Default)]
pub struct Current {
    /// Result of [`App::applied_spec`]; empty without an App.
    pub applied: AppSpec,
    /// Claims of the namespace. `None` if the user may not list them.
    pub claims: Option<Vec<PersistentVolumeClaim>>,
    /// Data of the Secrets of both revisions by name, as far as it is known. The plan has only
    /// names of their keys.
    pub secrets: BTreeMap<String, BTreeMap<String, Vec<u8>>>,
}

/// The two sides of a plan.
struct Comparison<'a> {
    namespace: &'a str,
    current: &'a Current,
    runs: &'a [JobRuns],
    /// Services that have exited, so that only a rollback can interrupt them.
    exited: Vec<&'a str>,
    /// Services that a revision has changed which is still being rolled out or observed.
    unconfirmed: Vec<&'a str>,
    running: &'a AppSpec,
    next: &'a AppSpec,
    /// Workloads that run, and the workloads of `next`.
    old: Vec<Workload<'a>>,
    new: Vec<Workload<'a>>,
    /// Workloads that a rollout has not created yet. Their predecessors can be gone, and have left
    /// them their files.
    pending: Vec<Workload<'a>>,
}

/// Returns the plan for a change of the App `name`, without the steps for images. `app` is the App
/// in the cluster.
///
/// # Errors
/// If an entry of either side cannot be read.
pub fn plan(
    namespace: &str,
    name: &str,
    app: Option<&App>,
    current: &Current,
    change: &Change,
) -> Result<Plan, SpecError> {
    let mut plan = Plan::default();
    let Some(spec) = change.spec() else {
        return Ok(plan);
    };

    let own = Object::new("App", namespace, name);
    let status = app.and_then(|app| app.status.as_ref());
    if matches!(change, Change::Retry(_)) {
        plan.steps.push(Step::new(
            Action::Retry,
            own.clone(),
            format!("retry {own}, of which something has failed"),
        ));
    }

    // Objects of earlier revisions can depend on others that are gone.
    let runs = status.map_or(&[][..], |status| &status.jobs);
    let next = spec;
    let running = &current.applied;
    let old_objects = AppObjects::parse(running)?;
    let new_objects = AppObjects::parse(next)?;
    let old = old_objects.workloads();
    let new = new_objects.workloads();

    // A failure of this change also undoes a release that is still being rolled out.
    let mut unconfirmed = Vec::new();
    let mut pending = Vec::new();
    if let (Some(app), Some(status)) = (app, status)
        && status.phase.is_some_and(Phase::is_rolling_out)
        && status.fallback(status.target_revision).is_some()
    {
        let workloads = status.workloads.iter();
        let changed = workloads.filter(|workload| workload.earlier_restarts.is_none());
        unconfirmed.extend(changed.map(|workload| workload.service.as_str()));

        pending = AppObjects::parse(&app.spec)?.workloads();
        pending.retain(|workload| !workload.id.is_job() && running.entry(&workload.id).is_none());
    }

    // With `rollback: always`, a failure also returns an image that the last rollback has left.
    for kept in status.into_iter().flat_map(|status| &status.kept) {
        if new_objects
            .pod_owner(&kept.service)
            .is_some_and(|owner| owner.rollback_policy() == RollbackPolicy::Always)
        {
            unconfirmed.push(kept.service.as_str());
        }
    }

    let comparison = Comparison {
        namespace,
        current,
        runs,
        exited: tasks::exited_services(status),
        unconfirmed,
        running,
        next,
        old,
        new,
        pending,
    };

    comparison.add_objects(&mut plan);
    comparison.add_running_jobs(&mut plan);
    anonymous::add_separate_volumes(&comparison, &mut plan);
    data::add_losses(&comparison, &mut plan);
    images::add_downgrades(&comparison, app, &old_objects, &new_objects, &mut plan);
    images::add_staying(&comparison, app, &old_objects, &new_objects, &mut plan);
    if plan.steps.is_empty()
        && Variables::secret_name(&current.applied) != Variables::secret_name(spec)
    {
        plan.steps.push(Step::new(
            Action::Update,
            own.clone(),
            "update the stored variables".to_owned(),
        ));
    }
    if app.is_some_and(|app| app.spec.rollout != spec.rollout) {
        let step = Step::new(
            Action::Update,
            own.clone(),
            "update the rollout policy".to_owned(),
        );
        plan.steps.push(Step {
            fields: vec!["rollout".to_owned()],
            ..step
        });
    }
    if app.is_some_and(|app| app.spec.follow != spec.follow) {
        let step = Step::new(Action::Update, own, "update the followed tags".to_owned());
        plan.steps.push(Step {
            fields: vec!["follow".to_owned()],
            ..step
        });
    }
    Ok(plan)
}

// === impl Comparison ===

impl Comparison<'_> {
    fn object(&self, id: &ObjectId) -> Object {
        Object::new(&id.kind, self.namespace, &id.name)
    }

    fn claim(&self, name: &str) -> Option<&PersistentVolumeClaim> {
        self.current
            .claims
            .iter()
            .flatten()
            .find(|claim| claim.name() == name)
    }

    /// Returns whether a claim is known not to exist.
    fn is_missing(&self, claim: &str) -> bool {
        self.current.claims.is_some() && self.claim(claim).is_none()
    }

    /// Adds the objects that differ, and the interruptions that follow from that.
    fn add_objects(&self, plan: &mut Plan) {
        let running = self.running;
        for entry in &self.next.objects {
            let id = ObjectId::of(entry);
            let object = self.object(&id);
            let workload = self.new.iter().find(|workload| workload.id == id);
            let is_deleted = id.is_claim() && self.is_missing(&id.name);
            let earlier = if is_deleted { None } else { running.entry(&id) };
            let is_directory =
                entry["metadata"]["annotations"][directory_core::DIRECTORY].is_string();

            let step = match (workload, earlier) {
                (Some(job), _) if id.is_job() => self.job_step(job, earlier),
                (_, None) if id.is_claim() && self.claim(&id.name).is_some() => Some(Step::new(
                    Action::Keep,
                    object,
                    format!("use {id}, with the data that it has"),
                )),
                (_, None) if id.is_claim() && self.is_missing(&id.name) && !is_directory => {
                    Some(Step::new(
                        Action::Create,
                        object,
                        format!("create {id}, which starts empty"),
                    ))
                }
                (_, None) => Some(Step::new(Action::Create, object, format!("create {id}"))),
                (_, Some(earlier)) if earlier == entry => None,
                (Some(workload), Some(earlier))
                    if self.exited.contains(&workload.service)
                        && tasks::is_only_restarted(earlier, entry) =>
                {
                    Some(Step::new(
                        Action::Update,
                        object,
                        format!("start {id}, which has exited"),
                    ))
                }
                (_, Some(earlier)) => Some(self.changed(Action::Update, &id, earlier, entry)),
            };
            plan.steps.extend(step);
        }

        for id in running
            .objects
            .iter()
            .map(ObjectId::of)
            .filter(|id| self.next.entry(id).is_none())
        {
            let object = self.object(&id);
            plan.steps.push(if id.is_claim() {
                Step::new(
                    Action::Keep,
                    object,
                    format!("keep {id} and its data, which is no longer used"),
                )
            } else {
                Step::new(Action::Delete, object, format!("delete {id}"))
            });
        }

        for old in self.old.iter().filter(|old| old.kind != WorkloadKind::Job) {
            let reason = self.interruption(old);
            plan.interruptions
                .extend(reason.map(|reason| Impact::new(&self.object(&old.id), &reason)));
        }

        let is_successor = |new: &&Workload| {
            let mut removed = self
                .old
                .iter()
                .filter(|old| self.next.entry(&old.id).is_none());
            running.entry(&new.id).is_none()
                && removed.any(|old| overlap(&old.locations, &new.locations).is_some())
        };
        for new in self
            .new
            .iter()
            .filter(|new| new.kind != WorkloadKind::Job)
            .filter(is_successor)
        {
            let reason =
                "only if the release fails: a rollback stops it before its predecessor starts";
            plan.interruptions
                .push(Impact::new(&self.object(&new.id), reason));
        }
    }

    /// Returns the step for an object that has changed. Values are left out, because they can be
    /// long or secret.
    fn changed(&self, action: Action, id: &ObjectId, old: &Value, new: &Value) -> Step {
        let (fields, summary) = fields::changed(old, new, &self.current.secrets);
        let verb = if action == Action::Run {
            "run"
        } else {
            "update"
        };
        Step {
            action,
            object: self.object(id),
            fields,
            message: format!("{verb} {id}: {summary}"),
        }
    }

    /// Returns why a workload that runs will not answer for a while, and how to avoid that.
    fn interruption(&self, old: &Workload) -> Option<String> {
        let replicas = |workload: &Workload| {
            if is_stopped(workload.entry) {
                0
            } else {
                workload.replicas.unwrap_or(1)
            }
        };
        let Some(new) = self.new.iter().find(|new| new.id == old.id) else {
            return Some("it is deleted".to_owned());
        };
        let is_down = |workload: &Workload| {
            let is_recreated = workload.entry["spec"]["strategy"]["type"] == "Recreate";
            stops_first(workload.entry) && (is_recreated || replicas(workload) == 1)
        };
        if replicas(old) == 0 {
            return None;
        }
        if self.exited.contains(&old.service) {
            let is_started = replicas(new) > 0 && old.entry != new.entry;
            if is_started && (is_down(old) || is_down(new)) {
                return Some(STOPPED_BY_ROLLBACK.to_owned());
            }
            return None;
        }
        if replicas(new) == 0 {
            return Some("it is stopped".to_owned());
        }

        let given_up: BTreeSet<_> = old
            .locations
            .iter()
            .filter(|location| !location.is_among(&new.locations))
            .cloned()
            .collect();
        for other in self.new.iter().filter(|other| stops_first(other.entry)) {
            if let Some(location) = overlap(&given_up, &other.locations) {
                return Some(format!(
                    "it is stopped, because {} takes over {location}",
                    other.service
                ));
            }
        }

        if old.template() == new.template() {
            let may_return = self.unconfirmed.contains(&old.service) && is_down(old);
            may_return.then(|| {
                "only if the release fails: the rollback can also undo the previous one".to_owned()
            })
        } else if is_down(new) {
            Some(stop_first_reason(new))
        } else {
            is_down(old).then(|| STOPPED_BY_ROLLBACK.to_owned())
        }
    }
}

/// Returns what it means that a workload is stopped before its successor starts.
fn stop_first_reason(workload: &Workload) -> String {
    let cause = workload
        .locations
        .first()
        .map(|location| format!(", because it writes to {location}"));
    let held = if workload.has_route {
        "; the gateway holds its requests meanwhile"
    } else {
        ""
    };
    let is_service = workload.label(SERVICE_LABEL).is_some();
    let setting = if is_service {
        "deploy.update_config.order: start-first"
    } else {
        "a rolling update with maxSurge"
    };
    format!(
        "it is stopped before its successor starts{}{held}. If two of it may run at once, as a database must not, set \
         {setting}",
        cause.unwrap_or_default()
    )
}
