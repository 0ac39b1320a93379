//! Describes Ingresses, NetworkPolicies, Endpoints and EndpointSlices.

use api::json::fields::items;
use serde_json::Value;

use super::service;
use super::text::{PrefixWriter, joined, plain, plain_or, selector_text};
use crate::client_config::text_at;

/// Writes an Ingress. `related` are the services and EndpointSlices of its namespace.
pub fn ingress(text: &mut PrefixWriter, object: &Value, related: &[Value]) {
    let spec = &object["spec"];
    text.header(object);
    text.field(0, "Address", service::load_balancer_addresses(object));
    text.field_or_none(0, "Ingress Class", text_at(spec, "/ingressClassName"));
    let default_backend = spec
        .get("defaultBackend")
        .map_or_else(|| "<default>".to_owned(), |value| backend(value, related));
    text.field(0, "Default backend", default_backend);
    for tls in items(&spec["tls"]) {
        let termination = format!(
            "{} terminates {}",
            plain_or(&tls["secretName"], "<default>"),
            joined(&tls["hosts"])
        );
        text.field(0, "TLS", termination);
    }
    text.line(0, "Rules:");
    text.titles(1, &["Host", "Path", "Backends"]);
    for rule in items(&spec["rules"]) {
        for path in items(&rule["http"]["paths"]) {
            let host = plain_or(&rule["host"], "*");
            let backend = backend(&path["backend"], related);
            text.line(1, format!("{host}\t{}\t{backend}", text_at(path, "/path")));
        }
    }
}

/// Formats a backend with its ready endpoints.
fn backend(backend: &Value, related: &[Value]) -> String {
    if let Some(resource) = backend.get("resource") {
        return format!(
            "{}/{}",
            text_at(resource, "/kind"),
            text_at(resource, "/name")
        );
    }
    let name = text_at(backend, "/service/name");
    let port = &backend["service"]["port"];
    let (field, wanted) = port
        .get("number")
        .map_or(("name", &port["name"]), |number| ("port", number));
    let service = related
        .iter()
        .find(|object| object.get("spec").is_some() && text_at(object, "/metadata/name") == name);
    let endpoints = match service.map(|service| {
        items(&service["spec"]["ports"])
            .iter()
            .find(|port| port[field] == *wanted)
    }) {
        None => "<error: service not found>".to_owned(),
        Some(None) => "<error: the service has no such port>".to_owned(),
        Some(Some(port)) => {
            let of_service =
                |slice: &&Value| slice["metadata"]["labels"]["kubernetes.io/service-name"] == name;
            let slices: Vec<Value> = related.iter().filter(of_service).cloned().collect();
            service::endpoints(text_at(port, "/name"), &slices)
        }
    };
    format!(
        "{name}:{} ({})",
        plain(wanted),
        if endpoints.is_empty() {
            "<none>"
        } else {
            endpoints.as_str()
        }
    )
}

/// Writes a NetworkPolicy.
pub fn network_policy(text: &mut PrefixWriter, object: &Value) {
    let spec = &object["spec"];
    text.header(object);
    text.field(
        0,
        "PodSelector",
        selector_text(spec.get("podSelector").unwrap_or(&serde_json::json!({}))),
    );
    for (policy_type, direction, title, peers) in [
        ("Ingress", "ingress", "From", "from"),
        ("Egress", "egress", "To", "to"),
    ] {
        if !items(&spec["policyTypes"])
            .iter()
            .any(|value| value == policy_type)
        {
            text.line(0, format!("Not affecting {direction} traffic"));
            continue;
        }
        text.line(0, format!("Allowing {direction} traffic:"));
        if items(&spec[direction]).is_empty() {
            text.line(1, "<none> (the selected pods are isolated)");
        }
        for (at, rule) in items(&spec[direction]).iter().enumerate() {
            if at > 0 {
                text.line(1, "----------");
            }
            let or_any = |values: Vec<String>| {
                if values.is_empty() {
                    vec!["<any>".to_owned()]
                } else {
                    values
                }
            };
            text.lines(
                1,
                "To Port",
                &or_any(items(&rule["ports"]).iter().map(policy_port).collect()),
            );
            text.lines(
                1,
                title,
                &or_any(items(&rule[peers]).iter().map(peer).collect()),
            );
        }
    }
    text.field(0, "Policy Types", joined(&spec["policyTypes"]));
}

fn policy_port(port: &Value) -> String {
    let end = port
        .get("endPort")
        .map(|end| format!("-{end}"))
        .unwrap_or_default();
    format!(
        "{}{end}/{}",
        plain_or(&port["port"], "<any>"),
        plain_or(&port["protocol"], "TCP")
    )
}

fn peer(peer: &Value) -> String {
    if let Some(block) = peer.get("ipBlock") {
        let except = if items(&block["except"]).is_empty() {
            ""
        } else {
            " except "
        };
        return format!(
            "{}{except}{}",
            text_at(block, "/cidr"),
            joined(&block["except"])
        );
    }
    let pods = peer
        .get("podSelector")
        .map_or_else(|| "<all>".to_owned(), selector_text);
    match peer.get("namespaceSelector") {
        Some(namespaces) => format!("pods {pods} in namespaces {}", selector_text(namespaces)),
        None => format!("pods {pods} in this namespace"),
    }
}

/// Writes an Endpoints object.
pub fn endpoints(text: &mut PrefixWriter, object: &Value) {
    text.header(object);
    text.line(0, "Subsets:");
    for subset in items(&object["subsets"]) {
        for (title, field) in [
            ("Addresses", "addresses"),
            ("NotReadyAddresses", "notReadyAddresses"),
        ] {
            let addresses: Vec<&str> = items(&subset[field])
                .iter()
                .map(|address| text_at(address, "/ip"))
                .collect();
            text.field_or_none(1, title, &addresses.join(","));
        }
        ports(text, 1, subset);
    }
}

/// Writes an EndpointSlice.
pub fn endpoint_slice(text: &mut PrefixWriter, object: &Value) {
    text.header(object);
    text.field(0, "AddressType", text_at(object, "/addressType"));
    ports(text, 0, object);
    text.line(0, "Endpoints:");
    text.titles(
        1,
        &[
            "Addresses",
            "Ready",
            "Terminating",
            "Target",
            "Node",
            "Zone",
        ],
    );
    for endpoint in items(&object["endpoints"]) {
        let cells = [
            "/conditions/ready",
            "/conditions/terminating",
            "/targetRef/name",
            "/nodeName",
            "/zone",
        ]
        .map(|pointer| {
            endpoint
                .pointer(pointer)
                .map_or_else(|| "<unset>".to_owned(), plain)
        });
        text.line(
            1,
            format!("{}\t{}", joined(&endpoint["addresses"]), cells.join("\t")),
        );
    }
}

fn ports(text: &mut PrefixWriter, level: usize, owner: &Value) {
    text.line(level, "Ports:");
    text.titles(level + 1, &["Name", "Port", "Protocol"]);
    for port in items(&owner["ports"]) {
        let row = ["name", "port", "protocol"]
            .map(|field| plain_or(&port[field], "<unset>"))
            .join("\t");
        text.line(level + 1, row);
    }
}
