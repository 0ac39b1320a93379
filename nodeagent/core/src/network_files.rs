//! A pod's `/etc/hosts`, `/etc/resolv.conf` and host name.

use std::net::IpAddr;

use api_typed::annotations::{DOCKER_DNS, HOST_GATEWAY, OWN_NAMES};
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::Pod;

use crate::pod;

/// DNS settings of the node and the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsConfig {
    /// Addresses of the cluster DNS.
    pub cluster_dns: Vec<IpAddr>,
    /// Cluster domain, for example `cluster.local`.
    pub cluster_domain: String,
    /// Contents of the node's `/etc/resolv.conf`.
    pub node_resolv_conf: String,
}

const MAX_NAMESERVERS: usize = 3;
/// Maximum length of a host name in Linux.
const MAX_HOSTNAME: usize = 64;
/// Maximum length of a DNS label.
const MAX_LABEL: usize = 63;
/// Maximum number of search domains.
const MAX_SEARCH: usize = 32;

/// Returns the pod's host name.
pub fn hostname(pod: &Pod, node_name: &str) -> String {
    if pod::host_network(pod) {
        return node_name.to_owned();
    }

    let spec = pod::spec(pod);
    let name = spec
        .hostname_override
        .as_deref()
        .or(spec.hostname.as_deref())
        .filter(|name| !name.is_empty());
    let name = name.unwrap_or_else(|| pod.name());
    let short: String = name.chars().take(MAX_LABEL).collect();
    short.trim_end_matches(['-', '.']).to_owned()
}

/// Returns the pod's fully qualified domain name, if it has a subdomain and no `hostnameOverride`.
pub fn fqdn(pod: &Pod, node_name: &str, cluster_domain: &str) -> Option<String> {
    let spec = pod::spec(pod);
    let subdomain = spec.subdomain.as_deref()?;
    if subdomain.is_empty() || spec.hostname_override.is_some() {
        return None;
    }

    Some(format!(
        "{}.{subdomain}.{}.svc.{cluster_domain}",
        hostname(pod, node_name),
        pod.namespace()
    ))
}

/// Returns the host name that the kernel reports inside the pod.
pub fn uts_hostname(pod: &Pod, node_name: &str, cluster_domain: &str) -> String {
    match fqdn(pod, node_name, cluster_domain) {
        Some(name)
            if pod::spec(pod).set_hostname_as_fqdn == Some(true) && !pod::host_network(pod) =>
        {
            name
        }
        _ => hostname(pod, node_name),
    }
}

/// Fully qualified name of a pod that is too long for a host name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "failed to construct FQDN from pod hostname and cluster domain, FQDN {name} is too long \
     ({MAX_HOSTNAME} characters is the max, {length} characters requested)",
    name = .0,
    length = .0.len()
)]
pub struct HostnameTooLong(pub String);

/// Checks that the kernel accepts the result of [`uts_hostname`].
///
/// # Errors
/// If `setHostnameAsFQDN` makes it too long.
pub fn check_uts_hostname(
    pod: &Pod,
    node_name: &str,
    cluster_domain: &str,
) -> Result<(), HostnameTooLong> {
    let name = uts_hostname(pod, node_name, cluster_domain);
    if name.len() <= MAX_HOSTNAME || pod::host_network(pod) {
        return Ok(());
    }
    Err(HostnameTooLong(name))
}

/// Returns the pod's `/etc/hosts`. With `hostNetwork`, this is the node's file plus the pod's
/// `hostAliases`.
pub fn hosts_file(
    pod: &Pod,
    ips: &[IpAddr],
    node_name: &str,
    cluster_domain: &str,
    node_hosts: &str,
) -> String {
    let mut text = String::new();
    if pod::host_network(pod) {
        text.push_str("# Kubernetes-managed hosts file (host network).\n");
        text.push_str(node_hosts);
    } else {
        text.push_str(
            "# Kubernetes-managed hosts file.\n\
             127.0.0.1\tlocalhost\n\
             ::1\tlocalhost ip6-localhost ip6-loopback\n\
             fe00::0\tip6-localnet\n\
             fe00::0\tip6-mcastprefix\n\
             fe00::1\tip6-allnodes\n\
             fe00::2\tip6-allrouters\n",
        );
        let host = hostname(pod, node_name);
        for ip in ips {
            match fqdn(pod, node_name, cluster_domain) {
                Some(name) => text.push_str(&format!("{ip}\t{name}\t{host}\n")),
                None => text.push_str(&format!("{ip}\t{host}\n")),
            }
        }
        // The host name has its line already. A second line would give programs each address twice.
        let own_names = pod.annotation(OWN_NAMES).unwrap_or_default();
        for name in own_names.split(',').map(str::trim) {
            if !name.is_empty() && name != host {
                text.extend(ips.iter().map(|ip| format!("{ip}\t{name}\n")));
            }
        }
    }

    let aliases = pod::spec(pod).host_aliases.as_deref().unwrap_or_default();
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
        for alias in aliases {
            text.push_str(&format!(
                "{}\t{}\n",
                alias.ip,
                alias.hostnames.as_deref().unwrap_or_default().join("\t")
            ));
        }
    }
    text
}

/// Returns the lines of `/etc/hosts` for the annotation [`HOST_GATEWAY`].
pub fn host_gateway_lines(pod: &Pod, node_addresses: &[IpAddr]) -> String {
    let Some(names) = pod.annotation(HOST_GATEWAY) else {
        return String::new();
    };
    let names: Vec<_> = names.split(',').map(str::trim).collect();
    let names = names.join("\t");
    node_addresses
        .iter()
        .map(|address| format!("\n{address}\t{names}\n"))
        .collect()
}

#[derive(Default)]
struct ResolvConf {
    nameservers: Vec<String>,
    search: Vec<String>,
    options: Vec<String>,
}

/// Returns the search domains of a pod. `None` if it does not ask the cluster DNS.
pub fn cluster_search(pod: &Pod, settings: &DnsConfig) -> Option<Vec<String>> {
    let resolver = parse(&resolv_conf(pod, settings));
    let is_used = settings
        .cluster_dns
        .iter()
        .any(|address| resolver.nameservers.contains(&address.to_string()));
    is_used.then_some(resolver.search)
}

/// Returns the pod's `/etc/resolv.conf`, according to `dnsPolicy` and `dnsConfig`.
pub fn resolv_conf(pod: &Pod, settings: &DnsConfig) -> String {
    let spec = pod::spec(pod);
    let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let use_cluster_dns = match policy {
        "ClusterFirst" => !pod::host_network(pod),
        "ClusterFirstWithHostNet" => true,
        _ => false,
    };

    // Start with the settings of the policy.
    let node = parse(&settings.node_resolv_conf);
    let mut resolver = if policy == "None" {
        ResolvConf::default()
    } else if use_cluster_dns && !settings.cluster_dns.is_empty() {
        let domain = &settings.cluster_domain;
        let mut search = vec![
            format!("{}.svc.{domain}", pod.namespace()),
            format!("svc.{domain}"),
            domain.clone(),
        ];
        if pod.annotation(DOCKER_DNS) == Some("true") {
            // Aliases with dots are not below `svc`, which the pods of all namespaces search.
            search.insert(1, format!("{}.dns-aliases.{domain}", pod.namespace()));
        }
        search.extend(node.search);
        ResolvConf {
            nameservers: settings
                .cluster_dns
                .iter()
                .map(ToString::to_string)
                .collect(),
            search,
            options: vec!["ndots:5".into()],
        }
    } else {
        node
    };

    // Merge `dnsConfig` into them. Its options replace options with the same name.
    if let Some(config) = &spec.dns_config {
        append_missing(
            &mut resolver.nameservers,
            config.nameservers.iter().flatten(),
        );
        append_missing(&mut resolver.search, config.searches.iter().flatten());
        for option in config.options.iter().flatten() {
            let name = option.name.clone().unwrap_or_default();
            resolver
                .options
                .retain(|existing| existing.split(':').next() != Some(name.as_str()));
            match &option.value {
                Some(value) => resolver.options.push(format!("{name}:{value}")),
                None => resolver.options.push(name),
            }
        }
    }
    resolver.nameservers.truncate(MAX_NAMESERVERS);
    resolver.search.truncate(MAX_SEARCH);

    let mut text = String::new();
    if !resolver.search.is_empty() {
        text.push_str(&format!("search {}\n", resolver.search.join(" ")));
    }
    for server in &resolver.nameservers {
        text.push_str(&format!("nameserver {server}\n"));
    }
    if !resolver.options.is_empty() {
        text.push_str(&format!("options {}\n", resolver.options.join(" ")));
    }
    text
}

/// Returns the host's `resolv.conf` as pods can use it. Name servers that only the host itself
/// reaches are replaced by `node_dns`, the node's own DNS server, which forwards queries to them.
/// That applies to loopback and link-local addresses, and to addresses of another IP family than
/// `node_dns`, because pods may lack that family.
pub fn pod_reachable_resolv_conf(host: &str, node_dns: IpAddr) -> String {
    let mut text = String::new();
    let mut replaced = false;
    for line in host.lines() {
        let mut words = line.split_whitespace();
        let server = if words.next() == Some("nameserver") {
            words.next()
        } else {
            None
        };
        if server.is_none_or(|server| is_reachable_from_pods(server, node_dns)) {
            text.push_str(line);
            text.push('\n');
        } else if !replaced {
            replaced = true;
            text.push_str(&format!("nameserver {node_dns}\n"));
        }
    }
    text
}

/// Whether a `resolv.conf` has only the local addresses of systemd-resolved, which then knows the
/// real name servers.
pub fn names_only_systemd_resolved(resolv_conf: &str) -> bool {
    let servers = parse(resolv_conf).nameservers;
    !servers.is_empty()
        && servers
            .iter()
            .all(|server| server == "127.0.0.53" || server == "127.0.0.54")
}

fn is_reachable_from_pods(server: &str, node_dns: IpAddr) -> bool {
    let Ok(address) = server.parse::<IpAddr>() else {
        return false;
    };
    address.is_ipv4() == node_dns.is_ipv4()
        && !address.is_loopback()
        && !address.is_unspecified()
        && !formats::cidr::is_link_local(address)
}

fn append_missing<'a>(list: &mut Vec<String>, items: impl Iterator<Item = &'a String>) {
    for item in items {
        if !list.contains(item) {
            list.push(item.clone());
        }
    }
}

fn parse(text: &str) -> ResolvConf {
    let mut resolver = ResolvConf::default();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("nameserver") => resolver.nameservers.extend(words.next().map(str::to_owned)),
            Some("search" | "domain") => resolver.search = words.map(str::to_owned).collect(),
            Some("options") => resolver.options = words.map(str::to_owned).collect(),
            _ => {}
        }
    }
    resolver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_own_name_has_the_address_of_the_pod_once() {
        let metadata = serde_json::json!({"name": "db", "annotations": {OWN_NAMES: "db,mongo"}});
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": metadata})).unwrap();

        let hosts = hosts_file(
            &pod,
            &["10.0.0.7".parse().unwrap()],
            "a",
            "cluster.local",
            "",
        );

        assert!(
            hosts.ends_with("allrouters\n10.0.0.7\tdb\n10.0.0.7\tmongo\n"),
            "{hosts}"
        );
    }

    #[test]
    fn local_name_servers_are_replaced_by_the_nodes() {
        let check = |host: &str, expected: &str| {
            let node_dns = "10.96.0.10".parse().expect("an address");
            assert_eq!(pod_reachable_resolv_conf(host, node_dns), expected);
        };
        check(
            "search lan\nnameserver 192.0.2.1\n",
            "search lan\nnameserver 192.0.2.1\n",
        );
        check(
            "nameserver 127.0.0.1\nnameserver ::1\nnameserver 192.0.2.1\noptions edns0\n",
            "nameserver 10.96.0.10\nnameserver 192.0.2.1\noptions edns0\n",
        );
        check("nameserver fe80::1%eth0\n", "nameserver 10.96.0.10\n");
        check("", "");
    }

    #[test]
    fn systemd_resolved_is_detected() {
        let check = |text: &str, expected: bool| {
            assert_eq!(names_only_systemd_resolved(text), expected, "{text}");
        };
        check(
            "nameserver 127.0.0.53\noptions edns0 trust-ad\nsearch lan\n",
            true,
        );
        check("nameserver 127.0.0.1\n", false);
        check("nameserver 127.0.0.53\nnameserver 192.0.2.1\n", false);
        check("search lan\n", false);
    }

    #[test]
    fn resolv_conf_follows_dns_policy() {
        let settings = DnsConfig {
            cluster_dns: vec!["10.96.0.10".parse().expect("an address")],
            cluster_domain: "cluster.local".into(),
            node_resolv_conf: "search lan\nnameserver 192.0.2.1\noptions edns0\n".into(),
        };
        let check = |spec: serde_json::Value, expected: &str| {
            let pod: Pod = serde_json::from_value(serde_json::json!({
                "metadata": {"name": "p", "namespace": "ns"}, "spec": spec,
            }))
            .expect("a pod");
            assert_eq!(resolv_conf(&pod, &settings), expected);
            assert_eq!(
                cluster_search(&pod, &settings).is_some(),
                expected.contains("10.96.0.10")
            );
        };
        check(
            serde_json::json!({"containers": []}),
            "search ns.svc.cluster.local svc.cluster.local cluster.local lan\nnameserver 10.96.0.10\noptions ndots:5\n",
        );
        let node = "search lan\nnameserver 192.0.2.1\noptions edns0\n";
        check(
            serde_json::json!({"containers": [], "dnsPolicy": "Default"}),
            node,
        );
        check(
            serde_json::json!({"containers": [], "hostNetwork": true}),
            node,
        );
        check(
            serde_json::json!({"containers": [], "dnsPolicy": "None",
                "dnsConfig": {"nameservers": ["1.1.1.1"], "options": [{"name": "ndots", "value": "2"}]}}),
            "nameserver 1.1.1.1\noptions ndots:2\n",
        );
    }

    #[test]
    fn fqdn_must_fit_and_is_replaced_by_an_override() {
        let pod = |spec| {
            serde_json::from_value::<Pod>(
                serde_json::json!({"metadata": {"namespace": "default"}, "spec": spec}),
            )
            .expect("a pod")
        };
        let overridden =
            pod(serde_json::json!({"hostnameOverride": "a.example", "subdomain": "s"}));
        assert_eq!(fqdn(&overridden, "n", "cluster.local"), None);
        for (length, fits) in [(36, true), (37, false)] {
            let spec = serde_json::json!({"hostname": "h".repeat(length), "subdomain": "s", "setHostnameAsFQDN": true});
            assert_eq!(
                check_uts_hostname(&pod(spec), "n", "cluster.local").is_ok(),
                fits
            );
        }
    }
}
