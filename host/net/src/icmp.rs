//! Sends ICMP echo requests (RFC 792, RFC 4443), and collects the replies.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use etherparse::{
    IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type, IpNumber, Ipv4Header,
    icmpv4, icmpv6,
};
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, bind, recvfrom,
    sendto, setsockopt, socket, sockopt,
};

use crate::netns;

/// Differences between the two versions of ICMP.
struct Protocol {
    is_ipv6: bool,
    /// Message type of an echo reply.
    reply: u32,
    /// Offset of the ICMP message in a reply. In IPv4, it follows an IP header without options.
    offset: u32,
}

const ICMP: Protocol = Protocol {
    is_ipv6: false,
    reply: icmpv4::TYPE_ECHO_REPLY as u32,
    offset: Ipv4Header::MIN_LEN as u32,
};
const ICMPV6: Protocol = Protocol {
    is_ipv6: true,
    reply: icmpv6::TYPE_ECHO_REPLY as u32,
    offset: 0,
};
/// Offset of the data in an echo message of either version.
const DATA: u32 = Icmpv4Header::MIN_LEN as u32;
/// Size of the send buffer in bytes. Requests to hosts that are off stay in it until ARP gives up.
const SEND_BUFFER: usize = 1 << 20;
/// Maximum number of replies that one call reads.
const MAX_REPLIES: usize = 4096;

/// Raw socket that receives only the replies to its own requests. No method blocks.
pub struct EchoSocket {
    socket: OwnedFd,
    source: IpAddr,
    /// Random data of each request.
    token: u32,
    sequence: u16,
}

impl EchoSocket {
    /// Opens a socket with the address `source` in the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>, source: IpAddr) -> io::Result<EchoSocket> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let open = || match source {
            IpAddr::V4(_) => socket(
                AddressFamily::Inet,
                SockType::Raw,
                flags,
                SockProtocol::Icmp,
            ),
            IpAddr::V6(_) => socket(
                AddressFamily::Inet6,
                SockType::Raw,
                flags,
                SockProtocol::IcmpV6,
            ),
        };
        let socket = netns::run_in(netns, open)??;
        let token = RandomState::new().hash_one(source) as u32;
        attach_filter(&socket, protocol(source), token)?;
        // The first option is not permitted in a user namespace.
        setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER)
            .or_else(|_| setsockopt(&socket, sockopt::SndBuf, &SEND_BUFFER))?;
        bind(socket.as_raw_fd(), &address(source))?;
        Ok(EchoSocket {
            socket,
            source,
            token,
            sequence: 0,
        })
    }

    /// Sends a request.
    pub fn send(&mut self, to: IpAddr) -> io::Result<()> {
        self.sequence = self.sequence.wrapping_add(1);
        let request = request(protocol(to), self.token, self.sequence);
        sendto(
            self.socket.as_raw_fd(),
            &request,
            &address(to),
            MsgFlags::empty(),
        )?;
        Ok(())
    }

    /// Sends a request to a neighbour, as if that were the gateway of the route to `to`. After this, [`EchoSocket::send`]
    /// must not be used.
    pub fn send_via(&mut self, to: Ipv4Addr, neighbour: Ipv4Addr) -> io::Result<()> {
        let IpAddr::V4(source) = self.source else {
            return Err(Errno::EAFNOSUPPORT.into());
        };
        socket2::SockRef::from(&self.socket).set_header_included_v4(true)?;
        self.sequence = self.sequence.wrapping_add(1);

        // The kernel sets the length, identifier and checksum. It selects the route by the address
        // that is passed to `sendto`, not by the destination in the header.
        let header = Ipv4Header {
            dont_fragment: false,
            time_to_live: 64,
            protocol: IpNumber::ICMP,
            source: source.octets(),
            destination: to.octets(),
            ..Ipv4Header::default()
        };
        let mut packet = header.to_bytes().to_vec();
        packet.extend(request(&ICMP, self.token, self.sequence));

        sendto(
            self.socket.as_raw_fd(),
            &packet,
            &address(neighbour.into()),
            MsgFlags::empty(),
        )?;
        Ok(())
    }

    /// Returns the senders of the replies that have arrived since the last call.
    pub fn take_replies(&self) -> BTreeSet<IpAddr> {
        let next = || {
            let sender = recvfrom::<SockaddrStorage>(self.socket.as_raw_fd(), &mut [0])
                .ok()?
                .1?;
            let ipv4 = sender.as_sockaddr_in().map(|it| it.ip().into());
            ipv4.or(sender.as_sockaddr_in6().map(|it| it.ip().into()))
        };
        std::iter::from_fn(next).take(MAX_REPLIES).collect()
    }
}

fn protocol(ip: IpAddr) -> &'static Protocol {
    if ip.is_ipv6() { &ICMPV6 } else { &ICMP }
}

fn address(ip: IpAddr) -> SockaddrStorage {
    SocketAddr::new(ip, 0).into()
}

/// Encodes a request. The identifier is a part of the token, so that all requests to a host share a conntrack entry.
fn request(protocol: &Protocol, token: u32, sequence: u16) -> Vec<u8> {
    let echo = IcmpEchoHeader {
        id: token as u16,
        seq: sequence,
    };
    let data = token.to_be_bytes();

    if protocol.is_ipv6 {
        // The kernel computes the checksum, which covers the addresses in IPv6.
        let header = Icmpv6Header::new(Icmpv6Type::EchoRequest(echo));
        [header.to_bytes().as_slice(), &data].concat()
    } else {
        let header = Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), &data);
        [header.to_bytes().as_slice(), &data].concat()
    }
}

/// Lets the kernel drop all packets but the replies with `token`. Otherwise, other ICMP traffic could fill the receive
/// buffer and displace them.
fn attach_filter(socket: &OwnedFd, protocol: &Protocol, token: u32) -> io::Result<()> {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W};
    let instruction = |code: u32, k, jf| socket2::SockFilter::new(code as u16, 0, jf, k);
    let instructions = [
        instruction(BPF_LD | BPF_B | BPF_ABS, protocol.offset, 0),
        instruction(BPF_JMP | BPF_JEQ | BPF_K, protocol.reply, 3),
        instruction(BPF_LD | BPF_W | BPF_ABS, protocol.offset + DATA, 0),
        instruction(BPF_JMP | BPF_JEQ | BPF_K, token, 1),
        instruction(BPF_RET | BPF_K, u32::MAX, 0),
        instruction(BPF_RET | BPF_K, 0, 0),
    ];
    socket2::SockRef::from(socket).attach_filter(&instructions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_includes_the_carries() {
        assert_eq!(
            request(&ICMP, 0xffff_fffe, 2),
            [8, 0, 0xf7, 0xff, 0xff, 0xfe, 0, 2, 0xff, 0xff, 0xff, 0xfe]
        );
    }
}
