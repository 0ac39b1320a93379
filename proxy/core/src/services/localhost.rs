//! TCP node ports on 127.0.0.1.
//!
//! The kernel routes a packet from 127.0.0.1 to another host only with `route_localnet` on the
//! outgoing device, which would open the host's loopback addresses to its neighbours
//! (CVE-2020-8558). So a socket of the proxy accepts these connections, and forwards them to the
//! same port on the node's address, where the service rules apply.

use std::net::Ipv4Addr;

use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::Service;

use super::{
    AddressUse, BackendPool, Frontend, LocalNode, Protocol, ServiceRules, families, port_number,
};

/// Returns the frontends on which the proxy listens for a Service. There are none unless both the
/// node and the Service have IPv4.
pub fn localhost_frontends(service: &Service, node: &LocalNode) -> Vec<Frontend> {
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    if node.address.is_none() || !families(service).contains(&IpFamily::V4) {
        return Vec::new();
    }

    spec.ports
        .iter()
        .flatten()
        .filter(|port| Protocol::parse(port.protocol.as_deref()) == Some(Protocol::Tcp))
        .filter_map(|port| port.node_port.and_then(port_number))
        .map(|port| Frontend {
            address: Ipv4Addr::LOCALHOST.into(),
            protocol: Protocol::Tcp,
            port,
        })
        .collect()
}

/// Adds the rules that let connections pass to the sockets of [`localhost_frontends`]. A node port
/// without backends gets none, so that it still refuses connections.
///
/// The caller must remove the frontends that it cannot bind: another program must not get their
/// connections.
pub fn add_localhost_rules(rules: &mut ServiceRules, service: &Service, node: &LocalNode) {
    for frontend in localhost_frontends(service, node) {
        let node_port = rules.get(&Frontend {
            address: IpFamily::V4.unspecified(),
            ..frontend
        });
        if node_port
            .is_some_and(|pool| !pool.backends.is_empty() || !pool.internal_backends.is_empty())
        {
            let pool = BackendPool {
                exclusive: true,
                address_use: AddressUse::Localhost,
                ..BackendPool::default()
            };
            rules.insert(frontend, pool);
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::discovery::v1::EndpointSlice;

    use super::*;
    use crate::services::build_service_rules;

    const SERVICE: &str = r#"{"spec":{"type":"NodePort","ports":[
        {"name":"tcp","port":80,"nodePort":30080},
        {"name":"udp","port":81,"nodePort":30081,"protocol":"UDP"},
        {"name":"no-backends","port":82,"nodePort":30082}]}}"#;
    const SLICE: &str = r#"{"addressType":"IPv4","endpoints":[{"addresses":["10.244.1.2"]}],
        "ports":[{"name":"tcp","port":80},{"name":"udp","port":81,"protocol":"UDP"}]}"#;

    #[test]
    fn only_tcp_node_ports_with_backends_pass_to_the_socket() {
        let service: Service = serde_json::from_str(SERVICE).unwrap();
        let slice: EndpointSlice = serde_json::from_str(SLICE).unwrap();
        for (address, expected) in [
            (Some(Ipv4Addr::new(10, 89, 0, 11)), vec![30080]),
            (None, vec![]),
        ] {
            let node = LocalNode {
                address,
                ..LocalNode::new("a", None)
            };
            let mut rules = build_service_rules(&service, &[&slice], &node);
            add_localhost_rules(&mut rules, &service, &node);
            let ports: Vec<u16> = rules
                .keys()
                .filter(|frontend| frontend.address.is_loopback())
                .map(|frontend| frontend.port)
                .collect();
            assert_eq!(ports, expected);
        }
    }
}
