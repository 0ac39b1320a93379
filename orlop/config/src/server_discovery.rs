//! Finds servers whose address has changed, by a UDP broadcast to the port of the API server (ADR 034).
//!
//! An answer proves nothing and contains nothing. Callers connect to its sender, and check the certificate.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::net::UdpSocket;

/// Time without any server after which a host begins to search, and the interval between searches.
pub const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

const QUERY: &[u8] = b"orlop/v1 server?";
/// As long as [`QUERY`], so that a forged sender gains no amplification.
const ANSWER: &[u8] = b"orlop/v1 server!";
/// Time for the answers to one query.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of senders that one search returns.
const MAX_ANSWERS: usize = 16;

/// Answers queries until the future is dropped. Only broadcasts are received, so no host behind a router can ask.
pub async fn answer(port: u16) {
    match UdpSocket::bind((Ipv4Addr::BROADCAST, port)).await {
        Ok(socket) => answer_on(socket).await,
        Err(error) => tracing::warn!(
            "cannot listen on UDP port {port}: {error}. Other hosts will not find this server if its address changes"
        ),
    }
}

async fn answer_on(socket: UdpSocket) {
    let mut datagram = [0; 2 * QUERY.len()];
    loop {
        let (length, sender) = match socket.recv_from(&mut datagram).await {
            Ok(received) => received,
            Err(error) => {
                tracing::warn!(%error, "cannot receive discovery queries; no longer answering");
                return;
            }
        };

        if datagram.get(..length) == Some(QUERY)
            && let Err(error) = socket.send_to(ANSWER, sender).await
        {
            tracing::debug!(%error, %sender, "cannot answer a discovery query; the sender retries");
        }
    }
}

/// Returns the addresses of the hosts that answer on one of `ports`, in the network of this host's address `own`.
pub fn search(own: IpAddr, ports: &BTreeSet<u16>) -> BoxFuture<'_, BTreeSet<SocketAddr>> {
    Box::pin(async move {
        let found = ask(own, Ipv4Addr::BROADCAST, ports).await;
        found
            .inspect_err(|error| tracing::debug!(%error, "cannot search for servers"))
            .unwrap_or_default()
    })
}

async fn ask(
    own: IpAddr,
    target: Ipv4Addr,
    ports: &BTreeSet<u16>,
) -> io::Result<BTreeSet<SocketAddr>> {
    // Linux sends a broadcast through the device that has its source address.
    let socket = UdpSocket::bind((own, 0)).await?;
    socket.set_broadcast(true)?;
    for port in ports {
        socket.send_to(QUERY, (target, *port)).await?;
    }
    let mut found = BTreeSet::new();
    let mut datagram = [0; 2 * ANSWER.len()];
    let deadline = tokio::time::Instant::now() + ANSWER_TIMEOUT;
    while found.len() < MAX_ANSWERS
        && tokio::time::Instant::now() < deadline
        && let Ok(received) =
            tokio::time::timeout_at(deadline, socket.recv_from(&mut datagram)).await
    {
        let (length, sender) = received?;
        if datagram.get(..length) == Some(ANSWER) && ports.contains(&sender.port()) {
            found.insert(sender);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_queries_are_answered() {
        let bind = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0));
        let server = bind().await.unwrap();
        let client = bind().await.unwrap();
        let address = server.local_addr().unwrap();
        tokio::spawn(answer_on(server));
        // Two servers must not answer each other's answers.
        client.send_to(ANSWER, address).await.unwrap();
        let ports = BTreeSet::from([address.port()]);
        while !ask(address.ip(), Ipv4Addr::LOCALHOST, &ports)
            .await
            .unwrap()
            .contains(&address)
        {}
        assert!(client.into_std().unwrap().recv(&mut [0; 32]).is_err());
    }
}
