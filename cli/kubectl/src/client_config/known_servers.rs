//! What a cluster entry of the kubeconfig knows about the servers of an Orlop cluster, and how that changes (ADR 075).

use std::collections::BTreeSet;
use std::net::SocketAddr;

use admin_types::{MemberInfo, SERVER_NAME};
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
    /// Endpoints from the user. One stays until the cluster, having reported it, no longer does.
    pub given: Vec<Endpoint>,
    /// Endpoints from the cluster. Each refresh replaces them.
    pub learnt: Vec<Endpoint>,
    /// SSH destination of the last connection. Empty if that was direct.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub tunnel: String,
}

/// Address of a server's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Endpoint {
    /// `HOST:PORT`.
    pub address: String,
    /// SSH destination from which `address` is reached. Empty for a direct connection.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub ssh: String,
}

/// Returns the known addresses of a server's API: the one that it advertises, then the addresses of
/// its node.
pub fn addresses_of(member: &MemberInfo, network: &NetworkStatus) -> Vec<SocketAddr> {
    let Ok(advertised) = member.address.parse::<SocketAddr>() else {
        return Vec::new();
    };
    let hosts = network
        .hosts
        .iter()
        .filter(|host| host.server.as_ref() == Some(&member.name));
    let seen = hosts
        .flat_map(|host| &host.endpoints)
        .map(|endpoint| (endpoint.ip(), advertised.port()).into());
    std::iter::once(advertised).chain(seen).collect()
}

/// Returns the port of `HOST:PORT`.
pub(super) fn port_of(address: &str) -> u16 {
    // Error ignored: without a port, the last part belongs to the host.
    address
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok())
        .unwrap_or(443)
}

/// Returns the endpoints of a server, whose host was added through `destination`.
pub(super) fn endpoints_of(
    member: &MemberInfo,
    network: &NetworkStatus,
    destination: Option<&Destination>,
) -> Vec<Endpoint> {
    let port = port_of(&member.address);
    let mut endpoints = Vec::new();
    if let Some(destination) = destination {
        endpoints.push(Endpoint::direct(&with_port(destination.host(), port)));
        endpoints.push(Endpoint::through(destination, port));
    }
    endpoints.push(Endpoint::direct(&member.address));

    // A fixed order avoids writes. Public addresses come first, because they work from most places.
    let mut addresses = addresses_of(member, network);
    addresses.sort_by_key(|address| (!overlay::is_public(address.ip()), *address));
    endpoints.extend(
        addresses
            .iter()
            .map(|address| Endpoint::direct(&address.to_string())),
    );
    without_repeats(endpoints).take(MAX_PER_SERVER).collect()
}

fn without_repeats(endpoints: Vec<Endpoint>) -> impl Iterator<Item = Endpoint> {
    let mut seen = BTreeSet::new();
    endpoints
        .into_iter()
        .filter(move |endpoint| seen.insert(endpoint.clone()))
}

// === impl Endpoint ===

impl Endpoint {
    pub fn direct(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            ssh: String::new(),
        }
    }

    pub fn through(destination: &Destination, port: u16) -> Self {
        Self {
            address: with_port("127.0.0.1", port),
            ssh: destination.to_string(),
        }
    }
}

// === impl KnownServers ===

impl KnownServers {
    /// Reads the fields of a cluster entry. Returns `None` unless Orlop has written the entry, and each server can take
    /// the place of the one in it. `is_own` says that an entry without the extension is Orlop's.
    pub fn read(cluster: &Value, is_own: bool) -> Option<Self> {
        let address = cluster["server"]
            .as_str()?
            .strip_prefix("https://")?
            .trim_end_matches('/');
        let ca = cluster[CA_FIELD].as_str()?;
        let is_verified = cluster["tls-server-name"] == SERVER_NAME
            && cluster["insecure-skip-tls-verify"] != true;
        if !is_verified || address.contains(['/', '@']) {
            return None;
        }

        let mut extensions = cluster["extensions"].as_array().into_iter().flatten();
        let known = match extensions.find(|extension| extension["name"] == EXTENSION) {
            // Error ignored: an extension that this release cannot read is left as it is.
            Some(extension) => Self::deserialize(&extension["extension"]).ok()?,
            None => is_own.then(Self::default)?,
        };
        Some(Self {
            address: address.to_owned(),
            ca: ca.to_owned(),
            ..known
        })
    }

    /// Changes the fields of the cluster entry that [`KnownServers::read`] has accepted.
    pub fn write(&self, cluster: &mut Value) {
        let mut extensions = cluster["extensions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        extensions.retain(|extension| extension["name"] != EXTENSION);
        extensions.push(json!({"name": EXTENSION, "extension": self}));

        cluster["server"] = json!(format!("https://{}", self.address));
        cluster[CA_FIELD] = json!(self.ca);
        cluster["extensions"] = json!(extensions);
    }

    /// Returns all endpoints in the order in which they are tried: the endpoint in `server`, other
    /// direct endpoints, the last tunnel, other tunnels.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let mut all = vec![Endpoint::direct(&self.address)];
        all.extend(self.given.iter().chain(&self.learnt).cloned());
        all.sort_by_key(|endpoint| (!endpoint.ssh.is_empty(), endpoint.ssh != self.tunnel));
        without_repeats(all).collect()
    }

    /// Adds an endpoint from the user.
    pub fn give(&mut self, endpoint: Endpoint) {
        self.given.retain(|known| *known != endpoint);
        self.given.insert(0, endpoint);
        self.given.truncate(MAX_GIVEN);
    }

    /// Makes an endpoint that has answered the first one to try.
    pub fn prefer(&mut self, endpoint: &Endpoint) {
        self.tunnel.clone_from(&endpoint.ssh);
        if endpoint.ssh.is_empty() && endpoint.address != self.address {
            // The previous address can be one that only the user knows, such as the address of a
            // load balancer.
            self.give(Endpoint::direct(&self.address));
            self.address.clone_from(&endpoint.address);
        }
    }

    /// Takes the endpoints of all present servers, and forgets those that the cluster no longer reports.
    pub fn learn(&mut self, learnt: &[Endpoint]) {
        self.given
            .retain(|given| learnt.contains(given) || !self.learnt.contains(given));
        self.learnt = learnt.to_vec();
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
        let member =
            json!({"id": id, "name": "s", "address": address, "role": "voter", "leader": false});
        let network = json!({"hosts": [{"server": "s", "endpoints": ["203.0.113.1:7"]}]});
        let member = serde_json::from_value(member).unwrap();
        let destination: Destination = format!("root@s{id}").parse().unwrap();
        endpoints_of(
            &member,
            &serde_json::from_value(network).unwrap(),
            Some(&destination),
        )
    }

    fn order(known: &KnownServers) -> String {
        let name = |it: Endpoint| {
            if it.ssh.is_empty() {
                it.address.replace(":6443", "")
            } else {
                it.ssh
            }
        };
        known
            .endpoints()
            .into_iter()
            .map(name)
            .collect::<Vec<_>>()
            .join(" ")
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
        known.give(Endpoint::direct("s1:6443"));
        known.learn(&[server(1), server(2)].concat());
        assert_eq!(
            order(&known),
            "lb.example s1 10.0.0.1 203.0.113.1 s2 10.0.0.2 root@s1 root@s2"
        );

        known.prefer(&server(2)[0]);
        known.learn(&[server(2), server(3)].concat());
        known.prefer(&server(3)[1]);
        assert_eq!(
            order(&known),
            "s2 lb.example 10.0.0.2 203.0.113.1 s3 10.0.0.3 root@s3 root@s2"
        );

        known.write(&mut cluster);
        assert_eq!(cluster["server"], "https://s2:6443");
        assert_eq!(cluster["extensions"][0]["name"], "other");
        assert_eq!(KnownServers::read(&cluster, false), Some(known));
    }
}
