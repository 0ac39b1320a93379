//! Hosts and stub domains that users add to the cluster DNS, in annotations of its Service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use api_typed::object::Object;
use api_typed::service::cluster_ips;
use k8s_openapi::api::core::v1::Service;
use serde::{Deserialize, Serialize};

/// Annotation with lines in the format of `/etc/hosts`.
const HOSTS: &str = "orlop.dev/hosts";
/// Annotation with lines that have a domain and its name servers.
const STUB_DOMAINS: &str = "orlop.dev/stub-domains";
const DNS_PORT: u16 = 53;
/// Maximum length of a label in a DNS name (RFC 1035).
const MAX_LABEL_BYTES: usize = 63;

/// Reason why a line of an annotation is ignored.
#[derive(Debug, thiserror::Error)]
enum LineError {
    #[error("it must begin with an IP address")]
    InvalidAddress,
    #[error("a name must follow the address")]
    MissingName,
    #[error("IP addresses of servers must follow the domain")]
    InvalidServers,
    #[error("the cluster DNS cannot forward queries to itself")]
    ForwardingLoop,
    #[error("names can only have letters, digits, '-', '_' and '.'")]
    InvalidName,
    #[error("names in the cluster domain come from Services")]
    InClusterDomain,
}

/// Valid lines of the annotations, and the problems of the others. Names are in lower case, without
/// a final dot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CustomRecords {
    pub(super) hosts: BTreeMap<String, BTreeSet<IpAddr>>,
    /// First name of each address.
    pub(super) names: BTreeMap<IpAddr, String>,
    stub_domains: BTreeMap<String, Vec<SocketAddr>>,
    /// Message for each line that is ignored.
    pub problems: Vec<String>,
}

impl CustomRecords {
    /// Reads the annotations. `cluster_domain` is the cluster domain.
    pub(super) fn parse(service: &Service, cluster_domain: &str) -> CustomRecords {
        let mut records = CustomRecords::default();
        let cluster_dns_ips: Vec<IpAddr> = cluster_ips(service).collect();
        for annotation in [HOSTS, STUB_DOMAINS] {
            for line in service.annotation(annotation).unwrap_or_default().lines() {
                let without_comment = line.split('#').next().unwrap_or_default();
                let words: Vec<&str> = without_comment.split_whitespace().collect();
                let Some((first, rest)) = words.split_first() else {
                    continue;
                };

                let result = if annotation == HOSTS {
                    records.add_host(first, rest, cluster_domain)
                } else {
                    records.add_stub_domain(first, rest, cluster_domain, &cluster_dns_ips)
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

    /// Returns the servers of the most specific stub domain that contains `name`.
    pub fn stub_servers(&self, name: &str) -> Option<&[SocketAddr]> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let mut domain = name.as_str();
        loop {
            if let Some(servers) = self.stub_domains.get(domain) {
                return Some(servers);
            }
            let (_, parent) = domain.split_once('.')?;
            domain = parent;
        }
    }

    fn add_host(
        &mut self,
        address: &str,
        names: &[&str],
        cluster_domain: &str,
    ) -> Result<(), LineError> {
        let address: IpAddr = address.parse().map_err(|_| LineError::InvalidAddress)?;
        let names = names
            .iter()
            .map(|name| parse_name(name, cluster_domain))
            .collect::<Result<Vec<_>, _>>()?;
        let first = names.first().ok_or(LineError::MissingName)?;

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
        cluster_domain: &str,
        cluster_dns_ips: &[IpAddr],
    ) -> Result<(), LineError> {
        let name = parse_name(name, cluster_domain)?;
        let servers = servers
            .iter()
            .map(|server| parse_server(server))
            .collect::<Result<Vec<_>, _>>()?;
        if servers.is_empty() {
            return Err(LineError::InvalidServers);
        }
        if servers
            .iter()
            .any(|server| cluster_dns_ips.contains(&server.ip()))
        {
            return Err(LineError::ForwardingLoop);
        }

        self.stub_domains.entry(name).or_default().extend(servers);
        Ok(())
    }
}

/// Parses an IP address with an optional port.
fn parse_server(text: &str) -> Result<SocketAddr, LineError> {
    match text.parse::<IpAddr>() {
        Ok(address) => Ok(SocketAddr::new(address, DNS_PORT)),
        Err(_) => text.parse().map_err(|_| LineError::InvalidServers),
    }
}

/// Normalizes a name, which must be outside the cluster `cluster_domain`.
fn parse_name(text: &str, cluster_domain: &str) -> Result<String, LineError> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    if !name.split('.').all(is_label) {
        return Err(LineError::InvalidName);
    }
    if let Some(prefix) = name.strip_suffix(cluster_domain)
        && (prefix.is_empty() || prefix.ends_with('.'))
    {
        return Err(LineError::InClusterDomain);
    }
    Ok(name)
}

fn is_label(label: &str) -> bool {
    (1..=MAX_LABEL_BYTES).contains(&label.len())
        && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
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
