//! Decides which connections are closed when data that waits for slow peers fills the memory of the
//! gateway.
//!
//! The *backlog* of a connection is the data that waits in its buffers. A connection is *stalled*
//! if its backlog has not moved for a second.
//!
//! This complements [`crate::client_share`], which limits the connections per client address, and
//! so does not help if the slow clients have many addresses or are behind a proxy.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::client_share::{ClientKey, MAX_BUFFER_BYTES};

/// Percentage of the memory limit above which stalled connections are closed. It is below the level
/// at which new connections are refused, so stalled clients cannot lock out others.
pub const STALLED_PERCENT: u64 = 70;
/// Usage of the memory limit above which any connection with a backlog is closed.
const BUSY_PERCENT: u64 = 85;
/// Time without progress after which a connection with a backlog counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(1);
/// Size of a socket's send queue from which the client counts as slow, in bytes.
const MIN_SEND_QUEUE: u64 = 32 << 10;
/// Size of a socket's receive queue from which the backend counts as slow, in bytes.
const MIN_RECEIVE_QUEUE: u64 = 256 << 10;

/// Data that waits on the connection of a client.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    /// Memory of the socket's send queue, in bytes.
    pub send_queue: u64,
    /// Memory of the socket's receive queue, in bytes.
    pub receive_queue: u64,
    /// Number of responses that wait for the client.
    pub responses: u64,
    /// Time for which no byte has passed the connection.
    pub idle: Duration,
}

impl Backlog {
    /// Estimates the memory that closing the connection frees, including the buffers towards
    /// backends. Zero for a connection without a backlog.
    pub fn bytes(&self) -> u64 {
        let has_long_queue =
            self.send_queue >= MIN_SEND_QUEUE || self.receive_queue >= MIN_RECEIVE_QUEUE;
        if self.responses == 0 && !has_long_queue {
            return 0;
        }

        let streams = self.responses.max(1);
        streams * MAX_BUFFER_BYTES + self.send_queue + self.receive_queue
    }

    fn is_stalled(&self) -> bool {
        self.idle >= STALL_TIME
    }
}

/// Returns the connections to close so that enough memory is free. `connections` must be sorted
/// from oldest to newest. `used` and `limit` are in bytes.
pub fn select<T>(
    mut connections: Vec<(Option<ClientKey>, Backlog, T)>,
    mut used: u64,
    limit: u64,
) -> Vec<T> {
    connections.retain(|(_, backlog, _)| backlog.bytes() > 0);

    // Order the candidates: stalled connections first, then by the total backlog of their client,
    // and then the newest first.
    connections.reverse();
    let mut bytes_by_client = BTreeMap::<_, u64>::new();
    for (client, backlog, _) in &connections {
        *bytes_by_client.entry(*client).or_default() += backlog.bytes();
    }
    connections.sort_by_key(|(client, backlog, _)| {
        Reverse((backlog.is_stalled(), bytes_by_client.get(client).copied()))
    });

    let mut selected = Vec::new();
    for (_, backlog, connection) in connections {
        let threshold_percent = if backlog.is_stalled() {
            STALLED_PERCENT
        } else {
            BUSY_PERCENT
        };
        if used <= limit / 100 * threshold_percent {
            break;
        }
        used = used.saturating_sub(backlog.bytes());
        selected.push(connection);
    }
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closes_stalled_connections_first_and_only_as_many_as_needed() {
        // Each backlog is a tenth of the limit.
        let download = |seconds| Backlog {
            send_queue: MAX_BUFFER_BYTES,
            idle: Duration::from_secs(seconds),
            ..Backlog::default()
        };
        let idle = Backlog {
            idle: Duration::from_secs(9),
            ..Backlog::default()
        };
        let connections = [
            (1, download(0), 'a'),
            (1, download(0), 'b'),
            (2, download(0), 'c'),
            (3, download(5), 'd'),
            (3, idle, 'e'),
        ];
        let connections = connections
            .map(|(host, backlog, name)| (Some(ClientKey([10, 0, 0, host].into())), backlog, name));
        let limit = 20 * MAX_BUFFER_BYTES;
        for (percent, expected) in [(69, ""), (75, "d"), (94, "d"), (100, "db"), (120, "dbac")] {
            let selected = select(connections.to_vec(), limit / 100 * percent, limit);
            assert_eq!(String::from_iter(selected), expected, "{percent}");
        }
    }
}
