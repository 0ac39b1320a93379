//! PodIdentity: the parts of a pod that NetworkPolicies refer to, as a resource that can only be
//! listed and watched.
//!
//! A node needs labels, address and named ports of the pods on other nodes, but must not read their
//! environment or annotations. Nothing is stored for this resource: it is a form in which the
//! stored pods are sent. See `docs/adr/021-network-policies.md`.

use api::json::fields::items;
use serde_json::{Value, json};

use crate::json_scan;

/// API group of the resource.
pub const GROUP: &str = "networking.orlop.dev";
/// Version of the resource.
pub const VERSION: &str = "v1";
/// Plural name of the resource.
pub const RESOURCE: &str = "podidentities";
/// `apiVersion` of the objects.
pub const API_VERSION: &str = "networking.orlop.dev/v1";
/// `kind` of the objects.
pub const KIND: &str = "PodIdentity";

/// Returns the identity of a stored pod, as JSON. A pod that has finished or uses the network of
/// its node has no address of its own.
pub fn project(stored: &[u8]) -> Vec<u8> {
    let field = |path: &[&str]| parse_field(stored, path);
    let is_terminal = field(&["status", "phase"])
        .as_str()
        .is_some_and(api::component::pod_status::is_terminal);
    let has_address = !is_terminal && field(&["spec", "hostNetwork"]) != true;

    let containers = field(&["spec", "containers"]);
    let init_containers = field(&["spec", "initContainers"]);
    let sidecars = items(&init_containers)
        .iter()
        .filter(|container| container["restartPolicy"] == "Always");
    let ports: Vec<Value> = items(&containers)
        .iter()
        .chain(sidecars)
        .flat_map(|container| items(&container["ports"]))
        .filter(|port| port["name"].is_string())
        .map(|port| {
            json!({
                "name": port["name"],
                "protocol": port["protocol"],
                "port": port["containerPort"],
            })
        })
        .collect();

    let metadata: Value = ["name", "namespace", "uid", "resourceVersion", "labels"]
        .into_iter()
        .map(|name| (name, field(&["metadata", name])))
        .collect();
    let mut identity = json!({
        "kind": KIND,
        "apiVersion": API_VERSION,
        "metadata": metadata,
        "nodeName": field(&["spec", "nodeName"]),
        "ip": has_address.then(|| field(&["status", "podIP"])),
        "ports": ports,
    });
    if has_address && let Some(second) = field(&["status", "podIPs"]).get(1) {
        identity["secondaryIP"] = second["ip"].clone();
    }
    identity.to_string().into_bytes()
}

/// Parses one field of a stored object; null if it is missing.
fn parse_field(stored: &[u8], path: &[&str]) -> Value {
    let Some(range) = json_scan::locate(stored, path) else {
        return Value::Null;
    };
    // Error ignored: stored objects are valid JSON.
    serde_json::from_slice(&stored[range]).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(spec: Value, phase: &str) -> Value {
        let metadata = json!({"name": "p", "namespace": "n", "uid": "u", "resourceVersion": "7",
            "labels": {"app": "web"}, "annotations": {"secret": "s"}});
        let pod = json!({"metadata": metadata, "spec": spec, "status": {"phase": phase, "podIP": "10.244.0.2"}});
        serde_json::from_slice(&project(pod.to_string().as_bytes())).unwrap()
    }

    #[test]
    fn has_only_labels_address_and_named_ports() {
        let port = |name: &str, number: u16| json!({"name": name, "containerPort": number, "protocol": "TCP"});
        let spec = json!({
            "nodeName": "n1",
            "containers": [{"env": [{"name": "PASSWORD", "value": "s"}], "ports": [port("http", 80), {"containerPort": 81}]}],
            "initContainers": [{"ports": [port("init", 82)]}, {"restartPolicy": "Always", "ports": [port("mesh", 83)]}],
        });
        let expected = json!({
            "kind": "PodIdentity",
            "apiVersion": "networking.orlop.dev/v1",
            "metadata": {"name": "p", "namespace": "n", "uid": "u", "resourceVersion": "7", "labels": {"app": "web"}},
            "nodeName": "n1",
            "ip": "10.244.0.2",
            "ports": [{"name": "http", "protocol": "TCP", "port": 80}, {"name": "mesh", "protocol": "TCP", "port": 83}],
        });
        assert_eq!(identity(spec, "Running"), expected);
    }

    #[test]
    fn dual_stack_pod_has_both_addresses() {
        let pod = json!({"status": {"podIP": "10.244.0.2", "podIPs": [{"ip": "10.244.0.2"}, {"ip": "fd00::2"}]}});
        let identity: Value = serde_json::from_slice(&project(pod.to_string().as_bytes())).unwrap();
        assert_eq!(
            [&identity["ip"], &identity["secondaryIP"]],
            ["10.244.0.2", "fd00::2"]
        );
    }

    #[test]
    fn finished_and_host_network_pods_have_no_address() {
        assert_eq!(identity(json!({}), "Succeeded")["ip"], Value::Null);
        assert_eq!(
            identity(json!({"hostNetwork": true}), "Running")["ip"],
            Value::Null
        );
    }
}
