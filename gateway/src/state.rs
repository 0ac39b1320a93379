//! State of the gateway process, and the state of each client connection.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use arc_swap::ArcSwap;
use gateway_core::client_share::{ClientKey, Limits};
use gateway_core::forwarded::TrustedProxies;
use gateway_core::message::Failure;
use gateway_core::plan::Connection;
use tokio_util::sync::CancellationToken;

use crate::access_log::AccessLog;
use crate::client_socket;
use crate::clients::{Clients, ConnectionId, Usage};
use crate::gates::{Activity, Gates};
use crate::metrics::Metrics;
use crate::passwords::Passwords;
use crate::rate_limits::RateLimits;
use crate::request_body::{MirrorBudget, PrefetchBudget};
use crate::snapshot::Snapshot;

/// State of the process.
pub(crate) struct State {
    pub(crate) snapshot: ArcSwap<Snapshot>,
    pub(crate) trusted_proxies: TrustedProxies,
    pub(crate) clients: Clients,
    pub(crate) metrics: Metrics,
    pub(crate) access_log: Option<AccessLog>,
    pub(crate) mirror_budget: MirrorBudget,
    pub(crate) prefetch_budget: PrefetchBudget,
    pub(crate) passwords: Passwords,
    pub(crate) rate_limits: RateLimits,
    pub(crate) started: Instant,
    pub(crate) gates: Gates,
    /// Cancelled when the process accepts no more connections.
    pub(crate) draining: CancellationToken,
}

/// Counts a connection as open while it exists. A draining process waits for all of them.
pub(crate) struct ConnectionGuard {
    pub(crate) state: Arc<State>,
    /// Index of the thread that serves the connection.
    pub(crate) worker: usize,
    pub(crate) usage: Arc<Usage>,
    /// Entry in [`State::clients`], once the client is known.
    id: Option<ConnectionId>,
}

/// Connection on which a client sends HTTP requests.
pub(crate) struct Client {
    pub(crate) guard: ConnectionGuard,
    pub(crate) connection: Connection,
    /// Child of [`State::draining`]. Checking it takes no lock that other threads use.
    pub(crate) draining: CancellationToken,
}

// === impl State ===

impl State {
    /// Creates the state of a process that has no configuration yet.
    pub(crate) fn new(
        trusted_proxies: TrustedProxies,
        limits: Limits,
        access_log: Option<AccessLog>,
    ) -> State {
        State {
            snapshot: ArcSwap::default(),
            trusted_proxies,
            clients: Clients::new(limits),
            metrics: Metrics::default(),
            access_log,
            mirror_budget: MirrorBudget::default(),
            prefetch_budget: PrefetchBudget::new(limits.memory),
            passwords: Passwords::default(),
            rate_limits: RateLimits::default(),
            started: Instant::now(),
            gates: Gates::default(),
            draining: CancellationToken::new(),
        }
    }

    /// Returns the snapshot from which to select an endpoint of `service`. If the request has an
    /// activity, first waits for an endpoint: see [`Activity::wait_for_endpoint`].
    pub(crate) async fn wait_for_snapshot(
        &self,
        service: &str,
        activity: Option<&Activity>,
        limit: Option<Duration>,
    ) -> Result<Arc<Snapshot>, Failure> {
        let Some(activity) = activity else {
            return Ok(self.snapshot.load_full());
        };

        // Box the future, so that it does not enlarge the futures of requests that never wait.
        let wait = activity.wait_for_endpoint(&self.snapshot, &self.draining, service, limit);
        Box::pin(wait).await
    }
}

// === impl ConnectionGuard ===

impl ConnectionGuard {
    pub(crate) fn new(state: Arc<State>, worker: usize) -> ConnectionGuard {
        state.metrics.connections.add(1);
        state.metrics.open_connections.add(1);
        ConnectionGuard {
            state,
            worker,
            usage: Arc::default(),
            id: None,
        }
    }

    /// Counts the connection towards the share of the client with this address. Returns `false` if
    /// it is refused.
    pub(crate) fn admit(&mut self, address: IpAddr) -> bool {
        let client = ClientKey::new(address, &self.state.trusted_proxies);
        self.id = self.state.clients.admit(client, &self.usage);
        self.id.is_some()
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let lingering = self.usage.lingering.lock().take();
        if let Some(socket) = lingering {
            // The socket still has unsent data. Pass the registration on to a new guard, so that
            // the connection still counts as open and can be evicted.
            let guard = ConnectionGuard {
                state: self.state.clone(),
                worker: self.worker,
                usage: self.usage.clone(),
                id: self.id,
            };
            tokio::spawn(async move {
                client_socket::linger(socket, &guard.usage).await;
                drop(guard);
            });
            return;
        }

        if let Some(id) = self.id {
            self.state.clients.remove(id);
        }
        self.state.metrics.open_connections.subtract(1);
    }
}

// === impl Client ===

impl Client {
    pub(crate) fn new(guard: ConnectionGuard, connection: Connection) -> Client {
        let draining = guard.state.draining.child_token();
        Client {
            guard,
            connection,
            draining,
        }
    }
}
