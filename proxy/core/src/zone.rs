//! Resolves cluster DNS names from Services (also headless ones) and EndpointSlices.
//!
//! Follows the specification of DNS-based service discovery for Kubernetes, version 1.1.0
//! (<https://github.com/kubernetes/dns/blob/master/docs/specification.md>).
//!
//! Below the cluster domain, the zone has these names:
//!
//! ```text
//! SERVICE.NAMESPACE.svc                  cluster IPs, or the endpoints of a headless Service
//! HOST.SERVICE.NAMESPACE.svc             one endpoint of a headless Service
//! _PORT._PROTOCOL.SERVICE.NAMESPACE.svc  SRV records of a named port
//! ALIAS.NAMESPACE.dns-aliases            Services with this alias
//! 10-0-0-1.NAMESPACE.pod                 the address in the first label
//! ```

mod aliases;
mod custom;
mod delta;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde::{Deserialize, Serialize};

use self::aliases::ShortNameClients;
pub use self::aliases::{ALIAS_SUBDOMAIN, MAX_DNS_ALIASES, dns_aliases, first_excess_alias};
pub use self::custom::CustomRecords;
pub use self::delta::ZoneDelta;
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
    /// The name is in the cluster domain, but not all services are known yet: fail, so that the
    /// client retries.
    NotSynced,
    /// The name does not exist.
    NxDomain,
    /// The name exists. The list is empty if it has no record of the requested type.
    Records(Vec<Record>),
}

/// DNS data of one Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ServiceRecords {
    /// Target of a Service of type ExternalName.
    external_name: Option<String>,
    addresses: BTreeSet<IpAddr>,
    /// Endpoint addresses of a headless service, by host name.
    hosts: BTreeMap<String, BTreeSet<IpAddr>>,
    ports: BTreeSet<SrvPort>,
    headless: bool,
    aliases: BTreeSet<String>,
}

/// Port for which a Service has an SRV record.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct SrvPort {
    /// Label such as `_http`. It is empty for a port without a name, so only a query for the
    /// Service itself finds that port.
    name_label: String,
    /// Label such as `_tcp`.
    protocol_label: String,
    number: u16,
    /// Host name of an endpoint, or `None` for the Service itself.
    host: Option<String>,
}

/// Name of an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReverseName {
    /// Whether the name is derived from the address, because the endpoint has no `hostname`.
    is_generated: bool,
    name: String,
}

/// All DNS names of the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterZone {
    domain: String,
    /// Records by namespace and name. The zone is cloned for each change, so the maps are
    /// persistent: their clones share memory.
    services: OrdMap<(String, String), ServiceRecords>,
    /// Names of each address. An endpoint can belong to several services.
    reverse_names: OrdMap<IpAddr, BTreeSet<ReverseName>>,
    /// Triples of namespace, alias and Service name. As in Docker, several Services can share an
    /// alias.
    aliases: OrdSet<(String, String, String)>,
    short_name_clients: ShortNameClients,
    custom: Arc<CustomRecords>,
    /// Whether services may be missing.
    is_partial: bool,
}

impl ClusterZone {
    /// Creates a zone without services. `domain` is the cluster domain, for instance
    /// `cluster.local`.
    pub fn new(domain: &str) -> ClusterZone {
        ClusterZone {
            domain: domain.trim_matches('.').to_ascii_lowercase(),
            ..ClusterZone::default()
        }
    }

    /// Creates a zone whose services are not complete yet: until [`ClusterZone::mark_synced`],
    /// names in the cluster domain get [`LookupResult::NotSynced`].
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

        let records = service.map(|(service, slices)| ServiceRecords {
            aliases: dns_aliases(service),
            ..service_records(service, slices)
        });
        self.set_records(namespace, name, records);
    }

    fn set_records(&mut self, namespace: &str, name: &str, records: Option<ServiceRecords>) {
        let key = (namespace.to_owned(), name.to_owned());
        let service_fqdn = format!("{name}.{namespace}.svc.{}.", self.domain);
        let alias_key = |alias: &String| (namespace.to_owned(), alias.clone(), name.to_owned());

        // Remove the previous records, then add the current ones.
        let previous = self.services.remove(&key).unwrap_or_default();
        for alias in &previous.aliases {
            self.aliases.remove(&alias_key(alias));
        }
        for (address, name) in reverse_records(&previous, &service_fqdn) {
            let Some(names) = self.reverse_names.get_mut(&address) else {
                continue;
            };
            names.remove(&name);
            if names.is_empty() {
                self.reverse_names.remove(&address);
            }
        }

        let Some(entry) = records else {
            return;
        };
        self.aliases.extend(entry.aliases.iter().map(alias_key));
        for (address, name) in reverse_records(&entry, &service_fqdn) {
            self.reverse_names.entry(address).or_default().insert(name);
        }
        self.services.insert(key, entry);
    }

    /// Records a pod of this node, which may ask for short names. `None` removes it.
    pub fn set_pod(&mut self, namespace: &str, name: &str, pod: Option<&Pod>) {
        self.short_name_clients
            .set((namespace.to_owned(), name.to_owned()), pod);
    }

    /// Like [`ClusterZone::answer`], but also resolves short names such as `db` in the client's
    /// namespace, if the client is a pod that has opted into Docker's DNS behaviour.
    pub fn answer_client(&self, client: IpAddr, name: &str, query_type: QueryType) -> LookupResult {
        let result = self.answer(name, query_type);
        if result != LookupResult::NotAuthoritative {
            return result;
        }
        let Some(namespace) = self.short_name_clients.namespace(client) else {
            return result;
        };

        let name = name.trim_end_matches('.');
        for subdomain in ["svc", ALIAS_SUBDOMAIN] {
            let full_name = format!("{name}.{namespace}.{subdomain}.{}", self.domain);
            if let LookupResult::Records(records) = self.answer(&full_name, query_type) {
                return LookupResult::Records(records);
            }
        }
        result
    }

    /// Looks up `name`, which is case-insensitive and may end with a dot.
    pub fn answer(&self, name: &str, query_type: QueryType) -> LookupResult {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if let Some(host) = self.custom.hosts.get(&name) {
            return LookupResult::Records(address_records(host, query_type));
        }

        if let Some(address) = parse_reverse_name(&name) {
            return self.reverse_lookup(address, query_type);
        }

        if name == self.domain {
            return LookupResult::Records(Vec::new());
        }
        let Some(relative_name) = name
            .strip_suffix(&self.domain)
            .and_then(|prefix| prefix.strip_suffix('.'))
        else {
            return LookupResult::NotAuthoritative;
        };
        if self.is_partial {
            return LookupResult::NotSynced;
        }

        // Names in the cluster domain are matched from the last label to the first.
        let labels: Vec<&str> = relative_name.split('.').rev().collect();
        match labels.as_slice() {
            ["dns-version"] if query_type == QueryType::Txt => {
                LookupResult::Records(vec![Record::Txt("1.1.0".to_owned())])
            }
            ["dns-version" | "svc" | "pod" | ALIAS_SUBDOMAIN] => LookupResult::Records(Vec::new()),
            ["svc" | ALIAS_SUBDOMAIN, namespace] => self.look_up_namespace(namespace),
            ["svc", namespace, reversed_labels @ ..] => {
                self.look_up_in_namespace(namespace, reversed_labels, query_type)
            }
            [ALIAS_SUBDOMAIN, namespace, reversed_labels @ ..] => {
                self.look_up_alias(namespace, reversed_labels, query_type)
            }
            ["pod", _namespace, address] => look_up_pod(address, query_type),
            _ => LookupResult::NxDomain,
        }
    }

    fn reverse_lookup(&self, address: IpAddr, query_type: QueryType) -> LookupResult {
        let records = if let Some(names) = self.reverse_names.get(&address) {
            ptr_records(names)
        } else if let Some(name) = self.custom.names.get(&address) {
            vec![Record::Ptr(format!("{name}."))]
        } else {
            return LookupResult::NotAuthoritative;
        };

        if query_type == QueryType::Ptr {
            LookupResult::Records(records)
        } else {
            LookupResult::Records(Vec::new())
        }
    }

    /// Looks up the name of a namespace, which exists if the namespace has a Service.
    fn look_up_namespace(&self, namespace: &str) -> LookupResult {
        let first = (namespace.to_owned(), String::new());
        let has_service = self
            .services
            .range(first..)
            .next()
            .is_some_and(|((next_namespace, _), _)| next_namespace == namespace);
        if has_service {
            LookupResult::Records(Vec::new())
        } else {
            LookupResult::NxDomain
        }
    }

    /// Looks up the labels of a name below a namespace, the last one first. The names of Services
    /// hide aliases.
    fn look_up_in_namespace(
        &self,
        namespace: &str,
        reversed_labels: &[&str],
        query_type: QueryType,
    ) -> LookupResult {
        let [service, prefix @ ..] = reversed_labels else {
            return LookupResult::NxDomain;
        };
        match self.look_up_service(namespace, service, prefix, query_type) {
            LookupResult::NxDomain if prefix.is_empty() => {
                self.look_up_alias(namespace, reversed_labels, query_type)
            }
            result => result,
        }
    }

    /// Looks up the labels of an alias, the last one first.
    fn look_up_alias(
        &self,
        namespace: &str,
        reversed_labels: &[&str],
        query_type: QueryType,
    ) -> LookupResult {
        let labels: Vec<&str> = reversed_labels.iter().rev().copied().collect();
        let alias = labels.join(".");
        let first = (namespace.to_owned(), alias.clone(), String::new());

        // Combine the records of all Services with this alias.
        let mut answers = Vec::new();
        for (entry_namespace, entry_alias, service) in self.aliases.range(first..) {
            if entry_namespace != namespace || *entry_alias != alias {
                break;
            }
            if let LookupResult::Records(records) =
                self.look_up_service(namespace, service, &[], query_type)
            {
                answers.push(records);
            }
        }

        if answers.is_empty() {
            LookupResult::NxDomain
        } else {
            LookupResult::Records(answers.concat())
        }
    }

    /// Looks up the name of a Service, or a name below it. `prefix` has the further labels, from
    /// right to left.
    fn look_up_service(
        &self,
        namespace: &str,
        service: &str,
        prefix: &[&str],
        query_type: QueryType,
    ) -> LookupResult {
        let key = (namespace.to_owned(), service.to_owned());
        let Some(entry) = self.services.get(&key) else {
            return LookupResult::NxDomain;
        };
        if entry.headless && entry.addresses.is_empty() {
            return LookupResult::NxDomain;
        }
        let service_fqdn = format!("{service}.{namespace}.svc.{}.", self.domain);

        match prefix {
            [] => LookupResult::Records(match (&entry.external_name, query_type) {
                (Some(name), _) => vec![Record::Cname(format!("{name}."))],
                (None, QueryType::Srv) => srv_records(entry, None, &service_fqdn),
                _ => address_records(&entry.addresses, query_type),
            }),
            [protocol, port] if protocol.starts_with('_') && port.starts_with('_') => {
                let records = srv_records(entry, Some((port, protocol)), &service_fqdn);
                if records.is_empty() {
                    LookupResult::NxDomain
                } else if query_type == QueryType::Srv {
                    LookupResult::Records(records)
                } else {
                    LookupResult::Records(Vec::new())
                }
            }
            // NXDOMAIN would say that the names below it do not exist either (RFC 8020).
            [protocol]
                if entry
                    .ports
                    .iter()
                    .any(|port| port.protocol_label == *protocol) =>
            {
                LookupResult::Records(Vec::new())
            }
            [host] => match entry.hosts.get(*host) {
                Some(host_addresses) => {
                    LookupResult::Records(address_records(host_addresses, query_type))
                }
                None => LookupResult::NxDomain,
            },
            _ => LookupResult::NxDomain,
        }
    }
}

fn service_records(
    service: &Service,
    slices: &mut dyn Iterator<Item = &EndpointSlice>,
) -> ServiceRecords {
    let mut entry = ServiceRecords::default();
    let Some(spec) = &service.spec else {
        return entry;
    };
    if spec.type_.as_deref() == Some("ExternalName") {
        entry.external_name = spec
            .external_name
            .as_ref()
            .map(|name| name.trim_end_matches('.').to_owned());
        return entry;
    }

    // A Service with a cluster IP resolves to that address.
    entry.headless = spec.cluster_ip.as_deref() == Some("None");
    if !entry.headless {
        let cluster_ips = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
        entry.addresses = cluster_ips.filter_map(|ip| ip.parse().ok()).collect();
        for port in spec.ports.iter().flatten() {
            if let Ok(number) = u16::try_from(port.port) {
                entry.ports.insert(SrvPort {
                    name_label: port_label(port.name.as_deref()),
                    protocol_label: protocol_label(port.protocol.as_deref()),
                    number,
                    host: None,
                });
            }
        }
        return entry;
    }

    // A headless Service resolves to its ready endpoints, each of which also has a name of its own.
    let publish_not_ready = spec.publish_not_ready_addresses == Some(true);
    for slice in slices {
        for endpoint in slice.endpoints.iter().flatten() {
            if !is_ready(endpoint) && !publish_not_ready {
                continue;
            }

            for address in crate::services::addresses(endpoint.addresses.iter()) {
                let host = endpoint
                    .hostname
                    .clone()
                    .unwrap_or_else(|| address_host_name(address));
                add_host(&mut entry, host, address, slice);
            }
        }
    }
    entry
}

/// Adds an endpoint of a headless Service, with the ports of its slice.
fn add_host(records: &mut ServiceRecords, host: String, address: IpAddr, slice: &EndpointSlice) {
    let ports = slice.ports.as_deref().unwrap_or_default();
    for port in ports {
        if let Some(number) = port.port
            && let Ok(number) = u16::try_from(number)
        {
            records.ports.insert(SrvPort {
                name_label: port_label(port.name.as_deref()),
                protocol_label: protocol_label(port.protocol.as_deref()),
                number,
                host: Some(host.clone()),
            });
        }
    }

    // The members of a StatefulSet find each other by SRV records, even if the Service has no
    // ports.
    if ports.is_empty() {
        records.ports.insert(SrvPort {
            host: Some(host.clone()),
            ..SrvPort::default()
        });
    }

    records.addresses.insert(address);
    records.hosts.entry(host).or_default().insert(address);
}

fn port_label(name: Option<&str>) -> String {
    match name {
        None | Some("") => String::new(),
        Some(name) => format!("_{name}"),
    }
}

fn protocol_label(protocol: Option<&str>) -> String {
    format!("_{}", protocol.unwrap_or("TCP").to_ascii_lowercase())
}

/// Returns the host name of an endpoint without `hostname`: its address with dashes.
fn address_host_name(address: IpAddr) -> String {
    address.to_string().replace(['.', ':'], "-")
}

/// Returns the addresses of a service with their names. `service_fqdn` is the name of the service.
fn reverse_records(entry: &ServiceRecords, service_fqdn: &str) -> Vec<(IpAddr, ReverseName)> {
    let mut records = Vec::new();
    for (host, addresses) in &entry.hosts {
        for &address in addresses {
            let name = ReverseName {
                is_generated: *host == address_host_name(address),
                name: format!("{host}.{service_fqdn}"),
            };
            records.push((address, name));
        }
    }

    if !entry.headless {
        for &address in &entry.addresses {
            let name = ReverseName {
                is_generated: false,
                name: service_fqdn.to_owned(),
            };
            records.push((address, name));
        }
    }
    records
}

/// Returns the A or AAAA records that answer a query.
fn address_records(addresses: &BTreeSet<IpAddr>, query_type: QueryType) -> Vec<Record> {
    let records = addresses
        .iter()
        .filter_map(|address| match (address, query_type) {
            (IpAddr::V4(address), QueryType::A) => Some(Record::A(*address)),
            (IpAddr::V6(address), QueryType::Aaaa) => Some(Record::Aaaa(*address)),
            _ => None,
        });
    records.collect()
}

/// Returns the SRV records of the port with the given name and protocol labels, or of all ports.
fn srv_records(
    entry: &ServiceRecords,
    labels: Option<(&str, &str)>,
    service_fqdn: &str,
) -> Vec<Record> {
    // The same port can be listed for several protocols, so the set removes duplicates.
    let mut records = BTreeSet::new();
    for port in &entry.ports {
        if let Some((name, protocol)) = labels
            && (port.name_label != name || port.protocol_label != protocol)
        {
            continue;
        }
        let target = match &port.host {
            Some(host) => format!("{host}.{service_fqdn}"),
            None => service_fqdn.to_owned(),
        };
        records.insert(Record::Srv {
            port: port.number,
            target,
        });
    }
    records.into_iter().collect()
}

/// Returns the PTR records of an address. Most resolvers use only one record, so generated names
/// are left out if there is a better name.
fn ptr_records(names: &BTreeSet<ReverseName>) -> Vec<Record> {
    let only_generated = names.iter().all(|name| name.is_generated);
    names
        .iter()
        .filter(|name| only_generated || !name.is_generated)
        .map(|name| Record::Ptr(name.name.clone()))
        .collect()
}

/// Resolves a label such as `10-0-0-1` to its address, whether or not a pod has that address.
fn look_up_pod(label: &str, query_type: QueryType) -> LookupResult {
    let ipv4 = label.replace('-', ".").parse().map(IpAddr::V4);
    match ipv4.or_else(|_| label.replace('-', ":").parse().map(IpAddr::V6)) {
        Ok(address) => {
            LookupResult::Records(address_records(&BTreeSet::from([address]), query_type))
        }
        Err(_) => LookupResult::NxDomain,
    }
}

/// Returns the address in a name such as `1.0.0.10.in-addr.arpa`.
fn parse_reverse_name(name: &str) -> Option<IpAddr> {
    if let Some(labels) = name.strip_suffix(".ip6.arpa") {
        // Each label is one hexadecimal digit, and the least significant digit comes first.
        if labels.split('.').count() != 32 {
            return None;
        }
        let mut bits = 0;
        for label in labels.rsplit('.') {
            if label.len() != 1 {
                return None;
            }
            bits = bits << 4 | u128::from_str_radix(label, 16).ok()?;
        }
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
