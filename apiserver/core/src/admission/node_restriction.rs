//! NodeRestriction: node agents may write only their own Node and the pods that are bound to it.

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
    mutate,
    ..Plugin::NO_OP
};

/// Signers of the certificates of nodes.
const NODE_SIGNERS: &[&str] = &[NODE_SERVING_SIGNER, NODE_CLIENT_SIGNER];

/// Checks the request as the node has sent it, before other plugins and webhooks change it.
fn mutate(admission: &mut Admission<'_>, new: &mut Value) -> PlanResult<()> {
    use AdmissionOperation::{Create, Delete, Update};
    let call = admission.call;
    let old = admission.attributes.old;
    let is_pod = call.is(kinds::POD);
    let is_node = call.is(kinds::NODE);
    match (
        admission.attributes.operation,
        admission.attributes.subresource,
    ) {
        (Create, "") if is_pod => create_pod(call, new)?,
        (Create, "eviction") if is_pod => check_pod_access(call, &call.stored()?.1, "evict")?,
        (Create, subresource) if is_pod || call.is(kinds::BINDING) => {
            let why = format!(
                "unexpected pod subresource {subresource:?}, only 'status' and 'eviction' are allowed"
            );
            return Err(admission.forbidden(new, why));
        }
        (Update, _) if is_pod => update_pod(call, new, old)?,
        (Delete, _) if is_pod => check_pod_access(call, old, "delete")?,
        (Create, _) if is_node => register_node(call, new, &mut admission.txn)?,
        (Update, _) if is_node => update_node(call, new, old)?,
        (Update, "status") if call.is(kinds::PERSISTENT_VOLUME_CLAIM) => {
            update_claim_status(call, new, old)?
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
        (Create, _) if call.is(kinds::LEASE) => create_lease(call, new)?,
        (Create, _) if call.is(kinds::CERTIFICATE_SIGNING_REQUEST) => create_csr(call, new)?,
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

/// A node may not change labels or annotations through a subresource of any kind: authorization, controllers and
/// commands rely on them. Subresources ignore owner references and finalizers. The exception is the status of a pod's
/// networks, on which nothing relies.
fn check_subresource_metadata(
    call: &RequestContext<'_>,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    let Some(own) = call.user.node() else {
        return Ok(());
    };
    for field in ["labels", "annotations"] {
        let after = &new["metadata"][field];
        let before = &old["metadata"][field];
        let is_own =
            |key: &str| field == "annotations" && key == NETWORK_STATUS && call.is(kinds::POD);
        if entries(after)
            .chain(entries(before))
            .any(|(key, _)| after[key] != before[key] && !is_own(key))
        {
            let kind = call.resource.kind.to_lowercase();
            let why = format!(
                "node {own:?} cannot update {field} through {kind} {}",
                call.subresource()
            );
            return Err(call.forbidden(meta(old, "name"), why));
        }
    }
    Ok(())
}

/// Checks a new Node. That of a server gets its role: only a server can join with such a UID.
fn register_node(call: &RequestContext<'_>, node: &mut Value, txn: &mut Txn) -> PlanResult<()> {
    let is_server = node_names::server_name(&call.user.uid).is_some();
    // The label is there already if the plugin runs again.
    if is_server && let Some(Value::Object(labels)) = node.pointer_mut("/metadata/labels") {
        labels.remove(CONTROL_PLANE_LABEL);
    }

    create_node(call, node, txn)?;
    if is_server && let Some(Value::Object(labels)) = node.pointer_mut("/metadata/labels") {
        labels.insert(CONTROL_PLANE_LABEL.to_owned(), "".into());
    }
    Ok(())
}

/// A node may not choose the host to which `orlop node remove` logs in, start its own promotion or reboot, or give itself a
/// role for a replicated volume.
fn check_annotations(
    call: &RequestContext<'_>,
    own: &str,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    let annotations = [new, old].map(|node| node["metadata"]["annotations"].as_object());
    let keys = annotations
        .into_iter()
        .flatten()
        .flat_map(|it| it.keys())
        .map(String::as_str);
    let assignments = keys.filter(|key| key.starts_with(ASSIGNMENT_PREFIX));
    for key in assignments.chain([SSH_DESTINATION, PROMOTION_ANNOTATION, REBOOT]) {
        if new["metadata"]["annotations"][key] != old["metadata"]["annotations"][key] {
            let why = format!("node {own:?} is not allowed to modify the annotation {key}");
            return Err(call.forbidden(own, why));
        }
    }
    Ok(())
}

/// A node may request node certificates only for its own name.
fn create_csr(call: &RequestContext<'_>, request: &Value) -> Result<(), ApiError> {
    if !NODE_SIGNERS
        .iter()
        .any(|signer| request["spec"]["signerName"] == *signer)
    {
        return Ok(());
    }
    let reject = |why: String| call.forbidden(display_name(request), why);
    let subject =
        parse_request(request).map_err(|why| reject(format!("unable to parse csr: {why}")))?;
    match subject.common_name == call.user.name {
        true => Ok(()),
        false => Err(reject(format!(
            "can only create a node CSR with CN={}",
            call.user.name
        ))),
    }
}

/// A node may request certificates only for its own pods, with their true identity, and from the signers that they name.
fn check_pod_certificate_request(call: &RequestContext<'_>, spec: &Value) -> Result<(), String> {
    let field = |name: &str| spec[name].as_str().unwrap_or_default();
    let own = call.user.node().unwrap_or_default();
    let node = field("nodeName");
    if node != own {
        return Err(format!(
            "PodCertificateRequest.Spec.NodeName={node:?}, which is not the requesting node {own:?}"
        ));
    }
    let named = |plural: &str, namespace: &str, prefix: &str| {
        let name = field(&format!("{prefix}Name"));
        let uid = field(&format!("{prefix}UID"));
        let object = parsed(call, "", plural, namespace, name);
        let found = (object["metadata"]["uid"] == uid).then_some(object);
        found.ok_or_else(|| {
            format!(
                "{prefix} {name:?} with UID {uid:?} named in the PodCertificateRequest not found"
            )
        })
    };
    named("nodes", "", "node")?;
    let pod = named("pods", call.namespace(), "pod")?;
    let pod_name = format!("{}/{}", call.namespace(), field("podName"));
    let account = field("serviceAccountName");
    if pod["spec"]["nodeName"] != own {
        return Err(format!(
            "pod {pod_name:?} is not running on node {own:?} named in the PodCertificateRequest"
        ));
    }
    if is_mirror(&pod) {
        return Err(format!("pod {pod_name:?} is a mirror pod"));
    }
    if pod["spec"]["serviceAccountName"] != account {
        return Err(format!(
            "serviceAccountName ({account:?}) differs from that of pod {pod_name:?}"
        ));
    }
    named("serviceaccounts", call.namespace(), "serviceAccount")?;
    let signer = field("signerName");
    let verb = "request-serviceaccounts-podcertificate-signer";
    let group = kinds::POD_CERTIFICATE_REQUEST.names.group;
    let resource = signer.replace('/', ":");
    let attributes = AuthzAttributes::new(verb, group, &resource).at(call.namespace(), account);
    let mut sources = items(&pod["spec"]["volumes"])
        .iter()
        .flat_map(|it| items(&it["projected"]["sources"]));
    if sources.any(|source| source["podCertificate"]["signerName"] == signer)
        || authz::check(&call.state, call.user, &attributes).is_ok()
    {
        return Ok(());
    }
    Err(format!(
        "pod {pod_name:?} does not mount a podCertificate projected volume for signer {signer:?}"
    ))
}

/// A node may create only its own Node object, without restricted labels and without a subnet. After the object was
/// deleted, its host has to join again first.
fn create_node(call: &RequestContext<'_>, new: &Value, txn: &mut Txn) -> Result<(), ApiError> {
    let Some(own) = call.user.node() else {
        return Ok(());
    };
    let name = meta(new, "name");
    if name != own {
        return Err(call.forbidden(
            name,
            format!("node {own:?} is not allowed to modify node {name:?}"),
        ));
    }
    check_subnet(call, own, new, &Value::Null)?;
    check_finalizers(call, own, new, &Value::Null)?;
    check_labels(call, own, new, &Value::Null)?;
    check_annotations(call, own, new, &Value::Null)?;
    txn.compares.extend(node_names::check_registration(
        call.state.snapshot,
        call.user,
        own,
    )?);
    Ok(())
}

/// Only the node IPAM controller assigns subnets: all other nodes send the traffic for a node's subnet to that node.
fn check_subnet(
    call: &RequestContext<'_>,
    own: &str,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    let is_empty = |value: &Value| {
        value
            .as_str()
            .map_or(items(value).is_empty(), str::is_empty)
    };
    for field in ["podCIDR", "podCIDRs"] {
        let now = &new["spec"][field];
        let before = &old["spec"][field];
        if now != before && !(is_empty(now) && is_empty(before)) {
            let why = format!("node {own:?} is not allowed to modify spec.{field}");
            return Err(call.forbidden(meta(new, "name"), why));
        }
    }
    Ok(())
}

/// A node may not change its taints, its subnet, its owner references, its finalizers or restricted labels.
fn update_node(call: &RequestContext<'_>, new: &Value, old: &Value) -> Result<(), ApiError> {
    let Some(own) = call.user.node() else {
        return Ok(());
    };
    let name = meta(old, "name");
    if name != own {
        return Err(call.forbidden(
            name,
            format!("node {own:?} is not allowed to modify node {name:?}"),
        ));
    }
    // A write of the status ignores the spec.
    let writes_spec = call.subresource().is_empty();
    if writes_spec && new["spec"]["taints"] != old["spec"]["taints"] {
        return Err(call.forbidden(
            name,
            format!("node {own:?} is not allowed to modify taints"),
        ));
    }
    if new["metadata"]["ownerReferences"] != old["metadata"]["ownerReferences"] {
        return Err(call.forbidden(
            name,
            format!("node {own:?} is not allowed to modify ownerReferences"),
        ));
    }
    if writes_spec {
        check_subnet(call, own, new, old)?;
    }
    check_finalizers(call, own, new, old)?;
    check_annotations(call, own, new, old)?;
    check_labels(call, own, new, old)
}

/// With a finalizer, a node could keep its Node from being deleted.
fn check_finalizers(
    call: &RequestContext<'_>,
    own: &str,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    if items(&new["metadata"]["finalizers"]) == items(&old["metadata"]["finalizers"]) {
        return Ok(());
    }
    Err(call.forbidden(
        own,
        format!("node {own:?} is not allowed to modify finalizers"),
    ))
}

fn check_labels(
    call: &RequestContext<'_>,
    own: &str,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
    let labels = |node: &Value| {
        node["metadata"]["labels"]
            .as_object()
            .cloned()
            .unwrap_or_default()
    };
    let after = labels(new);
    let before = labels(old);
    let changed = after
        .keys()
        .chain(before.keys())
        .filter(|key| after.get(*key) != before.get(*key));
    let rejected: BTreeSet<&str> = changed
        .map(String::as_str)
        .filter(|key| !node_may_set_label(key))
        .collect();
    if rejected.is_empty() {
        return Ok(());
    }

    let why = format!(
        "is not allowed to modify labels: {} (node {own:?})",
        Vec::from_iter(rejected).join(", ")
    );
    Err(call.forbidden(meta(new, "name"), why))
}

/// A node may create only mirror pods. They may not refer to other API objects, because a node may read what its pods
/// refer to.
fn create_pod(call: &RequestContext<'_>, pod: &Value) -> Result<(), ApiError> {
    let Some(own) = call.user.node() else {
        return Ok(());
    };
    let name = meta(pod, "name");
    if !is_mirror(pod) {
        return Err(call.forbidden(name, format!("pod does not have \"kubernetes.io/config.mirror\" annotation, node {own:?} can only create mirror pods")));
    }
    if pod["spec"]["nodeName"].as_str() != Some(own) {
        return Err(call.forbidden(
            name,
            format!("node {own:?} can only create pods with spec.nodeName set to itself"),
        ));
    }
    if let Some(reference) = pod_references::references(pod).first() {
        let why = format!(
            "node {own:?} can not create pods that reference {}",
            reference.resource
        );
        return Err(call.forbidden(name, why));
    }
    check_owner(call, own, pod)
}

/// The only owner of a mirror pod is its node.
fn check_owner(call: &RequestContext<'_>, own: &str, pod: &Value) -> Result<(), ApiError> {
    let node = call
        .state
        .snapshot
        .get(&storage_keys::object("", "nodes", "", own))
        .map(|it| it.value());
    let uid = node
        .as_ref()
        .and_then(|json| json_scan::text(json, &["metadata", "uid"]));
    let is_own = |owner: &Value| {
        owner["apiVersion"] == "v1"
            && owner["kind"] == kinds::NODE.names.kind
            && owner["name"] == own
            && owner["controller"] == true
            && owner["blockOwnerDeletion"] != true
            && owner["uid"].as_str() == uid.as_deref()
    };
    if matches!(items(&pod["metadata"]["ownerReferences"]), [owner] if is_own(owner)) {
        return Ok(());
    }

    let why = format!(
        "node {own:?} can only create pods with a single controller owner reference set to itself"
    );
    Err(call.forbidden(meta(pod, "name"), why))
}

/// A node may update only pods that are bound to it.
fn update_pod(call: &RequestContext<'_>, new: &Value, old: &Value) -> Result<(), ApiError> {
    let Some(own) = call.user.node() else {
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
    // A node may read the claims that the status names.
    if call.subresource() == "status"
        && (items(&new["status"]["resourceClaimStatuses"])
            != items(&old["status"]["resourceClaimStatuses"])
            || new["status"]["extendedResourceClaimStatus"]
                != old["status"]["extendedResourceClaimStatus"])
    {
        let why = format!("node {own:?} cannot update resource claim statuses");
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
    let Some(own) = call.user.node() else {
        return Ok(());
    };
    if node == Some(own) {
        return Ok(());
    }
    Err(call.forbidden(
        name,
        format!("node {own:?} can only {verb} pods with spec.nodeName set to itself"),
    ))
}

/// A node may change only the fields of a claim that report the expansion of its volume.
fn update_claim_status(
    call: &RequestContext<'_>,
    new: &Value,
    old: &Value,
) -> Result<(), ApiError> {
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
    let Some(own) = call.user.node() else {
        return Ok(());
    };
    for (part, writable) in WRITABLE {
        let mut fields = [new, old]
            .into_iter()
            .filter_map(|claim| claim[part].as_object())
            .flat_map(|it| it.keys());
        if let Some(field) =
            fields.find(|it| !writable.contains(&it.as_str()) && new[part][*it] != old[part][*it])
        {
            let why = format!(
                "node {own:?} is not allowed to update fields other than status.quantity and status.conditions: {part}.{field}"
            );
            return Err(call.forbidden(meta(old, "name"), why));
        }
    }
    Ok(())
}

/// A node may create only its own Lease.
fn create_lease(call: &RequestContext<'_>, lease: &Value) -> Result<(), ApiError> {
    let Some(own) = call.user.node() else {
        return Ok(());
    };
    let name = meta(lease, "name");
    if name == own && call.namespace() == "kube-node-lease" {
        return Ok(());
    }
    Err(call.forbidden(
        name,
        "can only access node lease with the same name as the requesting node",
    ))
}

/// A node may request tokens only for pods that are bound to it, and only for audiences that these use.
///
/// `audiences` are those of the request, or empty for the API server's.
pub(crate) fn check_token_request(
    call: &RequestContext<'_>,
    reference: &Value,
    audiences: &[Value],
    private_claims: &Value,
) -> Result<(), ApiError> {
    let Some(own) = call.user.node() else {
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
    let pod = parsed(call, "", "pods", call.namespace(), name);
    if pod["spec"]["nodeName"].as_str() != Some(own) {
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
        "audience {audience:?} not found in pod spec volume, {} is not authorized to request tokens for this audience",
        call.user.name
    ))
}

/// Whether a volume of the pod contains tokens for this audience, or has a CSI driver that gets them.
fn uses_audience(call: &RequestContext<'_>, pod: &Value, audience: &str) -> bool {
    let is_same = |source: &Value| source["audience"].as_str().unwrap_or_default() == audience;
    let in_projection = items(&pod["spec"]["volumes"])
        .iter()
        .flat_map(|volume| items(&volume["projected"]["sources"]))
        .any(|source| {
            source["serviceAccountToken"].is_object() && is_same(&source["serviceAccountToken"])
        });
    in_projection
        || pod_references::references(pod).iter().any(|reference| {
            let driver = match reference.resource {
                "csidrivers" => reference.name.clone().into_owned(),
                "persistentvolumeclaims" => driver_of_claim(call, &reference.name),
                _ => return false,
            };
            let driver = parsed(call, "storage.k8s.io", "csidrivers", "", &driver);
            items(&driver["spec"]["tokenRequests"]).iter().any(is_same)
        })
}

/// Returns the CSI driver of a claim's volume. Empty if there is none.
fn driver_of_claim(call: &RequestContext<'_>, name: &str) -> String {
    let claim = parsed(call, "", "persistentvolumeclaims", call.namespace(), name);
    let volume = claim["spec"]["volumeName"].as_str().unwrap_or_default();
    let volume = parsed(call, "", "persistentvolumes", "", volume);
    volume["spec"]["csi"]["driver"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Returns a stored object, or null if it does not exist.
fn parsed(
    call: &RequestContext<'_>,
    group: &str,
    plural: &str,
    namespace: &str,
    name: &str,
) -> Value {
    object::find(call.state.snapshot, group, plural, namespace, name).unwrap_or_default()
}
