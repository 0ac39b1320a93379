//! Failed pods that their controller has deleted, as the StatefulSet and DaemonSet controllers do.
//! Only events remain.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_typed::object::Object as _;
use explain_types::{Finding, Verdict};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Event;

use super::{RECENT_FAILURE, Replicas};
use crate::context::Context;
use crate::view::last_seen;

/// Time in which the replacement is created. A later pod has another cause, such as a corrected template.
const REPLACEMENT: SignedDuration = SignedDuration::from_secs(10);

/// Recent events about evicted and failed pods of a namespace, by the name of their StatefulSet or DaemonSet.
struct Failures(BTreeMap<String, Vec<Arc<Event>>>);

/// Returns the finding that the newest pod is the replacement of a failed one.
pub fn explain(cx: &Context<'_>, replicas: &Replicas<'_>) -> Option<Finding> {
    let id = &replicas.id;
    let newest = replicas
        .pods
        .iter()
        .map(|pod| pod.creation_timestamp())
        .max()?;
    if !matches!(id.kind.as_str(), "StatefulSet" | "DaemonSet")
        || cx.age(newest) > RECENT_FAILURE
        || !cx.may_list("", "events", &id.namespace)
    {
        return None;
    }
    let failures = cx.cached(&id.namespace, || failures(cx, &id.namespace));
    let events = failures.0.get(&id.name)?;
    let last = events.iter().map(|event| last_seen(event)).max()?;
    if newest.duration_since(last) > REPLACEMENT {
        return None;
    }
    // One failure has several events, and one shortage of a node can evict several pods.
    let first = events
        .iter()
        .map(|event| event.creation_timestamp())
        .min()?;
    let (verdict, message) = if last.duration_since(first) > REPLACEMENT {
        (Verdict::Broken, "keeps replacing pods that have failed")
    } else {
        (Verdict::Notice, "has replaced a pod that had failed")
    };
    let evictions = events
        .iter()
        .filter(|event| event.reason.as_deref() == Some("Evicted"));
    let why = evictions
        .max_by_key(|event| last_seen(event))
        .and_then(|event| event.message.as_deref());
    let evidence = why.map(|why| format!("the last eviction: {why}"));
    Some(Finding::new(verdict, "PodsFailed", id.clone(), message).with_evidence(evidence))
}

fn failures(cx: &Context<'_>, namespace: &str) -> Failures {
    let mut index = BTreeMap::<String, Vec<Arc<Event>>>::new();
    for event in cx.list::<Event>(namespace).unwrap_or_default() {
        let name = event.involved_object.name.as_deref().unwrap_or_default();
        let workload = match event.reason.as_deref() {
            Some("Evicted") => name.rsplit_once('-').map(|(workload, _)| workload),
            Some("FailedDaemonPod") => Some(name),
            _ => None,
        };
        if let Some(workload) = workload
            && cx.age(last_seen(&event)) < RECENT_FAILURE
        {
            index
                .entry(workload.to_owned())
                .or_default()
                .push(Arc::clone(&event));
        }
    }
    Failures(index)
}
