//! Endpoint drain: waits until no proxy routes to a terminating pod.
//!
//! Each proxy publishes the revision up to which it has applied EndpointSlices in an annotation of
//! its node's Lease. A pod is drained when no slice lists it as ready, and all proxies have reached
//! the revision of those slices.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_typed::app::APP_LABEL;
use api_typed::node::{SYNCED_REVISION_ANNOTATION, is_node_ready, publishes_synced_revisions};
use api_typed::object::Object as _;
use client::ListScope;
use client::core::object::RestMapping;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{self as core, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::context::KubeletContext;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Returns when the proxies of all ready nodes have removed the pod's endpoints, and the gateways
/// have finished their requests to them, at the latest after `endpoint_drain_timeout`. Returns
/// immediately if no Service selects the pod.
///
/// The proxies of a large cluster do not report their progress, so the pod waits for the whole
/// timeout.
pub(crate) async fn wait_for_proxies(node: &Arc<KubeletContext>, pod: &Pod) {
    // A pod of an App always waits: the rollout that deletes it may just have changed the selector
    // of its Service, while proxies still route to the pod.
    if !has_service(node, pod) && pod.label(APP_LABEL).is_none() {
        return;
    }

    let drained = async {
        while !is_drained(node, pod) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(node.config.endpoint_drain_timeout, drained)
        .await
        .is_err()
    {
        tracing::debug!("not all proxies confirmed the drain; stopping the pod anyway");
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

fn is_drained(node: &KubeletContext, pod: &Pod) -> bool {
    let nodes = node.informers.get::<core::Node>(ListScope::peers());
    if !nodes.is_synced() || !publishes_synced_revisions(nodes.store().len()) {
        // Stop watching Leases, in case an earlier pod started that while the cluster was small.
        node.informers.forget(&RestMapping::of::<Lease>());
        return false;
    }

    let slices = node.informers.get::<EndpointSlice>(ListScope::all());
    let leases = node
        .informers
        .get::<Lease>(ListScope::namespace("kube-node-lease"));
    if !(slices.is_synced() && leases.is_synced()) {
        return false;
    }

    let mut revision = 0;
    for slice in slices.store().in_namespace(pod.namespace()) {
        if has_ready_endpoint(slice, pod) {
            return false;
        }
        revision = revision.max(slice.revision().unwrap_or(0));
    }

    let leases = leases.store();
    for peer in nodes.store().iter() {
        // A node that publishes no revision has no proxy.
        if is_node_ready(peer)
            && let Some(lease) = leases.get_by_name("kube-node-lease", peer.name())
            && synced_revision(lease).is_some_and(|synced| synced < revision)
        {
            return false;
        }
    }
    true
}

fn has_ready_endpoint(slice: &EndpointSlice, pod: &Pod) -> bool {
    slice.endpoints.iter().flatten().any(|endpoint| {
        let uid = endpoint
            .target_ref
            .as_ref()
            .and_then(|target| target.uid.as_deref());
        let ready = endpoint
            .conditions
            .as_ref()
            .and_then(|conditions| conditions.ready);
        uid == Some(pod.uid()) && ready.unwrap_or(true)
    })
}

fn synced_revision(lease: &Lease) -> Option<u64> {
    lease
        .annotation(SYNCED_REVISION_ANNOTATION)?
        .parse::<u64>()
        .inspect_err(|error| {
            tracing::debug!(node = lease.name(), %error, "ignoring an invalid synced revision");
        })
        .ok()
}
