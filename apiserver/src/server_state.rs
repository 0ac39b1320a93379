//! State that all requests and background tasks of the server share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use apiserver_core::audit::AuditAnnotations;
use apiserver_core::node_keys::CertifiedKey;
use apiserver_core::revocation::Revocation;
use apiserver_core::{ApiServerConfig, ClusterState, StateIndexes, User};
use arc_swap::ArcSwap;
use http::StatusCode;
use registry::{Builds, Registry};
use store::Store;
use tokio::sync::Semaphore;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::aggregator_client::AggregatorClients;
use crate::audit_log::{AuditLog, RequestAudit};
use crate::backup_runner::BackupRunner;
use crate::conversion_cache::ConversionCache;
use crate::denial_log::DenialLog;
use crate::explainer::Explainer;
use crate::flow_control::FlowController;
use crate::heartbeats::NodeHeartbeats;
use crate::history::Histories;
use crate::inflight_limit::{InflightLimiter, UserLimit};
use crate::keyed_mutex::KeyedMutex;
use crate::metrics::Metrics;
use crate::oidc_authenticator::OidcAuthenticator;
use crate::openapi::OpenApiCache;
use crate::pki::CertificateAuthority;
use crate::relay::Relay;
use crate::rollout_cache::RolloutCache;
use crate::sessions::{Credential, CredentialKind, Sessions};
use crate::stats_client::StatsCache;
use crate::tls::TlsConfig;
use crate::tunnel::TunnelRegistry;
use crate::watch_hub::WatchHub;
use crate::webhook_client::WebhookClients;
use crate::worker_pool::WorkerPool;

/// Bytes of memory that are budgeted per connection: about twice the size of an idle connection.
const MEMORY_PER_CONNECTION: u64 = 128 << 10;

/// Limits of connections and requests.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// Maximum number of open connections. Further connections wait to be accepted.
    pub connections: usize,
    /// Maximum number of unauthenticated connections. At the limit, each new connection evicts the
    /// oldest.
    pub max_unauthenticated: usize,
    /// Timeout of the TLS handshake.
    pub handshake: Duration,
    /// Timeout for receiving the headers of the next HTTP/1.1 request, including the idle time
    /// before it.
    pub head: Duration,
    /// Timeout of a request, including its body. Watches and streams may continue.
    pub request: Duration,
}

/// Shared state of the API server.
pub(crate) struct ServerState {
    pub(crate) store: Store,
    pub(crate) config: ArcSwap<ApiServerConfig>,
    pub(crate) tls: Arc<TlsConfig>,
    pub(crate) ca: Arc<CertificateAuthority>,
    /// Cluster settings that joining nodes and servers receive.
    pub(crate) join_info: serde_json::Value,
    /// Indexes that are derived from the store, and updated with each applied write.
    pub(crate) derived: Arc<ArcSwap<StateIndexes>>,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) tunnels: Arc<TunnelRegistry>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) builds: Builds,
    pub(crate) relay: Relay,
    pub(crate) sessions: Sessions,
    pub(crate) heartbeats: Arc<NodeHeartbeats>,
    pub(crate) stats: StatsCache,
    pub(crate) explainer: Option<Arc<dyn Explainer>>,
    pub(crate) denials: Arc<DenialLog>,
    pub(crate) histories: Histories,
    /// Threads for simulations. No other request waits for them.
    pub(crate) simulation_workers: Arc<WorkerPool>,
    pub(crate) webhooks: WebhookClients,
    pub(crate) aggregator: AggregatorClients,
    pub(crate) conversions: ConversionCache,
    pub(crate) metrics: &'static Metrics,
    pub(crate) limits: ConnectionLimits,
    pub(crate) limiter: InflightLimiter,
    pub(crate) flow_control: FlowController,
    /// Permits of watches over WebSocket. An upgraded connection no longer counts as an open
    /// connection.
    pub(crate) websocket_watches: Arc<Semaphore>,
    /// Threads for expensive requests.
    pub(crate) workers: Arc<WorkerPool>,
    pub(crate) oidc: Arc<OidcAuthenticator>,
    pub(crate) audit_log: Option<Arc<AuditLog>>,
    pub(crate) write_locks: KeyedMutex,
    pub(crate) openapi: OpenApiCache,
    pub(crate) binaries_dir: Option<std::path::PathBuf>,
    pub(crate) backup_runner: Option<BackupRunner>,
    pub(crate) rollout_cache: RolloutCache,
    /// Cancelled when the server begins to shut down.
    pub(crate) stop: CancellationToken,
    /// Tasks that the shutdown waits for.
    pub(crate) tasks: TaskTracker,
    /// Set when the bootstrap objects are stored.
    pub(crate) ready: AtomicBool,
}

/// Authenticated user with the limit of its concurrent requests.
#[derive(Clone)]
pub(crate) struct AuthenticatedUser {
    pub(crate) user: Arc<User>,
    pub(crate) limit: UserLimit,
    /// Audit event of the current request, if it is logged.
    pub(crate) audit: Option<Arc<RequestAudit>>,
    /// Client certificate, if the user is a node.
    pub(crate) node_certificate: Option<Arc<CertifiedKey>>,
    /// Credential of the client, before impersonation. `None` for in-process and anonymous clients.
    pub(crate) credential: Option<Arc<Credential>>,
    /// Revocation that applies to the credential, but still allows this connection or request. For
    /// example, a node may renew its expired certificate.
    pub(crate) tolerated_revocation: Option<Revocation>,
}

// === impl AuthenticatedUser ===

impl AuthenticatedUser {
    /// Records what the user has authenticated with.
    pub(crate) fn with_credential(self, kind: CredentialKind) -> AuthenticatedUser {
        let credential = Credential {
            user: self.user.clone(),
            kind,
        };
        AuthenticatedUser {
            credential: Some(Arc::new(credential)),
            ..self
        }
    }

    /// Whether the audit log records the body of a response with this status.
    pub(crate) fn audits_response_body(&self, status: StatusCode) -> bool {
        match &self.audit {
            Some(audit) => audit.event().needs_response_body(status.as_u16()),
            None => false,
        }
    }

    /// Returns the annotations of the current request's audit event.
    pub(crate) fn audit_annotations(&self) -> AuditAnnotations {
        self.audit
            .as_ref()
            .map(|audit| audit.event().annotations())
            .unwrap_or_default()
    }
}

// === impl ConnectionLimits ===

impl ConnectionLimits {
    /// Returns the limits for a process that may use this memory and this number of files. An agent
    /// has about 5 connections, so the default would not be enough for more than 3,200 nodes.
    pub fn for_process(memory_bytes: u64, open_files: u64) -> ConnectionLimits {
        let default = ConnectionLimits::default();
        // Leave half of the file descriptors to the store and the rest of the process.
        let connections = (memory_bytes / MEMORY_PER_CONNECTION).min(open_files / 2);
        let connections = usize::try_from(connections).unwrap_or_default();
        ConnectionLimits {
            connections: connections.max(default.connections),
            ..default
        }
    }

    /// Returns how long a request waits for a seat: a quarter of its timeout, as in kube-apiserver.
    pub(crate) fn queue_wait(&self) -> Duration {
        self.request / 4
    }
}

impl Default for ConnectionLimits {
    fn default() -> ConnectionLimits {
        ConnectionLimits {
            connections: 16 * 1024,
            max_unauthenticated: 4 * 1024,
            handshake: Duration::from_secs(10),
            // Slightly longer than Kubernetes clients keep idle connections open.
            head: Duration::from_secs(120),
            request: Duration::from_secs(60),
        }
    }
}

// === impl ServerState ===

impl ServerState {
    /// Sleeps for `duration`. Returns `false` as soon as the server stops, and otherwise `true`.
    pub(crate) async fn sleep_unless_stopped(&self, duration: Duration) -> bool {
        let sleep = tokio::time::sleep(duration);
        self.stop.run_until_cancelled(sleep).await.is_some()
    }

    /// Calls `read` with this server's current state, which may lag behind the leader's state.
    pub(crate) fn with_cluster<T>(&self, read: impl FnOnce(&ClusterState<'_>) -> T) -> T {
        let snapshot = self.store.snapshot();
        read(&ClusterState {
            snapshot: &snapshot,
            derived: &self.derived.load(),
            config: &self.config.load(),
        })
    }

    /// Returns the user with the limit of its concurrent requests.
    pub(crate) fn caller(&self, user: User) -> AuthenticatedUser {
        AuthenticatedUser {
            limit: self.limiter.user_limit(&user),
            user: Arc::new(user),
            audit: None,
            node_certificate: None,
            credential: None,
            tolerated_revocation: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_follow_memory_and_open_files() {
        let connections = [0, 1, 16, 256]
            .map(|gib: u64| ConnectionLimits::for_process(gib << 30, 1 << 20).connections);
        assert_eq!(connections, [16_384, 16_384, 131_072, 524_288]);
    }
}
