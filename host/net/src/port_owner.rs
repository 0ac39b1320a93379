//! Finds the program that has bound a port, to explain "address already in use".

use std::fs;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use crate::firewall::Transport;
use crate::netns;

/// State `TCP_LISTEN` in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// Process that has bound a port. It is displayed as `nginx (PID 812)`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{program} (PID {pid})")]
pub struct PortOwner {
    /// Process ID.
    pub pid: u32,
    /// Name of the program, at most 15 bytes.
    pub program: String,
}

/// Returns the process whose socket prevents binding `address` in the network namespace at `netns` (`None`: the current
/// one). `None` if there is no such socket, or if it belongs to the kernel or to a process that this one cannot see.
///
/// Blocks while it reads the file descriptors of all processes.
pub fn find(netns: Option<&Path>, transport: Transport, address: SocketAddr) -> Option<PortOwner> {
    let tables = match transport {
        Transport::Tcp => ["tcp", "tcp6"],
        Transport::Udp => ["udp", "udp6"],
    };
    // The second table is missing on hosts without IPv6.
    let read =
        |table| fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default();
    let tables = netns::run_in(netns, || tables.map(read)).ok()?;
    let lines = tables.iter().flat_map(|table| table.lines());
    let inodes = lines.filter_map(|line| conflicting_inode(line, transport, address));
    let sockets: Vec<PathBuf> = inodes
        .map(|inode| format!("socket:[{inode}]").into())
        .collect();
    if sockets.is_empty() {
        return None;
    }
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let pid = pids.find(|pid| has_open(*pid, &sockets))?;
    let program = fs::read_to_string(format!("/proc/{pid}/comm"))
        .ok()?
        .trim_end()
        .to_owned();
    Some(PortOwner { pid, program })
}

/// Returns the inode of the socket in a line of `/proc/net/tcp` or a similar table, if it has bound `address`.
fn conflicting_inode(line: &str, transport: Transport, address: SocketAddr) -> Option<&str> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (ip, port) = fields.get(1)?.split_once(':')?;
    if u16::from_str_radix(port, 16).ok()? != address.port() {
        return None;
    }
    let ip = parse_ip(ip)?;
    let is_same_family = ip.is_ipv4() == address.is_ipv4();
    // A socket on `::` usually has the IPv4 addresses too.
    let overlaps = ip == address.ip()
        || (ip.is_unspecified() && (is_same_family || ip.is_ipv6()))
        || (address.ip().is_unspecified() && is_same_family);
    let is_bound = transport == Transport::Udp || *fields.get(3)? == LISTEN;
    if !overlaps || !is_bound {
        return None;
    }
    fields.get(9).copied()
}

/// Parses an address that is printed as 32-bit words in host byte order.
fn parse_ip(text: &str) -> Option<IpAddr> {
    let word = |start| {
        u32::from_str_radix(text.get(start..start + 8)?, 16)
            .ok()
            .map(u32::to_ne_bytes)
    };
    let bytes = (0..text.len())
        .step_by(8)
        .map(word)
        .collect::<Option<Vec<_>>>()?
        .concat();
    Some(match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    })
}

fn has_open(pid: u32, files: &[PathBuf]) -> bool {
    // The process may have exited.
    let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    descriptors.any(|entry| fs::read_link(entry.path()).is_ok_and(|target| files.contains(&target)))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn finds_the_process_of_overlapping_addresses() {
        let bound = Ipv4Addr::new(127, 7, 7, 7);
        let other = Ipv4Addr::new(127, 7, 7, 8);
        let tcp = TcpListener::bind((bound, 0)).unwrap();
        let udp = UdpSocket::bind((bound, 0)).unwrap();
        for (transport, address) in [
            (Transport::Tcp, tcp.local_addr()),
            (Transport::Udp, udp.local_addr()),
        ] {
            let port = address.unwrap().port();
            let pid =
                |ip: Ipv4Addr| find(None, transport, (ip, port).into()).map(|owner| owner.pid);
            let own = Some(std::process::id());
            assert_eq!(
                [pid(bound), pid(Ipv4Addr::UNSPECIFIED), pid(other)],
                [own, own, None]
            );
        }
    }

    #[test]
    fn dual_stack_sockets_bind_ipv4_addresses() {
        let text = |ip: &str| -> String {
            let bytes = ip.parse::<Ipv6Addr>().unwrap().octets();
            bytes
                .chunks(4)
                .map(|word| format!("{:08X}", u32::from_ne_bytes(word.try_into().unwrap())))
                .collect()
        };
        for (ip, expected) in [
            ("::", "::"),
            ("::ffff:192.0.2.7", "192.0.2.7"),
            ("2001:db8::1", "2001:db8::1"),
        ] {
            assert_eq!(parse_ip(&text(ip)), expected.parse().ok());
        }
    }
}
