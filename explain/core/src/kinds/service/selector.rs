//! Why the selector of a Service matches no pod.

use api_typed::annotations::IDLE_AFTER;
use api_typed::app::{APP_LABEL, SERVICE_LABEL, is_stopped, is_stopped_by_exit};
use api_typed::idle::scaled_to_zero;
use api_typed::load_balancer::is_load_balancer;
use api_typed::object::Object;
use explain_types::{Finding, Fix, ObjectId, Write};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec, Service};

use super::{
    IDLE, Labels, STOPPED, effect, label_list, one_per_controller, selector_of, stable_labels,
};
use crate::near_match::label_mismatch;
use crate::{Context, Unreadable};

/// Maximum number of workloads whose labels are shown.
const MAX_SHOWN: usize = 3;

/// Returns the finding about a Service whose workload has exited. That is a problem only for a
/// published port, or for a client such as a route.
fn exited(service: &Service, workload: &ObjectId) -> Finding {
    let id = ObjectId::of(service);
    let message = format!("has no endpoints, because {workload} has exited with status 0");
    let finding = if is_load_balancer(service) {
        Finding::broken("Exited", id, message)
    } else {
        Finding::healthy("Exited", id, message)
    };

    let (Some(app), Some(name)) = (service.label(APP_LABEL), service.label(SERVICE_LABEL)) else {
        return finding;
    };
    let namespace = service.namespace();
    let command = format!("orlop compose -p {app} -n {namespace} restart {name}");
    finding
        .fix(Fix::guess("start it again; to keep it running, set restart: always").command(command))
}

pub(super) fn without_pods(
    cx: &Context<'_>,
    service: &Service,
    selector: &Labels,
) -> Result<Finding, Unreadable> {
    let id = ObjectId::of(service);
    let workloads = workloads_without_pods(cx, service.namespace(), selector)?;
    for (workload, _) in workloads
        .iter()
        .filter(|(_, replicas)| matches!(replicas, None | Some(0)))
    {
        let Some(object) = cx.get_json(workload)? else {
            continue;
        };
        if is_stopped_by_exit(&object) {
            return Ok(exited(service, workload));
        }
        if is_stopped(&object) {
            let message = format!("has no endpoints, because {workload} is stopped");
            return Ok(
                Finding::healthy(STOPPED, id, message).evidence("`orlop compose start` starts it")
            );
        }
    }
    for (workload, _) in workloads
        .iter()
        .filter(|(id, replicas)| id.is::<Deployment>() && *replicas == Some(0))
    {
        let idle = cx
            .get::<Deployment>(&workload.namespace, &workload.name)?
            .and_then(|deployment| scaled_to_zero(&deployment));
        if idle.is_some_and(|idle| idle.service == service.name())
            && service.annotation(IDLE_AFTER).is_some()
        {
            let message = format!(
                "has no endpoints while {workload} is idle; only a request at the gateway starts it"
            );
            return Ok(Finding::healthy(IDLE, id, message));
        }
    }
    if !workloads.is_empty() {
        let causes = workloads
            .into_iter()
            .flat_map(|(workload, replicas)| match replicas {
                Some(0) => {
                    vec![
                        Finding::notice("ScaledToZero", workload, "is scaled to 0")
                            .field("spec.replicas"),
                    ]
                }
                _ => cx.causes(&workload),
            });
        return Ok(effect(
            "NoEndpoints",
            id,
            "has no endpoints",
            causes.collect(),
        ));
    }
    if let Some(finding) = crate::kinds::app::service_without_pods(cx, service) {
        return Ok(finding);
    }
    let message = format!(
        "has no endpoints: no running pod has the labels {}",
        label_list(selector)
    );
    let mut finding =
        Finding::broken("SelectorMatchesNoPod", id.clone(), message).field("spec.selector");
    let pods = cx.one_per_label_set::<Pod>(service.namespace())?;
    let mut others: Vec<(Labels, &Pod)> = one_per_controller(&pods)
        .map(|pod| (stable_labels(pod), pod.as_ref()))
        .collect();
    others.sort_by_key(|(labels, _)| missing(selector, labels).len());
    others.dedup_by(|a, b| a.0 == b.0);
    let describe = |labels: &Labels, pod: &Pod| {
        format!(
            "{} has the labels {}",
            cx.pod_template(pod).object,
            label_list(labels)
        )
    };
    if let Some((labels, pod, key, fix)) = correction(&id, selector, &others) {
        return Ok(finding
            .field(format!("spec.selector.{key}"))
            .evidence(describe(labels, pod))
            .fix(fix));
    }
    let elsewhere = cx.other_namespace_with_pods(service.namespace(), &selector_of(selector));
    finding.evidence.extend(elsewhere.map(|namespace| {
        format!("pods in namespace {namespace} have them, but a Service selects only in its own namespace")
    }));
    Ok(finding.with_evidence(
        others
            .iter()
            .take(MAX_SHOWN)
            .map(|(labels, pod)| describe(labels, pod)),
    ))
}

fn missing<'s>(selector: &'s Labels, labels: &Labels) -> Vec<&'s String> {
    selector
        .iter()
        .filter(|(key, value)| labels.get(*key) != Some(*value))
        .map(|(key, _)| key)
        .collect()
}

/// Returns the only pods that the selector almost matches, the key that differs, and the fix.
fn correction<'a>(
    id: &ObjectId,
    selector: &Labels,
    others: &'a [(Labels, &'a Pod)],
) -> Option<(&'a Labels, &'a Pod, String, Fix)> {
    let path = |key: &str| format!("spec.selector[{key}]");
    let mut near: Vec<_> = others
        .iter()
        .filter(|(labels, _)| label_mismatch(selector, labels).is_some())
        .collect();
    if near.is_empty() && selector.len() > 1 {
        near = others
            .iter()
            .filter(|(labels, _)| missing(selector, labels).len() == 1)
            .collect();
    }
    let [(labels, pod)] = near[..] else {
        return None;
    };
    let key = *missing(selector, labels).first()?;
    let fix = match (
        label_mismatch(selector, labels).map(|mismatch| mismatch.found),
        labels.get(key),
    ) {
        (Some((found, value)), _) => {
            let mut fix = Fix::simulated(format!("select {found}={value}"));
            fix.writes
                .extend((found != key.as_str()).then(|| Write::remove(id.clone(), path(key))));
            fix.set(id.clone(), path(found), value)
        }
        // Another value can be another part of the application, so this is only advice.
        (None, Some(value)) => Fix::guess(format!("select {key}={value}, if these pods are meant")),
        (None, None) => Fix::simulated(format!("remove {key} from the selector"))
            .write(Write::remove(id.clone(), path(key))),
    };
    Some((labels, *pod, key.clone(), fix))
}

/// Returns the workloads whose pods the selector would match, each with its replicas.
fn workloads_without_pods(
    cx: &Context<'_>,
    namespace: &str,
    selector: &Labels,
) -> Result<Vec<(ObjectId, Option<i32>)>, Unreadable> {
    let Some((key, value)) = selector.first_key_value() else {
        return Ok(Vec::new());
    };
    let selector = selector_of(selector);
    let mut found = Vec::new();
    let matches = |template: &PodTemplateSpec| {
        template
            .metadata
            .as_ref()
            .is_some_and(|meta| selector.matches(&meta.labels))
    };
    for workload in cx.list_with_label::<Deployment>(namespace, key, value)? {
        let spec = Some(&workload.spec).filter(|spec| matches(&spec.template));
        found.extend(spec.map(|spec| (ObjectId::of::<Deployment>(&workload), spec.replicas)));
    }
    for workload in cx.list_with_label::<StatefulSet>(namespace, key, value)? {
        let spec = Some(&workload.spec).filter(|spec| matches(&spec.template));
        found.extend(spec.map(|spec| (ObjectId::of::<StatefulSet>(&workload), spec.replicas)));
    }
    for workload in cx.list_with_label::<DaemonSet>(namespace, key, value)? {
        let spec = Some(&workload.spec).filter(|spec| matches(&spec.template));
        found.extend(spec.map(|_| (ObjectId::of::<DaemonSet>(&workload), None)));
    }
    Ok(found)
}
