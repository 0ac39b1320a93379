//! HorizontalPodAutoscalers: why one does not scale, and what it does to its target.

use api::selector::LabelSelector;
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object;
use api_typed::pod::{is_active, is_sidecar};
use controller_core::workload_rules::missing_request;
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId, Verdict};
use jiff::SignedDuration;
use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, MetricSpec};
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

use crate::context::{Context, ExplainResult};

/// Time in which new pods are expected to have metrics.
const FIRST_METRICS: SignedDuration = SignedDuration::from_mins(2);
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

pub fn explain(cx: &Context<'_>, autoscaler: &HorizontalPodAutoscaler) -> ExplainResult {
    let id = ObjectId::of(autoscaler);
    let spec = &autoscaler.spec;
    let target_id = target_of(autoscaler);
    let Some(target) = cx.get_json(&target_id)? else {
        return Ok(vec![no_target(cx, id, &target_id)]);
    };
    let is_failing = |kind: &str| {
        autoscaler
            .condition(kind)
            .filter(|condition| !condition.is_true())
    };
    let failure = is_failing("AbleToScale").or(is_failing("ScalingActive"));
    if failure.is_none() && autoscaler.true_condition("ScalingActive").is_some() {
        let limit = autoscaler
            .true_condition("ScalingLimited")
            .and_then(|limited| limited.reason.as_deref());
        return Ok(vec![if limit == Some("TooManyReplicas") {
            let message = format!(
                "needs more than its maximum of {} replicas",
                spec.max_replicas
            );
            Finding::notice("AtMaximum", id, message).field("spec.maxReplicas")
        } else {
            Finding::healthy(
                "Scaling",
                id,
                format!("keeps {target_id} {}", range(autoscaler)),
            )
        }]);
    }
    let reason = failure
        .and_then(|failure| failure.reason.as_deref())
        .unwrap_or_default();
    if reason == "ScalingDisabled" {
        let message = format!("does nothing while {target_id} has 0 replicas");
        return Ok(vec![Finding::notice("Disabled", id, message)]);
    }
    let selector = LabelSelector::from_object(&target["spec"]["selector"]).ok();
    let selector = selector
        .filter(|selector| !selector.is_everything())
        .unwrap_or_else(LabelSelector::nothing);
    let mut pods = cx.select::<Pod>(&id.namespace, &selector)?;
    pods.retain(|pod| is_active(pod));
    // The newest pod has the current template.
    let newest = pods.iter().max_by_key(|pod| pod.creation_timestamp());
    let metrics = spec.metrics.iter().flatten();
    let causes: Vec<Finding> = metrics
        .filter_map(|metric| no_request(cx, metric, newest?))
        .collect();
    if !causes.is_empty() {
        let message = "cannot compute a utilization, which is a share of the request";
        return Ok(vec![
            Finding::broken("NoUtilization", id, message).because(causes),
        ]);
    }
    let oldest = pods.iter().map(|pod| pod.creation_timestamp()).min();
    let since = autoscaler.creation_timestamp();
    let is_new = cx.age(oldest.map_or(since, |oldest| oldest.max(since))) < FIRST_METRICS;
    let lacks_usage = reason.ends_with("ResourceMetric");
    let causes = if lacks_usage {
        cx.causes(&target_id)
    } else {
        Vec::new()
    };
    let message = failure.and_then(|failure| failure.message.as_deref());
    let finding = match message {
        _ if is_new
            && (lacks_usage || failure.is_none())
            && Verdict::of(&causes) < Verdict::Unknown =>
        {
            Finding::starting(
                "NoMetricsYet",
                id,
                "waits for the first metrics of its pods",
            )
        }
        Some(message) => {
            let mut finding =
                Finding::broken("NotScaling", id, format!("does not scale: {message}"));
            if reason == "AmbiguousSelector" {
                finding =
                    finding.advice("keep one autoscaler for these pods, with the metrics of all");
            }
            finding.because(causes)
        }
        None => Finding::unknown(
            "NotEvaluated",
            id,
            "has no condition that says whether it scales",
        ),
    };
    Ok(vec![finding])
}

/// Adds to the findings about a workload that an autoscaler sets its replicas.
pub fn add_to_target(
    cx: &Context<'_>,
    id: &ObjectId,
    workload: &dyn Object,
    findings: &mut Vec<Finding>,
) {
    // The answer names the permission if it is missing.
    let autoscalers = cx
        .list::<HorizontalPodAutoscaler>(&id.namespace)
        .unwrap_or_default();
    let is_target = |autoscaler: &HorizontalPodAutoscaler| {
        autoscaler.spec.scale_target_ref.name == id.name && target_of(autoscaler) == *id
    };
    let Some(autoscaler) = autoscalers.iter().find(|autoscaler| is_target(autoscaler)) else {
        return;
    };
    let own = ObjectId::of::<HorizontalPodAutoscaler>(autoscaler);
    let spec = &autoscaler.spec;
    // Error ignored: without the last manifest, only a notice about it is left out.
    let applied = workload
        .annotation(LAST_APPLIED)
        .and_then(|json| serde_json::from_str::<Value>(json).ok());
    let applied = applied.and_then(|manifest| manifest["spec"]["replicas"].as_i64());
    let min = i64::from(spec.min_replicas.unwrap_or(1));
    let max = i64::from(spec.max_replicas);
    if let Some(replicas) =
        applied.filter(|replicas| *replicas > 0 && !(min..=max).contains(replicas))
    {
        let cause = Finding::notice(
            "OverridesReplicas",
            own,
            format!("keeps it {}", range(autoscaler)),
        )
        .field(if replicas < min {
            "spec.minReplicas"
        } else {
            "spec.maxReplicas"
        })
        .advice("remove replicas from the manifest, and set the range in the autoscaler");
        let message =
            format!("does not keep the number of replicas in its manifest, which is {replicas}");
        findings.push(Finding::notice("ReplicasOverridden", id.clone(), message).because([cause]));
    } else if let Some(main) = findings.first_mut() {
        main.evidence
            .push(format!("{own} keeps it {}", range(autoscaler)));
    }
}

fn target_of(autoscaler: &HorizontalPodAutoscaler) -> ObjectId {
    let reference = &autoscaler.spec.scale_target_ref;
    let (group, _) =
        api::registry::split_api_version(reference.api_version.as_deref().unwrap_or_default());
    ObjectId::new(
        group,
        &reference.kind,
        autoscaler.namespace(),
        &reference.name,
    )
}

fn range(autoscaler: &HorizontalPodAutoscaler) -> String {
    let spec = &autoscaler.spec;
    format!(
        "between {} (minReplicas) and {} replicas",
        spec.min_replicas.unwrap_or(1),
        spec.max_replicas
    )
}

fn no_target(cx: &Context<'_>, id: ObjectId, target: &ObjectId) -> Finding {
    let finding =
        Finding::broken("NoTarget", id.clone(), "has no target").field("spec.scaleTargetRef");
    if cx.resource(&target.group, &target.kind).is_none() {
        let finding = finding.evidence(format!(
            "the API group {:?} has no kind {}",
            target.group, target.kind
        ));
        let Some(meant) = cx
            .resources()
            .find(|resource| resource.kind.eq_ignore_ascii_case(&target.kind))
        else {
            return finding;
        };
        let version = meant.api_version().into_owned();
        let kind = meant.kind.to_string();
        let fix = Fix::guess(format!("refer to the kind {kind} of {version}"))
            .set(id.clone(), "spec.scaleTargetRef.apiVersion", version)
            .set(id, "spec.scaleTargetRef.kind", kind);
        return finding.fix(fix);
    }
    let finding = finding.because([cx.not_found(target)]);
    // A DaemonSet cannot be scaled.
    if let Some(other) = cx
        .of_other_kind(target)
        .filter(|other| other.kind != "DaemonSet")
    {
        let fix = Fix::guess(format!("scale {other}"));
        return finding.fix(fix.set(id, "spec.scaleTargetRef.kind", other.kind));
    }
    let rename = |name: String| {
        Fix::guess(format!("scale {name}")).set(id, "spec.scaleTargetRef.name", name)
    };
    finding.optional_fix(cx.similar_name(target).map(rename))
}

/// Returns the finding that a pod lacks the request to which a metric refers.
fn no_request(cx: &Context<'_>, metric: &MetricSpec, pod: &Pod) -> Option<Finding> {
    let (resource, only, target) = match (&metric.resource, &metric.container_resource) {
        (Some(source), _) => (source.name.as_str(), None, &source.target),
        (None, Some(source)) => (
            source.name.as_str(),
            Some(source.container.as_str()),
            &source.target,
        ),
        (None, None) => return None,
    };
    let needs_request = target.average_utilization.is_some();
    if !needs_request {
        return None;
    }

    let why = missing_request(pod, resource, only)?;
    let template = cx.pod_template(pod);
    let spec = pod.spec.as_ref()?;
    let mut finding = Finding::broken(
        "NoRequest",
        template.object.clone(),
        format!("lacks a request: {why}"),
    );
    let stored = cx
        .get_json(&template.object)
        .ok()
        .flatten()
        .unwrap_or_default();
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|container| is_sidecar(container));
    let names: Vec<&str> = spec
        .containers
        .iter()
        .chain(sidecars)
        .map(|container| container.name.as_str())
        .collect();
    let lacks = |name: &str| missing_request(pod, resource, Some(name)).is_some();
    // A small request keeps the utilization about the containers that have one already.
    let amount = match (
        resource,
        only.is_none() && !names.iter().all(|name| lacks(name)),
    ) {
        ("cpu", true) => "10m",
        ("cpu", false) => "100m",
        (_, true) => "32Mi",
        (_, false) => "128Mi",
    };
    let mut fix = Fix::guess(format!(
        "request {amount} of {resource} for each container without a request"
    ));
    for list in ["containers", "initContainers"] {
        // A webhook may have added containers to the pod, so the positions are taken from the
        // template.
        let containers = stored["spec"]["template"]["spec"][list]
            .as_array()
            .into_iter()
            .flatten();
        for (index, container) in containers.enumerate() {
            let name = container["name"].as_str().unwrap_or_default();
            if names.contains(&name) && only.is_none_or(|only| only == name) && lacks(name) {
                finding.field = template.field(&format!("spec.{list}[{index}].resources"));
                let field = format!("{}.requests.{resource}", finding.field);
                fix = fix.set(template.object.clone(), field, amount);
            }
        }
    }
    Some(if fix.writes.is_empty() {
        finding
    } else {
        finding.fix(fix)
    })
}
