//! Endpoint drain: waits until no proxy routes to a terminating pod.
//!
//! A pod is drained when no EndpointSlice offers it any more, the proxies and gateways of all nodes
//! have reached the revision of those slices, and no gateway has a request to it in flight. Nodes
//! report that in their heartbeats, and the servers pass it on in their acknowledgements (ADR 095).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api_typed::app::APP_LABEL;
use api_typed::object::Object as _;
use client::ListScope;
use client::core::event_correlator::EventType;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::confirmations::Unconfirmed;
use crate::context::KubeletContext;

/// Bounds of the time between two checks, which grows with the duration of the drain.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns when the pod is drained, or immediately if no Service selects it. After `timeout`,
/// records an event that names what is missing, and returns.
pub(crate) async fn wait_for_proxies(node: &KubeletContext, pod: &Pod, timeout: Duration) {
    // A pod of an App always waits: the rollout that deletes it may just have changed the selector
    // of its Service, while proxies still route to the pod.
    if !has_service(node, pod) && pod.label(APP_LABEL).is_none() {
        return;
    }

    if let Err(missing) = drain(node, pod, timeout).await {
        let seconds = timeout.as_secs();
        let message = format!("Stopping the pod after {seconds}s, although {missing}");
        node.recorder
            .event(pod, EventType::Warning, "EndpointDrainTimeout", message);
    }
}

async fn drain(node: &KubeletContext, pod: &Pod, timeout: Duration) -> Result<(), Unconfirmed> {
    let started = Instant::now();
    let pause = || {
        let interval = (started.elapsed() / 8).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        tokio::time::sleep(interval)
    };

    // The revision is taken once, so that later changes of other endpoints do not prolong the wait.
    let revision = loop {
        match removal_revision(node, pod) {
            Ok(revision) => break revision,
            Err(missing) if started.elapsed() >= timeout => return Err(missing),
            Err(_) => pause().await,
        }
    };

    let addresses = api_typed::pod::addresses(pod);
    let mut answers = node.confirmations.answers.subscribe();
    node.confirmations.questions.send_replace(());
    loop {
        let outcome = answers.borrow_and_update().confirm(revision, &addresses);
        if outcome.is_ok() || started.elapsed() >= timeout {
            return outcome;
        }
        tokio::select! {
            Ok(()) = answers.changed() => {}
            () = pause() => node.confirmations.questions.send_replace(()),
        }
    }
}

fn has_service(node: &KubeletContext, pod: &Pod) -> bool {
    let no_labels = BTreeMap::new();
    let labels = pod.metadata.labels.as_ref().unwrap_or(&no_labels);
    let store = node.informers.get::<Service>(ListScope::all()).store();
    store.in_namespace(pod.namespace()).any(|service| {
        let selector = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref());
        selector.is_some_and(|selector| {
            !selector.is_empty()
                && selector
                    .iter()
                    .all(|(key, value)| labels.get(key) == Some(value))
        })
    })
}

/// Returns a revision of the EndpointSlices at which they no longer offer the pod.
fn removal_revision(node: &KubeletContext, pod: &Pod) -> Result<u64, Unconfirmed> {
    // Slices that were restored from the disk have no revision.
    let slices = node.informers.get::<EndpointSlice>(ListScope::all());
    if !slices.is_synced() || slices.is_restored() {
        return Err(Unconfirmed::NoServer);
    }

    let mut revision = 0;
    for slice in slices.store().in_namespace(pod.namespace()) {
        if offers(slice, pod) && is_maintained(node, slice) {
            return Err(Unconfirmed::StillListed(slice.name().to_owned()));
        }
        revision = revision.max(slice.revision().unwrap_or(0));
    }
    Ok(revision)
}

/// Whether a slice still follows its pods. It does not once its Service is being deleted.
fn is_maintained(node: &KubeletContext, slice: &EndpointSlice) -> bool {
    let Some(name) = slice.label("kubernetes.io/service-name") else {
        return false;
    };
    let services = node.informers.get::<Service>(ListScope::all()).store();
    services
        .get_by_name(slice.namespace(), name)
        .is_some_and(|service| !service.is_terminating())
}

/// Whether a slice lists the pod, and does not know yet that it terminates. `ready` is no evidence:
/// the cached slice may be from the pod's start, while other nodes already route to the pod.
/// Only mirrored slices, which never have `terminating`, withdraw a pod through `ready`.
fn offers(slice: &EndpointSlice, pod: &Pod) -> bool {
    slice.endpoints.iter().flatten().any(|endpoint| {
        let uid = endpoint
            .target_ref
            .as_ref()
            .and_then(|target| target.uid.as_deref());
        let is_withdrawn = endpoint.conditions.as_ref().is_some_and(|conditions| {
            conditions
                .terminating
                .unwrap_or(conditions.ready == Some(false))
        });
        uid == Some(pod.uid()) && !is_withdrawn
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ObjectReference;
    use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions};

    use super::*;

    #[test]
    fn only_a_terminating_endpoint_is_withdrawn() {
        let mut pod = Pod::default();
        pod.metadata.uid = Some("uid".into());
        let slice = |ready: bool, terminating: Option<bool>| EndpointSlice {
            endpoints: Some(vec![Endpoint {
                target_ref: Some(ObjectReference {
                    uid: Some("uid".into()),
                    ..ObjectReference::default()
                }),
                conditions: Some(EndpointConditions {
                    ready: Some(ready),
                    serving: None,
                    terminating,
                }),
                ..Endpoint::default()
            }]),
            ..EndpointSlice::default()
        };

        for ready in [false, true] {
            assert!(offers(&slice(ready, Some(false)), &pod));
            assert!(!offers(&slice(ready, Some(true)), &pod));
            assert_eq!(offers(&slice(ready, None), &pod), ready);
        }
    }
}
