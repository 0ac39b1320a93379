//! Observes the rollouts of Deployments with the annotation [`AUTO_ROLLBACK`]. If a rollout fails,
//! restores the template of the last good ReplicaSet (docs/adr/057-automatic-rollback.md).
//!
//! The state of a rollout is a [`Record`] on its ReplicaSet. A failure is recorded before the
//! template changes, so the next leader finishes the rollback, and does not take it for a release.

mod rollout;
mod routes;
#[cfg(test)]
mod tests;

use api::component::revision::POD_TEMPLATE_HASH;
use api::rbac::Rule;
use api_typed::annotations::AUTO_ROLLBACK;
use api_typed::app::CHANGE_CAUSE;
use api_typed::auto_rollback::{
    CONDITION, OBSERVED_GENERATION, RECORD, Record, SUCCEEDED_WITH_WARNING, State,
};
use api_typed::condition::{self, HasConditions as _};
use api_typed::gateway_api::{self, GrpcRoute, HttpRoute};
use api_typed::object::Object as _;
use api_typed::pod::container_statuses;
use api_typed::time::to_api_time;
use client_core::clock::ClockStep;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, ReplicaSet};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Value, json};

use self::rollout::Rollout;
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{
    EventInfo, Plan, PlannedWrite, merge_patch_at_revision, status_patch,
};
use crate::framework::settings::ControllerSettings;
use crate::framework::time::ClockSteps;
use crate::framework::watches::Watches;
use crate::framework::write::{ApiWrite, PatchType};
use crate::workloads::deployment::annotations;
use crate::workloads::deployment::replica_sets::same_template;
use crate::workloads::release_health::{self, CrashCounter, Outages};

const READ: &[&str] = &["get", "list", "watch"];

/// Controller of [`AUTO_ROLLBACK`].
pub struct AutoRollbackController {
    crashes: CrashCounter,
    outages: Outages,
    clock_steps: ClockSteps,
}

/// Content of the condition [`CONDITION`].
struct Report {
    status: &'static str,
    reason: String,
    message: String,
}

impl Controller for AutoRollbackController {
    const NAME: &'static str = "auto-rollback-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "apps",
            &["deployments", "replicasets"],
            &["get", "list", "patch", "watch"],
        ),
        rule("apps", &["deployments/status"], &["patch"]),
        rule(
            "",
            &[
                "nodes",
                "persistentvolumeclaims",
                "persistentvolumes",
                "pods",
                "services",
            ],
            READ,
        ),
        rule("networking.k8s.io", &["ingresses"], READ),
        rule(gateway_api::GROUP, &["grpcroutes", "httproutes"], READ),
        release_health::RULE,
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Deployment>()
            .when(|change| {
                is_enabled(change.object) || change.object.condition(CONDITION).is_some()
            })
            .maps::<ReplicaSet>(|_, change| {
                enabled_owner(&change.cache, change.object)
                    .into_iter()
                    .collect()
            })
            .maps::<Pod>(|_, change| {
                let cache = &change.cache;
                let pod = change.object;
                let set = pod
                    .controller()
                    .and_then(|owner| cache.named::<ReplicaSet>(pod.namespace(), &owner.name));
                set.and_then(|set| enabled_owner(cache, set))
                    .into_iter()
                    .collect()
            })
            .when(|change| {
                container_statuses(change.object).any(|container| container.restart_count > 0)
            })
            .reads::<Service>()
            .reads::<Ingress>()
            .reads::<HttpRoute>()
            .reads::<GrpcRoute>();
        Outages::watch(w);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(deployment) = cache
            .get::<Deployment>(key)
            .filter(|deployment| !deployment.is_terminating())
        else {
            return Plan::default();
        };

        let mut sets: Vec<&ReplicaSet> = cache
            .owned_by::<ReplicaSet>(deployment.uid())
            .map(AsRef::as_ref)
            .collect();
        sets.sort_by_key(|set| revision(set));

        let mut plan = Plan::default();
        if !is_enabled(deployment) {
            for set in &sets {
                if set.annotation(RECORD).is_some() {
                    plan.push_sequential(write_record(set, None));
                }
            }
            write_condition(deployment, None, cx.now, &mut plan);
            return plan;
        }

        if deployment
            .controller()
            .is_some_and(|owner| owner.kind == "App")
        {
            let report = Report {
                status: "Unknown",
                reason: "OwnedByApp".into(),
                message: "the App that owns this Deployment decides about rollbacks".into(),
            };
            write_condition(deployment, Some(report), cx.now, &mut plan);
            return plan;
        }

        // Wait until the Deployment controller has made the current template the newest revision.
        let Some((set, earlier)) = sets.split_last() else {
            return plan;
        };
        let is_observed = deployment
            .status
            .as_ref()
            .is_some_and(|status| status.observed_generation >= deployment.metadata.generation);
        if !is_observed || !same_template(set, &deployment.spec.template) {
            return plan;
        }

        let rollout = Rollout {
            controller: self,
            cache,
            deployment,
            set,
            earlier,
        };
        plan_rollout(&rollout, cx)
    }

    fn clock_stepped(&self, step: ClockStep) {
        self.clock_steps.record(step);
    }
}

impl AsRef<Outages> for AutoRollbackController {
    fn as_ref(&self) -> &Outages {
        &self.outages
    }
}

impl AutoRollbackController {
    /// Creates the controller.
    pub fn new(settings: &ControllerSettings) -> Self {
        Self {
            crashes: CrashCounter::default(),
            outages: Outages::new(settings),
            clock_steps: ClockSteps::default(),
        }
    }
}

fn is_enabled(deployment: &Deployment) -> bool {
    deployment.annotation(AUTO_ROLLBACK) == Some("true")
}

/// Returns the revision of a ReplicaSet.
fn revision(set: &ReplicaSet) -> i64 {
    set.metadata
        .annotations
        .as_ref()
        .map_or(0, annotations::revision)
}

/// Returns the key of the Deployment that owns a ReplicaSet, if it has automatic rollbacks enabled.
fn enabled_owner(cache: &Cache, set: &ReplicaSet) -> Option<Key> {
    let key = Key::new(set.namespace(), set.controller()?.name.as_str());
    cache
        .get::<Deployment>(&key)
        .is_some_and(|deployment| is_enabled(deployment))
        .then_some(key)
}

fn plan_rollout(rollout: &Rollout, cx: &Context) -> Plan {
    let deployment = rollout.deployment;
    let stored = Record::of(rollout.set);
    let mut plan = Plan::default();
    let mut record = rollout.current_record(cx.now);
    let waiting = rollout.advance(&mut record, cx, &mut plan);
    if !plan.live_reads.is_empty() {
        return plan;
    }

    // Store the record first, so that the next leader can finish an interrupted rollback.
    let target = match &record.state {
        State::Failed(failure) => rollout
            .earlier
            .iter()
            .find(|set| Some(revision(set)) == failure.return_to),
        _ => None,
    };
    let mut report = rollout.report(&record, target.is_some());
    if let Some(waiting) = waiting {
        report.message = format!("{}; {waiting}", report.message);
    }
    let event = |reason| EventInfo::warning(deployment, reason, report.message.clone());
    if stored.as_ref() != Some(&record) {
        let write = write_record(rollout.set, Some(&record));
        plan.push_sequential(match &record.state {
            State::Failed(_) if target.is_none() => write.on_success(event("RolloutFailed")),
            State::Succeeded(Some(_)) => write.on_success(event(SUCCEEDED_WITH_WARNING)),
            _ => write,
        });
    }

    match target {
        Some(target) => {
            plan.push_sequential(
                restore_template(deployment, target).on_success(event("RolledBack")),
            );
            plan.has_next_stage = true;
        }
        None => write_condition(deployment, Some(report), cx.now, &mut plan),
    }
    plan
}

fn write_record(set: &ReplicaSet, record: Option<&Record>) -> PlannedWrite {
    let text = record.map(|record| json!(record).to_string());
    merge_patch_at_revision::<ReplicaSet>(
        &set.metadata,
        None,
        json!({"metadata": {"annotations": {RECORD: text}}}),
    )
}

/// Returns the write that gives a Deployment the template of a ReplicaSet. It fails if the
/// Deployment has changed, so that a newer release is never overwritten.
fn restore_template(deployment: &Deployment, set: &ReplicaSet) -> PlannedWrite {
    let mut template = set.spec.template.clone().unwrap_or_default();
    if let Some(labels) = template
        .metadata
        .as_mut()
        .and_then(|meta| meta.labels.as_mut())
    {
        labels.remove(POD_TEMPLATE_HASH);
    }

    // The Deployment controller would copy the cause of the failed change to the good ReplicaSet.
    let mut annotations = deployment.metadata.annotations.clone().unwrap_or_default();
    annotations.remove(CHANGE_CAUSE);
    if let Some(cause) = set.annotation(CHANGE_CAUSE) {
        annotations.insert(CHANGE_CAUSE.to_owned(), cause.to_owned());
    }

    let operations = json!([
        {"op": "replace", "path": "/spec/template", "value": template},
        {"op": "replace", "path": "/metadata/annotations", "value": annotations},
    ]);
    let mut planned = merge_patch_at_revision::<Deployment>(&deployment.metadata, None, operations);
    if let ApiWrite::Patch { kind, .. } = &mut planned.write {
        *kind = PatchType::Json;
    }
    planned
}

/// Sets or removes the condition, together with the generation that it describes.
fn write_condition(
    deployment: &Deployment,
    report: Option<Report>,
    now: Timestamp,
    plan: &mut Plan,
) {
    let generation = report
        .as_ref()
        .map(|_| deployment.metadata.generation.unwrap_or(0).to_string());
    let is_unchanged = match (deployment.condition(CONDITION), &report) {
        (Some(stored), Some(report)) => {
            stored.status.as_deref() == Some(report.status)
                && stored.reason.as_ref() == Some(&report.reason)
                && stored.message.as_ref() == Some(&report.message)
        }
        (None, None) => true,
        _ => false,
    };
    if is_unchanged && deployment.annotation(OBSERVED_GENERATION) == generation.as_deref() {
        return;
    }

    let mut conditions = deployment.conditions().to_vec();
    match report {
        Some(Report {
            status,
            reason,
            message,
        }) => {
            let condition = DeploymentCondition {
                type_: Some(CONDITION.into()),
                status: Some(status.into()),
                reason: Some(reason),
                message: Some(message),
                last_update_time: Some(to_api_time(now)),
                ..DeploymentCondition::default()
            };
            condition::set(&mut conditions, condition, now);
        }
        None => conditions.retain(|condition| condition.type_.as_deref() != Some(CONDITION)),
    }

    // Through the status, a change of annotations does not increment the generation.
    let metadata: Value = json!({"annotations": {OBSERVED_GENERATION: generation}});
    let body = json!({"metadata": metadata, "status": {"conditions": conditions}});
    plan.push_sequential(status_patch::<Deployment>(&deployment.metadata, body));
}
