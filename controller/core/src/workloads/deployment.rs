//! Deployment controller: updates the pods to a new template by scaling ReplicaSets.
//!
//! One plan contains all steps that do not depend on the progress of pods. It changes planned sizes
//! ([`replica_sets::PlannedReplicaSets`]) and records each change as a separate write, in order, so
//! that the total size never exceeds `replicas` plus `maxSurge`. Each scale patch tests the
//! previous size.

pub(crate) mod annotations;
mod proportional_scaling;
pub(crate) mod replica_sets;
mod status;
mod strategy;
#[cfg(test)]
mod tests;

use api::rbac::Rule;
use api_typed::object::Object as _;
use api_typed::pod::is_terminal;
use client_core::clock::ClockStep;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use self::replica_sets::PlannedReplicaSets;
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{EventInfo, Plan, patch_with_uid};
use crate::framework::selector;
use crate::framework::time::ClockSteps;
use crate::framework::watches::{Change, Watches};
use crate::framework::write::PatchType;
use crate::workloads::controller_ref::claim;
use crate::workloads::quota_wait;

/// Deployment controller.
#[derive(Default)]
pub struct DeploymentController {
    clock_steps: ClockSteps,
}

impl Controller for DeploymentController {
    const NAME: &'static str = "deployment-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "apps",
            &["deployments"],
            &["get", "list", "patch", "update", "watch"],
        ),
        rule("apps", &["deployments/status"], &["patch", "update"]),
        rule("apps", &["deployments/finalizers"], &["update"]),
        rule(
            "apps",
            &["replicasets"],
            &[
                "create", "delete", "get", "list", "patch", "update", "watch",
            ],
        ),
        rule("", &["pods"], &["get", "list", "update", "watch"]),
        quota_wait::RULE,
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Deployment>()
            .adopts::<ReplicaSet>(|deployment, labels| {
                selector::matches(&deployment.spec.selector, labels)
            })
            .maps::<Pod>(|_, change| recreating_deployment(change).into_iter().collect())
            .when(|change| {
                change.new.is_none_or(|pod| is_terminal(pod))
                    && change.old.is_some_and(|pod| !is_terminal(pod))
            });
        quota_wait::watch::<Self, Deployment>(w);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(deployment) = cache.get::<Deployment>(key) else {
            return Plan::default();
        };
        let deployment: &Deployment = deployment;
        let now = cx.now;
        let mut plan = Plan::default();
        let spec = &deployment.spec;
        if selector::selects_all(&spec.selector) {
            return reject_empty_selector(deployment);
        }

        let claimed = claim(
            deployment,
            &spec.selector,
            cache.claimable::<ReplicaSet>(deployment),
        );
        plan.push_parallel(claimed.patches);

        let mut sets = PlannedReplicaSets::new(deployment, claimed.owned);
        let mut next_status = status::StatusBuilder::new(deployment, &self.clock_steps);
        if deployment.is_terminating() {
            next_status.update_counts(&sets, now);
            next_status.write(&mut plan);
            return plan;
        }
        next_status.pause_or_resume(now);

        let paused = spec.paused.unwrap_or(false);
        if paused || proportional_scaling::is_due(&sets) {
            sets.sync_revision();
            proportional_scaling::scale(&mut sets);
        }
        if paused {
            sets.delete_old_sets();
        } else if sets.is_rolling() {
            strategy::rolling_update(cache, &mut sets);
        } else {
            strategy::recreate(cache, &mut sets);
        }
        if sets.has_name_collision {
            next_status.increment_collision_count();
        }

        sets.sync_max_surge();
        next_status.record_new_set(&sets, now);
        next_status.update_counts(&sets, now);
        if !paused {
            next_status.update_rollout_conditions(&sets, cx.failure, now);
            if next_status.is_complete(&sets) {
                sets.delete_old_sets();
            }
        }

        sets.write_into(&mut plan);
        if let Some(at) = next_status.deadline(now) {
            plan.requeue_at(at);
        }
        next_status.write(&mut plan);
        // Must follow the status patch, which requires the unchanged resourceVersion.
        write_revision(deployment, &sets, &mut plan);
        plan
    }

    fn clock_stepped(&self, step: ClockStep) {
        self.clock_steps.record(step);
    }
}

/// Returns the Deployment with the strategy `Recreate` that waits for a pod to finish.
fn recreating_deployment(change: &Change<Pod>) -> Option<Key> {
    let set = change
        .object
        .controller()
        .filter(|owner| owner.kind == ReplicaSet::KIND)?;
    let set = change
        .cache
        .named::<ReplicaSet>(change.object.namespace(), &set.name)?;
    let owner = set
        .controller()
        .filter(|owner| owner.kind == Deployment::KIND)?;
    let key = Key::new(set.namespace(), owner.name.as_str());

    let strategy = change
        .cache
        .get::<Deployment>(&key)?
        .spec
        .strategy
        .as_ref()?;
    (strategy.type_.as_deref() == Some("Recreate")).then_some(key)
}

/// Copies the revision annotation from the newest ReplicaSet to the Deployment. Uses the status
/// subresource, because a change of annotations in the main resource would increment the
/// generation.
fn write_revision(deployment: &Deployment, sets: &PlannedReplicaSets, plan: &mut Plan) {
    let Some(revision) = sets.new_revision() else {
        return;
    };
    if deployment.annotation(annotations::REVISION) == Some(revision.as_str()) {
        return;
    }

    let body = json!({"metadata": {"annotations": {annotations::REVISION: revision}}});
    let write =
        patch_with_uid::<Deployment>(&deployment.metadata, Some("status"), PatchType::Merge, body);
    plan.push_sequential(write);
}

fn reject_empty_selector(deployment: &Deployment) -> Plan {
    let mut plan = Plan::default();
    let message = "This deployment is selecting all pods. A non-empty selector is required.";
    let event = EventInfo::warning(deployment, "SelectingAll", message);
    plan.events.push(event);

    let mut next_status = deployment.status.clone().unwrap_or_default();
    if next_status.observed_generation < deployment.metadata.generation {
        next_status.observed_generation = deployment.metadata.generation;
        plan.push_status(deployment, &deployment.status, &Some(next_status));
    }
    plan
}
