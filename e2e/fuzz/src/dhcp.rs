//! Target for the replies of DHCP servers, which any host on a pod's LAN can send.

use std::time::Duration;

use pod_network_core::dhcp::DhcpClient;

const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const TRANSACTION: u32 = 7;
/// Length of each packet in an input. The last packet can be shorter.
const PACKET_BYTES: usize = 328;

/// Answers each request of a client with the next packet of the input.
pub fn dhcp(input: &[u8]) {
    let mut client = DhcpClient::new(MAC, TRANSACTION, None);
    for packet in input.chunks(PACKET_BYTES) {
        let now = client.poll_timeout();
        client.handle_timeout(now);

        let previous_lease = client.lease();
        if client.handle_packet(packet, now).is_none() {
            assert_eq!(client.lease(), previous_lease);
        } else if let Some(lease) = client.lease() {
            // No server can capture the pod's other traffic, or make the client renew in a loop.
            assert!(lease.address.prefix_len() >= 8);
            assert!(!lease.address.addr().is_loopback());
            assert!(client.poll_timeout() >= now + Duration::from_secs(5));
        }
    }
}
