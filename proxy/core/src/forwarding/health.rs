//! Tracks the health of upstream DNS servers from the results of the clients' queries.
//!
//! There are no dedicated health checks such as `. NS`: some working servers do not answer them,
//! and they would run while the node is idle.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// Number of consecutive failures after which a server is down. It is the default of `max_fails` in
/// CoreDNS.
const MAX_FAILURES: u32 = 2;
/// Minimum time between two probes of a server that is down.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Recent failures of each server that was queried.
#[derive(Debug, Default)]
pub struct ServerHealth(BTreeMap<SocketAddr, ServerState>);

#[derive(Debug, Default)]
struct ServerState {
    consecutive_failures: u32,
    last_response: Duration,
    next_probe: Duration,
}

impl ServerState {
    fn is_down(&self) -> bool {
        self.consecutive_failures >= MAX_FAILURES
    }
}

impl ServerHealth {
    /// Returns the servers in the order in which a query tries them. Servers that are down come
    /// last.
    pub fn order(&self, mut servers: Vec<SocketAddr>) -> Vec<SocketAddr> {
        servers.sort_by_key(|server| self.0.get(server).is_some_and(ServerState::is_down));
        servers
    }

    /// Returns `true` if a server is down and due for a probe, and schedules the next probe. A
    /// probe is a copy of a query, for whose response no client waits.
    pub fn take_probe(&mut self, server: SocketAddr, now: Duration) -> bool {
        let Some(state) = self.0.get_mut(&server) else {
            return false;
        };
        if !state.is_down() || now < state.next_probe {
            return false;
        }

        state.next_probe = now + PROBE_INTERVAL;
        true
    }

    /// Records that a server has responded to a query, with any response code.
    pub fn record_response(&mut self, server: SocketAddr, now: Duration) {
        self.0.insert(
            server,
            ServerState {
                last_response: now,
                ..ServerState::default()
            },
        );
    }

    /// Records that a server did not respond to the query that was sent at `sent_at`. The failure
    /// does not count if the server has answered another query since, because then only this name
    /// is slow.
    pub fn record_failure(&mut self, server: SocketAddr, sent_at: Duration) {
        let state = self.0.entry(server).or_default();
        if state.last_response <= sent_at {
            state.consecutive_failures = state.consecutive_failures.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_server_comes_last_until_it_answers_a_probe() {
        let [first, second] = [1, 2].map(|host| SocketAddr::from(([192, 0, 2, host], 53)));
        let mut health = ServerHealth::default();
        let time = Duration::from_secs;
        health.record_failure(first, time(0));
        assert_eq!(health.order(vec![first, second]), [first, second]);
        assert!(!health.take_probe(first, time(0)));
        health.record_failure(first, time(0));
        assert_eq!(health.order(vec![first, second]), [second, first]);
        assert_eq!(
            [0, 4, 5].map(|now| health.take_probe(first, time(now))),
            [true, false, true]
        );
        health.record_response(first, time(6));
        // Queries for a slow name end after the response to a later one.
        health.record_failure(first, time(5));
        health.record_failure(first, time(5));
        assert_eq!(health.order(vec![first, second]), [first, second]);
    }
}
