//! What a node may access to mount persistent volumes: the claims of its pods, the volumes of those
//! claims, the node Secrets of those volumes, and its own VolumeAttachments and CSINode.

use api::component::pod_references;
use serde_json::Value;

use super::{allow, allow_if_pod_refers, authorize_referenced, no_opinion, no_relationship};
use crate::authz::{AuthzAttributes, AuthzDecision};
use crate::cluster_state::ClusterState;
use crate::object::{self, meta};
use crate::{json_scan, storage_keys};

const CLAIMS: &str = "persistentvolumeclaims";
const VOLUMES: &str = "persistentvolumes";

/// Secrets of a CSI volume that the node passes to the driver. The others are for the driver's
/// controller.
const NODE_SECRETS: [&str; 3] = [
    "nodeStageSecretRef",
    "nodePublishSecretRef",
    "nodeExpandSecretRef",
];

/// Claims: a node may read the claims of its pods, and write their status. NodeRestriction checks
/// the fields.
pub(super) fn authorize_claim(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    match (attributes.subresource, attributes.verb) {
        ("status", "update" | "patch") if !attributes.namespace.is_empty() => {
            allow_if_pod_refers(state, node, attributes)
        }
        _ => authorize_referenced(state, node, attributes),
    }
}

/// Volumes: a node may read a volume that is reserved for a claim of one of its pods.
pub(super) fn authorize_volume(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    if !reads_one_object(attributes) {
        return no_opinion("can only read individual resources of this type");
    }

    let volume = stored_or_null(state, VOLUMES, "", attributes.name);
    let text = |field: &str| {
        volume["spec"]["claimRef"][field]
            .as_str()
            .unwrap_or_default()
    };
    let claim = AuthzAttributes {
        resource: CLAIMS,
        namespace: text("namespace"),
        name: text("name"),
        ..*attributes
    };
    let stored_claim = stored_or_null(state, CLAIMS, claim.namespace, claim.name);
    if !is_reserved_for(&volume, &stored_claim) {
        return no_relationship(node);
    }
    allow_if_pod_refers(state, node, &claim)
}

/// Returns whether the request reads a Secret that the node needs for a volume of its pods.
pub(super) fn needs_secret(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> bool {
    if !reads_one_object(attributes) || attributes.namespace.is_empty() {
        return false;
    }

    // Only parse pods with claims. Both `persistentVolumeClaim` and `volumeClaimTemplate` contain
    // this text.
    let required_text = memchr::memmem::Finder::new("olumeClaim");
    let pods = state
        .derived
        .pods_of(node)
        .filter_map(|key| state.snapshot.get(key));
    let pods = pods
        .map(|entry| entry.value())
        .filter(|pod| required_text.find(pod).is_some());
    pods.filter_map(|pod| object::parse(&pod))
        .filter(|pod| !pod_references::is_mirror(pod))
        .any(|pod| {
            let references = pod_references::references(&pod);
            references.iter().any(|reference| {
                reference.resource == CLAIMS
                    && claim_needs_secret(
                        state,
                        meta(&pod, "namespace"),
                        &reference.name,
                        attributes,
                    )
            })
        })
}

/// Returns whether the volume of a claim names the `requested` Secret for use by the node.
fn claim_needs_secret(
    state: &ClusterState<'_>,
    namespace: &str,
    claim_name: &str,
    requested: &AuthzAttributes<'_>,
) -> bool {
    let claim = stored_or_null(state, CLAIMS, namespace, claim_name);
    let volume_name = claim["spec"]["volumeName"].as_str().unwrap_or_default();
    let volume = stored_or_null(state, VOLUMES, "", volume_name);
    if !is_reserved_for(&volume, &claim) {
        return false;
    }

    NODE_SECRETS.iter().any(|field| {
        let secret = &volume["spec"]["csi"][*field];
        secret["name"] == requested.name && secret["namespace"] == requested.namespace
    })
}

/// VolumeAttachments: a node may read its own.
pub(super) fn authorize_attachment(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    if !reads_one_object(attributes) {
        return no_opinion("can only read individual resources of this type");
    }

    let key = storage_keys::object(attributes.group, attributes.resource, "", attributes.name);
    match state.snapshot.get(&key) {
        Some(entry)
            if json_scan::text(&entry.value(), &["spec", "nodeName"]).as_deref() == Some(node) =>
        {
            allow()
        }
        // The agent gets a 404, and knows that it has to wait. A watch could later deliver the
        // object of another node.
        None if attributes.verb == "get" => allow(),
        _ => no_relationship(node),
    }
}

/// CSINodes: a node may read and write its own. NodeRestriction checks the name of a new one.
pub(super) fn authorize_csi_node(node: &str, attributes: &AuthzAttributes<'_>) -> AuthzDecision {
    match (attributes.subresource, attributes.verb) {
        ("", "create") => allow(),
        ("", "get" | "update" | "patch" | "delete") if attributes.name == node => allow(),
        ("", "get" | "update" | "patch" | "delete") => {
            no_opinion("can only access CSINode with the same name as the requesting node")
        }
        ("", _) => no_opinion("can only get, create, update, patch, or delete a CSINode"),
        _ => no_opinion("cannot authorize CSINode subresources"),
    }
}

fn reads_one_object(attributes: &AuthzAttributes<'_>) -> bool {
    matches!(attributes.verb, "get" | "list" | "watch")
        && attributes.subresource.is_empty()
        && !attributes.name.is_empty()
}

/// Returns whether a volume is reserved for a claim. This compares UIDs, because anyone who may
/// create claims can name any volume, or reuse the name of a deleted claim.
fn is_reserved_for(volume: &Value, claim: &Value) -> bool {
    claim.is_object() && volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"]
}

/// Returns a stored object of the core group, or null if it does not exist.
fn stored_or_null(state: &ClusterState<'_>, plural: &str, namespace: &str, name: &str) -> Value {
    object::find(state.snapshot, "", plural, namespace, name).unwrap_or_default()
}
