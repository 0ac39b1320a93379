//! DHCP client (RFC 2131) as a state machine. It exchanges whole IPv4 packets, because it starts without an address.
//!
//! All requests are broadcasts, so a renewal has the form of rebinding. It never releases a lease: the pod's replacement has
//! the same MAC address, and gets the same address. Times are monotonic.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// Offsets and bytes by which a packet for the client is recognized: no IP options, UDP, and port 68.
pub const REPLY_BYTES: [(u32, u8); 4] = [(0, 0x45), (9, 17), (22, 0), (23, 68)];
/// Length of the IP and UDP headers.
const HEADERS: usize = 28;
/// Length of a request. Some relays drop shorter ones (RFC 1542, section 2.1).
const REQUEST_BYTES: usize = 300;
const COOKIE: [u8; 4] = [99, 130, 83, 99];
/// Number of requests for an offer, after which the client starts again.
const MAX_REQUESTS: u32 = 3;
/// Shortest time between two renewals. Each one is written to the disk.
const MIN_RENEWAL_SECONDS: u32 = 5;

// Message types.
const DISCOVER: u8 = 1;
const OFFER: u8 = 2;
const REQUEST: u8 = 3;
const DECLINE: u8 = 4;
const ACK: u8 = 5;
const NAK: u8 = 6;

// Options (RFC 2132).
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

/// Client of one interface.
#[derive(Debug, Default)]
pub struct DhcpClient {
    mac: [u8; 6],
    transaction: u32,
    /// Address and server of the offer that is requested.
    offer: Option<(Ipv4Addr, Ipv4Addr)>,
    lease: Option<Lease>,
    /// Number of requests without an answer.
    attempts: u32,
    /// Time of the next request.
    due: Duration,
}

impl DhcpClient {
    /// Creates a client. It uses a `saved` lease at once, and asks for its renewal. `transaction` must be random.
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
        self.lease
            .map_or(self.due, |lease| lease.expires_at.min(self.due))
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

        self.due = now + Duration::from_secs(2 << self.attempts.min(3));
        self.attempts = self.attempts.saturating_add(1);
        Some(
            self.encode(if self.lease.is_some() || self.offer.is_some() {
                REQUEST
            } else {
                DISCOVER
            }),
        )
    }

    /// Processes a packet with [`REPLY_BYTES`]. Returns `None` if it is invalid, or not the awaited answer.
    pub fn handle_packet(&mut self, packet: &[u8], now: Duration) -> Option<()> {
        let (header, options) = packet.get(HEADERS..)?.split_at_checked(236)?;
        let is_answer = header[0] == 2 && header[4..8] == self.transaction.to_be_bytes();
        (is_answer && header[28..34] == self.mac && self.attempts > 0).then_some(())?;

        let options = parse_options(options.strip_prefix(&COOKIE)?);
        let number = |code: u8| {
            options
                .get(&code)?
                .first_chunk::<4>()
                .copied()
                .map(u32::from_be_bytes)
        };
        let address = Ipv4Addr::new(header[16], header[17], header[18], header[19]);
        let is_unicast = |ip: Ipv4Addr| !matches!(ip.octets()[0], 0 | 127 | 224..);
        let server = Ipv4Addr::from(number(SERVER)?);
        let chosen = self
            .offer
            .map(|(_, server)| server)
            .or(self.lease.map(|lease| lease.server));

        match *options.get(&MESSAGE_TYPE)?.first()? {
            OFFER if chosen.is_none() && is_unicast(address) => {
                self.offer = Some((address, server));
                self.attempts = 0;
                self.due = now;
            }
            ACK if chosen.is_some() && is_unicast(address) => {
                let seconds = number(LEASE_TIME)?.max(2 * MIN_RENEWAL_SECONDS);
                let renewal = number(RENEWAL_TIME)
                    .unwrap_or(seconds)
                    .clamp(MIN_RENEWAL_SECONDS, seconds / 2);
                // The route to a larger network would take the pod's packets for the cluster.
                let mask = number(SUBNET_MASK).filter(|mask| mask.leading_ones() >= 8)?;
                let lease = Lease {
                    // Error ignored: an answer with an invalid mask counts as none.
                    address: Ipv4Net::with_netmask(address, mask.into()).ok()?,
                    router: number(ROUTER)
                        .map(Ipv4Addr::from)
                        .filter(|ip| is_unicast(*ip) && *ip != address),
                    server,
                    expires_at: now + Duration::from_secs(seconds.into()),
                };
                self.begin(Some(lease), now + Duration::from_secs(renewal.into()));
            }
            NAK if chosen == Some(server) => self.begin(None, now + Duration::from_secs(1)),
            _ => return None,
        }
        Some(())
    }

    /// Gives up the lease, because another host has its address. Returns the packet that tells the server.
    pub fn decline(&mut self, now: Duration) -> Vec<u8> {
        self.offer = self
            .lease
            .take()
            .map(|lease| (lease.address.addr(), lease.server));
        let packet = self.encode(DECLINE);
        self.begin(None, now + Duration::from_secs(10));
        packet
    }

    /// Prepares the next transaction, which starts at `due`.
    fn begin(&mut self, lease: Option<Lease>, due: Duration) {
        *self = Self {
            due,
            ..Self::new(self.mac, self.transaction.wrapping_add(1), lease)
        };
    }

    fn encode(&self, kind: u8) -> Vec<u8> {
        let own = self
            .lease
            .map_or([0; 4], |lease| lease.address.addr().octets());
        let transaction = self.transaction.to_be_bytes();
        let mut message = [
            &[1, 1, 6, 0][..],
            &transaction,
            &[0; 4],
            &own,
            &[0; 12],
            &self.mac,
        ]
        .concat();
        message.resize(236, 0);
        message.extend(COOKIE);
        message.extend([MESSAGE_TYPE, 1, kind]);
        if let Some((address, server)) = self.offer {
            message.extend(
                [
                    &[REQUESTED_ADDRESS, 4][..],
                    &address.octets(),
                    &[SERVER, 4],
                    &server.octets(),
                ]
                .concat(),
            );
        }
        if kind != DECLINE {
            message.extend([PARAMETERS, 4, SUBNET_MASK, ROUTER, LEASE_TIME, RENEWAL_TIME]);
        }
        message.push(END);
        message.resize(REQUEST_BYTES, 0);

        // The lengths are 328 and 308 bytes. UDP needs no checksum.
        let mut ip = [
            &[0x45, 0, 1, 72, 0, 0, 0, 0, 64, 17, 0, 0][..],
            &own,
            &[255; 4],
        ]
        .concat();
        let sum: u32 = ip
            .as_chunks::<2>()
            .0
            .iter()
            .map(|word| u32::from(u16::from_be_bytes(*word)))
            .sum();
        ip[10..12].copy_from_slice(&(0xffff - sum % 0xffff).to_be_bytes()[2..]);
        [&ip[..], &[0, 68, 0, 67, 1, 52, 0, 0], &message].concat()
    }
}

/// Returns the values of the options by their codes, up to the first incomplete one.
fn parse_options(mut bytes: &[u8]) -> BTreeMap<u8, &[u8]> {
    let mut options = BTreeMap::new();
    while let [code, length, rest @ ..] = bytes
        && *code != END
    {
        // Code 0 is padding, and has no length.
        let split = if *code == 0 {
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

    /// Returns the answer of the server 192.0.2.`server`, with a lease of 120 seconds that is renewed after 50.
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
