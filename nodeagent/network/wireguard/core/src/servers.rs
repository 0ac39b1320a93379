//! Addresses at which a server may be reachable. The one that it announces may be private, or of
//! the wrong IP family.

use std::net::SocketAddr;

use overlay::peers::{Host, PeerList, Server};
use serde::{Deserialize, Serialize};

/// Addresses (`HOST:PORT`) of one server. Any of them can also lead to another host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServerAddresses {
    /// Addresses outside the overlay network, the most likely first.
    pub direct: Vec<String>,
    /// Address in the overlay network.
    pub overlay: Option<String>,
}

/// Returns the addresses of `server`. `last` is the one outside the overlay network at which it was
/// last reached.
pub fn addresses(list: &PeerList, server: &Server, last: Option<&str>) -> ServerAddresses {
    let host = list.node_of_server(&server.name).map(|(_, host)| host);
    let overlay = host.and_then(Host::api_address);
    let endpoints = host.iter().flat_map(|host| &host.registration.endpoints);
    let of_host = endpoints
        .filter_map(|endpoint| Some(SocketAddr::new(endpoint.ip(), overlay?.port()).to_string()));
    let mut direct = Vec::new();
    for address in last
        .map(str::to_owned)
        .into_iter()
        .chain([server.address.clone()])
        .chain(of_host)
    {
        if !address.is_empty() && !direct.contains(&address) {
            direct.push(address);
        }
    }
    ServerAddresses {
        direct,
        overlay: overlay.map(|address| address.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use overlay::peers::Registration;

    use super::*;
    use crate::list;

    #[test]
    fn server_has_the_addresses_of_its_node_only_if_it_listens_on_all() {
        let server = Server {
            member: 1,
            name: "a".to_owned(),
            address: "172.31.0.2:6443".to_owned(),
        };
        let check = |api_port, direct: &[&str], overlay: Option<&str>| {
            let endpoints = list("172.31.0.2:7 203.0.113.2:7 [2001:db8::2]:7");
            let host = Host {
                server: Some("a".to_owned()),
                addresses: list("10.243.0.1"),
                registration: Registration {
                    endpoints,
                    api_port,
                    ..Registration::default()
                },
                ..Host::default()
            };
            let peers = PeerList {
                hosts: [("node".to_owned(), host)].into(),
                ..PeerList::default()
            };
            let found = addresses(&peers, &server, Some("a.example:443"));
            assert_eq!(found.direct, direct);
            assert_eq!(found.overlay.as_deref(), overlay);
        };
        let all = [
            "a.example:443",
            "172.31.0.2:6443",
            "203.0.113.2:6443",
            "[2001:db8::2]:6443",
        ];
        check(Some(6443), &all, Some("10.243.0.1:6443"));
        check(None, &all[..2], None);
    }
}
