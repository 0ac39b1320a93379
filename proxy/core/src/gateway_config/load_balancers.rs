//! Relays IPv6 connections for load balancers that use the addresses of the nodes.
//!
//! nftables cannot translate between the families. So for a Service without IPv6, the gateway
//! accepts the TCP connections to the IPv6 addresses that the Node lists, and relays them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api_typed::load_balancer::has_local_policy;
use api_typed::object::Object as _;
use formats::cidr::IpFamily;
use gateway_core::fragment::{Address, Attachment, Fragment, Host, ServicePort, Source};
use gateway_core::model::{self, Backend, IpNet, StreamRoute, VirtualHost};
use k8s_openapi::api::core::v1::Service;

use crate::port_owners::source_of;
use crate::services::load_balancer::{admitted_networks, ports_on_nodes};
use crate::services::{Protocol, families};

/// Load balancer that holds TCP ports of the nodes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LoadBalancer {
    source: Source,
    /// Number and name of each port.
    ports: Vec<(u16, String)>,
    source_ranges: Option<Vec<IpNet>>,
    /// Whether connections are relayed. A Service with IPv6 needs no relay. With
    /// `externalTrafficPolicy: Local`, pods must see the client's address, which a relay would
    /// hide.
    may_relay: bool,
}

impl LoadBalancer {
    /// Returns `None` if the Service holds no TCP port of the nodes.
    pub(super) fn from_service(service: &Service) -> Option<Self> {
        let held_ports = ports_on_nodes(service);
        let mut ports = Vec::new();
        for port in service.spec.as_ref()?.ports.iter().flatten() {
            if Protocol::parse(port.protocol.as_deref()) == Some(Protocol::Tcp)
                && let Ok(number) = u16::try_from(port.port)
                && held_ports.contains(&(Protocol::Tcp, number))
            {
                ports.push((number, port.name.clone().unwrap_or_default()));
            }
        }
        if ports.is_empty() {
            return None;
        }

        Some(Self {
            source: source_of(service),
            ports,
            source_ranges: admitted_networks(service),
            may_relay: !has_local_policy(service)
                && !service.is_terminating()
                && !families(service).contains(&IpFamily::V6),
        })
    }

    pub(super) fn holds_port(&self, port: u16) -> bool {
        self.ports.iter().any(|(held, _)| *held == port)
    }

    /// Returns the fragment that relays the ports on each IPv6 address in `addresses`, or `None` if
    /// there is nothing to relay.
    pub(super) fn relay_fragment(&self, addresses: &BTreeSet<IpAddr>) -> Option<Fragment> {
        if !self.may_relay || !addresses.iter().any(IpAddr::is_ipv6) {
            return None;
        }

        let Source {
            kind,
            namespace,
            name,
            ..
        } = &self.source;
        let mut fragment = Fragment {
            source: self.source.clone(),
            ..Fragment::default()
        };
        for (port, port_name) in &self.ports {
            let key = format!("{kind}/{namespace}/{name}:{port}");

            // Listen on each address.
            let mut host_ids = Vec::new();
            for ip in addresses.iter().filter(|ip| ip.is_ipv6()) {
                let id = format!("{key}@{ip}");
                let tcp = VirtualHost::new("", model::Protocol::Tcp(Vec::new()));
                let host = VirtualHost {
                    source_ranges: self.source_ranges.clone(),
                    ..tcp
                };
                fragment.hosts.push(Host {
                    id: id.clone(),
                    address: Address::Floating(*ip),
                    port: *port,
                    host,
                });
                host_ids.push(id);
            }

            // Route the connections of these listeners to the Service port.
            let backends = vec![Backend {
                service: Some(key.clone()),
                weight: 1,
                filters: Vec::new(),
            }];
            let route = StreamRoute {
                name: format!("{kind}/{namespace}/{name}"),
                hostnames: Vec::new(),
                backends,
            };
            fragment.attachments.push(Attachment {
                hosts: host_ids,
                stream_routes: vec![route],
                ..Attachment::default()
            });
            fragment.services.insert(
                key,
                ServicePort {
                    namespace: namespace.clone(),
                    name: name.clone(),
                    port_name: port_name.clone(),
                    ..ServicePort::default()
                },
            );
        }
        Some(fragment)
    }
}
