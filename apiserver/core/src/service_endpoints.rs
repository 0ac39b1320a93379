//! Endpoints of services, for connections that the server opens.

use api::json::fields::items;
use api::kinds;
use std::net::IpAddr;

use serde_json::Value;
use store_core::Snapshot;

use crate::object;
use crate::{json_scan, storage_keys};

/// One endpoint of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Node whose tunnel leads to the endpoint. `None` if the endpoint is not a pod; the server
    /// then connects directly.
    pub node: Option<String>,
    /// IP address.
    pub ip: IpAddr,
    /// Port.
    pub port: u16,
}

/// Parses an address to which the server, or a node for it, may connect. Loopback, link-local and
/// multicast addresses are not allowed.
pub(crate) fn parse_reachable_ip(address: &str) -> Option<IpAddr> {
    let ip: IpAddr = address.parse().ok()?;
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_broadcast(),
        IpAddr::V6(ip) => ip.to_ipv4_mapped().is_some(),
    };
    if is_special
        || ip.is_loopback()
        || ip.is_multicast()
        || ip.is_unspecified()
        || formats::cidr::may_be_cloud_metadata(ip)
    {
        return None;
    }
    Some(ip)
}

/// Converts a number to a port; `None` unless it is from 1 to 65535.
pub(crate) fn as_port(port: Option<u64>) -> Option<u16> {
    port.and_then(|port| u16::try_from(port).ok())
        .filter(|port| *port > 0)
}

/// Returns the name of the service port with this number; empty if the port has no name.
pub(crate) fn port_name(service: &Value, number: u64) -> Option<&str> {
    let port = items(&service["spec"]["ports"])
        .iter()
        .find(|port| port["port"].as_u64() == Some(number))?;
    Some(port["name"].as_str().unwrap_or_default())
}

/// Returns the EndpointSlices of a service.
pub(crate) fn slices(snapshot: &Snapshot, namespace: &str, name: &str) -> Vec<Value> {
    let prefix = storage_keys::namespace_prefix("discovery.k8s.io", "endpointslices", namespace);
    let label = ["metadata", "labels", "kubernetes.io/service-name"];
    snapshot
        .prefix(prefix.as_bytes())
        .filter(|(_, entry)| json_scan::text(&entry.value(), &label).as_deref() == Some(name))
        .filter_map(|(_, entry)| object::parse(&entry.value()))
        .collect()
}

/// Returns the ready endpoints of a service port.
///
/// An endpoint that refers to a pod counts only if the pod has its address. The server connects to
/// it through the node of the pod. Users who can write EndpointSlices must not be able to choose
/// other addresses in the network of that node.
pub(crate) fn ready_endpoints(
    snapshot: &Snapshot,
    namespace: &str,
    name: &str,
    port_name: &str,
) -> Vec<Endpoint> {
    let mut endpoints = Vec::new();
    for slice in slices(snapshot, namespace, name) {
        let has_name =
            |slice_port: &&Value| slice_port["name"].as_str().unwrap_or_default() == port_name;
        let number = items(&slice["ports"])
            .iter()
            .find(has_name)
            .and_then(|slice_port| as_port(slice_port["port"].as_u64()));
        let Some(port) = number else { continue };

        for endpoint in items(&slice["endpoints"]) {
            // An endpoint without the condition counts as ready.
            if endpoint["conditions"]["ready"] != false
                && let Some((node, ip)) = resolve(snapshot, namespace, endpoint)
            {
                endpoints.push(Endpoint { node, ip, port });
            }
        }
    }
    endpoints
}

/// Returns the address of an endpoint and, if it is a pod, the node through which the server
/// connects to it.
fn resolve(
    snapshot: &Snapshot,
    namespace: &str,
    endpoint: &Value,
) -> Option<(Option<String>, IpAddr)> {
    let target = &endpoint["targetRef"];
    let address = endpoint["addresses"][0].as_str()?;
    if !target.is_object() {
        return Some((None, parse_reachable_ip(address)?));
    }
    if target["kind"] != kinds::POD.names.kind
        || target["namespace"]
            .as_str()
            .is_some_and(|target_namespace| target_namespace != namespace)
    {
        return None;
    }

    let pod = object::find(snapshot, "", "pods", namespace, target["name"].as_str()?)?;
    let has_address = pod["status"]["podIP"] == address
        || items(&pod["status"]["podIPs"])
            .iter()
            .any(|ip| ip["ip"] == address);
    let node = pod["spec"]["nodeName"].as_str()?;
    if !has_address || node.is_empty() {
        return None;
    }
    Some((Some(node.to_owned()), parse_reachable_ip(address)?))
}
