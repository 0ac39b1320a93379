//! Registry of the open connections, which decides which of them to refuse or evict (close).
//!
//! The gateway is *under pressure* while it is short of memory or file descriptors. Then two rules
//! apply:
//!
//! - Each client is limited to its *share*, a number of connections and in-flight requests
//!   ([`gateway_core::client_share`]).
//! - Connections with a *backlog*, which is data that waits for a slow peer, are evicted until
//!   enough memory is free ([`gateway_core::backlog`]).

use std::collections::BTreeMap;
use std::os::fd::{OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use gateway_core::backlog::{self, Backlog};
use gateway_core::client_share::{ClientKey, Limits};
use gateway_core::watchdog::Progress;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::metrics::Counter;
use crate::socket_memory;

/// Client of a connection, and a number that grows with each connection. The client is `None` for a
/// trusted proxy, to which no share applies.
pub(crate) type ConnectionId = (Option<ClientKey>, u64);

/// Registry of the open connections. Requests do not lock it.
pub(crate) struct Clients {
    pub(crate) limits: Limits,
    is_under_pressure: AtomicBool,
    next_number: AtomicU64,
    connections: Mutex<BTreeMap<ConnectionId, Arc<Usage>>>,
}

/// State that a connection shares with the registry.
#[derive(Default)]
pub(crate) struct Usage {
    /// Requests on the connection. A relayed connection counts as a request that never finishes.
    pub(crate) requests: Operations,
    /// Parts of responses that were passed to hyper. A part counts as finished when hyper asks for
    /// the next part, so an unfinished part means that the client is not reading.
    pub(crate) writes: Operations,
    /// Reads and writes of the client's socket.
    pub(crate) transfers: Counter,
    /// Progress that the registry last saw. It shows for how long a backlog has not moved.
    last_observation: Mutex<Option<Observation>>,
    /// Socket of the client, while it is open.
    pub(crate) descriptor: Mutex<Option<RawFd>>,
    /// Socket of a connection that has ended with unsent data.
    pub(crate) lingering: Mutex<Option<OwnedFd>>,
    /// Cancelled when the connection must be closed at once.
    pub(crate) evicted: CancellationToken,
}

/// Value of [`Usage::transfers`], and the time since which it has not changed.
struct Observation {
    transfers: u64,
    since: Instant,
}

/// Counters of a [`Progress`].
#[derive(Default)]
pub(crate) struct Operations {
    pub(crate) started: Counter,
    pub(crate) finished: Counter,
}

// === impl Clients ===

impl Clients {
    pub(crate) fn new(limits: Limits) -> Clients {
        Clients {
            limits,
            is_under_pressure: AtomicBool::new(false),
            next_number: AtomicU64::new(0),
            connections: Mutex::default(),
        }
    }

    /// Registers a connection. Returns `None` if the gateway is under pressure and the client has
    /// used up its share.
    pub(crate) fn admit(
        &self,
        client: Option<ClientKey>,
        usage: &Arc<Usage>,
    ) -> Option<ConnectionId> {
        let mut connections = self.connections.lock();
        if client.is_some() && self.is_under_pressure.load(Ordering::Relaxed) {
            let used: u64 = connections
                .range((client, 0)..(client, u64::MAX))
                .map(|(_, usage)| usage.cost())
                .sum();
            if used >= self.limits.share() {
                return None;
            }
        }

        let id = (client, self.next_number.fetch_add(1, Ordering::Relaxed));
        connections.insert(id, usage.clone());
        Some(id)
    }

    pub(crate) fn remove(&self, id: ConnectionId) {
        self.connections.lock().remove(&id);
    }

    /// Applies the shares to new connections, until the next call of [`Clients::evict_surplus`].
    pub(crate) fn report_pressure(&self) {
        self.is_under_pressure.store(true, Ordering::Relaxed);
    }

    /// Under pressure, evicts the connections beyond the share of their client. Returns the client
    /// of each.
    pub(crate) fn evict_surplus(&self, lacks_memory: bool) -> Vec<ClientKey> {
        let mut connections = self.connections.lock();
        let total_cost = || connections.values().map(|usage| usage.cost()).sum();
        let is_under_pressure = lacks_memory || self.limits.lacks_descriptors(total_cost());
        self.is_under_pressure
            .store(is_under_pressure, Ordering::Relaxed);
        if !is_under_pressure {
            return Vec::new();
        }

        // Trusted proxies have no key, and are exempt.
        let costs = connections
            .iter()
            .filter_map(|(&(client, number), usage)| Some((client?, usage.cost(), number)));
        let surplus: Vec<_> = self.limits.surplus(costs).collect();
        for &(client, number) in &surplus {
            if let Some(usage) = connections.remove(&(Some(client), number)) {
                usage.evicted.cancel();
            }
        }
        surplus.into_iter().map(|(client, _)| client).collect()
    }

    /// Evicts connections with a backlog until enough memory is free, and returns how many it
    /// evicted. `used` is the current memory usage in bytes.
    pub(crate) fn evict_backlog(&self, used: u64) -> usize {
        if used <= self.limits.memory / 100 * backlog::STALLED_PERCENT {
            return 0;
        }

        // Measure a copy, so that new connections do not wait for one system call per open
        // connection.
        let connections = self.connections.lock().clone();
        let now = Instant::now();
        let backlogs = connections.into_iter().map(|(id, usage)| {
            let (client, _) = id;
            (client, usage.backlog(now), (id, usage))
        });

        let selected = backlog::select(backlogs.collect(), used, self.limits.memory);
        for (id, usage) in &selected {
            self.remove(*id);
            usage.evicted.cancel();
        }
        selected.len()
    }
}

// === impl Usage ===

impl Usage {
    /// Measures the data that waits on the connection, and for how long it has waited.
    fn backlog(&self, now: Instant) -> Backlog {
        let queues = self
            .descriptor
            .lock()
            .map(socket_memory::queues)
            .unwrap_or_default();
        let Progress { started, finished } = self.writes.progress();
        let mut backlog = Backlog {
            send_queue: queues.send,
            receive_queue: queues.receive,
            responses: started.saturating_sub(finished),
            ..Backlog::default()
        };

        // The idle time restarts after any transfer, and while no data waits.
        let transfers = self.transfers.get();
        let mut last_observation = self.last_observation.lock();
        match last_observation.as_ref() {
            Some(last) if last.transfers == transfers && backlog.bytes() > 0 => {
                backlog.idle = now.saturating_duration_since(last.since);
            }
            _ => {
                *last_observation = Some(Observation {
                    transfers,
                    since: now,
                })
            }
        }
        backlog
    }

    /// Returns how much of its client's share the connection uses: 1, plus its in-flight requests.
    fn cost(&self) -> u64 {
        let Progress { started, finished } = self.requests.progress();
        1 + started.saturating_sub(finished)
    }
}

// === impl Operations ===

impl Operations {
    pub(crate) fn progress(&self) -> Progress {
        Progress {
            started: self.started.get(),
            finished: self.finished.get(),
        }
    }
}
