//! Deployments: their pods, and what keeps a rollout from finishing.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::component::revision::DEPLOYMENT_REVISION;
use api::component::taints::NO_SCHEDULE;
use api_typed::auto_rollback;
use api_typed::component::untolerated_taint;
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::idle::scaled_to_zero;
use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_available, is_ready, is_terminal, node_name};
use controller_core::workload_rules;
use explain_types::fix::{Fix, Risk};
use explain_types::{Finding, ObjectId, Verdict};
use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Node, Pod, PodTemplateSpec};
use serde_json::{Value, json};

use super::workload::revisions::{self, Revision};
use super::workload::{self, Replicas};
use super::{autoscaler, failed_revision, refusal, replica_set};
use crate::context::{Context, ExplainResult};

/// Time after a rollout in which it is a likely cause of a failure.
const RECENT_ROLLOUT: SignedDuration = SignedDuration::from_hours(1);

/// ReplicaSet with its pods.
struct Set {
    object: Arc<ReplicaSet>,
    pods: Vec<Arc<Pod>>,
}

/// Explains a Deployment by its pods, its ReplicaSets and the state of its rollout.
pub fn explain(cx: &Context<'_>, deployment: &Deployment) -> ExplainResult {
    let id = ObjectId::of(deployment);
    let spec = &deployment.spec;
    let is_paused = spec.paused == Some(true);

    let owned = cx.controlled_by::<ReplicaSet>(deployment)?;
    let rollout = workload_rules::rollout(deployment, owned.clone());

    // Separate the ReplicaSet of the current template from the earlier ones, which are sorted newest first.
    let mut current = None;
    let mut old = Vec::new();
    for object in owned {
        let mut set = Set {
            pods: cx.controlled_by::<Pod>(&*object)?,
            object,
        };
        if rollout
            .current
            .as_ref()
            .is_some_and(|current| current.name() == set.object.name())
        {
            current = Some(set);
        } else {
            // Pods of earlier templates that have ended say nothing about the present.
            set.pods.retain(|pod| !is_terminal(pod));
            old.push(set);
        }
    }
    old.sort_by_key(|set| std::cmp::Reverse(set.revision()));

    let sets = || current.iter().chain(&old);
    let pods: Vec<Arc<Pod>> = sets().flat_map(|set| set.pods.iter().cloned()).collect();
    let outdated: usize = old.iter().map(|set| workload::active(&set.pods)).sum();

    // Collect the reasons why pods do not work, or do not exist.
    let mut causes = workload::pod_findings(cx, &pods);
    causes.extend(sets().filter_map(|set| replica_set::refused(cx, &set.object, &set.pods)));
    let failure = progress_failure(deployment);
    if current.is_none()
        && let Some(("ReplicaSetCreateError", message)) = failure
    {
        causes.extend(refusal::of_message(cx, &id, "a ReplicaSet", message));
    }
    if !is_paused && let Some(current) = &current {
        check_lack_of_room(
            cx,
            deployment,
            rollout.needs_surge,
            current,
            &old,
            &mut causes,
        );
    }

    // Compare the replicas with the spec. A paused rollout is expected to have outdated pods.
    let replicas = Replicas {
        id: id.clone(),
        workload: deployment,
        wanted: workload::count(spec.replicas.unwrap_or(1)),
        pods: &pods,
        min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
        outdated: if is_paused { 0 } else { outdated },
    };
    let mut findings = replicas.findings(cx, causes);

    // Add to the main finding what only a Deployment knows.
    if let Some(main) = findings.first_mut() {
        if main.verdict == Verdict::Healthy
            && let Some(idle) = scaled_to_zero(deployment)
        {
            main.message = format!(
                "is idle; the next request for service/{} at the gateway starts it",
                idle.service
            );
        }

        let is_past_deadline = matches!(failure, Some(("ProgressDeadlineExceeded", _)));
        if is_past_deadline && main.verdict > Verdict::Healthy {
            main.verdict = Verdict::Broken;
            main.evidence
                .push("it has made no progress within spec.progressDeadlineSeconds".to_owned());
        }

        if let Some(earlier) = current
            .as_ref()
            .and_then(|current| earlier_revision(cx, current, &old))
        {
            revisions::compare(main, deployment, &spec.template, earlier);
        }
    }

    if is_paused {
        // The pause explains why pods are missing.
        findings.retain(|finding| finding.reason != "NoProgress");
        let has_changes = current.is_none() || outdated > 0;
        findings.push(paused(id.clone(), has_changes));
    }

    autoscaler::add_to_target(cx, &id, deployment, &mut findings);
    add_failed_rollout(cx, deployment, &mut findings);
    Ok(findings)
}

/// Returns the reason and the message of the condition `Progressing`, unless it is true.
fn progress_failure(deployment: &Deployment) -> Option<(&str, &str)> {
    let condition = deployment
        .condition("Progressing")
        .filter(|progressing| !progressing.is_true())?;
    condition
        .reason
        .as_deref()
        .zip(condition.message.as_deref())
}

/// Adds that the last rollout has failed its observation. After an automatic rollback, the pods do not show that.
fn add_failed_rollout(cx: &Context<'_>, deployment: &Deployment, findings: &mut Vec<Finding>) {
    let condition = deployment.condition(auto_rollback::CONDITION);
    let Some(failure) = condition.filter(|condition| condition.status.as_deref() == Some("False"))
    else {
        return;
    };

    let message = "has failed in its last rollout";
    let mut finding = Finding::broken(
        failed_revision::ROLLOUT_FAILED,
        ObjectId::of(deployment),
        message,
    )
    .evidence(failure.message.clone().unwrap_or_default())
    .advice("remove the cause, and roll out again");
    failed_revision::add_of_last_rollout(cx, deployment, &mut finding);

    findings.retain(|other| other.verdict != Verdict::Healthy);
    // Findings about current failures stay ahead of this one.
    let position = findings
        .iter()
        .take_while(|other| other.verdict == Verdict::Broken)
        .count();
    findings.insert(position, finding);
}

// === impl Set ===

impl Set {
    fn revision(&self) -> Option<i64> {
        self.object.annotation(DEPLOYMENT_REVISION)?.parse().ok()
    }

    fn active(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods.iter().filter(|pod| is_active(pod))
    }
}

fn paused(id: ObjectId, has_changes: bool) -> Finding {
    let effect = if has_changes {
        "its changed template is not rolled out"
    } else {
        "a change will not be rolled out"
    };

    let fix = Fix::simulated("resume the rollout")
        .command(format!("orlop rollout resume {}", id.arguments()));
    let fix = if has_changes {
        fix.risk(Risk::RestartsPods)
    } else {
        fix
    };

    Finding::notice("Paused", id, format!("is paused, so {effect}"))
        .field("spec.paused")
        .fix_field(fix, false)
}

/// Returns the revision to compare with, if the current one does not work.
fn earlier_revision(cx: &Context<'_>, current: &Set, old: &[Set]) -> Option<Revision> {
    let wanted = workload::count(current.object.spec.replicas.unwrap_or(1));
    let ready = current.active().filter(|pod| is_ready(pod)).count();
    if ready >= wanted {
        return None;
    }

    // Prefer a revision that still has ready pods. The previous one is of interest only shortly after a rollout.
    let working = old.iter().find(|set| set.active().any(|pod| is_ready(pod)));
    let is_recent = cx.age(current.object.creation_timestamp()) < RECENT_ROLLOUT;
    let set = match working {
        Some(set) => set,
        None if is_recent => old.first()?,
        None => return None,
    };

    let template = json!(set.object.spec.template);
    Some(Revision {
        number: set.revision()?,
        template,
        works: working.is_some(),
    })
}

/// Handles new pods that lack a node or quota while old pods hold them. That is temporary while the rollout makes
/// progress, and permanent if no old pod may stop first.
fn check_lack_of_room(
    cx: &Context<'_>,
    deployment: &Deployment,
    needs_surge: bool,
    current: &Set,
    old: &[Set],
    causes: &mut Vec<Finding>,
) {
    let unschedulable = current.active().filter(|pod| {
        pod.condition("PodScheduled")
            .is_some_and(|scheduled| scheduled.reason.as_deref() == Some("Unschedulable"))
    });
    let unschedulable: BTreeSet<&str> = unschedulable.map(|pod| pod.name()).collect();

    let lacks_room = |cause: &Finding| {
        (cause.object.is::<Pod>() && unschedulable.contains(cause.object.name.as_str()))
            || cause
                .causes
                .iter()
                .any(|cause| cause.reason == refusal::QUOTA_EXCEEDED)
    };
    if !causes.iter().any(lacks_room) {
        return;
    }

    // The rollout makes progress if an old pod is stopping, or will stop once a new one is available.
    let min_ready = deployment.spec.min_ready_seconds.unwrap_or(0);
    let is_starting = |pod: &Arc<Pod>| {
        node_name(pod).is_some()
            && !is_available(pod, min_ready, cx.now())
            && Verdict::of(&cx.causes(&ObjectId::of::<Pod>(pod))) <= Verdict::Starting
    };
    let has_old_pods = old.iter().any(|set| set.active().next().is_some());
    let is_stopping = old
        .iter()
        .flat_map(|set| &set.pods)
        .any(|pod| workload::is_stopping(cx, pod));
    if is_stopping || (has_old_pods && current.active().any(is_starting)) {
        causes.retain(|cause| !lacks_room(cause));
        let message = "waits until an old pod makes room for the next new one";
        causes.push(Finding::starting(
            "WaitsForRoom",
            ObjectId::of::<ReplicaSet>(&current.object),
            message,
        ));
        return;
    }

    // Stopping an old pod first helps only if a new pod can take its place.
    let needs = placement(Some(&deployment.spec.template));
    let mut alike = old
        .iter()
        .filter(|set| placement(set.object.spec.template.as_ref()) == needs);
    if needs_surge && alike.any(|set| set.active().any(|pod| leaves_room(cx, pod))) {
        let root = no_surge(ObjectId::of(deployment));
        for cause in causes.iter_mut().filter(|cause| lacks_room(cause)) {
            add_root(cause, &root);
        }
    }
}

/// Returns the parts of a template that decide where its pods fit, and what quota they use.
fn placement(template: Option<&PodTemplateSpec>) -> Value {
    let Some(spec) = template.and_then(|template| template.spec.as_ref()) else {
        return Value::Null;
    };

    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let resources: Vec<_> = containers.map(|container| &container.resources).collect();
    let claims: Vec<_> = spec
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.persistent_volume_claim.as_ref())
        .collect();

    json!([
        resources,
        claims,
        spec.resources,
        spec.affinity,
        spec.node_selector,
        spec.tolerations
    ])
}

/// Whether the node of a pod would accept a pod like it. A node that the caller cannot read is assumed to.
fn leaves_room(cx: &Context<'_>, pod: &Pod) -> bool {
    let Some(name) = node_name(pod) else {
        return false;
    };
    let Ok(node) = cx.get::<Node>("", name) else {
        return true;
    };

    let tolerations = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.tolerations.as_deref())
        .unwrap_or_default();
    node.is_some_and(|node| {
        node.spec.as_ref().and_then(|spec| spec.unschedulable) != Some(true)
            && untolerated_taint(&node, tolerations, &[NO_SCHEDULE]).is_none()
    })
}

fn no_surge(id: ObjectId) -> Finding {
    let fix = Fix::simulated(
        "set maxUnavailable to 1, so that an old pod stops before its successor starts",
    );
    Finding::broken(
        "NoRoomForSurge",
        id,
        "may stop no old pod before an additional (surge) pod is available",
    )
    .field("spec.strategy.rollingUpdate.maxUnavailable")
    .evidence("maxUnavailable amounts to 0 pods; percentages are rounded down")
    .fix_field(fix.risk(Risk::RestartsPods), 1)
}

fn add_root(finding: &mut Finding, root: &Finding) {
    if finding.causes.is_empty() {
        finding.causes.push(root.clone());
    } else {
        finding
            .causes
            .iter_mut()
            .for_each(|cause| add_root(cause, root));
    }
}
