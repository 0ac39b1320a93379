//! Addresses at which other hosts may reach the API of the servers.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use admin_types::MemberInfo;
use kubectl::client_config::addresses_of;
use overlay::status::NetworkStatus;

/// Returns the addresses (`HOST:PORT`) for `--join`: the address in `url`, which has worked for the
/// caller, the addresses that the servers advertise, and the wanted addresses of their nodes. A
/// server behind NAT does not know the address in `url`.
pub(crate) fn join_addresses(
    members: &[MemberInfo],
    network: &NetworkStatus,
    url: &str,
    is_wanted: fn(IpAddr) -> bool,
) -> Vec<String> {
    let mut members = Vec::from_iter(members.iter().filter(|member| !member.address.is_empty()));
    members.sort_by_key(|member| !member.leader);
    let uri = url.parse::<http::Uri>().unwrap_or_default();
    let used = uri
        .host()
        .map(|host| format!("{host}:{}", uri.port_u16().unwrap_or(443)));
    let mut all = Vec::from_iter(used.filter(|used| members.is_empty() || !is_loopback(used)));
    all.extend(members.iter().map(|member| member.address.clone()));
    let further = members
        .iter()
        .flat_map(|member| addresses_of(member, network));
    all.extend(
        further
            .filter(|address| is_wanted(address.ip()))
            .map(|address| address.to_string()),
    );
    let mut seen = BTreeSet::new();
    all.retain(|address| seen.insert(address.clone()));
    all
}

/// Whether `HOST:PORT` leads to the host that uses it.
pub(crate) fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:")
        || address
            .parse()
            .is_ok_and(|address: SocketAddr| address.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn join_command_has_each_address_that_may_work() {
        let members = json!([
            {"id": 1, "name": "a", "address": "172.31.0.2:6443", "role": "voter", "leader": false},
            {"id": 2, "name": "b", "address": "192.168.1.2:6443", "role": "voter", "leader": true},
        ]);
        let network = json!({"hosts": [
            {"server": "a", "endpoints": ["172.17.0.1:7", "203.0.113.2:7", "[2001:db8::2]:7", "[fd00::2]:7"]},
            {"endpoints": ["203.0.113.9:7"]},
        ]});
        let members: Vec<_> = serde_json::from_value(members).unwrap();
        let join = |url| {
            join_addresses(
                &members,
                &serde_json::from_value(network.clone()).unwrap(),
                url,
                overlay::is_public,
            )
            .join(",")
        };
        let known = "192.168.1.2:6443,172.31.0.2:6443,203.0.113.2:6443,[2001:db8::2]:6443";
        assert_eq!(join("https://127.0.0.1:6443/"), known);
        assert_eq!(join("https://192.168.1.2:6443/"), known);
        assert_eq!(
            join("https://cluster.example/"),
            format!("cluster.example:443,{known}")
        );
    }
}
