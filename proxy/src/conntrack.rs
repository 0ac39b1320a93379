//! Deletes conntrack entries: of UDP flows whose backend was removed, because the kernel would keep sending packets
//! there, of connection attempts to unreachable backends, and of addresses that go to another pod. Sets the timeouts
//! of entries.
//!
//! Constants are from the kernel's `include/uapi/linux/netfilter/nfnetlink_conntrack.h`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::{fs, io};

use formats::cidr::IpFamily;
use hostnet::netns;
use hostnet::nfnetlink::{
    NLM_F_ACK, NLM_F_DUMP, NetlinkError, NlAttributes, NlBatch, Socket, attribute, number,
};
use proxy_core::services::{ANY_PORT, Backend, Frontend, Protocol};

/// Timeouts in seconds, as in the defaults of kube-proxy. With the kernel's 60 seconds for `CLOSE_WAIT`, a half-closed
/// connection loses its NAT while it waits for a slow response.
const TIMEOUTS: [(&str, &str); 2] = [
    ("nf_conntrack_tcp_timeout_established", "86400"),
    ("nf_conntrack_tcp_timeout_close_wait", "3600"),
];
const SUBSYSTEM: u16 = 1;
const GET: u16 = 1;
const DELETE: u16 = 2;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
/// Attributes of the IPv4 and the IPv6 address in a tuple.
const SOURCE: (u16, u16) = (1, 3);
const DESTINATION: (u16, u16) = (2, 4);
const STATUS: u16 = 3;
/// Bits of [`STATUS`] (`IPS_SEEN_REPLY`, `IPS_DST_NAT`).
const SEEN_REPLY: u32 = 1 << 1;
const DESTINATION_NAT: u32 = 1 << 5;

/// One direction of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Tuple {
    source: (IpAddr, u16),
    destination: (IpAddr, u16),
    protocol: u8,
}

/// Deletes the entries of flows to `stale` frontends whose destination is not one of their current backends. Entries
/// that have expired in the meantime are ignored. `backends` contains all UDP frontends.
pub fn delete_stale_udp_entries(
    socket: &Socket,
    family: IpFamily,
    stale: &BTreeSet<Frontend>,
    backends: &BTreeMap<Frontend, Vec<Backend>>,
) -> Result<(), NetlinkError> {
    delete_entries(socket, family, |original, reply, _| {
        tuple(original)
            .zip(tuple(reply))
            .is_some_and(|(original, reply)| is_stale(stale, backends, &original, &reply))
    })
}

/// Deletes the entries of flows that were translated to one of `backends`, and have had no reply.
pub fn delete_unanswered_entries(
    socket: &Socket,
    family: IpFamily,
    backends: &BTreeSet<IpAddr>,
) -> Result<(), NetlinkError> {
    delete_entries(socket, family, |_, reply, status| {
        status & (SEEN_REPLY | DESTINATION_NAT) == DESTINATION_NAT
            && tuple(reply).is_some_and(|reply| backends.contains(&reply.source.0))
    })
}

/// Deletes the entries of all flows from or to these addresses.
pub fn delete_entries_of(
    socket: &Socket,
    family: IpFamily,
    addresses: &BTreeSet<IpAddr>,
) -> Result<(), NetlinkError> {
    // With NAT, only the source of each direction is the real address of a host.
    let is_listed =
        |tuple: &[u8]| address(tuple, SOURCE).is_some_and(|source| addresses.contains(&source));
    delete_entries(socket, family, |original, reply, _| {
        is_listed(original) || is_listed(reply)
    })
}

/// Deletes the entries for which `select` returns true. It gets the encoded tuples of both directions, and the status.
fn delete_entries(
    socket: &Socket,
    family: IpFamily,
    select: impl Fn(&[u8], &[u8], u32) -> bool,
) -> Result<(), NetlinkError> {
    let family = hostnet::nftables::table_family(family);
    let mut request = NlBatch::default();
    let description = "listing of conntrack entries".to_owned();
    request.message(
        SUBSYSTEM << 8 | GET,
        NLM_F_DUMP,
        family,
        0,
        &NlAttributes::default(),
        description,
    );
    let mut entries = Vec::new();
    socket.dump(&request, |payload| {
        if let Some((original, reply)) =
            attribute(payload, TUPLE_ORIGINAL).zip(attribute(payload, TUPLE_REPLY))
            && select(original, reply, number(payload, STATUS).unwrap_or_default())
        {
            entries.push(original.to_vec());
        }
    })?;
    for original in entries {
        let mut request = NlBatch::default();
        let attributes = NlAttributes::default().bytes(TUPLE_ORIGINAL | 0x8000, &original);
        let description = "deletion of a conntrack entry".to_owned();
        request.message(
            SUBSYSTEM << 8 | DELETE,
            NLM_F_ACK,
            family,
            0,
            &attributes,
            description,
        );
        match socket.send(&request, 0) {
            Err(NetlinkError::Refused {
                errno: nix::errno::Errno::ENOENT,
                ..
            }) => {}
            other => other?,
        }
    }
    Ok(())
}

fn is_stale(
    stale: &BTreeSet<Frontend>,
    backends: &BTreeMap<Frontend, Vec<Backend>>,
    original: &Tuple,
    reply: &Tuple,
) -> bool {
    if original.protocol != Protocol::Udp.number() {
        return false;
    }

    // A response that has outlived its entry creates one in the opposite direction, which translates nothing.
    let (address, port) = original.source;
    if stale.contains(&Frontend {
        address,
        protocol: Protocol::Udp,
        port,
    }) {
        return true;
    }

    let (address, port) = original.destination;
    let mut frontend = Frontend {
        address,
        protocol: Protocol::Udp,
        port,
    };
    let is_known =
        |frontend: &Frontend| stale.contains(frontend) || backends.contains_key(frontend);
    let all_ports = Frontend {
        port: ANY_PORT,
        ..frontend
    };
    if !is_known(&frontend) && is_known(&all_ports) {
        frontend = all_ports;
    }
    if !is_known(&frontend) {
        // A flow that was masqueraded but not translated by DNAT goes to another host. Its port only happens to equal
        // that of a node port.
        if reply.source == original.destination && reply.destination != original.source {
            return false;
        }
        frontend.address = IpFamily::of(address).unspecified();
    }
    let current = backends
        .get(&frontend)
        .map(Vec::as_slice)
        .unwrap_or_default();
    let target = |backend: &Backend| {
        (
            backend.address,
            if backend.port == ANY_PORT {
                port
            } else {
                backend.port
            },
        )
    };
    stale.contains(&frontend)
        && !current
            .iter()
            .any(|backend| reply.source == target(backend))
}

fn address(tuple: &[u8], (ipv4, ipv6): (u16, u16)) -> Option<IpAddr> {
    let addresses = attribute(tuple, 1)?;
    match attribute(addresses, ipv4) {
        Some(bytes) => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        None => <[u8; 16]>::try_from(attribute(addresses, ipv6)?)
            .ok()
            .map(IpAddr::from),
    }
}

fn tuple(bytes: &[u8]) -> Option<Tuple> {
    let transport = attribute(bytes, 2)?;
    let port = |kind| {
        Some(u16::from_be_bytes(
            attribute(transport, kind)?.try_into().ok()?,
        ))
    };
    Some(Tuple {
        source: (address(bytes, SOURCE)?, port(2)?),
        destination: (address(bytes, DESTINATION)?, port(3)?),
        protocol: *attribute(transport, 1)?.first()?,
    })
}

/// Sets the timeouts of TCP entries in the network namespace at `netns`. The kernel has these settings once a rule has
/// used conntrack. Failures are logged, because `/proc/sys` is read-only in many containers.
pub fn set_conntrack_timeouts(netns: Option<&Path>) {
    for (name, seconds) in TIMEOUTS {
        let path = format!("/proc/sys/net/netfilter/{name}");
        let set = || -> io::Result<()> {
            if fs::read_to_string(&path)?.trim() == seconds {
                Ok(())
            } else {
                fs::write(&path, seconds)
            }
        };
        if let Err(error) = netns::run_in(netns, set).flatten() {
            tracing::warn!(%error, "cannot set the sysctl net.netfilter.{name}, so connections to Services time out differently; set it to {seconds}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: &str = "10.244.0.9:4000";

    /// The UDP frontends 10.96.0.7:53 and 0.0.0.0:53 have the backends 10.244.0.2:53 and 10.244.0.3:53, and all ports
    /// of 10.96.0.8 have 10.244.0.4. All may have stale flows.
    fn check(destination: &str, reply_source: &str, reply_destination: &str, expected: bool) {
        let parse = |text: &str| -> (IpAddr, u16) {
            let (address, port) = text.split_once(':').unwrap();
            (address.parse().unwrap(), port.parse().unwrap())
        };
        let backends: BTreeMap<Frontend, Vec<Backend>> = [
            ("10.96.0.7:53", "10.244.0.2:53"),
            ("10.96.0.8:0", "10.244.0.4:0"),
            ("0.0.0.0:53", "10.244.0.3:53"),
        ]
        .map(|(frontend, backend)| (parse(frontend), parse(backend)))
        .map(|((address, port), (pod_ip, pod_port))| {
            let backend = Backend {
                address: pod_ip,
                port: pod_port,
                is_local: true,
            };
            (
                Frontend {
                    address,
                    protocol: Protocol::Udp,
                    port,
                },
                vec![backend],
            )
        })
        .into();
        let stale: BTreeSet<Frontend> = backends.keys().copied().collect();
        let tuple = |source, destination| Tuple {
            source: parse(source),
            destination: parse(destination),
            protocol: Protocol::Udp.number(),
        };
        let original = tuple(CLIENT, destination);
        let reply = tuple(reply_source, reply_destination);
        assert_eq!(
            is_stale(&stale, &backends, &original, &reply),
            expected,
            "{destination} {reply_source}"
        );
    }

    #[test]
    fn flows_to_removed_backends_are_stale() {
        check("10.96.0.7:53", "10.244.0.2:53", CLIENT, false);
        check("10.96.0.7:53", "10.244.0.8:53", CLIENT, true);
        check("10.96.0.7:53", "10.96.0.7:53", CLIENT, true);
        check("10.96.0.7:54", "10.244.0.8:53", CLIENT, false);
        check("10.96.0.8:53", "10.244.0.4:53", CLIENT, false);
        check("10.96.0.8:54", "10.244.0.8:54", CLIENT, true);
    }

    #[test]
    fn flow_that_began_with_a_response_is_stale() {
        let dns = Frontend {
            address: [10, 96, 0, 10].into(),
            protocol: Protocol::Udp,
            port: 53,
        };
        let server = (dns.address, dns.port);
        let client = (IpAddr::from([10, 244, 0, 9]), 4000);
        let tuple = |source, destination| Tuple {
            source,
            destination,
            protocol: Protocol::Udp.number(),
        };
        assert!(is_stale(
            &[dns].into(),
            &BTreeMap::new(),
            &tuple(server, client),
            &tuple(client, server)
        ));
    }

    #[test]
    fn masqueraded_flows_to_other_hosts_are_not_stale() {
        check("10.89.0.11:53", "10.244.0.3:53", CLIENT, false);
        check("10.89.0.11:53", "10.244.0.8:53", CLIENT, true);
        check("10.89.0.11:53", "10.89.0.11:53", CLIENT, true);
        check("192.0.2.1:53", "192.0.2.1:53", "10.89.0.11:4000", false);
    }
}
