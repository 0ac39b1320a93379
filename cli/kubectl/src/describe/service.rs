//! Describes a service with its endpoints.

use api::json::fields::{items, number_at};
use serde_json::Value;

use super::text::{PrefixWriter, pairs, plain};
use crate::client_config::text_at;

/// Maximum number of endpoints to show per port.
const MAX_ENDPOINTS: usize = 3;

/// Writes a service. `slices` are its EndpointSlices.
pub fn write(text: &mut PrefixWriter, service: &Value, slices: &[Value]) {
    text.header(service);
    text.field_or_none(
        0,
        "Selector",
        &pairs(service.pointer("/spec/selector"), "=").join(","),
    );
    text.field(0, "Type", text_at(service, "/spec/type"));
    let words = |name: &str| {
        items(&service["spec"][name])
            .iter()
            .map(plain)
            .collect::<Vec<_>>()
            .join(",")
    };
    let field = |pointer: &str| service.pointer(pointer).map(plain).unwrap_or_default();
    text.unless_empty(0, "IP Family Policy", &field("/spec/ipFamilyPolicy"));
    text.field_or_none(0, "IP Families", &words("ipFamilies"));
    text.field(0, "IP", text_at(service, "/spec/clusterIP"));
    text.field_or_none(0, "IPs", &words("clusterIPs"));
    text.unless_empty(0, "External IPs", &words("externalIPs"));
    text.unless_empty(0, "Desired LoadBalancer IP", &field("/spec/loadBalancerIP"));
    text.unless_empty(0, "External Name", &field("/spec/externalName"));
    text.unless_empty(0, "LoadBalancer Ingress", &load_balancer_addresses(service));
    for port in items(&service["spec"]["ports"]) {
        port_lines(text, port, slices);
    }
    text.field(
        0,
        "Session Affinity",
        text_at(service, "/spec/sessionAffinity"),
    );
    text.unless_empty(
        0,
        "External Traffic Policy",
        &field("/spec/externalTrafficPolicy"),
    );
    text.unless_empty(
        0,
        "Internal Traffic Policy",
        &field("/spec/internalTrafficPolicy"),
    );
    text.unless_empty(
        0,
        "HealthCheck NodePort",
        &field("/spec/healthCheckNodePort"),
    );
    text.unless_empty(
        0,
        "LoadBalancer Source Ranges",
        &words("loadBalancerSourceRanges"),
    );
    text.unless_empty(
        0,
        "Traffic Distribution",
        &field("/spec/trafficDistribution"),
    );
}

/// Returns the addresses of a service or an Ingress.
pub fn load_balancer_addresses(service: &Value) -> String {
    let entries = items(&service["status"]["loadBalancer"]["ingress"]);
    let address = |entry| match (text_at(entry, "/ip"), text_at(entry, "/ipMode")) {
        ("", _) => text_at(entry, "/hostname").to_owned(),
        (ip, "") => ip.to_owned(),
        (ip, mode) => format!("{ip} ({mode})"),
    };
    entries.iter().map(address).collect::<Vec<_>>().join(", ")
}

fn port_lines(text: &mut PrefixWriter, port: &Value, slices: &[Value]) {
    let name = text_at(port, "/name");
    let protocol = text_at(port, "/protocol");
    let name_or_unset = if name.is_empty() { "<unset>" } else { name };
    text.line(
        0,
        format!(
            "Port:\t{name_or_unset}\t{}/{protocol}",
            number_at(port, "/port")
        ),
    );
    let target = port
        .get("targetPort")
        .map(plain)
        .filter(|target| target != "0");
    let target = target.unwrap_or_else(|| number_at(port, "/port").to_string());
    text.field(0, "TargetPort", format!("{target}/{protocol}"));
    text.optional(0, "AppProtocol", port.get("appProtocol").map(plain));
    if let node_port @ 1.. = number_at(port, "/nodePort") {
        text.line(
            0,
            format!("NodePort:\t{name_or_unset}\t{node_port}/{protocol}"),
        );
    }
    text.field(0, "Endpoints", endpoints(name, slices));
}

/// Returns the ready endpoints of a port.
pub fn endpoints(port_name: &str, slices: &[Value]) -> String {
    let mut found = Vec::new();
    for slice in slices {
        let ports = items(&slice["ports"]).iter();
        let Some(port) = ports
            .filter(|port| text_at(port, "/name") == port_name)
            .find_map(|port| port.get("port"))
        else {
            continue;
        };
        let ready = items(&slice["endpoints"])
            .iter()
            .filter(|endpoint| endpoint["conditions"]["ready"] != false);
        for ip in ready
            .flat_map(|endpoint| items(&endpoint["addresses"]))
            .map(plain)
        {
            let host = if ip.contains(':') {
                format!("[{ip}]")
            } else {
                ip
            };
            found.push(format!("{host}:{}", plain(port)));
        }
    }
    let more = found.len().saturating_sub(MAX_ENDPOINTS);
    found.truncate(MAX_ENDPOINTS);
    match more {
        0 => found.join(","),
        more => format!("{} + {more} more...", found.join(",")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn load_balancer_shows_its_addresses_and_source_ranges() {
        let addresses = json!([{"ip": "192.0.2.1", "ipMode": "VIP"}, {"hostname": "lb.example"}]);
        let service = json!({
            "spec": {"healthCheckNodePort": 30100, "loadBalancerSourceRanges": ["10.0.0.0/8", "192.0.2.0/24"]},
            "status": {"loadBalancer": {"ingress": addresses}},
        });
        let mut text = PrefixWriter::default();
        write(&mut text, &service, &[]);
        let text = text
            .finish()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        assert!(
            text.contains("LoadBalancer Ingress: 192.0.2.1 (VIP), lb.example Session"),
            "{text}"
        );
        assert!(
            text.ends_with("NodePort: 30100 LoadBalancer Source Ranges: 10.0.0.0/8,192.0.2.0/24"),
            "{text}"
        );
    }
}
