//! Multus' kind NetworkAttachmentDefinition, and the interfaces on the LAN that a pod gets from it
//! (`docs/adr/083-lan-interfaces.md`).

pub use cni_core::{Attachment, NETWORKS, NetworkStatus, RESOURCE};
use cni_core::{ConfigError, Selection, format_mac};
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use k8s_openapi::api::core::v1::Pod;
use kube_derive::CustomResource;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::custom_resource::impl_custom_resources;
use crate::object::Object as _;

/// API group.
pub const GROUP: &str = "k8s.cni.cncf.io";
/// Namespace whose UID identifies the cluster in derived MAC addresses.
pub const CLUSTER_NAMESPACE: &str = "kube-system";
/// Annotation of a pod with a JSON list of [`NetworkStatus`]. Its node writes it.
pub const NETWORK_STATUS: &str = "k8s.v1.cni.cncf.io/network-status";
/// Annotation of a pod with the interfaces that its node must have, separated by commas.
pub const PARENTS: &str = "orlop.dev/parent-interfaces";
/// Entry of [`PARENTS`] that any interface satisfies.
pub const ANY_PARENT: &str = "*";
/// Annotation of a pod with the MAC and IP addresses that no other pod may have, separated by commas.
pub const ADDRESSES: &str = "orlop.dev/lan-addresses";
/// Start of the labels of a node with its Ethernet interfaces. The name follows.
pub const INTERFACE_LABEL: &str = "interface.orlop.dev/";

/// Specification of a [`NetworkAttachmentDefinition`].
#[derive(Clone, CustomResource, Debug, Default, Deserialize, Serialize)]
#[kube(
    group = "k8s.cni.cncf.io",
    version = "v1",
    kind = "NetworkAttachmentDefinition",
    namespaced
)]
#[kube(
    plural = "network-attachment-definitions",
    doc = "Network that the pods of a namespace can join."
)]
#[kube(schema = "disabled", crates(kube_core = "kube_core"))]
#[serde(default)]
pub struct NetworkAttachmentDefinitionSpec {
    /// Configuration of CNI, as JSON.
    pub config: String,
}

impl_custom_resources!(NetworkAttachmentDefinition);

/// Reason why a pod cannot get its interfaces.
#[derive(Debug, thiserror::Error)]
pub enum AttachmentError {
    /// The annotation is invalid.
    #[error("the annotation {NETWORKS} is invalid: {0}")]
    Annotation(ConfigError),
    /// The pod has no network namespace of its own.
    #[error("a pod with hostNetwork cannot have the annotation {NETWORKS}; remove one of them")]
    HostNetwork,
    /// The annotation names a definition in this other namespace, or with an invalid name.
    #[error(
        "{0:?} is no NetworkAttachmentDefinition of the pod's namespace; a pod can use no others"
    )]
    Foreign(String),
    /// No definition has this name.
    #[error("NetworkAttachmentDefinition {0:?} not found; an administrator can create it")]
    NotFound(String),
    /// The definition with this name is invalid, or does not match the annotation.
    #[error("NetworkAttachmentDefinition {0:?} is invalid for this pod: {1}")]
    Invalid(String, ConfigError),
}

/// Returns whether a pod asks for further interfaces.
pub fn has_networks(pod: &Pod) -> bool {
    pod.annotation(NETWORKS)
        .is_some_and(|value| !value.trim().is_empty())
}

/// Returns the networks that a pod asks for, each with its namespace.
pub fn selections(pod: &Pod) -> Result<Vec<Selection>, AttachmentError> {
    let annotation = pod.annotation(NETWORKS).unwrap_or_default();
    let mut all = cni_core::selections(annotation).map_err(AttachmentError::Annotation)?;
    for Selection {
        namespace, name, ..
    } in &mut all
    {
        if pod
            .spec
            .as_ref()
            .is_some_and(|spec| spec.host_network == Some(true))
        {
            return Err(AttachmentError::HostNetwork);
        }
        if !["", pod.namespace()].contains(&namespace.as_str())
            || !api::names::is_dns1123_subdomain(name)
        {
            return Err(AttachmentError::Foreign(format!("{namespace}/{name}")));
        }
        pod.namespace().clone_into(namespace);
    }
    Ok(all)
}

/// Returns the interfaces of a pod. `cluster` is the UID of [`CLUSTER_NAMESPACE`], and `config`
/// returns the configuration of a definition in the pod's namespace.
pub fn attachments(
    pod: &Pod,
    cluster: &str,
    config: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<Attachment>, AttachmentError> {
    let attach = |selection: &Selection| {
        let Selection {
            namespace,
            name,
            interface,
            ..
        } = selection;
        let hash = Sha256::digest(format!(
            "{cluster}/{namespace}/{}/{interface}",
            workload(pod)
        ));
        // The first byte marks a locally administered unicast address.
        let mac = [0x02, hash[0], hash[1], hash[2], hash[3], hash[4]];
        let config = config(name).ok_or_else(|| AttachmentError::NotFound(name.clone()))?;
        Attachment::new(selection, &config, mac)
            .map_err(|error| AttachmentError::Invalid(name.clone(), error))
    };
    selections(pod)?.iter().map(attach).collect()
}

/// Returns the annotations [`PARENTS`] and [`ADDRESSES`] for the result of [`attachments`]. After an error, the pod goes to any
/// node that has interfaces, which reports it.
pub fn scheduling_annotations(
    found: Result<Vec<Attachment>, AttachmentError>,
) -> [(&'static str, String); 2] {
    let Ok(all) = found else {
        return [(PARENTS, ANY_PARENT.to_owned()), (ADDRESSES, String::new())];
    };
    let parents = all.iter().map(|interface| {
        if interface.parent.is_empty() {
            ANY_PARENT
        } else {
            interface.parent.as_str()
        }
    });
    let ips = all
        .iter()
        .flat_map(|interface| &interface.addresses)
        .map(|address| address.addr().to_string());
    let addresses = ips.chain(all.iter().map(|interface| format_mac(interface.mac)));
    [
        (PARENTS, Vec::from_iter(parents).join(",")),
        (ADDRESSES, Vec::from_iter(addresses).join(",")),
    ]
}

/// Returns the first error in a value of [`NETWORK_STATUS`].
pub fn status_error(annotation: &str) -> Option<String> {
    // Error ignored: the node replaces an invalid annotation.
    let all: Vec<NetworkStatus> = serde_json::from_str(annotation).ok()?;
    all.into_iter().find_map(|status| status.error)
}

/// Returns a name that the replacement of a pod has too.
fn workload(pod: &Pod) -> String {
    let Some(owner) = pod.controller() else {
        return pod.name().to_owned();
    };
    let hash = pod
        .label("pod-template-hash")
        .map(|hash| format!("-{hash}"))
        .unwrap_or_default();
    match owner.kind.as_str() {
        StatefulSet::KIND => pod.name().to_owned(),
        DaemonSet::KIND => format!("{}/{}", owner.name, daemon_node(pod).unwrap_or_default()),
        _ => owner
            .name
            .strip_suffix(&hash)
            .unwrap_or(&owner.name)
            .to_owned(),
    }
}

/// Returns the node that the pod of a DaemonSet is for, also before it is bound.
fn daemon_node(pod: &Pod) -> Option<&str> {
    let affinity = pod
        .spec
        .as_ref()?
        .affinity
        .as_ref()?
        .node_affinity
        .as_ref()?;
    let terms = &affinity
        .required_during_scheduling_ignored_during_execution
        .as_ref()?
        .node_selector_terms;
    Some(
        terms
            .first()?
            .match_fields
            .as_ref()?
            .first()?
            .values
            .as_ref()?
            .first()?
            .as_str(),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the interfaces of a pod with the name `OWNER-SUFFIX`. `suffix` is also its node.
    fn attach(
        networks: &str,
        kind: &str,
        owner: &str,
        suffix: &str,
    ) -> Result<Vec<Attachment>, AttachmentError> {
        let reference = json!({"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": "o", "controller": true});
        let labels = json!({"pod-template-hash": owner.rsplit('-').next()});
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [suffix]}]});
        let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
        let pod = json!({
            "metadata": {"namespace": "home", "name": format!("{owner}-{suffix}"), "labels": labels,
                "annotations": {NETWORKS: networks}, "ownerReferences": [reference]},
            "spec": {"containers": [], "affinity": {"nodeAffinity": required}},
        });
        let config = |name: &str| (name == "lan").then(|| json!({"type": "macvlan"}).to_string());
        attachments(&serde_json::from_value(pod).unwrap(), "cluster", &config)
    }

    #[test]
    fn derived_mac_follows_the_workload() {
        let mac = |kind, owner, suffix| attach("lan", kind, owner, suffix).unwrap()[0].mac;
        assert_eq!(
            mac("ReplicaSet", "dns-1", "a"),
            mac("ReplicaSet", "dns-2", "b")
        );
        assert_ne!(
            mac("ReplicaSet", "dns-1", "a"),
            mac("ReplicaSet", "web-1", "a")
        );
        assert_ne!(
            mac("StatefulSet", "dns", "0"),
            mac("StatefulSet", "dns", "1")
        );
        assert_ne!(mac("DaemonSet", "dns", "a"), mac("DaemonSet", "dns", "b"));

        let both = attach("lan,lan", "Job", "dns", "a").unwrap();
        assert_ne!(both[0].mac, both[1].mac);
    }

    #[test]
    fn pod_uses_only_the_definitions_of_its_namespace() {
        let attach = |networks| attach(networks, "Job", "dns", "a");
        assert_eq!(attach("home/lan").unwrap()[0].network, "home/lan");
        assert!(matches!(
            attach("other/lan"),
            Err(AttachmentError::Foreign(_))
        ));
        assert!(matches!(
            attach("home/../lan"),
            Err(AttachmentError::Foreign(_))
        ));
        assert!(matches!(attach("wan"), Err(AttachmentError::NotFound(_))));
    }
}
