//! Names that Docker's DNS resolves, but Kubernetes does not: aliases of Services, and names
//! without a search domain.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api_typed::annotations::{DNS_ALIASES, DOCKER_DNS};
use api_typed::object::Object;
use api_typed::pod::{addresses, is_terminal};
use imbl::OrdMap;
use k8s_openapi::api::core::v1::{Pod, Service};

/// Namespace and name.
type Key = (String, String);

/// Label in `ALIAS.NAMESPACE.dns-aliases.DOMAIN`, the only name of an alias with dots. Only pods
/// with [`DOCKER_DNS`] have that search domain, each for its own namespace.
///
/// Such aliases cannot be below `svc.DOMAIN`, which all pods search: the alias `api.eu.example` in
/// the namespace `com` would hijack `api.eu.example.com`. Nor can the server decide by the client's
/// address, because containers start before their pod's status has that address.
pub const ALIAS_SUBDOMAIN: &str = "dns-aliases";
/// Maximum number of aliases of a Service.
pub const MAX_DNS_ALIASES: usize = 64;
/// Maximum length of a DNS name.
const MAX_NAME_BYTES: usize = 253;

/// Returns the first [`MAX_DNS_ALIASES`] aliases of a Service, in lower case.
pub fn dns_aliases(service: &Service) -> BTreeSet<String> {
    let names = annotated_aliases(service).take(MAX_DNS_ALIASES);
    names
        .filter(|name| name.len() <= MAX_NAME_BYTES)
        .map(str::to_ascii_lowercase)
        .collect()
}

/// Returns the first alias of a Service that is ignored because it has too many.
pub fn first_excess_alias(service: &Service) -> Option<&str> {
    annotated_aliases(service).nth(MAX_DNS_ALIASES)
}

fn annotated_aliases(service: &Service) -> impl Iterator<Item = &str> {
    let names = service
        .annotation(DNS_ALIASES)
        .unwrap_or_default()
        .split(',');
    names
        .map(|name| name.trim().trim_end_matches('.'))
        .filter(|name| !name.is_empty())
}

/// Pods of this node whose queries are also tried in their namespace. Programs such as nginx, which
/// are told to ask 127.0.0.11, do not apply the search domains.
#[derive(Clone, Debug, Default)]
pub(super) struct ShortNameClients {
    addresses: OrdMap<Key, Vec<IpAddr>>,
    pub(super) owners: OrdMap<IpAddr, Key>,
}

impl ShortNameClients {
    /// Records a pod. `None` removes it.
    pub(super) fn set(&mut self, key: Key, pod: Option<&Pod>) {
        for address in self.addresses.remove(&key).unwrap_or_default() {
            // The address may belong to the next pod already.
            if self.owners.get(&address) == Some(&key) {
                self.owners.remove(&address);
            }
        }

        let Some(pod) = pod.filter(|pod| wants_short_names(pod)) else {
            return;
        };
        let pod_ips: Vec<IpAddr> = addresses(pod)
            .into_iter()
            .filter_map(|text| text.parse().ok())
            .collect();
        for address in &pod_ips {
            self.owners.insert(*address, key.clone());
        }
        self.addresses.insert(key, pod_ips);
    }

    /// Returns the namespace of the client with an address.
    pub(super) fn namespace(&self, client: IpAddr) -> Option<&str> {
        self.owners
            .get(&client)
            .map(|(namespace, _)| namespace.as_str())
    }
}

fn wants_short_names(pod: &Pod) -> bool {
    // A pod in the host's network shares its address with programs of other namespaces.
    let has_own_address = pod
        .spec
        .as_ref()
        .is_some_and(|spec| spec.host_network != Some(true));
    pod.annotation(DOCKER_DNS) == Some("true") && has_own_address && !is_terminal(pod)
}
