//! Reads the definitions of a pod's interfaces on the LAN, reports their status, and labels the
//! Node with the interfaces that can be their parents (`docs/adr/083-lan-interfaces.md`).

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
/// Timeout of writing the status of a pod's interfaces, after which the pod starts anyway.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the cache is checked while it does not have this node's Node.
const NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);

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
            let definition = node
                .client
                .get_opt::<NetworkAttachmentDefinition>(namespace, name)
                .await?;
            Ok(definition.map(Arc::new))
        };
        let definition = saved
            .fetch_optional(pod, (namespace, name), request)
            .await
            .map_err(cause)?;
        if let Some(definition) = definition {
            configs.insert(name.to_owned(), definition.spec.config.clone());
        }
    }

    let mut attachments =
        network_attachment::attachments(pod, cluster.uid(), &|name| configs.get(name).cloned())
            .map_err(cause)?;
    let dir = node.pod_dir(pod.uid());
    std::fs::create_dir_all(&dir).map_err(cause)?;
    for (index, attachment) in attachments.iter_mut().enumerate() {
        attachment.lease_file = dir.join(format!("dhcp-lease-{index}.json"));
    }
    Ok(attachments)
}

fn cause(error: impl std::error::Error + Send + Sync + 'static) -> Cause {
    Arc::new(error)
}

/// Writes the status of a pod's interfaces to its annotation, if that is outdated. [`run`] repeats
/// it after a failure.
pub(crate) async fn report(node: &KubeletContext, pod: &Pod) {
    if !has_networks(pod) {
        return;
    }
    let interfaces = node.runtime.network_status(pod.uid());
    let status = json!(interfaces).to_string();
    if interfaces.is_empty() || pod.annotation(NETWORK_STATUS) == Some(status.as_str()) {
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
    let outcome = match tokio::time::timeout(REPORT_TIMEOUT, request).await {
        Ok(outcome) => outcome,
        Err(elapsed) => Err(client::ClientError::transport(elapsed)),
    };
    if let Err(error) = outcome {
        tracing::debug!(
            pod = pod.name(),
            %error,
            "cannot report the interfaces of a pod, will retry"
        );
    }
}

/// Keeps the labels of the Node and the statuses of its pods current. Runs until the task is
/// dropped.
pub(crate) async fn run(node: Arc<KubeletContext>) {
    let pods = node.informers.get::<Pod>(ListScope::fields(format!(
        "spec.nodeName={}",
        node.config.node_name
    )));
    loop {
        let Some(own_node) = node.own_node() else {
            tokio::time::sleep(NODE_POLL_INTERVAL).await;
            continue;
        };
        match node
            .runtime
            .parent_interfaces()
            .await
            .map(|names| label_changes(&own_node, &names))
        {
            Ok(labels) if labels.is_empty() => {}
            Ok(labels) => patch_node(&node, json!({"metadata": {"labels": labels}})).await,
            Err(error) => tracing::warn!(%error, "cannot list the interfaces of the node"),
        }

        let bound_pods = pods.store().iter_shared().collect::<Vec<_>>();
        for pod in bound_pods {
            report(&node, &pod).await;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns the labels that must change. The value `None` removes a label.
fn label_changes(own_node: &Node, interfaces: &[String]) -> BTreeMap<String, Option<&'static str>> {
    let mut labels = BTreeMap::new();
    for (key, _) in own_node.metadata.labels.iter().flatten() {
        if key.starts_with(INTERFACE_LABEL) {
            labels.insert(key.clone(), None);
        }
    }
    for name in interfaces {
        labels.insert(format!("{INTERFACE_LABEL}{name}"), Some("true"));
    }

    labels.retain(|key, value| own_node.label(key) != *value && api::names::is_qualified_name(key));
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
