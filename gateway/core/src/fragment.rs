//! Fragments: the parts of the configuration that single API objects contribute, and how a node
//! combines them.
//!
//! Controllers translate each Ingress, Gateway, ListenerSet and route into a [`Fragment`], and
//! publish it in a Secret of its own. Nodes read only these Secrets, and add the endpoints of
//! Services (docs/adr/018-gateway-fragments.md).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::model::{
    AcmeChallenges, Certificate, Config, Listener, Protocol, Route, Service, StreamRoute,
    VirtualHost,
};

/// Namespace of the Secrets with fragments.
pub const NAMESPACE: &str = "kube-system";
/// Type of the Secrets with fragments. Nodes may list and watch them.
pub const SECRET_TYPE: &str = "orlop.dev/gateway";
/// Key in such a Secret whose value is the fragment, as JSON.
pub const SECRET_KEY: &str = "fragment.json";
/// Maximum number of endpoints in the configuration of a node, for all Service ports of a
/// namespace. Beyond it, each port gets only one endpoint.
const MAX_ENDPOINTS_PER_NAMESPACE: usize = 50_000;

/// Part of the configuration that one API object contributes. It is the same for all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fragment {
    /// Object that was translated.
    pub source: Source,
    /// Virtual hosts.
    pub hosts: Vec<Host>,
    /// Routes for virtual hosts of any fragment.
    pub attachments: Vec<Attachment>,
    /// Services of the routes, by their key in [`Config::services`].
    pub services: BTreeMap<String, ServicePort>,
    /// Certificates of the virtual hosts and services, by their key in [`Config::certificates`].
    pub certificates: BTreeMap<String, Certificate>,
    /// Responses to the challenges of an ACME order. Each order has a fragment of its own, without
    /// a source.
    pub acme: AcmeChallenges,
    /// Entries of [`Config::hostname_users`].
    pub hostname_users: BTreeMap<String, BTreeSet<String>>,
}

/// Object that a fragment was translated from. Sources sort by precedence: the oldest first, then
/// by namespace and name.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Source {
    /// Creation time, in seconds since 1970.
    pub created: i64,
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Kind.
    pub kind: String,
    /// Group and version.
    pub api_version: String,
    /// UID.
    pub uid: String,
}

/// Virtual host with the sockets that serve it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Name that attachments refer to. Hosts with the same ID are merged, including their
    /// certificates and users.
    pub id: String,
    /// Local address.
    pub address: Address,
    /// TCP port.
    pub port: u16,
    /// Hostname and protocol, without routes.
    pub host: VirtualHost,
}

/// Local address of a virtual host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Address {
    /// All addresses of each node.
    All,
    /// Main address of each node. It also serves those hosts of [`Address::All`] that have a
    /// compatible protocol.
    Node,
    /// Address that can move between nodes.
    Floating(IpAddr),
}

/// Routes with the virtual hosts and route tables that get a copy of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attachment {
    /// Values of [`Host::id`]. Unknown ones are ignored.
    pub hosts: Vec<String>,
    /// Values of [`VirtualHost::route_table`]. Unknown ones are ignored.
    pub route_tables: Vec<String>,
    /// Routes for HTTP and HTTPS hosts.
    pub routes: Vec<Route>,
    /// Routes for TLS and TCP hosts.
    pub stream_routes: Vec<StreamRoute>,
    /// Whether the routes come after all others, like the default backend of an Ingress.
    pub is_fallback: bool,
}

/// Port of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServicePort {
    /// Namespace of the Service.
    pub namespace: String,
    /// Name of the Service.
    pub name: String,
    /// Name of the port, which is also its name in EndpointSlices. Can be empty.
    pub port_name: String,
    /// How to connect, without endpoints.
    pub service: Service,
}

/// Combines fragments into the configuration of the node with the address `node`. `endpoints` looks
/// up the endpoints of a Service port.
pub fn combine<'a>(
    fragments: impl IntoIterator<Item = &'a Fragment>,
    node: IpAddr,
    endpoints: impl Fn(&ServicePort) -> Vec<SocketAddr>,
) -> Config {
    let mut fragments: Vec<&Fragment> = fragments.into_iter().collect();
    fragments.sort_by_key(|fragment| &fragment.source);
    let mut attachments: Vec<&Attachment> = fragments
        .iter()
        .flat_map(|fragment| &fragment.attachments)
        .collect();
    attachments.sort_by_key(|attachment| attachment.is_fallback);

    let hosts = merge_virtual_hosts(&fragments, &attachments);
    let mut config = Config {
        route_tables: route_tables(&hosts, &attachments),
        listeners: group_into_listeners(hosts, node),
        node_address: Some(node),
        ..Config::default()
    };

    // Merge the rest. The endpoints of a namespace are limited, but each Service keeps at least
    // one endpoint.
    let mut budget_by_namespace = BTreeMap::<&str, usize>::new();
    for fragment in fragments {
        config.certificates.extend(fragment.certificates.clone());
        config
            .acme
            .tls_alpn01
            .extend(fragment.acme.tls_alpn01.clone());
        for (hostname, tokens) in &fragment.acme.http01 {
            config
                .acme
                .http01
                .entry(hostname.clone())
                .or_default()
                .extend(tokens.clone());
        }
        for (hostname, users) in &fragment.hostname_users {
            config
                .hostname_users
                .entry(hostname.clone())
                .or_default()
                .extend(users.clone());
        }
        for (key, port) in &fragment.services {
            config.services.entry(key.clone()).or_insert_with(|| {
                let endpoint_budget = budget_by_namespace
                    .entry(&port.namespace)
                    .or_insert(MAX_ENDPOINTS_PER_NAMESPACE);
                let mut endpoints = endpoints(port);
                endpoints.truncate((*endpoint_budget).max(1));
                endpoints.shrink_to_fit();
                *endpoint_budget = endpoint_budget.saturating_sub(endpoints.len());
                Service {
                    endpoints,
                    ..port.service.clone()
                }
            });
        }
    }
    config
}

/// Returns the virtual hosts of all fragments, with their routes.
fn merge_virtual_hosts(fragments: &[&Fragment], attachments: &[&Attachment]) -> Vec<Host> {
    // Several fragments can define the same host. Merge their users and certificates into the first
    // definition.
    let mut hosts: BTreeMap<&str, Host> = BTreeMap::new();
    for host in fragments.iter().flat_map(|fragment| &fragment.hosts) {
        let Some(merged) = hosts.get_mut(&*host.id) else {
            hosts.insert(&host.id, host.clone());
            continue;
        };
        for user in &host.host.users {
            if !merged.host.users.contains(user) {
                merged.host.users.push(user.clone());
            }
        }

        if let (Protocol::Https(merged, _), Protocol::Https(tls, _)) =
            (&mut merged.host.protocol, &host.host.protocol)
        {
            let is_new = |key: &&String| !merged.certificates.contains(key);
            let added: Vec<String> = tls.certificates.iter().filter(is_new).cloned().collect();
            merged.certificates.extend(added);
            if merged.client_validation.is_none() {
                merged.client_validation.clone_from(&tls.client_validation);
            }
        }
    }

    for attachment in attachments {
        for id in &attachment.hosts {
            match hosts
                .get_mut(id.as_str())
                .map(|host| &mut host.host.protocol)
            {
                Some(Protocol::Http(routes) | Protocol::Https(_, routes)) => {
                    routes.extend_from_slice(&attachment.routes);
                }
                Some(
                    Protocol::TlsPassthrough(routes)
                    | Protocol::TlsTerminate(_, routes)
                    | Protocol::Tcp(routes),
                ) => {
                    routes.extend_from_slice(&attachment.stream_routes);
                }
                None => {}
            }
        }
    }
    hosts.into_values().collect()
}

/// Returns the route tables that virtual hosts refer to.
fn route_tables(hosts: &[Host], attachments: &[&Attachment]) -> BTreeMap<String, Vec<Route>> {
    let names = hosts
        .iter()
        .filter_map(|host| host.host.route_table.clone());
    let mut tables: BTreeMap<_, _> = names.map(|name| (name, Vec::new())).collect();

    for attachment in attachments {
        for name in &attachment.route_tables {
            if let Some(routes) = tables.get_mut(name) {
                routes.extend_from_slice(&attachment.routes);
            }
        }
    }
    tables
}

/// Groups virtual hosts by socket.
fn group_into_listeners(hosts: Vec<Host>, node: IpAddr) -> Vec<Listener> {
    let mut sockets: BTreeMap<SocketAddr, Vec<VirtualHost>> = BTreeMap::new();
    for host in hosts {
        add_if_compatible(sockets.entry(host.socket(node)).or_default(), host.host);
    }

    // A socket on the node's address takes connections away from the wildcard socket on the same
    // port, so it must serve the hosts of the wildcard socket too.
    let node_sockets: Vec<SocketAddr> = sockets
        .keys()
        .copied()
        .filter(|socket| socket.ip() == node)
        .collect();
    for socket in node_sockets {
        let wildcard = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), socket.port());
        for host in sockets.get(&wildcard).cloned().unwrap_or_default() {
            add_if_compatible(sockets.entry(socket).or_default(), host);
        }
    }

    sockets
        .into_iter()
        .map(|(address, hosts)| Listener { address, hosts })
        .collect()
}

/// Adds a virtual host to the hosts of a socket, if they can share the socket. That is the case if
/// all use plain HTTP, or all use TLS.
fn add_if_compatible(hosts: &mut Vec<VirtualHost>, host: VirtualHost) {
    let is_compatible = |first: &VirtualHost| match (&first.protocol, &host.protocol) {
        (Protocol::Http(_), Protocol::Http(_)) => true,
        (Protocol::Http(_) | Protocol::Tcp(_), _) | (_, Protocol::Http(_) | Protocol::Tcp(_)) => {
            false
        }
        _ => true,
    };
    if hosts.first().is_none_or(is_compatible) {
        hosts.push(host);
    }
}

// === impl Host ===

impl Host {
    /// Returns the socket that serves the host on the node with the address `node`.
    pub fn socket(&self, node: IpAddr) -> SocketAddr {
        let ip = match self.address {
            Address::All => Ipv4Addr::UNSPECIFIED.into(),
            Address::Node => node,
            Address::Floating(ip) => ip,
        };
        SocketAddr::new(ip, self.port)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::Filter;

    #[test]
    fn filter_of_a_later_version_is_kept_as_unknown() {
        let filter: Filter = serde_json::from_value(json!({"Captcha": {"key": 1}})).unwrap();
        assert!(matches!(filter, Filter::Unknown(_)));
        assert_eq!(
            serde_json::from_value::<Filter>(json!(filter)).unwrap(),
            filter
        );
    }

    #[test]
    fn each_namespace_has_a_limit_of_endpoints() {
        let ports = [("a", "1"), ("a", "2"), ("a", "3"), ("b", "1")].map(|(namespace, name)| {
            (
                format!("{namespace}/{name}"),
                ServicePort {
                    namespace: namespace.into(),
                    ..ServicePort::default()
                },
            )
        });
        let fragment = Fragment {
            services: ports.into(),
            ..Fragment::default()
        };
        let node = IpAddr::from([192, 0, 2, 1]);
        let config = combine([&fragment], node, |_| {
            vec![SocketAddr::new(node, 80); 30_000]
        });
        let counts: Vec<usize> = config
            .services
            .values()
            .map(|service| service.endpoints.len())
            .collect();
        assert_eq!(counts, [30_000, 20_000, 1, 30_000]);
    }
}
