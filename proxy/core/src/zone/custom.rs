//! Hosts and stub domains that users add to the cluster DNS, in annotations of its Service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use api_typed::object::Object;
use api_typed::service::cluster_ips;
use k8s_openapi::api::core::v1::Service;

/// Annotation with lines in the format of `/etc/hosts`.
const HOSTS: &str = "orlop.dev/hosts";
/// Annotation with lines that have a domain and its name servers.
const STUB_DOMAINS: &str = "orlop.dev/stub-domains";
const DNS_PORT: u16 = 53;

/// Valid lines of the annotations, and the problems of the others. Names are in lower case, without a final dot.
#[derive(Clone, Debug, Default)]
pub struct CustomRecords {
    pub(super) hosts: BTreeMap<String, BTreeSet<IpAddr>>,
    /// First name of each address.
    pub(super) names: BTreeMap<IpAddr, String>,
    stub_domains: BTreeMap<String, Vec<SocketAddr>>,
    /// Message for each line that is ignored.
    pub problems: Vec<String>,
}

impl CustomRecords {
    /// Reads the annotations. `domain` is the cluster domain.
    pub(super) fn parse(service: &Service, domain: &str) -> CustomRecords {
        let mut records = CustomRecords::default();
        let own_addresses: Vec<IpAddr> = cluster_ips(service).collect();
        for annotation in [HOSTS, STUB_DOMAINS] {
            for line in service.annotation(annotation).unwrap_or_default().lines() {
                let words = Vec::from_iter(
                    line.split('#')
                        .next()
                        .unwrap_or_default()
                        .split_whitespace(),
                );
                let Some((first, rest)) = words.split_first() else {
                    continue;
                };
                let result = if annotation == HOSTS {
                    records.add_host(first, rest, domain)
                } else {
                    records.add_stub_domain(first, rest, domain, &own_addresses)
                };
                if let Err(reason) = result {
                    records.problems.push(format!(
                        "The line {line:?} of {annotation} is ignored: {reason}"
                    ));
                }
            }
        }
        records
    }

    /// Returns the servers of the most specific stub domain that has a name.
    pub fn stub_servers(&self, name: &str) -> Option<&[SocketAddr]> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let mut domains =
            std::iter::successors(Some(name.as_str()), |name| Some(name.split_once('.')?.1));
        domains
            .find_map(|domain| self.stub_domains.get(domain))
            .map(Vec::as_slice)
    }

    fn add_host(
        &mut self,
        address: &str,
        names: &[&str],
        domain: &str,
    ) -> Result<(), &'static str> {
        let address: IpAddr = address
            .parse()
            .map_err(|_| "it must begin with an IP address")?;
        let names = names
            .iter()
            .map(|name| parse_name(name, domain))
            .collect::<Result<Vec<_>, _>>()?;
        let first = names.first().ok_or("a name must follow the address")?;
        self.names.entry(address).or_insert_with(|| first.clone());
        for name in names {
            self.hosts.entry(name).or_default().insert(address);
        }
        Ok(())
    }

    fn add_stub_domain(
        &mut self,
        name: &str,
        servers: &[&str],
        domain: &str,
        own_addresses: &[IpAddr],
    ) -> Result<(), &'static str> {
        let name = parse_name(name, domain)?;
        let parse = |text: &&str| {
            text.parse()
                .ok()
                .or_else(|| Some(SocketAddr::new(text.parse().ok()?, DNS_PORT)))
        };
        let servers: Option<Vec<SocketAddr>> = servers.iter().map(parse).collect();
        let servers = servers
            .filter(|it| !it.is_empty())
            .ok_or("IP addresses of servers must follow the domain")?;
        if servers
            .iter()
            .any(|server| own_addresses.contains(&server.ip()))
        {
            return Err("the cluster DNS cannot forward queries to itself");
        }
        self.stub_domains.entry(name).or_default().extend(servers);
        Ok(())
    }
}

fn parse_name(text: &str, domain: &str) -> Result<String, &'static str> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let is_label = |label: &str| {
        (1..64).contains(&label.len())
            && label
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
    };
    if !name.split('.').all(is_label) {
        Err("names can only have letters, digits, '-', '_' and '.'")
    } else if name
        .strip_suffix(domain)
        .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    {
        Err("names in the cluster domain come from Services")
    } else {
        Ok(name)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::zone::{ClusterZone, LookupResult, QueryType, Record};

    fn zone(hosts: &str, stub_domains: &str) -> ClusterZone {
        let metadata = json!({"annotations": {HOSTS: hosts, STUB_DOMAINS: stub_domains}});
        let service = json!({"metadata": metadata, "spec": {"clusterIP": "10.96.0.10"}});
        let service = serde_json::from_value(service).unwrap();
        let mut zone = ClusterZone::new("cluster.local");
        zone.set(
            "kube-system",
            "kube-dns",
            Some((&service, &mut std::iter::empty())),
        );
        zone
    }

    #[test]
    fn hosts_have_addresses_and_names_until_the_service_is_deleted() {
        let mut zone = zone("# Printers\n192.0.2.1 Print.lan. print # Old\n", "");
        let records = |records: &[Record]| LookupResult::Records(records.to_vec());
        assert_eq!(
            zone.answer("print.LAN.", QueryType::A),
            records(&[Record::A([192, 0, 2, 1].into())])
        );
        assert_eq!(zone.answer("print.", QueryType::Aaaa), records(&[]));
        assert_eq!(
            zone.answer("1.2.0.192.in-addr.arpa.", QueryType::Ptr),
            records(&[Record::Ptr("print.lan.".into())])
        );
        assert_eq!(
            zone.answer("a.print.lan.", QueryType::A),
            LookupResult::NotAuthoritative
        );
        zone.set("kube-system", "kube-dns", None);
        assert_eq!(
            zone.answer("print.lan.", QueryType::A),
            LookupResult::NotAuthoritative
        );
    }

    #[test]
    fn most_specific_stub_domain_is_used() {
        let zone = zone("", "corp 192.0.2.1 [::1]:8600\nlab.corp 192.0.2.2");
        let servers = |name| {
            zone.custom()
                .stub_servers(name)
                .map(|servers| format!("{servers:?}"))
        };
        assert_eq!(servers("a.Corp.").unwrap(), "[192.0.2.1:53, [::1]:8600]");
        assert_eq!(servers("lab.corp.").unwrap(), "[192.0.2.2:53]");
        assert_eq!(servers("acorp."), None);
    }

    #[test]
    fn invalid_lines_are_reported_and_affect_no_other() {
        let hosts = "a 192.0.2.1\n192.0.2.1\n192.0.2.1 *.a\n192.0.2.1 a.cluster.local\n192.0.2.1 b";
        let zone = zone(hosts, "corp\ncorp ns.corp\ncorp 10.96.0.10");
        assert_eq!(
            (zone.custom().problems.len(), zone.custom().hosts.len()),
            (7, 1)
        );
    }
}
