//! Limits unauthenticated connections: if there are too many, the oldest one is closed.
//!
//! Anyone who can reach the port can open connections and leave them idle. If the server rejected
//! new connections instead, idle ones could lock out legitimate clients.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// All unauthenticated connections.
#[derive(Clone)]
pub(crate) struct UnauthenticatedConnections(Arc<Mutex<ConnectionList>>);

#[derive(Default)]
struct ConnectionList {
    limit: usize,
    next_id: u64,
    /// Connections in the order of their arrival.
    connections: BTreeMap<u64, CancellationToken>,
}

/// An unauthenticated connection. Dropping it removes it from the list.
pub(crate) struct UnauthenticatedConnection {
    list: UnauthenticatedConnections,
    id: u64,
    eviction: CancellationToken,
}

// === impl UnauthenticatedConnections ===

impl UnauthenticatedConnections {
    /// Creates a list for at most `limit` connections.
    pub(crate) fn new(limit: usize) -> UnauthenticatedConnections {
        UnauthenticatedConnections(Arc::new(Mutex::new(ConnectionList {
            limit,
            ..ConnectionList::default()
        })))
    }

    /// Adds a connection to the list. If the list is full, the oldest connection is evicted.
    pub(crate) fn add(&self) -> UnauthenticatedConnection {
        let eviction = CancellationToken::new();
        let (id, oldest) = {
            let mut list = self.0.lock();
            let id = list.next_id;
            list.next_id += 1;
            let is_full = list.connections.len() >= list.limit;
            let oldest = if is_full {
                list.connections.pop_first()
            } else {
                None
            };
            list.connections.insert(id, eviction.clone());
            (id, oldest)
        };

        if let Some((_, oldest)) = oldest {
            oldest.cancel();
        }
        UnauthenticatedConnection {
            list: self.clone(),
            id,
            eviction,
        }
    }
}

// === impl UnauthenticatedConnection ===

impl UnauthenticatedConnection {
    /// Removes the connection from the list, because the client has authenticated.
    pub(crate) fn mark_authenticated(&self) {
        self.list.0.lock().connections.remove(&self.id);
    }

    /// Completes when the connection must be closed. Never completes after the client has
    /// authenticated.
    pub(crate) fn evicted(&self) -> WaitForCancellationFutureOwned {
        self.eviction.clone().cancelled_owned()
    }
}

impl Drop for UnauthenticatedConnection {
    fn drop(&mut self) {
        self.mark_authenticated();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_unauthenticated_connection_is_evicted() {
        let all = UnauthenticatedConnections::new(2);
        let authenticated = all.add();
        authenticated.mark_authenticated();
        let connections: Vec<UnauthenticatedConnection> = (0..4).map(|_| all.add()).collect();
        let is_evicted =
            |connection: &UnauthenticatedConnection| connection.eviction.is_cancelled();
        assert_eq!(
            connections.iter().map(is_evicted).collect::<Vec<_>>(),
            [true, true, false, false]
        );
        assert!(!is_evicted(&authenticated));
        drop(connections);
        assert!(all.0.lock().connections.is_empty());
    }
}
