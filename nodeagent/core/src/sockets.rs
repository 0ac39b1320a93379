//! Finds the listening sockets in the tables of `/proc/net` (proc_net(5)).

use std::net::IpAddr;

use api_typed::awaited_ports::AwaitedPorts;
use api_typed::observation::ListeningSocket;

use crate::probe_worker::ProbeResult;

/// Files with sockets, relative to `/proc/net`. A file is missing if the kernel lacks its
/// protocol.
pub const TABLES: [&str; 5] = ["tcp", "tcp6", "udp", "udp6", "sctp/eps"];
/// Maximum number of lines that are read from one table.
const MAX_LINES: usize = 4096;
/// Maximum number of listening sockets in one table.
const MAX_SOCKETS: usize = 512;
/// States of sockets, as the tables print them.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";
const SCTP_LISTEN: &str = "10";

/// Error for a table that is too long. A part of it would suggest that the other ports are closed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the pod has too many sockets")]
pub struct TooManySockets;

/// Returns the listening sockets in the lines of one of the [`TABLES`].
///
/// # Errors
/// If the table has too many lines or too many listening sockets.
pub fn listening(
    table: &str,
    lines: &mut dyn Iterator<Item = String>,
) -> Result<Vec<ListeningSocket>, TooManySockets> {
    let mut sockets = Vec::new();
    for (index, line) in lines.skip(1).enumerate() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let listeners: Vec<ListeningSocket> = match (table, fields.as_slice()) {
            ("tcp" | "tcp6", [_, local, _, TCP_LISTEN, ..]) => {
                socket("TCP", local).into_iter().collect()
            }
            // The listeners come first, and reading all connections of a busy pod is expensive.
            ("tcp" | "tcp6", _) => break,
            ("udp" | "udp6", [_, local, _, UDP_UNCONNECTED, ..]) => {
                socket("UDP", local).into_iter().collect()
            }
            ("sctp/eps", [_, _, _, SCTP_LISTEN, _, port, _, _, addresses @ ..]) => addresses
                .iter()
                .filter_map(|address| sctp_socket(address, port))
                .collect(),
            _ => Vec::new(),
        };

        for socket in listeners {
            // With `SO_REUSEPORT`, each worker of a program has a socket on the same port.
            if !sockets.contains(&socket) {
                sockets.push(socket);
            }
        }
        if index >= MAX_LINES || sockets.len() > MAX_SOCKETS {
            return Err(TooManySockets);
        }
    }
    sockets.sort_by_key(|socket| (socket.port, socket.address));
    Ok(sockets)
}

/// Returns whether other pods can reach the awaited ports. A warning means that they can reach
/// only another port.
pub fn probe_ports(sockets: &[ListeningSocket], awaited: &AwaitedPorts) -> ProbeResult {
    // Databases listen on the loopback address while they initialize their files.
    let reachable = || {
        sockets
            .iter()
            .filter(|socket| !socket.address.is_loopback())
    };
    let is_open =
        |port: u16| reachable().any(|socket| socket.protocol == "TCP" && socket.port == port);

    if awaited.all {
        match awaited.ports.iter().find(|port| !is_open(**port)) {
            Some(port) => ProbeResult::Failure(format!("port {port} is not open")),
            None => ProbeResult::Success,
        }
    } else if awaited.ports.iter().any(|port| is_open(*port)) {
        ProbeResult::Success
    } else if reachable().next().is_some() {
        ProbeResult::Warning("only other ports are open".to_owned())
    } else {
        ProbeResult::Failure("no port is open".to_owned())
    }
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address consists of words of 32 bits in the byte order
/// of the host.
fn socket(protocol: &str, local: &str) -> Option<ListeningSocket> {
    let (words, port) = local.split_once(':')?;
    let mut bytes: Vec<u8> = Vec::new();
    for start in (0..words.len()).step_by(8) {
        let word = u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }

    let address = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?).to_canonical(),
    };
    Some(ListeningSocket {
        protocol: protocol.to_owned(),
        address,
        port: u16::from_str_radix(port, 16).ok()?,
    })
}

fn sctp_socket(address: &str, port: &str) -> Option<ListeningSocket> {
    Some(ListeningSocket {
        protocol: "SCTP".to_owned(),
        address: address.parse().ok()?,
        port: port.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(table: &str, lines: &[&str], expected: &[&str]) {
        let mut lines = ["header"]
            .iter()
            .chain(lines)
            .map(|line| (*line).to_owned());
        let sockets = listening(table, &mut lines).unwrap();
        let shown: Vec<_> = sockets
            .iter()
            .map(|socket| format!("{} {} {}", socket.protocol, socket.address, socket.port))
            .collect();
        assert_eq!(shown, expected);
    }

    #[test]
    fn one_published_port_does_not_stand_for_the_others() {
        let sockets = [22, 3000].map(|port| ListeningSocket {
            protocol: "TCP".into(),
            address: "0.0.0.0".parse().unwrap(),
            port,
        });
        let awaited = AwaitedPorts {
            ports: vec![22, 3000],
            seconds: 60,
            all: true,
        };

        assert_eq!(
            probe_ports(&sockets[..1], &awaited),
            ProbeResult::Failure("port 3000 is not open".into())
        );
        assert_eq!(probe_ports(&sockets, &awaited), ProbeResult::Success);
    }

    #[test]
    fn awaited_port_counts_only_if_other_pods_can_reach_it() {
        let probe = |protocol: &str, address: &str, port: u16| {
            let socket = ListeningSocket {
                protocol: protocol.into(),
                address: address.parse().unwrap(),
                port,
            };
            let awaited = AwaitedPorts {
                ports: vec![80, 443],
                seconds: 60,
                all: false,
            };
            probe_ports(&[socket], &awaited)
        };
        assert_eq!(probe("TCP", "::", 443), ProbeResult::Success);
        assert!(matches!(
            probe("TCP", "127.0.0.1", 80),
            ProbeResult::Failure(_)
        ));
        assert!(matches!(
            probe("TCP", "0.0.0.0", 81),
            ProbeResult::Warning(_)
        ));
        assert!(matches!(
            probe("UDP", "0.0.0.0", 80),
            ProbeResult::Warning(_)
        ));
    }

    #[test]
    fn only_listeners_are_found_and_each_once() {
        let any = "1: 00000000:0050 00000000:0000 0A 0";
        let tcp = [
            "0: 0100007F:1F90 00000000:0000 0A 0",
            any,
            any,
            "3: 0200F40A:0050 0300F40A:9C40 01 0",
        ];
        check("tcp", &tcp, &["TCP 0.0.0.0 80", "TCP 127.0.0.1 8080"]);
        let tcp6 = [
            "0: 0000000000000000FFFF00000100007F:0050 0:0 0A",
            "1: 00000000000000000000000001000000:0051 0:0 0A",
        ];
        check("tcp6", &tcp6, &["TCP 127.0.0.1 80", "TCP ::1 81"]);
        check(
            "udp",
            &[
                "0: 0200F40A:9C40 0A00600A:0035 01",
                "1: 00000000:0035 0:0 07",
                "?",
            ],
            &["UDP 0.0.0.0 53"],
        );
        check(
            "sctp/eps",
            &["0 0 2 10 29 3868 0 1234 10.244.0.2"],
            &["SCTP 10.244.0.2 3868"],
        );
    }

    #[test]
    fn long_table_is_an_error_and_not_cut() {
        let mut lines = (0..=u16::MAX).map(|port| format!("0: 00000000:{port:04X} 0:0 07"));
        assert_eq!(listening("udp", &mut lines), Err(TooManySockets));
    }
}
