//! Node authorizer: an agent may read what the pods on its node need, and write the objects of its
//! node.

use api::component::pod_references;
use api_typed::network_attachment;
use serde_json::Value;

use super::{AuthzAttributes, AuthzDecision};
use crate::cluster_state::{ClusterState, orlop_registry};
use crate::{json_scan, pod_identity, storage_keys};

mod volumes;

/// Permissions of every node, as (verbs, group, resource).
const STATIC_PERMISSIONS: &[(&[&str], &str, &str)] = &[
    (&["create"], "authentication.k8s.io", "tokenreviews"),
    (
        &["create"],
        "authorization.k8s.io",
        "localsubjectaccessreviews",
    ),
    (&["create"], "authorization.k8s.io", "subjectaccessreviews"),
    (&["get", "list", "watch"], "", "services"),
    (
        &["get", "list", "watch"],
        "discovery.k8s.io",
        "endpointslices",
    ),
    (
        &["get", "list", "watch"],
        "networking.k8s.io",
        "servicecidrs",
    ),
    (&["get", "list", "watch"], "", "endpoints"),
    (&["get", "list", "watch"], "", "namespaces"),
    (&["get", "list", "watch"], "", "nodes"),
    (&["create"], "", "nodes"),
    (&["create", "update", "patch"], "", "events"),
    (&["create", "update", "patch"], "events.k8s.io", "events"),
    (&["create"], "", "pods"),
    (&["create"], "", "pods/eviction"),
    (
        &["create"],
        "certificates.k8s.io",
        "certificatesigningrequests",
    ),
    (
        &["get", "list", "watch"],
        "certificates.k8s.io",
        "certificatesigningrequests",
    ),
    (
        &["get", "list", "watch"],
        "certificates.k8s.io",
        "clustertrustbundles",
    ),
    (&["list", "watch"], "networking.k8s.io", "networkpolicies"),
    (
        &["list", "watch"],
        pod_identity::GROUP,
        pod_identity::RESOURCE,
    ),
    (&["get", "list", "watch"], "node.k8s.io", "runtimeclasses"),
    (&["get", "list", "watch"], "storage.k8s.io", "csidrivers"),
];

/// Authorizes a request from the agent of `node`.
pub fn authorize(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    if !attributes.is_resource {
        return AuthzDecision::NoOpinion(String::new());
    }
    match (attributes.group, attributes.resource) {
        ("", "configmaps")
        | ("resource.k8s.io", "resourceclaims")
        | (network_attachment::GROUP, network_attachment::RESOURCE) => {
            authorize_referenced(state, node, attributes)
        }
        ("", "secrets") if selects_gateway_fragments(attributes) => allow(),
        ("", "secrets") => match authorize_referenced(state, node, attributes) {
            AuthzDecision::NoOpinion(_) if volumes::needs_secret(state, node, attributes) => {
                allow()
            }
            decision => decision,
        },
        ("", "persistentvolumeclaims") => volumes::authorize_claim(state, node, attributes),
        ("", "persistentvolumes") => volumes::authorize_volume(state, node, attributes),
        ("storage.k8s.io", "volumeattachments") => {
            volumes::authorize_attachment(state, node, attributes)
        }
        ("storage.k8s.io", "csinodes") => volumes::authorize_csi_node(node, attributes),
        ("resource.k8s.io", "resourceslices") => authorize_resource_slice(state, node, attributes),
        ("", "serviceaccounts") => authorize_service_account(state, node, attributes),
        ("", "pods") => authorize_pods(state, node, attributes),
        ("", "nodes") => authorize_node(node, attributes),
        ("coordination.k8s.io", "leases") => authorize_lease(node, attributes),
        ("certificates.k8s.io", "podcertificaterequests") => {
            authorize_certificate_request(state, node, attributes)
        }
        (orlop_registry::GROUP, orlop_registry::IMAGES) => authorize_pull(state, node, attributes),
        _ => authorize_static(attributes),
    }
}

fn authorize_static(attributes: &AuthzAttributes<'_>) -> AuthzDecision {
    let resource = attributes.full_resource();
    let allowed = STATIC_PERMISSIONS.iter().any(|(verbs, group, name)| {
        *group == attributes.group && *name == resource && verbs.contains(&attributes.verb)
    });
    if allowed { allow() } else { no_opinion("") }
}

fn no_opinion(why: impl Into<String>) -> AuthzDecision {
    AuthzDecision::NoOpinion(why.into())
}

fn no_relationship(node: &str) -> AuthzDecision {
    no_opinion(format!(
        "no relationship found between node '{node}' and this object"
    ))
}

fn allow() -> AuthzDecision {
    AuthzDecision::Allow(String::new())
}

/// Whether a request reads only the Secrets in which controllers publish the configuration of the
/// gateway. These contain the certificates that are served, so nodes need no access to the Secrets
/// of Ingresses and Gateways.
fn selects_gateway_fragments(attributes: &AuthzAttributes<'_>) -> bool {
    matches!(attributes.verb, "list" | "watch")
        && attributes.namespace == "kube-system"
        && attributes.name.is_empty()
        && attributes.field_selector == "type=orlop.dev/gateway"
}

/// Secrets, ConfigMaps, claims and networks: a node may read single objects that one of its pods
/// refers to.
fn authorize_referenced(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    if !matches!(attributes.verb, "get" | "list" | "watch") || !attributes.subresource.is_empty() {
        return no_opinion("can only read resources of this type");
    }
    if attributes.namespace.is_empty() || attributes.name.is_empty() {
        return no_opinion("No Object name found");
    }
    allow_if_pod_refers(state, node, attributes)
}

/// Images: a node may pull from the namespaces in which it has a pod. The pod need not name the
/// image, since a build pulls its base images.
fn authorize_pull(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    if attributes.verb != "get" || !attributes.subresource.is_empty() {
        return no_opinion("can only pull individual images");
    }
    if has_pod_in(state, node, attributes.namespace) {
        return allow();
    }
    no_opinion(format!("node '{node}' has no pod of this namespace"))
}

/// Whether a pod of the namespace is bound to the node. Mirror pods do not count, because nodes
/// create them.
pub fn has_pod_in(state: &ClusterState<'_>, node: &str, namespace: &str) -> bool {
    let match_all = memchr::memmem::Finder::new("");
    !namespace.is_empty()
        && pods_in(state, node, namespace, &match_all).any(|pod| !pod_references::is_mirror(&pod))
}

/// Service accounts: a node may read the accounts of its pods and create tokens for them. Admission
/// checks that each token is bound to a pod, and has an audience that the pod uses.
fn authorize_service_account(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    let allowed = match (attributes.subresource, attributes.verb) {
        ("token", "create") | ("", "get" | "list" | "watch") => !attributes.name.is_empty(),
        _ => false,
    };
    if !allowed {
        return no_opinion("can only create tokens for individual service accounts");
    }
    allow_if_pod_refers(state, node, attributes)
}

/// Allows the request if a pod of the node refers to the object.
///
/// Mirror pods do not count, because nodes create them.
fn allow_if_pod_refers(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    // Claims of ephemeral volumes are named after the pod and the volume, so their name is not in
    // the pod.
    let is_claim = attributes.resource == "persistentvolumeclaims";
    let required_text = memchr::memmem::Finder::new(if is_claim { "" } else { attributes.name });
    let is_referenced = pods_in(state, node, attributes.namespace, &required_text).any(|pod| {
        !pod_references::is_mirror(&pod)
            && pod_references::references(&pod).iter().any(|reference| {
                reference.resource == attributes.resource && reference.name == attributes.name
            })
    });
    if is_referenced {
        allow()
    } else {
        no_relationship(node)
    }
}

fn authorize_pods(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    let is_on_node = || {
        let key = storage_keys::core_object("pods", attributes.namespace, attributes.name);
        state.derived.node_of(&key) == Some(node)
    };
    match (attributes.subresource, attributes.verb) {
        ("", "list" | "watch") if selects_node(attributes.field_selector, node) => allow(),
        ("", "list" | "watch") => {
            no_opinion("can only list/watch pods with spec.nodeName field selector")
        }
        ("", "get") | ("", "delete") if is_on_node() => allow(),
        ("status", "update" | "patch") if is_on_node() => allow(),
        ("", "create") | ("eviction", "create") => allow(),
        // The pod is deleted already. The agent gets a 404, which reveals nothing else.
        ("", "get" | "delete") | ("status", "update" | "patch")
            if !pod_exists(state, attributes) =>
        {
            allow()
        }
        _ => no_relationship(node),
    }
}

fn pod_exists(state: &ClusterState<'_>, attributes: &AuthzAttributes<'_>) -> bool {
    state
        .snapshot
        .get(&storage_keys::core_object(
            "pods",
            attributes.namespace,
            attributes.name,
        ))
        .is_some()
}

/// PodCertificateRequests: a node may read its own. NodeRestriction checks new objects.
fn authorize_certificate_request(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    match (attributes.subresource, attributes.verb) {
        ("", "create") => allow(),
        ("", "get") if object_is_on_node(state, node, attributes) => allow(),
        ("", "get") => no_relationship(node),
        ("", "list" | "watch") if selects_node(attributes.field_selector, node) => allow(),
        ("", "list" | "watch") => {
            no_opinion("can only list/watch podcertificaterequests with nodeName field selector")
        }
        ("", verb) => no_opinion(format!("nodes may not {verb} podcertificaterequests")),
        _ => no_opinion("nodes may not access the status subresource of PodCertificateRequests"),
    }
}

/// ResourceSlices: a node may read and write its own. NodeRestriction checks new objects.
fn authorize_resource_slice(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> AuthzDecision {
    match (attributes.subresource, attributes.verb) {
        ("", "create") => allow(),
        ("", "get" | "update" | "patch" | "delete")
            if object_is_on_node(state, node, attributes) =>
        {
            allow()
        }
        ("", "list" | "watch" | "deletecollection")
            if selects_node(attributes.field_selector, node) =>
        {
            allow()
        }
        ("", "list" | "watch" | "deletecollection") => no_opinion(
            "can only list/watch/deletecollection resourceslices with nodeName field selector",
        ),
        _ => no_relationship(node),
    }
}

/// Whether the requested object exists and has this `spec.nodeName`.
fn object_is_on_node(
    state: &ClusterState<'_>,
    node: &str,
    attributes: &AuthzAttributes<'_>,
) -> bool {
    let key = storage_keys::object(
        attributes.group,
        attributes.resource,
        attributes.namespace,
        attributes.name,
    );
    let stored = state.snapshot.get(&key);
    stored.is_some_and(|entry| {
        json_scan::text(&entry.value(), &["spec", "nodeName"]).as_deref() == Some(node)
    })
}

/// Whether a field selector matches only the objects of `node`.
pub(crate) fn selects_node(selector: &str, node: &str) -> bool {
    selector.split(',').any(|term| {
        let value = term.trim().strip_prefix("spec.nodeName=");
        value.map(|value| value.strip_prefix('=').unwrap_or(value)) == Some(node)
    })
}

fn authorize_node(node: &str, attributes: &AuthzAttributes<'_>) -> AuthzDecision {
    match (attributes.subresource, attributes.verb) {
        ("", "get" | "list" | "watch" | "create") => allow(),
        ("" | "status", "update" | "patch") if attributes.name == node => allow(),
        ("" | "status", "update" | "patch") => no_opinion(format!(
            "node '{node}' cannot modify node '{}'",
            attributes.name
        )),
        _ => no_opinion(""),
    }
}

/// Leases: a node may write only its own Lease, which is its heartbeat. All nodes may read all
/// Leases: these contain the revision of the services that each proxy has applied, and a pod is
/// stopped only when no proxy routes to it.
fn authorize_lease(node: &str, attributes: &AuthzAttributes<'_>) -> AuthzDecision {
    if attributes.namespace != "kube-node-lease" {
        return no_opinion("can only access leases in the \"kube-node-lease\" system namespace");
    }
    match attributes.verb {
        "create" => allow(),
        "get" | "update" | "patch" | "delete" if attributes.name == node => allow(),
        "get" | "list" | "watch" => allow(),
        _ => no_opinion("can only access node lease with the same name as the requesting node"),
    }
}

/// Returns the pods of a node in a namespace whose JSON contains `required_text`.
fn pods_in<'a>(
    state: &ClusterState<'a>,
    node: &str,
    namespace: &str,
    required_text: &memchr::memmem::Finder<'_>,
) -> impl Iterator<Item = Value> {
    let prefix = storage_keys::namespace_prefix("", "pods", namespace);
    let snapshot = state.snapshot;
    state
        .derived
        .pods_of(node)
        .filter(move |key| key.starts_with(prefix.as_bytes()))
        .filter_map(|key| snapshot.get(key))
        .map(|entry| entry.value())
        .filter(|pod| required_text.find(pod).is_some())
        // Error ignored: stored objects are valid JSON, and a pod that is left out grants nothing.
        .filter_map(|pod| serde_json::from_slice(&pod).ok())
}
