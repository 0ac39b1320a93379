//! ReplicaSets and ReplicationControllers.

use std::sync::Arc;

use api_typed::condition::HasConditions as _;
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Pod, ReplicationController};

use super::autoscaler;
use super::refusal::{self, MissingPods};
use super::workload::{self, Replicas};
use crate::context::{Context, ExplainResult};

pub fn explain(cx: &Context<'_>, set: &ReplicaSet) -> ExplainResult {
    let pods = cx.controlled_by::<Pod>(set)?;
    let mut causes = workload::pod_findings(cx, &pods);
    causes.extend(refused(cx, set, &pods));
    let replicas = Replicas {
        id: ObjectId::of(set),
        workload: set,
        wanted: workload::count(set.spec.replicas.unwrap_or(1)),
        pods: &pods,
        min_ready_seconds: set.spec.min_ready_seconds.unwrap_or(0),
        outdated: 0,
    };
    let mut findings = replicas.findings(cx, causes);
    autoscaler::add_to_target(cx, &replicas.id, set, &mut findings);
    Ok(findings)
}

pub fn explain_replication_controller(
    cx: &Context<'_>,
    controller: &ReplicationController,
) -> ExplainResult {
    let Some(spec) = &controller.spec else {
        return Ok(Vec::new());
    };
    let pods = cx.controlled_by::<Pod>(controller)?;
    let wanted = workload::count(spec.replicas.unwrap_or(1));
    let mut causes = workload::pod_findings(cx, &pods);
    if let Some(template) = &spec.template {
        let count = wanted.saturating_sub(workload::active(&pods));
        let missing = MissingPods::new("replication-controller", template, count);
        causes.extend(refusal::of_pods(cx, controller, &missing));
    }
    let replicas = Replicas {
        id: ObjectId::of(controller),
        workload: controller,
        wanted,
        pods: &pods,
        min_ready_seconds: spec.min_ready_seconds.unwrap_or(0),
        outdated: 0,
    };
    let mut findings = replicas.findings(cx, causes);
    autoscaler::add_to_target(cx, &replicas.id, controller, &mut findings);
    Ok(findings)
}

/// Returns why the missing pods of a ReplicaSet cannot be created.
pub fn refused(cx: &Context<'_>, set: &ReplicaSet, pods: &[Arc<Pod>]) -> Option<Finding> {
    let count =
        workload::count(set.spec.replicas.unwrap_or(1)).saturating_sub(workload::active(pods));
    let missing = MissingPods {
        failure: set
            .condition("ReplicaFailure")
            .and_then(|failure| failure.message.as_deref()),
        ..MissingPods::new("replicaset-controller", set.spec.template.as_ref()?, count)
    };
    refusal::of_pods(cx, set, &missing)
}
