//! Open connections by client. Under pressure, those beyond the share of their client are refused or evicted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use gateway_core::client_share::{ClientKey, Limits};
use gateway_core::watchdog::Progress;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::metrics::Counter;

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
    pub(crate) fn admit(&self, client: Option<ClientKey>, usage: &Arc<Usage>) -> Option<ConnectionId> {
        let mut connections = self.connections.lock();
        if client.is_some() && self.is_under_pressure.load(Ordering::Relaxed) {
            let used: u64 = connections.range((client, 0)..(client, u64::MAX)).map(|(_, it)| it.cost()).sum();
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
        let is_under_pressure =
            lacks_memory || self.limits.lacks_descriptors(connections.values().map(|it| it.cost()).sum());
        self.is_under_pressure.store(is_under_pressure, Ordering::Relaxed);
        if !is_under_pressure {
            return Vec::new();
        }
        let costs =
            connections.iter().filter_map(|(&(client, number), it)| Some((client?, it.cost(), number)));
        let surplus: Vec<_> = self.limits.surplus(costs).collect();
        for &(client, number) in &surplus {
            if let Some(usage) = connections.remove(&(Some(client), number)) {
                usage.evicted.cancel();
            }
        }
        surplus.into_iter().map(|(client, _)| client).collect()
    }
}

// === impl Usage ===

impl Usage {
    /// Returns what the connection takes from the share of its client.
    fn cost(&self) -> u64 {
        let Progress { started, finished } = self.requests.progress();
        1 + started.saturating_sub(finished)
    }
}

// === impl Operations ===

impl Operations {
    pub(crate) fn progress(&self) -> Progress {
        Progress { started: self.started.get(), finished: self.finished.get() }
    }
}
