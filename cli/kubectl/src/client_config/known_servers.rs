//! What a cluster entry of the kubeconfig knows about the servers of an Orlop cluster, and how that changes (ADR 075).

use std::net::SocketAddr;

use api_admin::{MemberInfo, SERVER_NAME};
use overlay::status::NetworkStatus;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::ssh_destination::{Destination, with_port};

/// Name of the extension in a cluster entry.
const EXTENSION: &str = "orlop.dev/servers";
/// Field of a cluster entry with the CA bundle.
const CA_FIELD: &str = "certificate-authority-data";
/// Maximum number of endpoints that the user has given. The oldest one is dropped.
const MAX_GIVEN: usize = 16;
/// Maximum number of endpoints that are learnt for one server.
const MAX_PER_SERVER: usize = 8;

/// Cluster entry that Orlop maintains. Only the serialized fields are in the extension.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct KnownServers {
    /// `HOST:PORT` in the field `server`.
    #[serde(skip)]
    pub address: String,
    /// CA bundle (PEM in Base64).
    #[serde(skip)]
    pub ca: String,
    /// Endpoints from the user. They stay until their server is removed.
    pub given: Vec<Endpoint>,
    /// Endpoints from the cluster. Each refresh replaces them.
    pub learnt: Vec<Endpoint>,
    /// SSH destination of the last connection. Empty if that was direct.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub tunnel: String,
}

/// Address of a server's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Endpoint {
    /// ID of the server; empty if unknown. It is text, because other programs round large numbers.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub member: String,
    /// `HOST:PORT`.
    pub address: String,
    /// SSH destination from which `address` is reached. Empty for a direct connection.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ssh: String,
}

/// Returns the known addresses of a server's API: the one that it advertises, then those of its node.
pub fn addresses_of(member: &MemberInfo, network: &NetworkStatus) -> Vec<SocketAddr> {
    let Ok(advertised) = member.address.parse::<SocketAddr>() else { return Vec::new() };
    let hosts = network.hosts.iter().filter(|host| host.server.as_ref() == Some(&member.name));
    let seen =
        hosts.flat_map(|host| &host.endpoints).map(|endpoint| (endpoint.ip(), advertised.port()).into());
    std::iter::once(advertised).chain(seen).collect()
}

/// Returns the port of `HOST:PORT`.
pub(super) fn port_of(address: &str) -> u16 {
    // Error ignored: without a port, the last part is that of a host.
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(443)
}

/// Returns the endpoints of a server, whose host was added through `destination`.
pub(super) fn endpoints_of(
    member: &MemberInfo,
    network: &NetworkStatus,
    destination: Option<&Destination>,
) -> Vec<Endpoint> {
    let id = member.id.to_string();
    let port = port_of(&member.address);
    let mut endpoints = Vec::new();
    if let Some(destination) = destination {
        endpoints.push(Endpoint::direct(&id, &with_port(destination.host(), port)));
        endpoints.push(Endpoint::through(&id, destination, port));
    }

    // A fixed order avoids writes. Public addresses come first, because they work from most places.
    let mut addresses = addresses_of(member, network);
    addresses.sort_by_key(|address| (!overlay::is_public(address.ip()), *address));
    endpoints.extend(addresses.iter().map(|address| Endpoint::direct(&id, &address.to_string())));
    if addresses.is_empty() && !member.address.is_empty() {
        endpoints.push(Endpoint::direct(&id, &member.address));
    }

    let mut endpoints = without_repeats(endpoints);
    endpoints.truncate(MAX_PER_SERVER);
    endpoints
}

fn without_repeats(endpoints: Vec<Endpoint>) -> Vec<Endpoint> {
    let mut unique: Vec<Endpoint> = Vec::new();
    for endpoint in endpoints {
        if !unique.iter().any(|known| known.is_same_route(&endpoint)) {
            unique.push(endpoint);
        }
    }
    unique
}

// === impl Endpoint ===

impl Endpoint {
    pub fn direct(member: &str, address: &str) -> Self {
        Self { member: member.to_owned(), address: address.to_owned(), ssh: String::new() }
    }

    pub fn through(member: &str, destination: &Destination, port: u16) -> Self {
        Self {
            member: member.to_owned(),
            address: with_port("127.0.0.1", port),
            ssh: destination.to_string(),
        }
    }

    pub fn is_same_route(&self, other: &Self) -> bool {
        self.address == other.address && self.ssh == other.ssh
    }
}

// === impl KnownServers ===

impl KnownServers {
    /// Reads the fields of a cluster entry. Returns `None` unless Orlop has written the entry, and each server can take
    /// the place of the one in it. `is_own` says that an entry without the extension is Orlop's.
    pub fn read(cluster: &Value, is_own: bool) -> Option<Self> {
        let address = cluster["server"].as_str()?.strip_prefix("https://")?.trim_end_matches('/');
        let ca = cluster[CA_FIELD].as_str()?;
        let is_verified =
            cluster["tls-server-name"] == SERVER_NAME && cluster["insecure-skip-tls-verify"] != true;
        if !is_verified || address.contains(['/', '@']) {
            return None;
        }

        let mut extensions = cluster["extensions"].as_array().into_iter().flatten();
        let known = match extensions.find(|extension| extension["name"] == EXTENSION) {
            // Error ignored: an extension that this release cannot read is left as it is.
            Some(extension) => Self::deserialize(&extension["extension"]).ok()?,
            None => is_own.then(Self::default)?,
        };
        Some(Self { address: address.to_owned(), ca: ca.to_owned(), ..known })
    }

    /// Changes the fields of the cluster entry that [`KnownServers::read`] has accepted.
    pub fn write(&self, cluster: &mut Value) {
        let mut extensions = cluster["extensions"].as_array().cloned().unwrap_or_default();
        extensions.retain(|extension| extension["name"] != EXTENSION);
        extensions.push(json!({"name": EXTENSION, "extension": self}));

        cluster["server"] = json!(format!("https://{}", self.address));
        cluster[CA_FIELD] = json!(self.ca);
        cluster["extensions"] = json!(extensions);
    }

    /// Returns all endpoints in the order in which they are tried: that of `server`, other direct ones, the last tunnel,
    /// other tunnels.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let mut all = vec![Endpoint::direct("", &self.address)];
        all.extend(self.given.iter().chain(&self.learnt).cloned());
        all.sort_by_key(|endpoint| (!endpoint.ssh.is_empty(), endpoint.ssh != self.tunnel));
        without_repeats(all)
    }

    /// Whether an endpoint is among the given or learnt ones.
    pub fn has(&self, endpoint: &Endpoint) -> bool {
        self.given.iter().chain(&self.learnt).any(|known| known.is_same_route(endpoint))
    }

    /// Adds an endpoint from the user.
    pub fn give(&mut self, endpoint: Endpoint) {
        self.given.retain(|known| !known.is_same_route(&endpoint));
        self.given.insert(0, endpoint);
        self.given.truncate(MAX_GIVEN);
    }

    /// Makes an endpoint that has answered the first one to try.
    pub fn prefer(&mut self, endpoint: &Endpoint) {
        self.tunnel.clone_from(&endpoint.ssh);
        if !endpoint.ssh.is_empty() || endpoint.address == self.address {
            return;
        }

        // The previous address can be one that only the user knows, such as that of a load balancer.
        let previous = Endpoint::direct("", &self.address);
        if !self.has(&previous) {
            self.give(previous);
        }
        self.address.clone_from(&endpoint.address);
    }

    /// Takes the endpoints of all present servers, and forgets the other servers.
    pub fn learn(&mut self, learnt: &[Endpoint]) {
        for given in &mut self.given {
            let same = learnt.iter().find(|endpoint| endpoint.is_same_route(given));
            if let Some(same) = same.filter(|_| given.member.is_empty()) {
                given.member.clone_from(&same.member);
            }
        }
        self.given
            .retain(|given| given.member.is_empty() || learnt.iter().any(|it| it.member == given.member));
        self.learnt = learnt.to_vec();
    }

    /// Returns only what certainly leads to other servers than this one, or `None` if nothing does.
    pub fn without(&self, member: &str) -> Option<Self> {
        let all = self.given.iter().chain(&self.learnt);
        // Servers behind one NAT have the same public address.
        let is_other = |endpoint: &&Endpoint| {
            !endpoint.member.is_empty()
                && !all.clone().any(|it| it.member == member && it.is_same_route(endpoint))
        };
        let given: Vec<Endpoint> = self.given.iter().filter(is_other).cloned().collect();
        let learnt: Vec<Endpoint> = self.learnt.iter().filter(is_other).cloned().collect();

        let address = given.iter().chain(&learnt).find(|endpoint| endpoint.ssh.is_empty())?.address.clone();
        Some(Self { address, given, learnt, ..self.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry() -> Value {
        json!({
            "server": "https://lb.example:6443",
            "certificate-authority-data": "YQ==",
            "tls-server-name": "kubernetes",
            "extensions": [{"name": "other", "extension": 1}],
        })
    }

    /// Returns the endpoints of a server behind NAT.
    fn server(id: u64) -> Vec<Endpoint> {
        let address = format!("10.0.0.{id}:6443");
        let member = json!({"id": id, "name": "s", "address": address, "role": "voter", "leader": false});
        let network = json!({"hosts": [{"server": "s", "endpoints": ["203.0.113.1:7"]}]});
        let member = serde_json::from_value(member).unwrap();
        let destination: Destination = format!("root@s{id}").parse().unwrap();
        endpoints_of(&member, &serde_json::from_value(network).unwrap(), Some(&destination))
    }

    fn order(known: &KnownServers) -> String {
        let name = |it: Endpoint| if it.ssh.is_empty() { it.address.replace(":6443", "") } else { it.ssh };
        known.endpoints().into_iter().map(name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_verified_entries_of_orlop_are_maintained() {
        assert_eq!(KnownServers::read(&entry(), false), None);
        for (field, value) in [
            ("insecure-skip-tls-verify", json!(true)),
            ("tls-server-name", Value::Null),
            ("certificate-authority-data", Value::Null),
            ("server", json!("http://a:6443")),
            ("server", json!("https://a/clusters/b")),
        ] {
            let mut cluster = entry();
            cluster[field] = value;
            assert_eq!(KnownServers::read(&cluster, true), None, "{field}");
        }
    }

    #[test]
    fn servers_are_followed() {
        let mut cluster = entry();
        let mut known = KnownServers::read(&cluster, true).unwrap();
        known.give(Endpoint::direct("1", "given:6443"));
        known.learn(&[server(1), server(2)].concat());
        assert_eq!(order(&known), "lb.example given s1 203.0.113.1 10.0.0.1 s2 10.0.0.2 root@s1 root@s2");
        assert_eq!(order(&known.without("1").unwrap()), "s2 10.0.0.2 root@s2");

        known.prefer(&server(2)[0]);
        known.learn(&[server(2), server(3)].concat());
        known.prefer(&server(3)[1]);
        assert_eq!(order(&known), "s2 lb.example 203.0.113.1 10.0.0.2 s3 10.0.0.3 root@s3 root@s2");

        known.write(&mut cluster);
        assert_eq!(cluster["server"], "https://s2:6443");
        assert_eq!(cluster["extensions"][0]["name"], "other");
        assert_eq!(KnownServers::read(&cluster, false), Some(known));
    }
}
