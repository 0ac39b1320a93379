//! Deletes stale conntrack entries, and sets the timeouts of entries.
//!
//! NAT and policies apply to the first packet of a flow. Later packets follow its conntrack entry,
//! even after the rules have changed. So these entries have to be deleted:
//!
//! - UDP flows whose backend was removed.
//! - Connection attempts to unreachable backends.
//! - Flows of an address that passes to another pod.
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

/// Timeouts in seconds, as in the defaults of kube-proxy. With the kernel's 60 seconds for
/// `CLOSE_WAIT`, a half-closed connection loses its NAT while it waits for a slow response.
const TIMEOUTS: [(&str, &str); 2] = [
    ("nf_conntrack_tcp_timeout_established", "86400"),
    ("nf_conntrack_tcp_timeout_close_wait", "3600"),
];

// Message types.
const SUBSYSTEM: u16 = 1;
const GET: u16 = 1;
const DELETE: u16 = 2;

/// Flag of an attribute that contains other attributes (`NLA_F_NESTED`).
const NESTED: u16 = 0x8000;

// Attributes of an entry, of its tuples, and of the transport part of a tuple.
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const TUPLE_ADDRESSES: u16 = 1;
const TUPLE_TRANSPORT: u16 = 2;
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
/// Attributes of the IPv4 and the IPv6 address in a tuple.
const SOURCE: (u16, u16) = (1, 3);
const DESTINATION: (u16, u16) = (2, 4);
const STATUS: u16 = 3;
/// Bits of [`STATUS`] (`IPS_SEEN_REPLY`, `IPS_DST_NAT`).
const SEEN_REPLY: u32 = 1 << 1;
const DESTINATION_NAT: u32 = 1 << 5;
/// Nested attributes that lead to the state of a TCP connection (`CTA_PROTOINFO_TCP_STATE`).
const PROTOCOL_INFO: u16 = 4;
const TCP_INFO: u16 = 1;
const TCP_STATE: u16 = 1;
/// Values of [`TCP_STATE`] during the handshake.
const SYN_SENT: u8 = 1;
const SYN_RECEIVED: u8 = 2;

/// One direction of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Tuple {
    source: (IpAddr, u16),
    destination: (IpAddr, u16),
    protocol: u8,
}

/// Deletes the entries of flows to `stale` frontends whose destination is not one of their current
/// backends. Entries that have expired in the meantime are ignored. `backends` contains all UDP
/// frontends.
///
/// # Errors
/// If the kernel cannot list or delete the entries.
pub fn delete_stale_udp_entries(
    socket: &Socket,
    family: IpFamily,
    stale: &BTreeSet<Frontend>,
    backends: &BTreeMap<Frontend, Vec<Backend>>,
) -> Result<(), NetlinkError> {
    delete_entries(socket, family, |original, reply, _| {
        match (parse_tuple(original), parse_tuple(reply)) {
            (Some(original), Some(reply)) => is_stale(stale, backends, &original, &reply),
            _ => false,
        }
    })
}

/// Deletes the entries of flows that were translated to one of `backends`, and have had no reply.
///
/// # Errors
/// If the kernel cannot list or delete the entries.
pub fn delete_unanswered_entries(
    socket: &Socket,
    family: IpFamily,
    backends: &BTreeSet<IpAddr>,
) -> Result<(), NetlinkError> {
    delete_entries(socket, family, |_, reply, status| {
        if status & DESTINATION_NAT == 0 || status & SEEN_REPLY != 0 {
            return false;
        }
        let Some(reply) = parse_tuple(reply) else {
            return false;
        };
        let (backend, _port) = reply.source;
        backends.contains(&backend)
    })
}

/// Deletes the entries of all flows from or to these addresses.
///
/// # Errors
/// If the kernel cannot list or delete the entries.
pub fn delete_entries_of(
    socket: &Socket,
    family: IpFamily,
    addresses: &BTreeSet<IpAddr>,
) -> Result<(), NetlinkError> {
    // With NAT, only the source of each direction is the real address of a host.
    let is_listed = |tuple: &[u8]| {
        parse_address(tuple, SOURCE).is_some_and(|source| addresses.contains(&source))
    };
    delete_entries(socket, family, |original, reply, _| {
        is_listed(original) || is_listed(reply)
    })
}

/// Returns whether a TCP connection that was translated to one of `backends` is in its handshake.
///
/// # Errors
/// If the kernel cannot list the entries.
pub fn has_handshakes(socket: &Socket, backends: &BTreeSet<IpAddr>) -> Result<bool, NetlinkError> {
    let mut is_found = false;
    let all_families = nix::libc::AF_UNSPEC as u8;
    socket.dump(&list_request(all_families), |entry| {
        is_found |= handshake_backend(entry).is_some_and(|backend| backends.contains(&backend));
    })?;
    Ok(is_found)
}

/// Returns the backend of an entry, if the entry is a translated TCP connection in its handshake.
fn handshake_backend(entry: &[u8]) -> Option<IpAddr> {
    let tcp = attribute(attribute(entry, PROTOCOL_INFO)?, TCP_INFO)?;
    let state = *attribute(tcp, TCP_STATE)?.first()?;
    let is_translated = number(entry, STATUS)? & DESTINATION_NAT != 0;
    if !is_translated || !matches!(state, SYN_SENT | SYN_RECEIVED) {
        return None;
    }
    parse_address(attribute(entry, TUPLE_REPLY)?, SOURCE)
}

/// Returns the request for all entries of an address family.
fn list_request(family: u8) -> NlBatch {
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
    request
}

/// Deletes the entries for which `should_delete` returns true. It gets the encoded tuples of both
/// directions, and the status.
fn delete_entries(
    socket: &Socket,
    family: IpFamily,
    should_delete: impl Fn(&[u8], &[u8], u32) -> bool,
) -> Result<(), NetlinkError> {
    let family = hostnet::nftables::table_family(family);
    let mut tuples_to_delete = Vec::new();
    socket.dump(&list_request(family), |payload| {
        if let Some(original) = attribute(payload, TUPLE_ORIGINAL)
            && let Some(reply) = attribute(payload, TUPLE_REPLY)
            && should_delete(original, reply, number(payload, STATUS).unwrap_or_default())
        {
            tuples_to_delete.push(original.to_vec());
        }
    })?;

    for original in tuples_to_delete {
        let mut request = NlBatch::default();
        let attributes = NlAttributes::default().bytes(TUPLE_ORIGINAL | NESTED, &original);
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
            // The entry has expired since it was listed.
            Err(NetlinkError::Refused {
                errno: nix::errno::Errno::ENOENT,
                ..
            }) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Returns whether a UDP flow belongs to a `stale` frontend, and leads to none of its current
/// backends.
fn is_stale(
    stale: &BTreeSet<Frontend>,
    backends: &BTreeMap<Frontend, Vec<Backend>>,
    original: &Tuple,
    reply: &Tuple,
) -> bool {
    if original.protocol != Protocol::Udp.number() {
        return false;
    }

    // A late response creates a reversed entry, with the frontend as its source. Such an entry
    // would let the client's next packets bypass DNAT, so it is stale too.
    let (address, port) = original.source;
    if stale.contains(&Frontend {
        address,
        protocol: Protocol::Udp,
        port,
    }) {
        return true;
    }

    // Find the frontend of the flow: the exact port, else all ports of the address, else a node
    // port.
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
        // A flow that was masqueraded but not translated by DNAT goes to another host. Its port
        // only happens to equal a node port.
        if reply.source == original.destination && reply.destination != original.source {
            return false;
        }
        frontend.address = IpFamily::of(address).unspecified();
    }

    if !stale.contains(&frontend) {
        return false;
    }
    let Some(current_backends) = backends.get(&frontend) else {
        return true;
    };
    !current_backends.iter().any(|backend| {
        let target_port = if backend.port == ANY_PORT {
            port
        } else {
            backend.port
        };
        reply.source == (backend.address, target_port)
    })
}

fn parse_address(tuple: &[u8], (ipv4, ipv6): (u16, u16)) -> Option<IpAddr> {
    let addresses = attribute(tuple, TUPLE_ADDRESSES)?;
    match attribute(addresses, ipv4) {
        Some(bytes) => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        None => <[u8; 16]>::try_from(attribute(addresses, ipv6)?)
            .ok()
            .map(IpAddr::from),
    }
}

fn parse_port(transport: &[u8], kind: u16) -> Option<u16> {
    let bytes = attribute(transport, kind)?.try_into().ok()?;
    Some(u16::from_be_bytes(bytes))
}

/// Returns `None` for protocols without ports, such as ICMP.
fn parse_tuple(bytes: &[u8]) -> Option<Tuple> {
    let transport = attribute(bytes, TUPLE_TRANSPORT)?;
    Some(Tuple {
        source: (
            parse_address(bytes, SOURCE)?,
            parse_port(transport, SOURCE_PORT)?,
        ),
        destination: (
            parse_address(bytes, DESTINATION)?,
            parse_port(transport, DESTINATION_PORT)?,
        ),
        protocol: *attribute(transport, PROTOCOL_NUMBER)?.first()?,
    })
}

/// Sets the timeouts of TCP entries in the network namespace at `netns`. The kernel has these
/// settings once a rule has used conntrack. Failures are logged, because `/proc/sys` is read-only
/// in many containers.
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
            tracing::warn!(
                %error,
                "cannot set the sysctl net.netfilter.{name}, so connections to Services time out \
                 differently; set it to {seconds}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: &str = "10.244.0.9:4000";

    /// The UDP frontends 10.96.0.7:53 and 0.0.0.0:53 have the backends 10.244.0.2:53 and
    /// 10.244.0.3:53, and all ports of 10.96.0.8 have 10.244.0.4. All may have stale flows.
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

    #[test]
    fn only_translated_connections_in_their_handshake_are_awaited() {
        fn encode(kind: u16, value: &[u8]) -> Vec<u8> {
            let length = u16::try_from(value.len() + 4).unwrap();
            let mut bytes = length.to_ne_bytes().to_vec();
            bytes.extend(kind.to_ne_bytes());
            bytes.extend(value);
            bytes.resize(bytes.len().next_multiple_of(4), 0);
            bytes
        }
        let check = |state: u8, status: u32| {
            let addresses = encode(TUPLE_ADDRESSES, &encode(SOURCE.0, &[10, 244, 0, 2]));
            let tcp = encode(TCP_INFO, &encode(TCP_STATE, &[state]));
            let mut entry = encode(TUPLE_REPLY, &addresses);
            entry.extend(encode(STATUS, &status.to_be_bytes()));
            entry.extend(encode(PROTOCOL_INFO, &tcp));
            handshake_backend(&entry)
        };

        let backend = Some(IpAddr::from([10, 244, 0, 2]));
        let established = 3;
        assert_eq!(check(SYN_SENT, DESTINATION_NAT), backend);
        assert_eq!(check(SYN_RECEIVED, DESTINATION_NAT | SEEN_REPLY), backend);
        assert_eq!(check(established, DESTINATION_NAT | SEEN_REPLY), None);
        assert_eq!(check(SYN_SENT, 0), None);
    }
}
