//! DHCP client (RFC 2131) as a state machine.
//!
//! The client broadcasts DISCOVER, answers the first OFFER with a REQUEST, and holds a [`Lease`]
//! once a server replies with ACK. It exchanges whole IPv4 packets, because it starts without an
//! address. Times come from a monotonic clock.
//!
//! All requests are broadcasts, so a renewal has the form of rebinding. The client never releases
//! a lease: the pod's replacement has the same MAC address, and should get the same IP address.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::time::Duration;

use etherparse::{IpNumber, Ipv4Header, UdpHeader};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// Offsets and bytes by which a packet for the client is recognized: no IP options, UDP, and port
/// 68.
pub const REPLY_BYTES: [(u32, u8); 4] = [(0, 0x45), (9, 17), (22, 0), (23, 68)];
/// Length of the IP and UDP headers.
const HEADERS: usize = Ipv4Header::MIN_LEN + UdpHeader::LEN;
const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
/// Length of a request. Some relays drop shorter ones (RFC 1542, section 2.1).
const REQUEST_BYTES: usize = 300;
/// Magic cookie that precedes the options.
const COOKIE: [u8; 4] = [99, 130, 83, 99];
/// Number of requests for an offer, after which the client starts again.
const MAX_REQUESTS: u32 = 3;
/// Shortest time between two renewals. Each one is written to the disk.
const MIN_RENEWAL_SECONDS: u32 = 5;
/// Shortest accepted prefix. The route to a larger network would capture the pod's packets for the
/// cluster.
const MIN_PREFIX_LENGTH: u32 = 8;
/// Delay before the client starts again after a server refused its request.
const DELAY_AFTER_NAK: Duration = Duration::from_secs(1);
/// Delay before the client starts again after it declined an address (RFC 2131, section 3.1).
const DELAY_AFTER_DECLINE: Duration = Duration::from_secs(10);

// Positions of the fixed fields of a message (RFC 2131, figure 1).
const OPERATION: usize = 0;
const HARDWARE_TYPE: usize = 1;
const HARDWARE_ADDRESS_LENGTH: usize = 2;
const TRANSACTION_ID: Range<usize> = 4..8;
const CLIENT_ADDRESS: Range<usize> = 12..16;
const YOUR_ADDRESS: Range<usize> = 16..20;
const CLIENT_MAC: Range<usize> = 28..34;
const FIXED_FIELDS_BYTES: usize = 236;

// Values of the fixed fields.
const BOOT_REQUEST: u8 = 1;
const BOOT_REPLY: u8 = 2;
const ETHERNET: u8 = 1;

// Message types.
const DISCOVER: u8 = 1;
const OFFER: u8 = 2;
const REQUEST: u8 = 3;
const DECLINE: u8 = 4;
const ACK: u8 = 5;
const NAK: u8 = 6;

// Options (RFC 2132).
const PAD: u8 = 0;
const SUBNET_MASK: u8 = 1;
const ROUTER: u8 = 3;
const REQUESTED_ADDRESS: u8 = 50;
const LEASE_TIME: u8 = 51;
const MESSAGE_TYPE: u8 = 53;
const SERVER: u8 = 54;
const PARAMETERS: u8 = 55;
const RENEWAL_TIME: u8 = 58;
const END: u8 = 255;

/// Address that a server has granted.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct Lease {
    /// Address, with the prefix length of its network.
    pub address: Ipv4Net,
    /// Router of the network.
    pub router: Option<Ipv4Addr>,
    /// Identifier of the server.
    pub server: Ipv4Addr,
    /// Time from which the address must not be used.
    pub expires_at: Duration,
}

/// Address that a server has offered.
#[derive(Clone, Copy, Debug)]
struct Offer {
    address: Ipv4Addr,
    server: Ipv4Addr,
}

/// Message from a server.
struct Reply<'a> {
    transaction: u32,
    client_mac: [u8; 6],
    /// Address that the server offers or grants.
    address: Ipv4Addr,
    options: BTreeMap<u8, &'a [u8]>,
}

/// Client of one interface.
#[derive(Debug, Default)]
pub struct DhcpClient {
    mac: [u8; 6],
    transaction: u32,
    /// Offer that the client is requesting.
    offer: Option<Offer>,
    lease: Option<Lease>,
    /// Number of requests without an answer.
    attempts: u32,
    /// Time of the next request.
    due: Duration,
}

impl DhcpClient {
    /// Creates a client. It uses a `saved` lease at once, and asks for its renewal. `transaction`
    /// must be random.
    pub fn new(mac: [u8; 6], transaction: u32, saved: Option<Lease>) -> Self {
        Self {
            mac,
            transaction,
            lease: saved,
            ..Self::default()
        }
    }

    /// Returns the current lease.
    pub fn lease(&self) -> Option<Lease> {
        self.lease
    }

    /// Returns when [`Self::handle_timeout`] must be called.
    pub fn poll_timeout(&self) -> Duration {
        match self.lease {
            Some(lease) => lease.expires_at.min(self.due),
            None => self.due,
        }
    }

    /// Ends an expired lease, or returns the packet that is due.
    pub fn handle_timeout(&mut self, now: Duration) -> Option<Vec<u8>> {
        if now < self.poll_timeout() {
            return None;
        }
        let has_expired = self.lease.is_some_and(|lease| lease.expires_at <= now);
        if has_expired || (self.offer.is_some() && self.attempts >= MAX_REQUESTS) {
            self.begin(None, now);
            return None;
        }

        // Back off exponentially, from 2 to 16 seconds.
        self.due = now + Duration::from_secs(2 << self.attempts.min(3));
        self.attempts = self.attempts.saturating_add(1);

        if self.lease.is_some() || self.offer.is_some() {
            Some(self.encode(REQUEST))
        } else {
            Some(self.encode(DISCOVER))
        }
    }

    /// Processes a packet with [`REPLY_BYTES`]. Returns `None` if it is invalid, or not the awaited
    /// answer.
    pub fn handle_packet(&mut self, packet: &[u8], now: Duration) -> Option<()> {
        let reply = Reply::parse(packet)?;
        let is_for_client = reply.transaction == self.transaction && reply.client_mac == self.mac;
        if !is_for_client || self.attempts == 0 {
            return None;
        }

        let address = reply.address;
        let server = Ipv4Addr::from(reply.u32_option(SERVER)?);
        let chosen_server = match self.offer {
            Some(offer) => Some(offer.server),
            None => self.lease.map(|lease| lease.server),
        };

        match *reply.options.get(&MESSAGE_TYPE)?.first()? {
            OFFER if chosen_server.is_none() && is_unicast(address) => {
                self.offer = Some(Offer { address, server });
                self.attempts = 0;
                self.due = now;
            }
            ACK if chosen_server.is_some() && is_unicast(address) => {
                let seconds = reply.u32_option(LEASE_TIME)?.max(2 * MIN_RENEWAL_SECONDS);
                let renewal = reply
                    .u32_option(RENEWAL_TIME)
                    .unwrap_or(seconds)
                    .clamp(MIN_RENEWAL_SECONDS, seconds / 2);
                let mask = reply.u32_option(SUBNET_MASK)?;
                if mask.leading_ones() < MIN_PREFIX_LENGTH {
                    return None;
                }

                let lease = Lease {
                    // Error ignored: an answer with an invalid mask counts as no answer.
                    address: Ipv4Net::with_netmask(address, mask.into()).ok()?,
                    router: reply
                        .u32_option(ROUTER)
                        .map(Ipv4Addr::from)
                        .filter(|router| is_unicast(*router) && *router != address),
                    server,
                    expires_at: now + Duration::from_secs(seconds.into()),
                };
                self.begin(Some(lease), now + Duration::from_secs(renewal.into()));
            }
            NAK if chosen_server == Some(server) => self.begin(None, now + DELAY_AFTER_NAK),
            _ => return None,
        }
        Some(())
    }

    /// Gives up the lease, because another host has its address. Returns the packet that tells the
    /// server.
    pub fn decline(&mut self, now: Duration) -> Vec<u8> {
        self.offer = self.lease.take().map(|lease| Offer {
            address: lease.address.addr(),
            server: lease.server,
        });
        let packet = self.encode(DECLINE);
        self.begin(None, now + DELAY_AFTER_DECLINE);
        packet
    }

    /// Prepares the next transaction, which starts at `due`.
    fn begin(&mut self, lease: Option<Lease>, due: Duration) {
        *self = Self {
            due,
            ..Self::new(self.mac, self.transaction.wrapping_add(1), lease)
        };
    }

    /// Encodes a message as an IPv4 packet.
    fn encode(&self, message_type: u8) -> Vec<u8> {
        let client_address = match self.lease {
            Some(lease) => lease.address.addr(),
            None => Ipv4Addr::UNSPECIFIED,
        };

        let mut message = vec![0; FIXED_FIELDS_BYTES];
        message[OPERATION] = BOOT_REQUEST;
        message[HARDWARE_TYPE] = ETHERNET;
        message[HARDWARE_ADDRESS_LENGTH] = self.mac.len() as u8;
        message[TRANSACTION_ID].copy_from_slice(&self.transaction.to_be_bytes());
        message[CLIENT_ADDRESS].copy_from_slice(&client_address.octets());
        message[CLIENT_MAC].copy_from_slice(&self.mac);

        // Each option consists of its code, the length of its value, and the value.
        message.extend(COOKIE);
        message.extend([MESSAGE_TYPE, 1, message_type]);
        if let Some(offer) = self.offer {
            message.extend([REQUESTED_ADDRESS, 4]);
            message.extend(offer.address.octets());
            message.extend([SERVER, 4]);
            message.extend(offer.server.octets());
        }
        if message_type != DECLINE {
            message.extend([PARAMETERS, 4, SUBNET_MASK, ROUTER, LEASE_TIME, RENEWAL_TIME]);
        }
        message.push(END);
        message.resize(REQUEST_BYTES, 0);

        broadcast_packet(client_address, &message)
    }
}

impl<'a> Reply<'a> {
    /// Returns `None` if the packet is truncated, or is not a DHCP reply.
    fn parse(packet: &'a [u8]) -> Option<Self> {
        let message = packet.get(HEADERS..)?;
        let (fields, options) = message.split_at_checked(FIXED_FIELDS_BYTES)?;
        if fields[OPERATION] != BOOT_REPLY {
            return None;
        }

        Some(Self {
            transaction: u32::from_be_bytes(*fields[TRANSACTION_ID].first_chunk()?),
            client_mac: *fields[CLIENT_MAC].first_chunk()?,
            address: Ipv4Addr::from(*fields[YOUR_ADDRESS].first_chunk::<4>()?),
            options: parse_options(options.strip_prefix(&COOKIE)?),
        })
    }

    /// Returns the first four bytes of an option, such as the first address in a list of routers.
    fn u32_option(&self, code: u8) -> Option<u32> {
        let value = self.options.get(&code)?;
        Some(u32::from_be_bytes(*value.first_chunk()?))
    }
}

/// Prepends the IPv4 and UDP headers that send `message` to all servers.
fn broadcast_packet(source: Ipv4Addr, message: &[u8]) -> Vec<u8> {
    let udp = UdpHeader {
        source_port: CLIENT_PORT,
        destination_port: SERVER_PORT,
        length: UdpHeader::LEN_U16 + message.len() as u16,
        // The checksum of UDP is optional in IPv4.
        checksum: 0,
    };
    let mut ip = Ipv4Header {
        total_len: Ipv4Header::MIN_LEN_U16 + udp.length,
        dont_fragment: false,
        time_to_live: 64,
        protocol: IpNumber::UDP,
        source: source.octets(),
        destination: Ipv4Addr::BROADCAST.octets(),
        ..Ipv4Header::default()
    };
    ip.header_checksum = ip.calc_header_checksum();

    [ip.to_bytes().as_slice(), &udp.to_bytes(), message].concat()
}

/// Returns `false` for 0.0.0.0/8, and for loopback, multicast and reserved addresses.
fn is_unicast(address: Ipv4Addr) -> bool {
    !matches!(address.octets()[0], 0 | 127 | 224..)
}

/// Returns the values of the options by their codes, up to the first incomplete one.
fn parse_options(mut bytes: &[u8]) -> BTreeMap<u8, &[u8]> {
    let mut options = BTreeMap::new();
    while let [code, length, rest @ ..] = bytes
        && *code != END
    {
        // Padding has no length byte.
        let split = if *code == PAD {
            bytes.split_at_checked(1)
        } else {
            rest.split_at_checked((*length).into())
        };
        let Some((value, next)) = split else { break };
        options.entry(*code).or_insert(value);
        bytes = next;
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
    const ADDRESS: [u8; 4] = [192, 0, 2, 100];

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Returns the answer of the server 192.0.2.`server`, with a lease of 120 seconds that is
    /// renewed after 50.
    fn answer(request: &[u8], kind: u8, server: u8) -> Vec<u8> {
        let mut packet = request[..HEADERS + 240].to_vec();
        packet[HEADERS] = 2;
        packet[HEADERS + 16..HEADERS + 20].copy_from_slice(&ADDRESS);
        packet.extend([
            53, 1, kind, 0, 54, 4, 192, 0, 2, server, 51, 4, 0, 0, 0, 120, 58, 4, 0, 0, 0, 50,
        ]);
        packet.extend([
            1, 4, 255, 255, 255, 0, 3, 8, 192, 0, 2, 1, 192, 0, 2, 2, 255,
        ]);
        packet
    }

    fn option(request: &[u8], code: u8) -> Option<Vec<u8>> {
        parse_options(&request[HEADERS + 240..])
            .get(&code)
            .map(|value| value.to_vec())
    }

    fn bound() -> DhcpClient {
        let mut client = DhcpClient::new(MAC, 7, None);
        let discover = client.handle_timeout(at(0)).unwrap();
        assert_eq!(option(&discover, MESSAGE_TYPE), Some(vec![DISCOVER]));
        client
            .handle_packet(&answer(&discover, OFFER, 1), at(0))
            .unwrap();

        let request = client.handle_timeout(at(0)).unwrap();
        assert_eq!(option(&request, REQUESTED_ADDRESS), Some(ADDRESS.to_vec()));
        client
            .handle_packet(&answer(&request, ACK, 1), at(0))
            .unwrap();
        client
    }

    #[test]
    fn lease_is_renewed_at_the_renewal_time() {
        let mut client = bound();
        let lease = client.lease().unwrap();
        assert_eq!(lease.address.to_string(), "192.0.2.100/24");
        assert_eq!(lease.router, Some(Ipv4Addr::new(192, 0, 2, 1)));
        assert_eq!(client.handle_timeout(at(49)), None);

        let request = client.handle_timeout(at(50)).unwrap();
        assert_eq!(request[HEADERS + 12..HEADERS + 16], ADDRESS);
        assert_eq!(option(&request, SERVER), None);
        client
            .handle_packet(&answer(&request, ACK, 1), at(50))
            .unwrap();
        assert_eq!(
            client.lease(),
            Some(Lease {
                expires_at: at(170),
                ..lease
            })
        );
    }

    #[test]
    fn saved_lease_is_used_until_it_expires() {
        let mut client = DhcpClient::new(MAC, 8, bound().lease());
        while client.poll_timeout() < at(120) {
            let request = client.handle_timeout(client.poll_timeout()).unwrap();
            assert_eq!(option(&request, MESSAGE_TYPE), Some(vec![REQUEST]));
        }
        assert!(client.lease().is_some());

        assert_eq!(client.handle_timeout(at(120)), None);
        assert_eq!(client.lease(), None);
        assert_eq!(
            option(&client.handle_timeout(at(120)).unwrap(), MESSAGE_TYPE),
            Some(vec![DISCOVER])
        );
    }

    #[test]
    fn only_its_server_ends_a_lease() {
        let mut client = bound();
        let request = client.handle_timeout(at(50)).unwrap();
        assert_eq!(
            client.handle_packet(&answer(&request, NAK, 2), at(50)),
            None
        );
        client
            .handle_packet(&answer(&request, NAK, 1), at(50))
            .unwrap();
        assert_eq!(client.lease(), None);
    }

    #[test]
    fn declined_address_is_named_and_given_up() {
        let mut client = bound();
        assert_eq!(
            option(&client.decline(at(1)), REQUESTED_ADDRESS),
            Some(ADDRESS.to_vec())
        );
        assert_eq!((client.lease(), client.poll_timeout()), (None, at(11)));
    }

    #[test]
    fn foreign_and_incomplete_answers_are_ignored() {
        let mut client = DhcpClient::new(MAC, 7, None);
        let offer = answer(&client.handle_timeout(at(0)).unwrap(), OFFER, 1);
        for length in 0..HEADERS + 250 {
            assert_eq!(client.handle_packet(&offer[..length], at(0)), None);
        }
        for offset in [0, 4, 28, 236] {
            let mut foreign = offer.clone();
            foreign[HEADERS + offset] ^= 1;
            assert_eq!(client.handle_packet(&foreign, at(0)), None);
        }
    }

    #[test]
    fn harmful_options_are_not_obeyed() {
        let renew = |options: &[u8]| {
            let mut client = bound();
            let mut ack = answer(&client.handle_timeout(at(50)).unwrap(), ACK, 1);
            ack.splice(HEADERS + 240..HEADERS + 240, options.iter().copied());
            client.handle_packet(&ack, at(50)).map(|()| client)
        };
        assert!(renew(&[SUBNET_MASK, 4, 128, 0, 0, 0]).is_none());
        assert_eq!(
            renew(&[ROUTER, 4, 0, 0, 0, 0])
                .unwrap()
                .lease()
                .unwrap()
                .router,
            None
        );
        assert_eq!(
            renew(&[LEASE_TIME, 4, 0, 0, 0, 0]).unwrap().poll_timeout(),
            at(55)
        );
    }

    #[test]
    fn request_has_valid_lengths_and_checksum() {
        let packet = DhcpClient::new(MAC, 7, None).handle_timeout(at(0)).unwrap();
        let word =
            |offset: usize| usize::from(u16::from_be_bytes([packet[offset], packet[offset + 1]]));
        assert_eq!((word(2), word(24)), (packet.len(), packet.len() - 20));
        assert_eq!((0..20).step_by(2).map(word).sum::<usize>() % 0xffff, 0);
    }
}
