//! Endpoint drain: waits until no proxy routes to a terminating pod.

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

/// Returns when the proxies of all ready nodes have removed the pod's endpoints, and the gateways have finished their
/// requests to them, at the latest after `endpoint_drain_timeout`. Returns immediately if no Service selects the pod.
///
/// The proxies of a large cluster do not report their progress, so the pod waits for the whole timeout.
pub(crate) async fn wait_for_proxies(node: &Arc<KubeletContext>, pod: &Pod) {
    // The revision of an App that deletes the pod may just have changed the selector of its Service.
    if !has_service(node, pod) && pod.label(APP_LABEL).is_none() {
        return;
    }
    // After the timeout, the pod is stopped anyway.
    let _ = tokio::time::timeout(node.config.endpoint_drain_timeout, async {
        while !is_drained(node, pod) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
    .await;
}

fn has_service(node: &KubeletContext, pod: &Pod) -> bool {
    let none = BTreeMap::new();
    let labels = pod.metadata.labels.as_ref().unwrap_or(&none);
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
        // The cluster may have grown since an earlier pod.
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
        let has_ready_endpoint = slice.endpoints.iter().flatten().any(|endpoint| {
            let is_this_pod = endpoint
                .target_ref
                .as_ref()
                .and_then(|it| it.uid.as_deref())
                == Some(pod.uid());
            let ready = endpoint
                .conditions
                .as_ref()
                .and_then(|it| it.ready)
                .unwrap_or(true);
            is_this_pod && ready
        });
        if has_ready_endpoint {
            return false;
        }
        let at = slice.revision();
        revision = revision.max(at.unwrap_or(0));
    }
    let leases = leases.store();
    nodes
        .store()
        .iter()
        .filter(|it| is_node_ready(it))
        .all(|it| {
            let name = it.name();
            let synced = leases
                .get_by_name("kube-node-lease", name)
                .and_then(|lease| {
                    lease
                        .annotation(SYNCED_REVISION_ANNOTATION)?
                        .parse::<u64>()
                        .ok()
                });
            // Nodes without this annotation have no proxy.
            synced.is_none_or(|synced| synced >= revision)
        })
}
