//! PodDisruptionBudgets: why one allows no eviction.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::component::disruption::{DISRUPTION_ALLOWED, SYNC_FAILED};
use api_typed::component::label_selector;
use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_ready, is_stateless, node_name};
use api_typed::replica_set::max_surge;
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::service::{label_list, stable_labels};
use super::workload;
use crate::context::{Context, ExplainResult};
use crate::near_match;

/// Maximum number of pods and workloads that are named.
const MAX_NAMED: usize = 3;

pub fn explain(cx: &Context<'_>, budget: &PodDisruptionBudget) -> ExplainResult {
    let id = ObjectId::of(budget);
    let spec = budget.spec.clone().unwrap_or_default();
    let status = budget.status.clone().unwrap_or_default();

    // The status counts only if the controller has computed it for this spec.
    let allowed = status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == DISRUPTION_ALLOWED);
    if let Some(failure) = allowed.filter(|condition| condition.reason == SYNC_FAILED) {
        let message = format!(
            "allows no eviction, because its pods cannot be counted: {}",
            failure.message
        );
        return Ok(vec![Finding::broken("SyncFailed", id, message)]);
    }
    if status.observed_generation < budget.metadata.generation {
        let message = "allows no eviction until its pods are counted";
        return Ok(vec![Finding::starting("NotObserved", id, message)]);
    }

    let healthy = status.current_healthy.unwrap_or(0);
    let desired = status.desired_healthy.unwrap_or(0);
    let counts = format!(
        "it has {} and requires {desired}",
        workload::counted(workload::count(healthy), "ready pod")
    );
    let allows = status
        .disruptions_allowed
        .filter(|allowed| *allowed > 0)
        .map(|allowed| {
            let message = format!(
                "allows {}: {counts}",
                workload::counted(workload::count(allowed), "eviction")
            );
            vec![Finding::healthy("AllowsDisruption", id.clone(), message)]
        });

    let rivals = may_overlap(cx, budget);
    // Selecting the pods of every budget would be slow.
    if rivals.is_empty()
        && let Some(findings) = &allows
    {
        return Ok(findings.clone());
    }

    // The API server refuses to evict a pod that has two budgets, whatever they allow.
    let mut pods = cx.select::<Pod>(&id.namespace, &label_selector(spec.selector.as_ref()))?;
    pods.retain(|pod| is_active(pod));
    let Some(first) = pods.first() else {
        return Ok(vec![without_pods(cx, id, spec.selector.as_ref())]);
    };
    if let Some(finding) = overlap(&id, &pods, &rivals) {
        return Ok(vec![finding]);
    }
    if let Some(findings) = allows {
        return Ok(findings);
    }

    if spec.min_available == Some(IntOrString::Int(healthy))
        && Some(healthy) == status.expected_pods
        && would_be_replaced_first(cx, &pods)
    {
        let message =
            format!("allows a drain to evict a pod when its replacement is ready: {counts}");
        return Ok(vec![Finding::healthy("ReplacesFirst", id, message)]);
    }

    // A budget that requires all of its pods never allows an eviction. Any other is used up for the moment.
    let drained = on_cordoned_nodes(cx, &pods);
    let finding = if desired >= status.expected_pods.unwrap_or(0) {
        let field = if spec.max_unavailable.is_some() {
            "spec.maxUnavailable"
        } else {
            "spec.minAvailable"
        };
        let verdict = if drained.is_empty() {
            Verdict::Notice
        } else {
            Verdict::Broken
        };
        let summary = if spec.max_unavailable.is_some() {
            "raise maxUnavailable"
        } else {
            "run more replicas, or lower minAvailable"
        };
        let message = format!(
            "never allows an eviction, such as that of pod/{}: {counts}",
            first.name()
        );
        Finding::new(verdict, "NeverAllowsDisruption", id, message)
            .field(field)
            .advice(summary)
    } else {
        let message = format!("allows no eviction now: {counts}");
        Finding::waiting("BudgetUsedUp", id, message, unavailable(cx, &pods))
    };
    Ok(vec![finding.with_evidence(drained)])
}

/// Returns the finding that another budget selects one of the pods too.
fn overlap(
    id: &ObjectId,
    pods: &[Arc<Pod>],
    rivals: &[Arc<PodDisruptionBudget>],
) -> Option<Finding> {
    let (pod, other) = rivals.iter().find_map(|other| {
        let selector = label_selector(selector_of(other));
        let pod = pods
            .iter()
            .find(|pod| selector.matches(&pod.metadata.labels))?;
        Some((pod.name(), other.name()))
    })?;

    let message = format!(
        "selects pod/{pod}, and so does the budget {other}; a pod with two budgets cannot be evicted"
    );
    let fix = Fix::guess("delete one of the budgets, or narrow its selector");
    Some(
        Finding::broken("Overlaps", id.clone(), message)
            .field("spec.selector")
            .fix(fix),
    )
}

/// Whether a refused eviction would start a replacement for each of these pods (docs/guides/drain.md). It has not, if
/// one is already requested and the budget counts no additional pod.
fn would_be_replaced_first(cx: &Context<'_>, pods: &[Arc<Pod>]) -> bool {
    let owners: BTreeSet<Option<&str>> = pods
        .iter()
        .map(|pod| {
            pod.controller()
                .filter(|owner| owner.kind == "ReplicaSet")
                .map(|owner| owner.name.as_str())
        })
        .collect();
    let may_surge = |name: Option<&str>| {
        let set = cx
            .get::<ReplicaSet>(pods.first()?.namespace(), name?)
            .ok()??;
        max_surge(&set.metadata).filter(|surge| *surge > 0)
    };

    pods.iter()
        .all(|pod| is_stateless(pod) && !workload::is_being_replaced(cx, pod))
        && owners.into_iter().all(|name| may_surge(name).is_some())
}

/// Explains a selector that matches no pod, with the labels that are nearest to it.
fn without_pods(cx: &Context<'_>, id: ObjectId, selector: Option<&LabelSelector>) -> Finding {
    let mut finding = Finding::notice(
        "NoPods",
        id.clone(),
        "selects no pods, and protects nothing",
    )
    .field("spec.selector");
    let Some(written) = selector else {
        return finding.evidence("it has no selector");
    };

    let wanted = written.match_labels.clone().unwrap_or_default();
    let mut terms: Vec<String> = wanted
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    terms.extend(written.match_expressions.iter().flatten().map(|term| {
        format!(
            "{} {} ({})",
            term.key,
            term.operator,
            term.values.as_deref().unwrap_or_default().join(",")
        )
    }));
    if !terms.is_empty() {
        finding = finding.evidence(format!("its selector is {}", terms.join(",")));
    }

    // Show the labels that differ least from the selector.
    let pods = cx
        .one_per_label_set::<Pod>(&id.namespace)
        .unwrap_or_default();
    let mut others: Vec<_> = pods.iter().map(|pod| (stable_labels(pod), pod)).collect();
    others.sort_by_cached_key(|(labels, _)| {
        let is_far = near_match::label_mismatch(&wanted, labels).is_none();
        let missing = wanted
            .values()
            .filter(|value| !labels.values().any(|other| other == *value))
            .count();
        (is_far, missing, labels.clone())
    });
    others.dedup_by(|a, b| a.0 == b.0);
    for (labels, pod) in others.iter().take(MAX_NAMED) {
        finding.evidence.push(format!(
            "{} has the labels {}",
            cx.pod_template(pod).object,
            label_list(labels)
        ));
    }

    let elsewhere = cx.other_namespace_with_pods(&id.namespace, &label_selector(selector));
    finding.evidence.extend(elsewhere.map(|namespace| {
        format!(
            "pods in namespace {namespace} match, but a budget selects only in its own namespace"
        )
    }));

    finding.advice("select the labels of the pods that it is meant to protect")
}

fn selector_of(budget: &PodDisruptionBudget) -> Option<&LabelSelector> {
    budget.spec.as_ref()?.selector.as_ref()
}

/// Returns the other budgets, except for those that require another value of a label.
fn may_overlap(cx: &Context<'_>, budget: &PodDisruptionBudget) -> Vec<Arc<PodDisruptionBudget>> {
    let own = selector_of(budget).and_then(|selector| selector.match_labels.as_ref());
    let mut others = cx
        .list::<PodDisruptionBudget>(budget.namespace())
        .unwrap_or_default();
    others.retain(|other| {
        let mut labels = selector_of(other)
            .into_iter()
            .flat_map(|selector| selector.match_labels.iter().flatten());
        other.name() != budget.name()
            && labels.all(|(key, value)| {
                own.and_then(|own| own.get(key))
                    .is_none_or(|own| own == value)
            })
    });
    others
}

fn on_cordoned_nodes(cx: &Context<'_>, pods: &[Arc<Pod>]) -> Vec<String> {
    let lines = pods.iter().filter_map(|pod| {
        let node = cx.get::<Node>("", node_name(pod)?).ok()??;
        let is_cordoned = node.spec.as_ref()?.unschedulable?;
        is_cordoned.then(|| {
            format!(
                "pod/{} keeps the cordoned node {} from being drained",
                pod.name(),
                node.name()
            )
        })
    });
    lines.take(MAX_NAMED).collect()
}

/// Returns why pods are not ready, or else why their workloads lack pods.
fn unavailable(cx: &Context<'_>, pods: &[Arc<Pod>]) -> Vec<Finding> {
    let unready: Vec<Arc<Pod>> = pods.iter().filter(|pod| !is_ready(pod)).cloned().collect();
    if !unready.is_empty() {
        return workload::pod_findings(cx, &unready);
    }

    let workloads: BTreeSet<ObjectId> =
        pods.iter().map(|pod| cx.pod_template(pod).object).collect();
    workloads
        .iter()
        .take(MAX_NAMED)
        .flat_map(|workload| cx.causes(workload))
        .collect()
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/disruption_budget.txt"));
}
