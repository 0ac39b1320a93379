//! Keys and key prefixes in the store.
//!
//! An object is stored at `/GROUP/PLURAL/NAMESPACE/NAME`. The core group is called `core`, and a
//! cluster-scoped object has no namespace segment. A *claim*, below `/claims/`, reserves a value
//! that must be unique in the cluster, such as a node port.

use bytes::Bytes;

/// Returns the prefix of a resource's objects, such as `/apps/deployments/`.
pub fn prefix(group: &str, plural: &str) -> String {
    namespace_prefix(group, plural, "")
}

/// Returns the prefix of a resource's objects in one namespace, or in all if `namespace` is empty.
pub fn namespace_prefix(group: &str, plural: &str, namespace: &str) -> String {
    key(group, plural, namespace, "")
}

/// Returns the key of an object. `namespace` is empty for cluster-scoped objects.
pub fn object(group: &str, plural: &str, namespace: &str, name: &str) -> Bytes {
    key(group, plural, namespace, name).into()
}

/// Returns the key of an object in the core group, such as a pod or a Secret.
pub(crate) fn core_object(plural: &str, namespace: &str, name: &str) -> Bytes {
    object("", plural, namespace, name)
}

/// Returns the key of a Namespace.
pub(crate) fn namespace_object(name: &str) -> Bytes {
    core_object("namespaces", "", name)
}

/// Returns the key of a Node.
pub(crate) fn node_object(name: &str) -> Bytes {
    core_object("nodes", "", name)
}

fn key(group: &str, plural: &str, namespace: &str, name: &str) -> String {
    let group = if group.is_empty() { "core" } else { group };
    let separator = if namespace.is_empty() { "" } else { "/" };
    ["/", group, "/", plural, "/", namespace, separator, name].concat()
}

/// Prefix of [`FLOW_SCHEMAS`] and [`PRIORITY_LEVELS`].
pub const FLOW_CONTROL: &[u8] = b"/flowcontrol.apiserver.k8s.io/";
/// Prefix of the FlowSchemas.
pub const FLOW_SCHEMAS: &[u8] = b"/flowcontrol.apiserver.k8s.io/flowschemas/";
/// Prefix of the PriorityLevelConfigurations.
pub const PRIORITY_LEVELS: &[u8] = b"/flowcontrol.apiserver.k8s.io/prioritylevelconfigurations/";

/// Prefix of the claims of service IPs.
pub const SERVICE_IPS: &[u8] = b"/claims/serviceip/";

/// Returns the key that claims a service IP.
pub fn service_ip(address: &str) -> Bytes {
    format!("/claims/serviceip/{address}").into()
}

/// Returns the address in the claim of a service IP; `None` for other keys.
pub fn service_ip_of(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key.strip_prefix(SERVICE_IPS)?).ok()
}

/// Returns the key of the IPAddress object of a service IP.
pub fn ip_address(address: &str) -> Bytes {
    object("networking.k8s.io", "ipaddresses", "", address)
}

/// Returns the key that claims a node port.
pub fn node_port(port: u16) -> Bytes {
    format!("/claims/nodeport/{port}").into()
}

/// Prefix of the claims of node names.
pub const NODE_NAMES: &[u8] = b"/claims/nodename/";

/// Returns the key that claims a node name for a host.
pub fn node_name(name: &str) -> Bytes {
    format!("/claims/nodename/{name}").into()
}

/// Returns the key that records the current public key of a node.
pub fn node_key(name: &str) -> Bytes {
    format!("/claims/nodekey/{name}").into()
}

/// Prefix of the hosts of the overlay network.
pub const OVERLAY_HOSTS: &[u8] = b"/overlay/hosts/";

/// Returns the key with the WireGuard keys and the overlay address of a node.
pub fn overlay_host(name: &str) -> Bytes {
    [OVERLAY_HOSTS, name.as_bytes()].concat().into()
}

/// Returns the key that records the current term of a Lease's holder, for fencing.
pub fn fence(namespace: &str, name: &str) -> Bytes {
    format!("/fences/{namespace}/{name}").into()
}

/// Returns the key of the fence of the Lease at `key`; `None` if the key does not belong to a
/// Lease.
pub fn lease_fence(key: &[u8]) -> Option<Bytes> {
    let lease = std::str::from_utf8(key.strip_prefix(LEASES)?).ok()?;
    Some(format!("/fences/{lease}").into())
}

/// Key of the [`Keyring`](crate::keyring::Keyring).
pub const KEYRING: &[u8] = b"/keyring";

/// Returns the key of the [`KeyReport`](admin_types::keys::KeyReport) of a server.
pub fn key_report(member: u64) -> Bytes {
    format!("/keyring-reports/{member}").into()
}

/// Prefix of all Leases.
const LEASES: &[u8] = b"/coordination.k8s.io/leases/";

/// Prefix of the claims of node ports.
pub const NODE_PORTS: &[u8] = b"/claims/nodeport/";

/// Prefix of all RBAC objects.
pub const RBAC: &[u8] = b"/rbac.authorization.k8s.io/";

/// Prefix of all admission policies and webhook configurations.
pub const ADMISSION: &[u8] = b"/admissionregistration.k8s.io/";
/// Prefix of all MutatingWebhookConfigurations.
pub const MUTATING_WEBHOOKS: &[u8] =
    b"/admissionregistration.k8s.io/mutatingwebhookconfigurations/";
/// Prefix of all ValidatingWebhookConfigurations.
pub const VALIDATING_WEBHOOKS: &[u8] =
    b"/admissionregistration.k8s.io/validatingwebhookconfigurations/";

/// Prefix of all CRDs.
pub const DEFINITIONS: &[u8] = b"/apiextensions.k8s.io/customresourcedefinitions/";

/// Returns the key that every change to the names of custom resources in a group writes. So
/// concurrent changes conflict.
pub fn crd_names_lock(group: &str) -> Bytes {
    format!("/claims/customnames/{group}").into()
}

/// Prefix of all ResourceQuotas.
pub const QUOTAS: &[u8] = b"/core/resourcequotas/";

/// Prefix of all pods.
pub const PODS: &[u8] = b"/core/pods/";
/// Prefix of the keys of Nodes.
pub const NODES: &[u8] = b"/core/nodes/";

/// Prefix of APIServices.
pub const API_SERVICES: &[u8] = b"/apiregistration.k8s.io/apiservices/";
/// Prefix of what the servers of aggregated APIs have published, by the name of the APIService.
pub const DISCOVERED_APIS: &[u8] = b"/discovered-apis/";

/// Returns the key of an APIService.
pub fn api_service(name: &str) -> Bytes {
    [API_SERVICES, name.as_bytes()].concat().into()
}

/// Returns the key of what the server of an APIService has published.
pub fn discovered_api(name: &str) -> Bytes {
    [DISCOVERED_APIS, name.as_bytes()].concat().into()
}
