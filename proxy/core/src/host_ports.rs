//! Computes frontends for the `hostPort`s of a pod. They are handled like node ports.

use std::net::IpAddr;

use api_typed::pod::is_terminal;
use formats::cidr::IpFamily;
use k8s_openapi::api::core::v1::Pod;

use crate::services::{
    AddressUse, Backend, BackendPool, Frontend, Protocol, ServiceRules, addresses, port_number,
};

/// Computes the host port frontends of a pod on this node. Pods with `hostNetwork`, finished pods
/// and pods without an IP have none.
pub fn build_host_port_rules(pod: &Pod) -> ServiceRules {
    let mut rules = ServiceRules::new();
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else {
        return rules;
    };
    if is_terminal(pod) || spec.host_network == Some(true) {
        return rules;
    }

    let mut pod_ips: Vec<IpAddr> = addresses(status.pod_ip.iter()).collect();
    pod_ips.extend(addresses(
        status.pod_ips.iter().flatten().map(|entry| &entry.ip),
    ));
    // Ignore loopback addresses. With the sysctl `route_localnet`, a forged pod IP of 127.0.0.1
    // would expose the servers on the node's loopback interface through the host port.
    pod_ips.retain(|ip| !ip.is_loopback());

    for port in spec
        .containers
        .iter()
        .flat_map(|container| container.ports.iter().flatten())
    {
        let Some(host_port) = port.host_port.and_then(port_number) else {
            continue;
        };
        let Some(container_port) = port_number(port.container_port) else {
            continue;
        };
        let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else {
            continue;
        };

        // Without `hostIP` the port is open on all addresses of the node, in each family of the
        // pod.
        let host_ip = match port.host_ip.as_deref() {
            None | Some("" | "::") => None,
            Some(text) => match text.parse::<IpAddr>() {
                Ok(ip) => Some(ip),
                Err(_) => continue,
            },
        };

        for family in IpFamily::ALL {
            if host_ip.is_some_and(|ip| !family.has(ip)) {
                continue;
            }
            let Some(address) = family.first(&pod_ips) else {
                continue;
            };

            let host_ip = host_ip.unwrap_or(family.unspecified());
            let backends = vec![Backend {
                address,
                port: container_port,
                is_local: true,
            }];
            let address_use = if host_ip.is_unspecified() {
                AddressUse::Shared
            } else {
                AddressUse::HostIp
            };
            let pool = BackendPool {
                backends,
                address_use,
                ..BackendPool::default()
            };
            rules.insert(
                Frontend {
                    address: host_ip,
                    protocol,
                    port: host_port,
                },
                pool,
            );
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(spec: &str, status: &str, expected: &[&str]) {
        let pod: Pod =
            serde_json::from_str(&format!(r#"{{"spec":{spec},"status":{status}}}"#)).unwrap();
        let shown: Vec<String> = build_host_port_rules(&pod)
            .iter()
            .map(|(frontend, pool)| {
                let backend = pool.backends[0];
                format!(
                    "{}:{} -> {}:{}",
                    frontend.address, frontend.port, backend.address, backend.port
                )
            })
            .collect();
        assert_eq!(shown, expected);
    }

    const PORTS: &str = r#""containers":[{"name":"c","ports":[{"containerPort":80,"hostPort":8080},{"containerPort":81}]}]"#;
    const RUNNING: &str = r#"{"phase":"Running","podIP":"10.244.0.2"}"#;

    #[test]
    fn host_port_forwards_to_the_pod() {
        check(
            &format!("{{{PORTS}}}"),
            RUNNING,
            &["0.0.0.0:8080 -> 10.244.0.2:80"],
        );
        let one = r#"{"containers":[{"name":"c","ports":[{"containerPort":80,"hostPort":80,"hostIP":"10.89.0.11"}]}]}"#;
        check(one, RUNNING, &["10.89.0.11:80 -> 10.244.0.2:80"]);
        check(&one.replace("10.89.0.11", "::1"), RUNNING, &[]);
    }

    #[test]
    fn host_ip_chooses_the_family_of_a_dual_stack_pod() {
        let status = r#"{"podIP":"10.244.0.2","podIPs":[{"ip":"10.244.0.2"},{"ip":"fd00::2"}]}"#;
        let on =
            |ip: &str| format!("{{{PORTS}}}").replace("8080", &format!(r#"8080,"hostIP":"{ip}""#));
        check(
            &on(""),
            status,
            &["0.0.0.0:8080 -> 10.244.0.2:80", ":::8080 -> fd00::2:80"],
        );
        check(&on("0.0.0.0"), status, &["0.0.0.0:8080 -> 10.244.0.2:80"]);
        check(
            &on("2001:db8::1"),
            status,
            &["2001:db8::1:8080 -> fd00::2:80"],
        );
    }

    #[test]
    fn chosen_address_must_be_one_of_the_node() {
        let port = r#"{"containerPort":80,"hostPort":443,"hostIP":"203.0.113.1"}"#;
        let pod = format!(
            r#"{{"spec":{{"containers":[{{"name":"c","ports":[{port}]}}]}},"status":{RUNNING}}}"#
        );
        let rules = build_host_port_rules(&serde_json::from_str(&pod).unwrap());
        assert_eq!(
            Vec::from_iter(rules.values().map(|pool| pool.address_use)),
            [AddressUse::HostIp]
        );
    }

    #[test]
    fn pending_finished_and_host_network_pods_have_no_host_ports() {
        check(&format!("{{{PORTS}}}"), r#"{"phase":"Pending"}"#, &[]);
        check(
            &format!("{{{PORTS}}}"),
            r#"{"phase":"Failed","podIP":"10.244.0.2"}"#,
            &[],
        );
        check(&format!(r#"{{"hostNetwork":true,{PORTS}}}"#), RUNNING, &[]);
    }

    #[test]
    fn loopback_pod_ip_is_ignored() {
        check(
            &format!("{{{PORTS}}}"),
            &RUNNING.replace("10.244.0.2", "127.0.0.1"),
            &[],
        );
    }
}
