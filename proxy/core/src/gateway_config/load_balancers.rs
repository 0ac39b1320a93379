//! What the gateway of a node does for load balancers on the addresses of the nodes.
//!
//! nftables cannot translate between the families. So for a Service without IPv6, the gateway accepts the TCP
//! connections to the IPv6 addresses that the Node lists, and relays them.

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
    /// `externalTrafficPolicy: Local` promises pods the address of the client, which a relay would hide. A Service
    /// with IPv6 needs none.
    may_relay: bool,
}

impl LoadBalancer {
    /// Returns `None` if the Service holds no such port.
    pub(super) fn of(service: &Service) -> Option<Self> {
        let held = ports_on_nodes(service);
        let ports = service
            .spec
            .as_ref()?
            .ports
            .iter()
            .flatten()
            .filter_map(|port| {
                let protocol = Protocol::parse(port.protocol.as_deref())?;
                let number = u16::try_from(port.port).ok()?;
                (protocol == Protocol::Tcp && held.contains(&(protocol, number)))
                    .then(|| (number, port.name.clone().unwrap_or_default()))
            });
        let ports: Vec<_> = ports.collect();
        (!ports.is_empty()).then(|| Self {
            source: source_of(service),
            ports,
            source_ranges: admitted_networks(service),
            may_relay: !has_local_policy(service)
                && !service.is_terminating()
                && !families(service).contains(&IpFamily::V6),
        })
    }

    pub(super) fn holds(&self, port: u16) -> bool {
        self.ports.iter().any(|(held, _)| *held == port)
    }

    /// Returns the fragment that relays its ports on the IPv6 addresses among these. `None` if there is nothing to relay.
    pub(super) fn relays(&self, addresses: &BTreeSet<IpAddr>) -> Option<Fragment> {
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
            let mut ids = Vec::new();
            for ip in addresses.iter().filter(|ip| ip.is_ipv6() && self.may_relay) {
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
                ids.push(id);
            }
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
                hosts: ids,
                stream_routes: vec![route],
                ..Attachment::default()
            });
            let namespace = namespace.clone();
            let name = name.clone();
            let port_name = port_name.clone();
            fragment.services.insert(
                key,
                ServicePort {
                    namespace,
                    name,
                    port_name,
                    ..ServicePort::default()
                },
            );
        }
        (!fragment.hosts.is_empty()).then_some(fragment)
    }
}
