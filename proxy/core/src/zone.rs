//! Resolves cluster DNS names from Services (also headless ones) and EndpointSlices.
//!
//! Follows the specification of DNS-based service discovery for Kubernetes, version 1.1.0
//! (<https://github.com/kubernetes/dns/blob/master/docs/specification.md>).

mod aliases;
mod custom;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use self::aliases::ShortNameClients;
pub use self::aliases::{ALIAS_SUBDOMAIN, MAX_DNS_ALIASES, dns_aliases, first_excess_alias};
pub use self::custom::CustomRecords;
use crate::services::backends::is_ready;

/// Namespace and name of the Service of the cluster DNS.
pub const DNS_SERVICE: (&str, &str) = ("kube-system", "kube-dns");

/// Requested record type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryType {
    /// IPv4 addresses.
    A,
    /// IPv6 addresses.
    Aaaa,
    /// Ports and host names of a service.
    Srv,
    /// Name of an address.
    Ptr,
    /// Text; used for the version of the specification.
    Txt,
    /// Any other type: the zone has no such records.
    Other,
}

/// One DNS record. Names end with a dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Record {
    /// An IPv4 address.
    A(Ipv4Addr),
    /// An IPv6 address.
    Aaaa(Ipv6Addr),
    /// Alias: the canonical name of the requested name.
    Cname(String),
    /// A port, and the host that serves it.
    Srv {
        /// Port.
        port: u16,
        /// Host name.
        target: String,
    },
    /// Name of an address.
    Ptr(String),
    /// Text.
    Txt(String),
}

/// Result of a lookup in the zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupResult {
    /// The name is outside the cluster domain: forward the query.
    NotAuthoritative,
    /// The name is in the cluster domain, but not all services are known yet: fail, so that the client retries.
    NotSynced,
    /// The name does not exist.
    NxDomain,
    /// The name exists. The list is empty if it has no record of the requested type.
    Records(Vec<Record>),
}

/// DNS data of one Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ServiceRecords {
    external: Option<String>,
    addresses: BTreeSet<IpAddr>,
    /// Endpoint addresses of a headless service, by host name.
    hosts: BTreeMap<String, BTreeSet<IpAddr>>,
    /// (`_port`, `_protocol`, port number, host). `None` as host means the service itself. A port without a name has an
    /// empty label, so only a query for the service itself finds it.
    ports: BTreeSet<(String, String, u16, Option<String>)>,
    headless: bool,
    aliases: BTreeSet<String>,
}

/// Name of an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReverseName {
    /// Whether it is made of the address, because the endpoint has no `hostname`.
    is_generated: bool,
    name: String,
}

/// All DNS names of the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterZone {
    domain: String,
    /// Each change clones the zone, so clones share their memory.
    services: OrdMap<(String, String), ServiceRecords>,
    /// Names of each address. An endpoint can belong to several services.
    addresses: OrdMap<IpAddr, BTreeSet<ReverseName>>,
    /// Namespace, alias, and name of a Service that has it. As in Docker, several can have the same one.
    aliases: OrdSet<(String, String, String)>,
    short_name_clients: ShortNameClients,
    custom: Arc<CustomRecords>,
    /// Whether services may be missing.
    is_partial: bool,
}

impl ClusterZone {
    /// Creates a zone without services. `domain` is the cluster domain, for instance `cluster.local`.
    pub fn new(domain: &str) -> ClusterZone {
        ClusterZone {
            domain: domain.trim_matches('.').to_ascii_lowercase(),
            ..ClusterZone::default()
        }
    }

    /// Creates a zone whose services are not complete yet: until [`ClusterZone::mark_synced`], names in the cluster
    /// domain get [`LookupResult::NotSynced`].
    pub fn new_unsynced(domain: &str) -> ClusterZone {
        ClusterZone {
            is_partial: true,
            ..ClusterZone::new(domain)
        }
    }

    /// Records that the zone has all services.
    pub fn mark_synced(&mut self) {
        self.is_partial = false;
    }

    /// Returns whether the zone has all Services.
    pub fn is_synced(&self) -> bool {
        !self.is_partial
    }

    /// Returns the cluster domain without leading and trailing dots.
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// Returns the hosts and stub domains that users have added.
    pub fn custom(&self) -> &CustomRecords {
        &self.custom
    }

    /// Sets the DNS names of a Service. `None` removes them.
    pub fn set(
        &mut self,
        namespace: &str,
        name: &str,
        service: Option<(&Service, &mut dyn Iterator<Item = &EndpointSlice>)>,
    ) {
        if (namespace, name) == DNS_SERVICE {
            let custom = service
                .as_ref()
                .map(|(service, _)| CustomRecords::parse(service, &self.domain));
            self.custom = Arc::new(custom.unwrap_or_default());
        }

        let key = (namespace.to_owned(), name.to_owned());
        let base = format!("{name}.{namespace}.svc.{}.", self.domain);
        let alias_key = |alias: &String| (namespace.to_owned(), alias.clone(), name.to_owned());

        // Remove the previous records, then add the current ones.
        let previous = self.services.remove(&key).unwrap_or_default();
        for alias in &previous.aliases {
            self.aliases.remove(&alias_key(alias));
        }
        for (address, name) in reverse_records(&previous, &base) {
            let Some(names) = self.addresses.get_mut(&address) else {
                continue;
            };
            names.remove(&name);
            if names.is_empty() {
                self.addresses.remove(&address);
            }
        }

        let Some((service, slices)) = service else {
            return;
        };
        let names = ServiceRecords {
            aliases: dns_aliases(service),
            ..names(service, slices)
        };
        self.aliases.extend(names.aliases.iter().map(alias_key));
        for (address, name) in reverse_records(&names, &base) {
            self.addresses.entry(address).or_default().insert(name);
        }
        self.services.insert(key, names);
    }

    /// Records a pod of this node, which may ask for short names. `None` removes it.
    pub fn set_pod(&mut self, namespace: &str, name: &str, pod: Option<&Pod>) {
        self.short_name_clients
            .set((namespace.to_owned(), name.to_owned()), pod);
    }

    /// Like [`ClusterZone::answer`], but a pod that has asked for it also finds the names of its namespace without a
    /// search domain.
    pub fn answer_client(&self, client: IpAddr, name: &str, query_type: QueryType) -> LookupResult {
        let result = self.answer(name, query_type);
        let (LookupResult::NotAuthoritative, Some(namespace)) =
            (&result, self.short_name_clients.namespace(client))
        else {
            return result;
        };

        let name = name.trim_end_matches('.');
        let below = |label| {
            self.answer(
                &format!("{name}.{namespace}.{label}.{}", self.domain),
                query_type,
            )
        };
        let mut found = ["svc", ALIAS_SUBDOMAIN].into_iter().map(below);
        found
            .find(|it| matches!(it, LookupResult::Records(_)))
            .unwrap_or(result)
    }

    /// Looks up `name`, which is case-insensitive and may end with a dot.
    pub fn answer(&self, name: &str, query_type: QueryType) -> LookupResult {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if let Some(host) = self.custom.hosts.get(&name) {
            return LookupResult::Records(addresses(host, query_type));
        }

        if let Some(address) = parse_reverse_name(&name) {
            let custom = || {
                Some(vec![Record::Ptr(format!(
                    "{}.",
                    self.custom.names.get(&address)?
                ))])
            };
            return match self.addresses.get(&address).map(ptr).or_else(custom) {
                Some(records) if query_type == QueryType::Ptr => LookupResult::Records(records),
                Some(_) => LookupResult::Records(Vec::new()),
                None => LookupResult::NotAuthoritative,
            };
        }

        if name == self.domain {
            return LookupResult::Records(Vec::new());
        }
        let Some(inner) = name
            .strip_suffix(&self.domain)
            .and_then(|prefix| prefix.strip_suffix('.'))
        else {
            return LookupResult::NotAuthoritative;
        };
        if self.is_partial {
            return LookupResult::NotSynced;
        }

        // Names in the cluster domain are matched from the last label to the first.
        let labels: Vec<&str> = inner.split('.').rev().collect();
        match labels.as_slice() {
            ["dns-version"] if query_type == QueryType::Txt => {
                LookupResult::Records(vec![Record::Txt("1.1.0".to_owned())])
            }
            ["dns-version" | "svc" | "pod" | ALIAS_SUBDOMAIN] => LookupResult::Records(Vec::new()),
            ["svc" | ALIAS_SUBDOMAIN, namespace] => self.namespace(namespace),
            ["svc", namespace, path @ ..] => self.in_namespace(namespace, path, query_type),
            [ALIAS_SUBDOMAIN, namespace, path @ ..] => self.alias(namespace, path, query_type),
            ["pod", _namespace, address] => pod(address, query_type),
            _ => LookupResult::NxDomain,
        }
    }

    fn namespace(&self, namespace: &str) -> LookupResult {
        let first = (namespace.to_owned(), String::new());
        let known = self
            .services
            .range(first..)
            .next()
            .is_some_and(|((found, _), _)| found == namespace);
        if known {
            LookupResult::Records(Vec::new())
        } else {
            LookupResult::NxDomain
        }
    }

    /// Looks up the labels of a name below a namespace, the last one first. The names of Services hide aliases.
    fn in_namespace(&self, namespace: &str, path: &[&str], query_type: QueryType) -> LookupResult {
        let [service, prefix @ ..] = path else {
            return LookupResult::NxDomain;
        };
        match self.service(namespace, service, prefix, query_type) {
            LookupResult::NxDomain if prefix.is_empty() => self.alias(namespace, path, query_type),
            result => result,
        }
    }

    /// Looks up the labels of an alias, the last one first.
    fn alias(&self, namespace: &str, path: &[&str], query_type: QueryType) -> LookupResult {
        let alias = Vec::from_iter(path.iter().rev().copied()).join(".");
        let owners = self
            .aliases
            .range((namespace.to_owned(), alias.clone(), String::new())..);
        let owners = owners.take_while(|(other_namespace, other, _)| {
            other_namespace == namespace && *other == alias
        });
        let found = owners.filter_map(|(_, _, service)| {
            match self.service(namespace, service, &[], query_type) {
                LookupResult::Records(records) => Some(records),
                _ => None,
            }
        });
        found
            .reduce(|all, more| [all, more].concat())
            .map_or(LookupResult::NxDomain, LookupResult::Records)
    }

    fn service(
        &self,
        namespace: &str,
        service: &str,
        prefix: &[&str],
        query_type: QueryType,
    ) -> LookupResult {
        let key = (namespace.to_owned(), service.to_owned());
        let Some(names) = self.services.get(&key) else {
            return LookupResult::NxDomain;
        };
        let base = format!("{service}.{namespace}.svc.{}.", self.domain);

        match prefix {
            _ if names.headless && names.addresses.is_empty() => LookupResult::NxDomain,
            [] => LookupResult::Records(match (&names.external, query_type) {
                (Some(name), _) => vec![Record::Cname(format!("{name}."))],
                (None, QueryType::Srv) => srv(names, None, &base),
                _ => addresses(&names.addresses, query_type),
            }),
            [protocol, port] if protocol.starts_with('_') && port.starts_with('_') => {
                let records = srv(names, Some((port, protocol)), &base);
                match (records.is_empty(), query_type) {
                    (true, _) => LookupResult::NxDomain,
                    (false, QueryType::Srv) => LookupResult::Records(records),
                    (false, _) => LookupResult::Records(Vec::new()),
                }
            }
            // NXDOMAIN would say that the names below it do not exist either (RFC 8020).
            [protocol] if names.ports.iter().any(|(_, label, ..)| label == protocol) => {
                LookupResult::Records(Vec::new())
            }
            [host] => match names.hosts.get(*host) {
                Some(host_addresses) => {
                    LookupResult::Records(addresses(host_addresses, query_type))
                }
                None => LookupResult::NxDomain,
            },
            _ => LookupResult::NxDomain,
        }
    }
}

fn names(service: &Service, slices: &mut dyn Iterator<Item = &EndpointSlice>) -> ServiceRecords {
    let mut names = ServiceRecords::default();
    let Some(spec) = &service.spec else {
        return names;
    };
    if spec.type_.as_deref() == Some("ExternalName") {
        names.external = spec
            .external_name
            .as_ref()
            .map(|name| name.trim_end_matches('.').to_owned());
        return names;
    }

    // A Service with a cluster IP resolves to that address.
    names.headless = spec.cluster_ip.as_deref() == Some("None");
    if !names.headless {
        let cluster_ips = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
        names.addresses = cluster_ips.filter_map(|ip| ip.parse().ok()).collect();
        for port in spec.ports.iter().flatten() {
            if let Ok(number) = u16::try_from(port.port) {
                let protocol = protocol_label(port.protocol.as_deref());
                names
                    .ports
                    .insert((port_label(port.name.as_deref()), protocol, number, None));
            }
        }
        return names;
    }

    // A headless Service resolves to its ready endpoints, each of which also has a name of its own.
    let publish_not_ready = spec.publish_not_ready_addresses == Some(true);
    for slice in slices {
        for endpoint in slice.endpoints.iter().flatten() {
            if !is_ready(endpoint) && !publish_not_ready {
                continue;
            }

            for address in endpoint
                .addresses
                .iter()
                .filter_map(|text| text.parse::<IpAddr>().ok())
            {
                let host = endpoint
                    .hostname
                    .clone()
                    .unwrap_or_else(|| address_host_name(address));
                names.addresses.insert(address);
                for port in slice.ports.iter().flatten() {
                    if let Some(number) = port.port.and_then(|port| u16::try_from(port).ok()) {
                        let name = port_label(port.name.as_deref());
                        let protocol = protocol_label(port.protocol.as_deref());
                        names
                            .ports
                            .insert((name, protocol, number, Some(host.clone())));
                    }
                }
                // The members of a StatefulSet find each other by SRV records, also if the service has no ports.
                if slice.ports.as_ref().is_none_or(Vec::is_empty) {
                    names
                        .ports
                        .insert((String::new(), String::new(), 0, Some(host.clone())));
                }
                names.hosts.entry(host).or_default().insert(address);
            }
        }
    }
    names
}

fn port_label(name: Option<&str>) -> String {
    name.filter(|name| !name.is_empty())
        .map(|name| format!("_{name}"))
        .unwrap_or_default()
}

fn protocol_label(protocol: Option<&str>) -> String {
    format!("_{}", protocol.unwrap_or("TCP").to_ascii_lowercase())
}

/// Returns the host name of an endpoint without `hostname`: its address with dashes.
fn address_host_name(address: IpAddr) -> String {
    address.to_string().replace(['.', ':'], "-")
}

/// Returns the addresses of a service with their names. `base` is the name of the service.
fn reverse_records(names: &ServiceRecords, base: &str) -> Vec<(IpAddr, ReverseName)> {
    let hosts = names.hosts.iter().flat_map(|(host, addresses)| {
        addresses.iter().map(move |address| {
            let is_generated = *host == address_host_name(*address);
            (
                *address,
                ReverseName {
                    is_generated,
                    name: format!("{host}.{base}"),
                },
            )
        })
    });
    let own_name = || ReverseName {
        is_generated: false,
        name: base.to_owned(),
    };
    let service_addresses = names.addresses.iter().filter(|_| !names.headless);
    hosts
        .chain(service_addresses.map(|address| (*address, own_name())))
        .collect()
}

fn addresses(all: &BTreeSet<IpAddr>, query_type: QueryType) -> Vec<Record> {
    let records = all
        .iter()
        .filter_map(|address| match (address, query_type) {
            (IpAddr::V4(address), QueryType::A) => Some(Record::A(*address)),
            (IpAddr::V6(address), QueryType::Aaaa) => Some(Record::Aaaa(*address)),
            _ => None,
        });
    records.collect()
}

fn srv(names: &ServiceRecords, filter: Option<(&str, &str)>, base: &str) -> Vec<Record> {
    let ports = names.ports.iter().filter(|(port, protocol, ..)| {
        filter.is_none_or(|filter| filter == (port.as_str(), protocol.as_str()))
    });
    let records = ports.map(|(_, _, port, host)| {
        let target = host
            .as_ref()
            .map_or_else(|| base.to_owned(), |host| format!("{host}.{base}"));
        Record::Srv {
            port: *port,
            target,
        }
    });
    // The same port can be listed for several protocols.
    Vec::from_iter(records.collect::<BTreeSet<_>>())
}

/// Most resolvers use only one of the records, so generated names are left out if the address has another one.
fn ptr(names: &BTreeSet<ReverseName>) -> Vec<Record> {
    let only_generated = names.iter().all(|name| name.is_generated);
    names
        .iter()
        .filter(|name| only_generated || !name.is_generated)
        .map(|name| Record::Ptr(name.name.clone()))
        .collect()
}

fn pod(label: &str, query_type: QueryType) -> LookupResult {
    let ipv4 = label.replace('-', ".").parse().map(IpAddr::V4);
    match ipv4.or_else(|_| label.replace('-', ":").parse().map(IpAddr::V6)) {
        Ok(address) => LookupResult::Records(addresses(&BTreeSet::from([address]), query_type)),
        Err(_) => LookupResult::NxDomain,
    }
}

fn parse_reverse_name(name: &str) -> Option<IpAddr> {
    if let Some(labels) = name.strip_suffix(".ip6.arpa") {
        let digit = |label: &str| {
            u8::from_str_radix(label, 16)
                .ok()
                .filter(|_| label.len() == 1)
        };
        let digits: [u8; 32] = labels
            .rsplit('.')
            .map(digit)
            .collect::<Option<Vec<_>>>()?
            .try_into()
            .ok()?;
        let bits = digits
            .iter()
            .fold(0, |bits, digit| bits << 4 | u128::from(*digit));
        return Some(Ipv6Addr::from_bits(bits).into());
    }

    let labels = name.strip_suffix(".in-addr.arpa")?;
    let mut bytes: Vec<u8> = labels
        .split('.')
        .map(|label| label.parse().ok())
        .collect::<Option<_>>()?;
    bytes.reverse();
    let bytes: [u8; 4] = bytes.try_into().ok()?;
    Some(IpAddr::V4(bytes.into()))
}

#[cfg(test)]
mod tests;
