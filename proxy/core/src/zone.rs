//! Resolves cluster DNS names from Services (also headless ones) and EndpointSlices.
//!
//! Follows the specification of DNS-based service discovery for Kubernetes, version 1.1.0
//! (<https://github.com/kubernetes/dns/blob/master/docs/specification.md>).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use imbl::OrdMap;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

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
    /// (`_port`, `_protocol`, port number, host). `None` as host means the service itself.
    ports: BTreeSet<(String, String, u16, Option<String>)>,
    headless: bool,
}

/// All DNS names of the cluster.
#[derive(Clone, Debug)]
pub struct ClusterZone {
    domain: String,
    /// Each change clones the zone, so clones share their memory.
    services: OrdMap<(String, String), ServiceRecords>,
    addresses: OrdMap<IpAddr, String>,
    /// Whether services may be missing.
    is_partial: bool,
}

impl ClusterZone {
    /// Creates a zone without services. `domain` is the cluster domain, for instance `cluster.local`.
    pub fn new(domain: &str) -> ClusterZone {
        let domain = domain.trim_matches('.').to_ascii_lowercase();
        ClusterZone { domain, services: OrdMap::new(), addresses: OrdMap::new(), is_partial: false }
    }

    /// Creates a zone whose services are not complete yet: until [`ClusterZone::mark_synced`], names in the cluster
    /// domain get [`LookupResult::NotSynced`].
    pub fn new_unsynced(domain: &str) -> ClusterZone {
        ClusterZone { is_partial: true, ..ClusterZone::new(domain) }
    }

    /// Records that the zone has all services.
    pub fn mark_synced(&mut self) {
        self.is_partial = false;
    }

    /// Returns the cluster domain without leading and trailing dots.
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// Sets the DNS names of a Service. `None` removes them.
    pub fn set(
        &mut self,
        namespace: &str,
        name: &str,
        service: Option<(&Service, &mut dyn Iterator<Item = &EndpointSlice>)>,
    ) {
        let key = (namespace.to_owned(), name.to_owned());
        if let Some(old) = self.services.remove(&key) {
            reverse_records(&old).for_each(|(address, _)| {
                self.addresses.remove(&address);
            });
        }
        let Some((service, slices)) = service else { return };
        let names = names(service, slices);
        let base = format!("{name}.{namespace}.svc.{}.", self.domain);
        for (address, host) in reverse_records(&names) {
            let name = host.map_or_else(|| base.clone(), |host| format!("{host}.{base}"));
            self.addresses.insert(address, name);
        }
        self.services.insert(key, names);
    }

    /// Looks up `name`, which is case-insensitive and may end with a dot.
    pub fn answer(&self, name: &str, query_type: QueryType) -> LookupResult {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        if let Some(address) = parse_reverse_name(&name) {
            return match self.addresses.get(&address) {
                Some(name) if query_type == QueryType::Ptr => {
                    LookupResult::Records(vec![Record::Ptr(name.clone())])
                }
                Some(_) => LookupResult::Records(Vec::new()),
                None => LookupResult::NotAuthoritative,
            };
        }
        if name == self.domain {
            return LookupResult::Records(Vec::new());
        }
        let Some(inner) = name.strip_suffix(&self.domain).and_then(|prefix| prefix.strip_suffix('.')) else {
            return LookupResult::NotAuthoritative;
        };
        if self.is_partial {
            return LookupResult::NotSynced;
        }
        let labels: Vec<&str> = inner.split('.').rev().collect();
        match labels.as_slice() {
            ["dns-version"] if query_type == QueryType::Txt => {
                LookupResult::Records(vec![Record::Txt("1.1.0".to_owned())])
            }
            ["dns-version"] | ["svc"] | ["pod"] => LookupResult::Records(Vec::new()),
            ["svc", namespace] => self.namespace(namespace),
            ["svc", namespace, service, prefix @ ..] => self.service(namespace, service, prefix, query_type),
            ["pod", _namespace, address] => pod(address, query_type),
            _ => LookupResult::NxDomain,
        }
    }

    fn namespace(&self, namespace: &str) -> LookupResult {
        let first = (namespace.to_owned(), String::new());
        let known = self.services.range(first..).next().is_some_and(|((found, _), _)| found == namespace);
        if known { LookupResult::Records(Vec::new()) } else { LookupResult::NxDomain }
    }

    fn service(
        &self,
        namespace: &str,
        service: &str,
        prefix: &[&str],
        query_type: QueryType,
    ) -> LookupResult {
        let key = (namespace.to_owned(), service.to_owned());
        let Some(names) = self.services.get(&key) else { return LookupResult::NxDomain };
        let base = format!("{service}.{namespace}.svc.{}.", self.domain);
        match prefix {
            [] => LookupResult::Records(match (&names.external, query_type) {
                (Some(name), QueryType::A | QueryType::Aaaa | QueryType::Other) => {
                    vec![Record::Cname(format!("{name}."))]
                }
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
            [host] => match names.hosts.get(*host) {
                Some(host_addresses) => LookupResult::Records(addresses(host_addresses, query_type)),
                None => LookupResult::NxDomain,
            },
            _ => LookupResult::NxDomain,
        }
    }
}

fn names(service: &Service, slices: &mut dyn Iterator<Item = &EndpointSlice>) -> ServiceRecords {
    let mut names = ServiceRecords::default();
    let Some(spec) = &service.spec else { return names };
    if spec.type_.as_deref() == Some("ExternalName") {
        names.external = spec.external_name.as_ref().map(|name| name.trim_end_matches('.').to_owned());
        return names;
    }
    names.headless = spec.cluster_ip.as_deref() == Some("None");
    if !names.headless {
        names.addresses = spec
            .cluster_ips
            .iter()
            .flatten()
            .chain(&spec.cluster_ip)
            .filter_map(|ip| ip.parse().ok())
            .collect();
        for port in spec.ports.iter().flatten() {
            if let (Some(name), Ok(number)) = (&port.name, u16::try_from(port.port)) {
                names.ports.insert((
                    format!("_{name}"),
                    protocol_label(port.protocol.as_deref()),
                    number,
                    None,
                ));
            }
        }
        return names;
    }
    let publish_not_ready = spec.publish_not_ready_addresses == Some(true);
    for slice in slices {
        for endpoint in slice.endpoints.iter().flatten() {
            let ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true);
            if !ready && !publish_not_ready {
                continue;
            }
            for address in endpoint.addresses.iter().filter_map(|text| text.parse::<IpAddr>().ok()) {
                let host = endpoint.hostname.clone().unwrap_or_else(|| address_host_name(address));
                names.addresses.insert(address);
                for port in slice.ports.iter().flatten() {
                    let number = port.port.and_then(|port| u16::try_from(port).ok());
                    if let (Some(name), Some(number)) =
                        (port.name.as_ref().filter(|name| !name.is_empty()), number)
                    {
                        let protocol = protocol_label(port.protocol.as_deref());
                        names.ports.insert((format!("_{name}"), protocol, number, Some(host.clone())));
                    }
                }
                names.hosts.entry(host).or_default().insert(address);
            }
        }
    }
    names
}

fn protocol_label(protocol: Option<&str>) -> String {
    format!("_{}", protocol.unwrap_or("TCP").to_ascii_lowercase())
}

/// Returns the host name of an endpoint without `hostname`: its address with dashes.
fn address_host_name(address: IpAddr) -> String {
    address.to_string().replace(['.', ':'], "-")
}

fn reverse_records(names: &ServiceRecords) -> impl Iterator<Item = (IpAddr, Option<&str>)> {
    let hosts = names
        .hosts
        .iter()
        .flat_map(|(host, all)| all.iter().map(move |address| (*address, Some(host.as_str()))));
    let service_addresses =
        names.addresses.iter().filter(|_| !names.headless).map(|address| (*address, None));
    hosts.chain(service_addresses)
}

fn addresses(all: &BTreeSet<IpAddr>, query_type: QueryType) -> Vec<Record> {
    let records = all.iter().filter_map(|address| match (address, query_type) {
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
        let target = host.as_ref().map_or_else(|| base.to_owned(), |host| format!("{host}.{base}"));
        Record::Srv { port: *port, target }
    });
    records.collect()
}

fn pod(label: &str, query_type: QueryType) -> LookupResult {
    if let Ok(address) = label.replace('-', ".").parse::<Ipv4Addr>() {
        return LookupResult::Records(addresses(&BTreeSet::from([IpAddr::V4(address)]), query_type));
    }
    match label.replace('-', ":").parse::<Ipv6Addr>() {
        Ok(address) => LookupResult::Records(addresses(&BTreeSet::from([IpAddr::V6(address)]), query_type)),
        Err(_) => LookupResult::NxDomain,
    }
}

fn parse_reverse_name(name: &str) -> Option<IpAddr> {
    let labels = name.strip_suffix(".in-addr.arpa")?;
    let mut bytes: Vec<u8> = labels.split('.').map(|label| label.parse().ok()).collect::<Option<_>>()?;
    bytes.reverse();
    let bytes: [u8; 4] = bytes.try_into().ok()?;
    Some(IpAddr::V4(bytes.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone() -> ClusterZone {
        let mut zone = ClusterZone::new("cluster.local");
        let service = |text: &str| -> Service { serde_json::from_str(text).unwrap() };
        let web = service(
            r#"{"spec":{"clusterIP":"10.96.0.7","ports":[{"name":"http","port":80,"protocol":"TCP"}]}}"#,
        );
        zone.set("default", "web", Some((&web, &mut std::iter::empty())));
        let external = service(r#"{"spec":{"type":"ExternalName","externalName":"example.org"}}"#);
        zone.set("default", "out", Some((&external, &mut std::iter::empty())));
        let headless = service(r#"{"spec":{"clusterIP":"None","ports":[{"name":"db","port":5432}]}}"#);
        let slice: EndpointSlice = serde_json::from_str(
            r#"{"addressType":"IPv4","ports":[{"name":"db","port":5432,"protocol":"TCP"}],"endpoints":[
                {"addresses":["10.244.0.2"],"hostname":"db-0","conditions":{"ready":true}},
                {"addresses":["10.244.0.3"],"conditions":{"ready":true}},
                {"addresses":["10.244.0.4"],"conditions":{"ready":false}}]}"#,
        )
        .unwrap();
        zone.set("prod", "db", Some((&headless, &mut std::iter::once(&slice))));
        zone
    }

    fn check(name: &str, query_type: QueryType, expected: &str) {
        let shown = match zone().answer(name, query_type) {
            LookupResult::NotAuthoritative => "not authoritative".to_owned(),
            LookupResult::NotSynced => "not synced".to_owned(),
            LookupResult::NxDomain => "NXDOMAIN".to_owned(),
            LookupResult::Records(records) => {
                let records: Vec<String> = records
                    .into_iter()
                    .map(|record| match record {
                        Record::A(address) => address.to_string(),
                        Record::Aaaa(address) => address.to_string(),
                        Record::Srv { port, target } => format!("{target}:{port}"),
                        Record::Cname(text) | Record::Ptr(text) | Record::Txt(text) => text,
                    })
                    .collect();
                format!("[{}]", records.join(" "))
            }
        };
        assert_eq!(shown, expected, "{name} {query_type:?}");
    }

    #[test]
    fn services() {
        check("web.default.svc.cluster.local.", QueryType::A, "[10.96.0.7]");
        check("WEB.default.SVC.cluster.local", QueryType::A, "[10.96.0.7]");
        check("web.default.svc.cluster.local.", QueryType::Aaaa, "[]");
        check("web.other.svc.cluster.local.", QueryType::A, "NXDOMAIN");
        check("out.default.svc.cluster.local.", QueryType::A, "[example.org.]");
        check(
            "_http._tcp.web.default.svc.cluster.local.",
            QueryType::Srv,
            "[web.default.svc.cluster.local.:80]",
        );
        check("_https._tcp.web.default.svc.cluster.local.", QueryType::Srv, "NXDOMAIN");
    }

    #[test]
    fn headless_services() {
        check("db.prod.svc.cluster.local.", QueryType::A, "[10.244.0.2 10.244.0.3]");
        check("db-0.db.prod.svc.cluster.local.", QueryType::A, "[10.244.0.2]");
        check("10-244-0-3.db.prod.svc.cluster.local.", QueryType::A, "[10.244.0.3]");
        check("db-9.db.prod.svc.cluster.local.", QueryType::A, "NXDOMAIN");
        check(
            "_db._tcp.db.prod.svc.cluster.local.",
            QueryType::Srv,
            "[10-244-0-3.db.prod.svc.cluster.local.:5432 db-0.db.prod.svc.cluster.local.:5432]",
        );
    }

    #[test]
    fn pod_reverse_and_outside_names() {
        check("10-244-0-9.default.pod.cluster.local.", QueryType::A, "[10.244.0.9]");
        check("nonsense.default.pod.cluster.local.", QueryType::A, "NXDOMAIN");
        check("2.0.244.10.in-addr.arpa.", QueryType::Ptr, "[db-0.db.prod.svc.cluster.local.]");
        check("7.0.96.10.in-addr.arpa.", QueryType::Ptr, "[web.default.svc.cluster.local.]");
        check("1.1.1.1.in-addr.arpa.", QueryType::Ptr, "not authoritative");
        check("dns-version.cluster.local.", QueryType::Txt, "[1.1.0]");
        check("default.svc.cluster.local.", QueryType::A, "[]");
        check("example.org.", QueryType::A, "not authoritative");
        check("notcluster.local.", QueryType::A, "not authoritative");
    }

    #[test]
    fn cluster_names_are_not_synced_until_all_services_are_known() {
        let mut zone = ClusterZone::new_unsynced("cluster.local");
        assert_eq!(zone.answer("web.default.svc.cluster.local", QueryType::A), LookupResult::NotSynced);
        assert_eq!(zone.answer("example.org", QueryType::A), LookupResult::NotAuthoritative);
        zone.mark_synced();
        assert_eq!(zone.answer("web.default.svc.cluster.local", QueryType::A), LookupResult::NxDomain);
    }

    #[test]
    fn removed_service_has_no_names() {
        let mut zone = zone();
        zone.set("default", "web", None);
        assert_eq!(zone.answer("web.default.svc.cluster.local", QueryType::A), LookupResult::NxDomain);
        assert_eq!(zone.answer("7.0.96.10.in-addr.arpa", QueryType::Ptr), LookupResult::NotAuthoritative);
    }
}
