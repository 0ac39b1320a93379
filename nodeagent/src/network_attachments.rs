//! Reads the definitions of a pod's interfaces on the LAN, reports their status, and labels the Node with the interfaces
//! that can be their parents (`docs/adr/083-lan-interfaces.md`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_typed::network_attachment::{
    self, Attachment, CLUSTER_NAMESPACE, INTERFACE_LABEL, NETWORK_STATUS,
    NetworkAttachmentDefinition, has_networks,
};
use api_typed::object::Object as _;
use client::ListScope;
use client::core::event_correlator::EventType;
use client::core::writes::PatchType;
use client::params::Patch;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use nodeagent_core::lifecycle::Cause;
use serde_json::json;

use crate::context::KubeletContext;
use crate::local_provisioner::patch_node;

/// Interval at which labels and statuses are compared with the interfaces.
const INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a pod starts without its status, and in which a new Node is expected in the cache.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// Returns the interfaces that a pod gets.
pub(crate) async fn resolve(node: &KubeletContext, pod: &Pod) -> Result<Vec<Attachment>, Cause> {
    if !has_networks(pod) {
        return Ok(Vec::new());
    }
    let saved = &node.objects.saved;
    let cluster: Namespace = saved
        .get(pod, None, CLUSTER_NAMESPACE)
        .await
        .map_err(cause)?;

    let namespace = Some(pod.namespace());
    let mut configs = BTreeMap::new();
    for selection in network_attachment::selections(pod).map_err(cause)? {
        let name = selection.name.as_str();
        let request = async {
            Ok(node
                .client
                .get_opt::<NetworkAttachmentDefinition>(namespace, name)
                .await?
                .map(Arc::new))
        };
        let found = saved
            .fetch_optional(pod, (namespace, name), request)
            .await
            .map_err(cause)?;
        configs.extend(found.map(|it| (name.to_owned(), it.spec.config.clone())));
    }

    let mut all =
        network_attachment::attachments(pod, cluster.uid(), &|name| configs.get(name).cloned())
            .map_err(cause)?;
    let dir = node.pod_dir(pod.uid());
    std::fs::create_dir_all(&dir).map_err(cause)?;
    for (index, attachment) in all.iter_mut().enumerate() {
        attachment.lease_file = dir.join(format!("dhcp-lease-{index}.json"));
    }
    Ok(all)
}

fn cause(error: impl std::error::Error + Send + Sync + 'static) -> Cause {
    Arc::new(error)
}

/// Writes the status of a pod's interfaces to its annotation, if that is outdated. [`run`] repeats it after a failure.
pub(crate) async fn report(node: &KubeletContext, pod: &Pod) {
    let all = if has_networks(pod) {
        node.runtime.network_status(pod.uid())
    } else {
        Vec::new()
    };
    let status = json!(all).to_string();
    if all.is_empty() || pod.annotation(NETWORK_STATUS) == Some(status.as_str()) {
        return;
    }
    if let Some(error) = network_attachment::status_error(&status) {
        node.recorder
            .event(pod, EventType::Warning, "NetworkAttachmentFailed", error);
    }

    let body = json!({"metadata": {"uid": pod.uid(), "annotations": {NETWORK_STATUS: status}}});
    let patch = Patch::new(PatchType::Merge, body).with_subresource("status");
    let request = node
        .client
        .patch::<Pod>(Some(pod.namespace()), pod.name(), &patch);
    if let Ok(Err(error)) = tokio::time::timeout(SHORT_WAIT, request).await {
        tracing::debug!(pod = pod.name(), %error, "cannot report the interfaces of a pod, will retry");
    }
}

/// Keeps the labels of the Node and the statuses of its pods current. Runs until the task is dropped.
pub(crate) async fn run(node: Arc<KubeletContext>) {
    let pods = node.informers.get::<Pod>(ListScope::fields(format!(
        "spec.nodeName={}",
        node.config.node_name
    )));
    loop {
        let Some(own) = node.own_node() else {
            tokio::time::sleep(SHORT_WAIT).await;
            continue;
        };
        match node
            .runtime
            .parent_interfaces()
            .await
            .map(|names| label_changes(&own, &names))
        {
            Ok(labels) if labels.is_empty() => {}
            Ok(labels) => patch_node(&node, json!({"metadata": {"labels": labels}})).await,
            Err(error) => tracing::warn!(%error, "cannot list the interfaces of the node"),
        }

        let all = pods.store().iter_shared().collect::<Vec<_>>();
        for pod in all {
            report(&node, &pod).await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns the labels to set, and with `None` those to remove.
fn label_changes(own: &Node, interfaces: &[String]) -> BTreeMap<String, Option<&'static str>> {
    let present = own
        .metadata
        .labels
        .iter()
        .flatten()
        .filter(|(key, _)| key.starts_with(INTERFACE_LABEL));
    let mut labels = BTreeMap::from_iter(present.map(|(key, _)| (key.clone(), None)));
    labels.extend(
        interfaces
            .iter()
            .map(|name| (format!("{INTERFACE_LABEL}{name}"), Some("true"))),
    );
    labels.retain(|key, value| own.label(key) != *value && api::names::is_qualified_name(key));
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_follow_the_interfaces() {
        let labels = json!({"interface.orlop.dev/eth0": "true", "interface.orlop.dev/usb0": "true", "disk": "ssd"});
        let node: Node = serde_json::from_value(json!({"metadata": {"labels": labels}})).unwrap();
        let changes = label_changes(&node, &["eth0", "eth0.10", "no+label"].map(str::to_owned));
        assert_eq!(
            json!(changes),
            json!({"interface.orlop.dev/eth0.10": "true", "interface.orlop.dev/usb0": null})
        );
    }
}
