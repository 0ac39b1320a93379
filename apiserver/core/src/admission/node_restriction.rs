//! NodeRestriction: node agents may write only their own Node and the pods that are bound to it.
//!
//! The node authorizer sees only the verb and the path of a request. This plugin adds the checks
//! that need the object, so that a compromised node cannot extend its own access. Throughout the
//! file, `requester` is the name of the node that sent the request.

use std::collections::BTreeSet;

use api::component::certificate_request::{NODE_CLIENT_SIGNER, NODE_SERVING_SIGNER};
use api::component::node_labels::node_may_set_label;
use api::component::pod_references::{self, is_mirror};
use api::json::fields::entries;
use api_typed::annotations::SSH_DESTINATION;
use api_typed::network_attachment::NETWORK_STATUS;
use api_typed::node::{CONTROL_PLANE_LABEL, PROMOTION_ANNOTATION};
use api_typed::reboot::REBOOT;
use api_typed::replication::ASSIGNMENT_PREFIX;
use store_core::Txn;

use super::plugin::certificates::parse_request;
use super::plugin::prelude::*;
use crate::authz::{self, AuthzAttributes};
use crate::{json_scan, node_names, storage_keys};

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.call.user.node().is_some(),
    mutate: check_request,
    ..Plugin::NO_OP
};

/// Signers of the certificates of nodes.
const NODE_SIGNERS: &[&str] = &[NODE_SERVING_SIGNER, NODE_CLIENT_SIGNER];

/// Checks the request as the node has sent it, before other plugins and webhooks change it.
fn check_request(admission: &mut Admission<'_>, new: &mut Value) -> PlanResult<()> {
    use AdmissionOperation::{Create, Delete, Update};
    let call = admission.call;
    let old = admission.attributes.old;
    let is_pod = call.is(kinds::POD);
    let is_node = call.is(kinds::NODE);

    match (
        admission.attributes.operation,
        admission.attributes.subresource,
    ) {
        (Create, "") if is_pod => check_pod_creation(call, new)?,
        (Create, "eviction") if is_pod => {
            let (_, pod) = call.stored()?;
            check_pod_access(call, &pod, "evict")?;
        }
        (Create, subresource) if is_pod || call.is(kinds::BINDING) => {
            let why = format!(
                "unexpected pod subresource {subresource:?}, only 'status' and 'eviction' are \
                 allowed"
            );
            return Err(admission.forbidden(new, why));
        }
        (Update, _) if is_pod => check_pod_update(call, new, old)?,
        (Delete, _) if is_pod => check_pod_access(call, old, "delete")?,
        (Create, _) if is_node => register_node(call, new, &mut admission.txn)?,
        (Update, _) if is_node => check_node_update(call, new, old)?,
        (Update, "status") if call.is(kinds::PERSISTENT_VOLUME_CLAIM) => {
            check_claim_status(call, new, old)?
        }
        (Create, _) if call.is(kinds::CSI_NODE) && Some(meta(new, "name")) != call.user.node() => {
            let why = "can only access CSINode with the same name as the requesting node";
            return Err(admission.forbidden(new, why));
        }
        (Create, _)
            if call.is(kinds::RESOURCE_SLICE)
                && new["spec"]["nodeName"].as_str() != call.user.node() =>
        {
            let why = "can only create ResourceSlice with the same NodeName as the requesting node";
            return Err(admission.forbidden(new, why));
        }
        (Create, _) if call.is(kinds::LEASE) => check_lease(call, new)?,
        (Create, _) if call.is(kinds::CERTIFICATE_SIGNING_REQUEST) => check_csr(call, new)?,
        (Create, "") if call.is(kinds::POD_CERTIFICATE_REQUEST) => {
            check_pod_certificate_request(call, &new["spec"])
                .map_err(|why| admission.forbidden(new, why))?;
        }
        _ => {}
    }

    if matches!(admission.attributes.operation, Update) && !call.subresource().is_empty() {
        check_subresource_metadata(call, new, old)?;
    }
    Ok(())
}

/// A node may not change labels or annotations through a subresource of any kind: authorization,
/// controllers and commands rely on them. Subresources ignore owner references and finalizers. The
/// exception is the status of a pod's networks, on which nothing relies.
fn check_subresource_metadata(
    call: &RequestContext<'_>,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    let Some(requester) = call.user.node() else {
        return Ok(());
    };
    for field in ["labels", "annotations"] {
        let new_values = &new["metadata"][field];
        let old_values = &old["metadata"][field];
        let is_exempt =
            |key: &str| field == "annotations" && key == NETWORK_STATUS && call.is(kinds::POD);
        if entries(new_values)
            .chain(entries(old_values))
            .any(|(key, _)| new_values[key] != old_values[key] && !is_exempt(key))
        {
            let kind = call.resource.kind.to_lowercase();
            let why = format!(
                "node {requester:?} cannot update {field} through {kind} {}",
                call.subresource()
            );
            return Err(call.forbidden(meta(old, "name"), why));
        }
    }
    Ok(())
}

/// Checks a new Node, and adds the control plane label if its host is a server. Only a server can
/// join with a server's UID.
fn register_node(call: &RequestContext<'_>, node: &mut Value, txn: &mut Txn) -> PlanResult<()> {
    let is_server = node_names::server_name(&call.user.uid).is_some();
    // The label is there already if the plugin runs again.
    if is_server && let Some(Value::Object(labels)) = node.pointer_mut("/metadata/labels") {
        labels.remove(CONTROL_PLANE_LABEL);
    }

    check_node_creation(call, node, txn)?;
    if is_server && let Some(Value::Object(labels)) = node.pointer_mut("/metadata/labels") {
        labels.insert(CONTROL_PLANE_LABEL.to_owned(), "".into());
    }
    Ok(())
}

/// A node may not choose the host to which `orlop node remove` logs in, start its own promotion or
/// reboot, or give itself a role for a replicated volume.
fn check_annotations(
    call: &RequestContext<'_>,
    requester: &str,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    let annotations = [new, old].map(|node| node["metadata"]["annotations"].as_object());
    let keys = annotations
        .into_iter()
        .flatten()
        .flat_map(|map| map.keys())
        .map(String::as_str);
    let assignments = keys.filter(|key| key.starts_with(ASSIGNMENT_PREFIX));
    for key in assignments.chain([SSH_DESTINATION, PROMOTION_ANNOTATION, REBOOT]) {
        if new["metadata"]["annotations"][key] != old["metadata"]["annotations"][key] {
            let why = format!("node {requester:?} is not allowed to modify the annotation {key}");
            return Err(call.forbidden(requester, why));
        }
    }
    Ok(())
}

/// A node may request node certificates only for its own name.
fn check_csr(call: &RequestContext<'_>, request: &Value) -> Result<(), ApiError> {
    if !NODE_SIGNERS
        .iter()
        .any(|signer| request["spec"]["signerName"] == *signer)
    {
        return Ok(());
    }

    let reject = |why: String| call.forbidden(display_name(request), why);
    let subject =
        parse_request(request).map_err(|why| reject(format!("unable to parse csr: {why}")))?;
    if subject.common_name != call.user.name {
        let why = format!("can only create a node CSR with CN={}", call.user.name);
        return Err(reject(why));
    }
    Ok(())
}

/// Why a node may not create a PodCertificateRequest.
#[derive(Debug, thiserror::Error)]
enum PodCertificateError {
    #[error(
        "PodCertificateRequest.Spec.NodeName={node:?}, which is not the requesting node \
         {requester:?}"
    )]
    OtherNode { node: String, requester: String },
    #[error("{kind} {name:?} with UID {uid:?} named in the PodCertificateRequest not found")]
    NotFound {
        kind: &'static str,
        name: String,
        uid: String,
    },
    #[error("pod {pod:?} is not running on node {node:?} named in the PodCertificateRequest")]
    PodOnOtherNode { pod: String, node: String },
    #[error("pod {0:?} is a mirror pod")]
    MirrorPod(String),
    #[error("serviceAccountName ({account:?}) differs from that of pod {pod:?}")]
    OtherAccount { account: String, pod: String },
    #[error("pod {pod:?} does not mount a podCertificate projected volume for signer {signer:?}")]
    UnusedSigner { pod: String, signer: String },
}

/// Returns the object that a PodCertificateRequest names in the fields for `kind`, such as
/// `podName` and `podUID` for `pod`.
fn referenced_object(
    call: &RequestContext<'_>,
    spec: &Value,
    plural: &str,
    namespace: &str,
    kind: &'static str,
) -> Result<Value, PodCertificateError> {
    let name = spec[format!("{kind}Name")].as_str().unwrap_or_default();
    let uid = spec[format!("{kind}UID")].as_str().unwrap_or_default();
    let object = stored_or_null(call, "", plural, namespace, name);
    if object["metadata"]["uid"] != uid {
        return Err(PodCertificateError::NotFound {
            kind,
            name: name.to_owned(),
            uid: uid.to_owned(),
        });
    }
    Ok(object)
}

/// A node may request certificates only for its own pods, with their true identity, and from the
/// signers that the pods name.
fn check_pod_certificate_request(
    call: &RequestContext<'_>,
    spec: &Value,
) -> Result<(), PodCertificateError> {
    let field = |name: &str| spec[name].as_str().unwrap_or_default();
    let requester = call.user.node().unwrap_or_default();
    let node = field("nodeName");
    if node != requester {
        return Err(PodCertificateError::OtherNode {
            node: node.to_owned(),
            requester: requester.to_owned(),
        });
    }
    referenced_object(call, spec, "nodes", "", "node")?;

    let pod = referenced_object(call, spec, "pods", call.namespace(), "pod")?;
    let pod_name = format!("{}/{}", call.namespace(), field("podName"));
    if pod["spec"]["nodeName"] != requester {
        return Err(PodCertificateError::PodOnOtherNode {
            pod: pod_name,
            node: requester.to_owned(),
        });
    }
    if is_mirror(&pod) {
        return Err(PodCertificateError::MirrorPod(pod_name));
    }

    let account = field("serviceAccountName");
    if pod["spec"]["serviceAccountName"] != account {
        return Err(PodCertificateError::OtherAccount {
            account: account.to_owned(),
            pod: pod_name,
        });
    }
    referenced_object(
        call,
        spec,
        "serviceaccounts",
        call.namespace(),
        "serviceAccount",
    )?;

    // The pod must use the signer, unless the node has an explicit permission for it.
    let signer = field("signerName");
    let verb = "request-serviceaccounts-podcertificate-signer";
    let group = kinds::POD_CERTIFICATE_REQUEST.names.group;
    let resource = signer.replace('/', ":");
    let attributes = AuthzAttributes::new(verb, group, &resource).at(call.namespace(), account);
    let mut sources = items(&pod["spec"]["volumes"])
        .iter()
        .flat_map(|volume| items(&volume["projected"]["sources"]));
    if sources.any(|source| source["podCertificate"]["signerName"] == signer)
        || authz::check(&call.state, call.user, &attributes).is_ok()
    {
        return Ok(());
    }
    Err(PodCertificateError::UnusedSigner {
        pod: pod_name,
        signer: signer.to_owned(),
    })
}

/// A node may create only its own Node object, without restricted labels and without a subnet.
/// After the object was deleted, its host has to join again first.
fn check_node_creation(
    call: &RequestContext<'_>,
    new: &Value,
    txn: &mut Txn,
) -> Result<(), ApiError> {
    let Some(requester) = call.user.node() else {
        return Ok(());
    };
    let name = meta(new, "name");
    if name != requester {
        return Err(call.forbidden(
            name,
            format!("node {requester:?} is not allowed to modify node {name:?}"),
        ));
    }

    check_subnet(call, requester, new, &Value::Null)?;
    check_finalizers(call, requester, new, &Value::Null)?;
    check_labels(call, requester, new, &Value::Null)?;
    check_annotations(call, requester, new, &Value::Null)?;
    txn.compares.extend(node_names::check_registration(
        call.state.snapshot,
        call.user,
        requester,
    )?);
    Ok(())
}

/// Only the node IPAM controller assigns subnets: all other nodes send the traffic for a node's
/// subnet to that node.
fn check_subnet(
    call: &RequestContext<'_>,
    requester: &str,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    let is_empty = |value: &Value| match value.as_str() {
        Some(cidr) => cidr.is_empty(),
        None => items(value).is_empty(),
    };
    for field in ["podCIDR", "podCIDRs"] {
        let new_value = &new["spec"][field];
        let old_value = &old["spec"][field];
        if new_value != old_value && !(is_empty(new_value) && is_empty(old_value)) {
            let why = format!("node {requester:?} is not allowed to modify spec.{field}");
            return Err(call.forbidden(meta(new, "name"), why));
        }
    }
    Ok(())
}

/// A node may not change its taints, its subnet, its owner references, its finalizers or restricted
/// labels.
fn check_node_update(call: &RequestContext<'_>, new: &Value, old: &Value) -> Result<(), ApiError> {
    let Some(requester) = call.user.node() else {
        return Ok(());
    };
    let name = meta(old, "name");
    if name != requester {
        return Err(call.forbidden(
            name,
            format!("node {requester:?} is not allowed to modify node {name:?}"),
        ));
    }

    // A write of the status ignores the spec.
    let writes_spec = call.subresource().is_empty();
    if writes_spec && new["spec"]["taints"] != old["spec"]["taints"] {
        return Err(call.forbidden(
            name,
            format!("node {requester:?} is not allowed to modify taints"),
        ));
    }
    if new["metadata"]["ownerReferences"] != old["metadata"]["ownerReferences"] {
        return Err(call.forbidden(
            name,
            format!("node {requester:?} is not allowed to modify ownerReferences"),
        ));
    }

    if writes_spec {
        check_subnet(call, requester, new, old)?;
    }
    check_finalizers(call, requester, new, old)?;
    check_annotations(call, requester, new, old)?;
    check_labels(call, requester, new, old)
}

/// With a finalizer, a node could keep its Node from being deleted.
fn check_finalizers(
    call: &RequestContext<'_>,
    requester: &str,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    if items(&new["metadata"]["finalizers"]) == items(&old["metadata"]["finalizers"]) {
        return Ok(());
    }
    Err(call.forbidden(
        requester,
        format!("node {requester:?} is not allowed to modify finalizers"),
    ))
}

fn check_labels(
    call: &RequestContext<'_>,
    requester: &str,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    let labels = |node: &Value| {
        node["metadata"]["labels"]
            .as_object()
            .cloned()
            .unwrap_or_default()
    };
    let new_labels = labels(new);
    let old_labels = labels(old);

    let changed = new_labels
        .keys()
        .chain(old_labels.keys())
        .filter(|key| new_labels.get(*key) != old_labels.get(*key));
    let rejected: BTreeSet<&str> = changed
        .map(String::as_str)
        .filter(|key| !node_may_set_label(key))
        .collect();
    if rejected.is_empty() {
        return Ok(());
    }

    let rejected: Vec<&str> = rejected.into_iter().collect();
    let why = format!(
        "is not allowed to modify labels: {} (node {requester:?})",
        rejected.join(", ")
    );
    Err(call.forbidden(meta(new, "name"), why))
}

/// A node may create only mirror pods. They may not refer to other API objects, because a node may
/// read what its pods refer to.
fn check_pod_creation(call: &RequestContext<'_>, pod: &Value) -> Result<(), ApiError> {
    let Some(requester) = call.user.node() else {
        return Ok(());
    };
    let name = meta(pod, "name");
    if !is_mirror(pod) {
        let why = format!(
            "pod does not have \"kubernetes.io/config.mirror\" annotation, node {requester:?} can \
             only create mirror pods"
        );
        return Err(call.forbidden(name, why));
    }
    if pod["spec"]["nodeName"].as_str() != Some(requester) {
        return Err(call.forbidden(
            name,
            format!("node {requester:?} can only create pods with spec.nodeName set to itself"),
        ));
    }
    if let Some(reference) = pod_references::references(pod).first() {
        let why = format!(
            "node {requester:?} can not create pods that reference {}",
            reference.resource
        );
        return Err(call.forbidden(name, why));
    }
    check_owner(call, requester, pod)
}

/// The only owner of a mirror pod is its node.
fn check_owner(call: &RequestContext<'_>, requester: &str, pod: &Value) -> Result<(), ApiError> {
    let node = call
        .state
        .snapshot
        .get(&storage_keys::node_object(requester))
        .map(|entry| entry.value());
    let uid = node
        .as_ref()
        .and_then(|json| json_scan::text(json, &["metadata", "uid"]));

    let is_requester = |owner: &Value| {
        owner["apiVersion"] == "v1"
            && owner["kind"] == kinds::NODE.names.kind
            && owner["name"] == requester
            && owner["controller"] == true
            && owner["blockOwnerDeletion"] != true
            && owner["uid"].as_str() == uid.as_deref()
    };
    if matches!(items(&pod["metadata"]["ownerReferences"]), [owner] if is_requester(owner)) {
        return Ok(());
    }

    let why = format!(
        "node {requester:?} can only create pods with a single controller owner reference set to \
         itself"
    );
    Err(call.forbidden(meta(pod, "name"), why))
}

/// A node may update only pods that are bound to it.
fn check_pod_update(call: &RequestContext<'_>, new: &Value, old: &Value) -> Result<(), ApiError> {
    let Some(requester) = call.user.node() else {
        return Ok(());
    };

    // Status updates do not parse the spec, so read the node name from the stored object.
    let stored = call.entry()?.value();
    let node = json_scan::text(&stored, &["spec", "nodeName"]);
    check_pod_access_by_node(
        call,
        node.as_deref(),
        meta(old, "name"),
        "update status for",
    )?;

    // A node may read the claims that the status names, so it must not be able to name others.
    if call.subresource() == "status"
        && (items(&new["status"]["resourceClaimStatuses"])
            != items(&old["status"]["resourceClaimStatuses"])
            || new["status"]["extendedResourceClaimStatus"]
                != old["status"]["extendedResourceClaimStatus"])
    {
        let why = format!("node {requester:?} cannot update resource claim statuses");
        return Err(call.forbidden(meta(old, "name"), why));
    }
    Ok(())
}

/// A node may access only pods that are bound to it.
fn check_pod_access(call: &RequestContext<'_>, pod: &Value, verb: &str) -> Result<(), ApiError> {
    check_pod_access_by_node(
        call,
        pod["spec"]["nodeName"].as_str(),
        meta(pod, "name"),
        verb,
    )
}

/// Like [`check_pod_access`], for a pod called `name` that is bound to `node`.
fn check_pod_access_by_node(
    call: &RequestContext<'_>,
    node: Option<&str>,
    name: &str,
    verb: &str,
) -> Result<(), ApiError> {
    let Some(requester) = call.user.node() else {
        return Ok(());
    };
    if node == Some(requester) {
        return Ok(());
    }
    Err(call.forbidden(
        name,
        format!("node {requester:?} can only {verb} pods with spec.nodeName set to itself"),
    ))
}

/// A node may change only the fields of a claim that report the expansion of its volume.
fn check_claim_status(call: &RequestContext<'_>, new: &Value, old: &Value) -> Result<(), ApiError> {
    const WRITABLE: [(&str, &[&str]); 2] = [
        ("metadata", &["managedFields", "resourceVersion"]),
        (
            "status",
            &[
                "allocatedResourceStatuses",
                "allocatedResources",
                "capacity",
                "conditions",
            ],
        ),
    ];
    let Some(requester) = call.user.node() else {
        return Ok(());
    };

    for (part, writable) in WRITABLE {
        let mut fields = [new, old]
            .into_iter()
            .filter_map(|claim| claim[part].as_object())
            .flat_map(|map| map.keys());
        if let Some(field) = fields
            .find(|key| !writable.contains(&key.as_str()) && new[part][*key] != old[part][*key])
        {
            let why = format!(
                "node {requester:?} is not allowed to update fields other than status.quantity \
                 and status.conditions: {part}.{field}"
            );
            return Err(call.forbidden(meta(old, "name"), why));
        }
    }
    Ok(())
}

/// A node may create only its own Lease.
fn check_lease(call: &RequestContext<'_>, lease: &Value) -> Result<(), ApiError> {
    let Some(requester) = call.user.node() else {
        return Ok(());
    };
    let name = meta(lease, "name");
    if name == requester && call.namespace() == "kube-node-lease" {
        return Ok(());
    }
    Err(call.forbidden(
        name,
        "can only access node lease with the same name as the requesting node",
    ))
}

/// A node may request tokens only for pods that are bound to it, and only for audiences that these
/// pods use.
///
/// `audiences` is empty if the token is for the API server.
pub(crate) fn check_token_request(
    call: &RequestContext<'_>,
    reference: &Value,
    audiences: &[Value],
    private_claims: &Value,
) -> Result<(), ApiError> {
    let Some(requester) = call.user.node() else {
        return Ok(());
    };
    let reject = |why: String| Err(call.forbidden(call.name(), why));
    let uid = reference["uid"].as_str().unwrap_or_default();
    if !private_claims["pod"].is_object() {
        return reject("node requested token not bound to a pod".into());
    }
    if uid.is_empty() {
        return reject("node requested token with a pod binding without a uid".into());
    }

    let name = reference["name"].as_str().unwrap_or_default();
    let pod = stored_or_null(call, "", "pods", call.namespace(), name);
    if pod["spec"]["nodeName"].as_str() != Some(requester) {
        return reject("node requested token bound to a pod scheduled on a different node".into());
    }

    let audience = match audiences {
        [] => "",
        [audience] => audience.as_str().unwrap_or_default(),
        _ => return reject("node may only request 0 or 1 audiences".into()),
    };
    let attributes = AuthzAttributes::new("request-serviceaccounts-token-audience", "", audience)
        .at(call.namespace(), call.name());
    if uses_audience(call, &pod, audience)
        || authz::check(&call.state, call.user, &attributes).is_ok()
    {
        return Ok(());
    }
    reject(format!(
        "audience {audience:?} not found in pod spec volume, {} is not authorized to request \
         tokens for this audience",
        call.user.name
    ))
}

/// Whether a volume of the pod contains tokens for this audience, or has a CSI driver that gets
/// them.
fn uses_audience(call: &RequestContext<'_>, pod: &Value, audience: &str) -> bool {
    let has_audience = |source: &Value| source["audience"].as_str().unwrap_or_default() == audience;
    let in_projection = items(&pod["spec"]["volumes"])
        .iter()
        .flat_map(|volume| items(&volume["projected"]["sources"]))
        .any(|source| {
            source["serviceAccountToken"].is_object()
                && has_audience(&source["serviceAccountToken"])
        });
    in_projection
        || pod_references::references(pod).iter().any(|reference| {
            let driver = match reference.resource {
                "csidrivers" => reference.name.clone().into_owned(),
                "persistentvolumeclaims" => claim_driver(call, &reference.name),
                _ => return false,
            };
            let driver = stored_or_null(call, "storage.k8s.io", "csidrivers", "", &driver);
            items(&driver["spec"]["tokenRequests"])
                .iter()
                .any(has_audience)
        })
}

/// Returns the CSI driver of a claim's volume. Empty if there is none.
fn claim_driver(call: &RequestContext<'_>, name: &str) -> String {
    let claim = stored_or_null(call, "", "persistentvolumeclaims", call.namespace(), name);
    let volume = claim["spec"]["volumeName"].as_str().unwrap_or_default();
    let volume = stored_or_null(call, "", "persistentvolumes", "", volume);
    volume["spec"]["csi"]["driver"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Returns a stored object, or null if it does not exist.
fn stored_or_null(
    call: &RequestContext<'_>,
    group: &str,
    plural: &str,
    namespace: &str,
    name: &str,
) -> Value {
    object::find(call.state.snapshot, group, plural, namespace, name).unwrap_or_default()
}
