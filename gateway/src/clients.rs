//! Open connections by client. Under pressure, those beyond the share of their client are refused or evicted.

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

/// Client of a connection, and a number that grows with each connection. Trusted proxies have no key.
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
    /// Requests. A relay to a backend counts as one that never finishes.
    pub(crate) requests: Operations,
    /// Parts of responses. Each is finished when hyper asks for the next.
    pub(crate) writes: Operations,
    /// Reads and writes of the client's socket.
    pub(crate) transfers: Counter,
    /// Value of `transfers`, and the time when it was first seen together with a backlog.
    observed: Mutex<Option<(u64, Instant)>>,
    /// Socket of the client, while it is open.
    pub(crate) descriptor: Mutex<Option<RawFd>>,
    /// Socket of a connection that has ended with unsent data.
    pub(crate) lingering: Mutex<Option<OwnedFd>>,
    /// Cancelled when the connection must be closed at once.
    pub(crate) evicted: CancellationToken,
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

    /// Adds a connection. `None` if it is refused.
    pub(crate) fn admit(
        &self,
        client: Option<ClientKey>,
        usage: &Arc<Usage>,
    ) -> Option<ConnectionId> {
        let mut connections = self.connections.lock();
        if client.is_some() && self.is_under_pressure.load(Ordering::Relaxed) {
            let used: u64 = connections
                .range((client, 0)..(client, u64::MAX))
                .map(|(_, it)| it.cost())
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

    /// Under pressure, evicts the connections beyond the share of their client. Returns the client of each.
    pub(crate) fn evict_surplus(&self, lacks_memory: bool) -> Vec<ClientKey> {
        let mut connections = self.connections.lock();
        let is_under_pressure = lacks_memory
            || self
                .limits
                .lacks_descriptors(connections.values().map(|it| it.cost()).sum());
        self.is_under_pressure
            .store(is_under_pressure, Ordering::Relaxed);
        if !is_under_pressure {
            return Vec::new();
        }
        let costs = connections
            .iter()
            .filter_map(|(&(client, number), it)| Some((client?, it.cost(), number)));
        let surplus: Vec<_> = self.limits.surplus(costs).collect();
        for &(client, number) in &surplus {
            if let Some(usage) = connections.remove(&(Some(client), number)) {
                usage.evicted.cancel();
            }
        }
        surplus.into_iter().map(|(client, _)| client).collect()
    }

    /// Evicts connections whose data waits in buffers, until enough memory is free. `used` is in bytes. Returns their
    /// number.
    pub(crate) fn evict_backlog(&self, used: u64) -> usize {
        if used <= self.limits.memory / 100 * backlog::STALLED_PERCENT {
            return 0;
        }
        // A copy, so that new connections do not wait for a system call per open one.
        let connections = self.connections.lock().clone();
        let now = Instant::now();
        let backlogs = connections
            .into_iter()
            .map(|(id, usage)| (id.0, usage.backlog(now), (id, usage)));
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
        let transfers = self.transfers.get();
        let mut observed = self.observed.lock();
        observed.take_if(|(known, _)| *known != transfers || backlog.bytes() == 0);
        backlog.idle = now.saturating_duration_since(observed.get_or_insert((transfers, now)).1);
        backlog
    }

    /// Returns what the connection takes from the share of its client.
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
