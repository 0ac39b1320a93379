//! The API server: start, readiness and shutdown.
//!
//! A server listens before it is ready, because the other servers need its port to form a quorum.
//! Until there is a quorum and the bootstrap objects exist, it rejects all API requests except
//! health checks.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use apiserver_core::authn::oidc::OidcIssuer;
use apiserver_core::overlay_hosts::OverlayConfig;
use apiserver_core::{ApiServerConfig, StateIndexes, bootstrap};
use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use registry::{Builds, Registry};
use socket2::SockRef;
use store::{KvEvent, MemberStatus, Observer, ReadError, Snapshot, Store};
use store_core::history::EventsSince;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::aggregator_client::AggregatorClients;
use crate::audit_log::{AuditLog, AuditOptions};
use crate::backup_runner::BackupRunner;
use crate::connection::{self, ConnectionAcceptor, HttpBuilders};
use crate::conversion_cache::ConversionCache;
use crate::denial_log::DenialLog;
use crate::explainer::Explainer;
use crate::flow_control::FlowController;
use crate::heartbeats::NodeHeartbeats;
use crate::history::Histories;
use crate::image_registry::RegistryCluster;
use crate::in_process::InProcessService;
use crate::inflight_limit::InflightLimiter;
use crate::keyed_mutex::KeyedMutex;
use crate::metrics::METRICS;
use crate::oidc_authenticator::{OidcAuthenticator, OidcSetupError};
use crate::openapi::OpenApiCache;
use crate::pki::CertificateAuthority;
use crate::planned_writes::{PlannedWriteError, commit_until_done};
use crate::relay::{self, Relay};
use crate::server_state::{ConnectionLimits, ServerState};
use crate::sessions::Sessions;
use crate::stats_client::StatsCache;
use crate::tls::{TlsConfig, TlsError};
use crate::tunnel::TunnelRegistry;
use crate::unauthenticated::UnauthenticatedConnections;
use crate::watch_hub::{EventSource, HistoryExpired, HubMessage, WatchHub};
use crate::webhook_client::WebhookClients;
use crate::{
    api_service_checker, bootstrap_reconciler, endpoint_reconciler, key_rotation, peer_tls,
};

/// How long connections and streams have to end when the server stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);
/// Interval between attempts to reach a quorum during the start.
const QUORUM_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long the server waits for a quorum before it logs what is missing.
const WAITING_LOG_DELAY: Duration = Duration::from_secs(10);
/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1024;
/// Maximum segment size of TCP in bytes, for the minimum MTU of IPv6. Larger segments would stall
/// the connections of clients on a path that has a small MTU and drops ICMP.
const MAX_SEGMENT_SIZE: u32 = 1220;

/// Options for starting an API server.
pub struct ServerOptions {
    /// Listen addresses for TLS. Port 0 selects a free port.
    pub listen: Vec<SocketAddr>,
    /// Store of this server.
    pub store: Store,
    /// CA of the cluster.
    pub ca: Arc<CertificateAuthority>,
    /// API server configuration.
    pub config: ApiServerConfig,
    /// Additional IP addresses and DNS names for the server's certificate.
    pub tls_names: Vec<String>,
    /// Cluster settings that joining nodes and servers receive.
    pub join_info: serde_json::Value,
    /// CIDRs of the overlay network. Without them, nodes get no overlay address.
    pub overlay: OverlayConfig,
    /// Limits of connections and requests.
    pub limits: ConnectionLimits,
    /// OIDC issuers whose ID tokens are accepted.
    pub issuers: Vec<OidcIssuer>,
    /// Configuration of the audit log. `None` disables auditing.
    pub audit: Option<AuditOptions>,
    /// Whether nodes must renew their Leases at Kubernetes' rate, for a controller manager that may
    /// not read heartbeats.
    pub needs_node_leases: bool,
    /// Directory for the binaries of upgrades. If it is `None`, uploads are rejected.
    pub binaries_dir: Option<std::path::PathBuf>,
    /// Starts subcommands of `orlop backup`. If it is `None`, requests for them are rejected.
    pub backup_runner: Option<BackupRunner>,
    /// Settings of the image registry.
    pub registry: registry::Options,
    /// Computes explanations and plans. If it is `None`, requests for them fail.
    pub explainer: Option<Arc<dyn Explainer>>,
}

/// A running API server.
pub struct Server {
    state: Arc<ServerState>,
    addresses: Vec<SocketAddr>,
}

/// Error while starting the server.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The server cannot listen on an address.
    #[error("cannot listen on {address}")]
    Listen {
        /// Listen address.
        address: SocketAddr,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// TLS cannot be configured.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// An OIDC issuer is not configured correctly.
    #[error(transparent)]
    Issuer(#[from] OidcSetupError),
    /// The audit log cannot be opened.
    #[error("cannot open the audit log; check --audit-log-path")]
    AuditLog(#[source] std::io::Error),
    /// The bootstrap objects cannot be written.
    #[error("cannot create the bootstrap objects")]
    Bootstrap(#[from] PlannedWriteError),
    /// The store was closed during the start.
    #[error("the store was closed before the server was ready")]
    Closed,
}

// === impl ServerOptions ===

impl ServerOptions {
    /// Returns the default options. Tokens are signed with the signing keys of `ca`.
    pub fn new(
        listen: Vec<SocketAddr>,
        store: Store,
        ca: Arc<CertificateAuthority>,
    ) -> ServerOptions {
        let config = ApiServerConfig::new(ca.signing_keys());
        ServerOptions {
            listen,
            store,
            ca,
            config,
            tls_names: Vec::new(),
            join_info: serde_json::Value::Null,
            overlay: OverlayConfig::default(),
            limits: ConnectionLimits::default(),
            issuers: Vec::new(),
            audit: None,
            needs_node_leases: false,
            binaries_dir: None,
            backup_runner: None,
            registry: registry::Options::default(),
            explainer: None,
        }
    }
}

// === impl Server ===

impl Server {
    /// Starts listening, creates the bootstrap objects, and returns when the server is ready.
    ///
    /// # Errors
    ///
    /// Fails if an address cannot be bound, if TLS, OIDC or the audit log cannot be set up, if the
    /// bootstrap objects cannot be written, or if the store is closed. A missing quorum is no
    /// error: the server waits for it.
    pub fn start(options: ServerOptions) -> BoxFuture<'static, Result<Server, StartError>> {
        Box::pin(Self::listen_and_spawn(options))
    }

    async fn listen_and_spawn(options: ServerOptions) -> Result<Server, StartError> {
        let ServerOptions {
            store,
            ca,
            mut config,
            mut tls_names,
            limits,
            ..
        } = options;
        let oidc = Arc::new(OidcAuthenticator::new(options.issuers)?);

        let (listeners, addresses) = bind_all(options.listen, &mut config)?;
        tls_names.push(peer_tls::member_name(store.leadership().borrow().member));
        let names = certificate_names(&config, &addresses, tls_names);
        let tls = Arc::new(TlsConfig::new(ca.clone(), names)?);

        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let (derived, hub) = observe_store(&store, &stop, &tasks);
        let audit_log = options
            .audit
            .map(AuditLog::open)
            .transpose()
            .map_err(StartError::AuditLog)?;

        // The state owns the image registry, which refers back to the state.
        let state = Arc::new_cyclic(|weak_state| {
            let cluster = Arc::new(RegistryCluster(weak_state.clone()));
            let registry = Registry::new(cluster, options.registry);
            ServerState {
                builds: Builds::new(registry.clone(), stop.clone(), tasks.clone()),
                registry,
                tunnels: Arc::new(TunnelRegistry::new(stop.clone())),
                relay: Relay::new(options.overlay, store.clone()),
                sessions: Sessions::new(&store),
                heartbeats: NodeHeartbeats::new(&store, options.needs_node_leases),
                stats: StatsCache::default(),
                explainer: options.explainer,
                denials: DenialLog::new(&store),
                histories: Histories::new(),
                simulation_workers: Arc::default(),
                webhooks: WebhookClients::default(),
                aggregator: AggregatorClients::default(),
                conversions: ConversionCache::default(),
                store,
                config: ArcSwap::from_pointee(config),
                tls,
                ca,
                join_info: options.join_info,
                derived,
                hub,
                metrics: &METRICS,
                limits: limits.clone(),
                limiter: InflightLimiter::default(),
                flow_control: FlowController::default(),
                websocket_watches: Arc::new(Semaphore::new(limits.connections.div_ceil(4))),
                workers: Arc::default(),
                oidc,
                audit_log,
                write_locks: KeyedMutex::default(),
                openapi: OpenApiCache::default(),
                binaries_dir: options.binaries_dir,
                backup_runner: options.backup_runner,
                rollout_cache: Default::default(),
                stop: stop.clone(),
                tasks: tasks.clone(),
                ready: AtomicBool::new(false),
            }
        });

        let server = Server { state, addresses };
        server.listen(listeners);
        server.become_ready().await?;
        Ok(server)
    }

    /// Accepts connections, and starts the tasks that they need.
    fn listen(&self, listeners: Vec<TcpListener>) {
        let ServerState {
            tasks,
            stop,
            oidc,
            tls,
            limits,
            ..
        } = &*self.state;
        tasks.spawn(oidc.clone().refresh_loop(stop.clone()));
        tasks.spawn(tls.clone().renew_loop(stop.clone()));

        let state = self.state.clone();
        let relay_updates = async move { relay::run(&state.relay, &state.tls).await };
        tasks.spawn(stop.clone().run_until_cancelled_owned(relay_updates));
        let session_checks = self.state.clone().end_revoked_sessions();
        tasks.spawn(stop.clone().run_until_cancelled_owned(session_checks));

        let acceptor = Arc::new(ConnectionAcceptor {
            state: self.state.clone(),
            tls: tls.clone(),
            protocols: HttpBuilders::new(limits),
            unauthenticated: UnauthenticatedConnections::new(limits.max_unauthenticated),
        });
        for listener in listeners {
            tasks.spawn(connection::accept(acceptor.clone(), listener));
        }
    }

    /// Waits for a quorum, then creates the bootstrap objects and starts the background tasks.
    /// Other servers can already connect, but requests of clients are rejected until this is done.
    async fn become_ready(&self) -> Result<(), StartError> {
        let state = &self.state;
        tokio::select! {
            result = wait_for_quorum(&state.store) => result?,
            never = log_waiting(&state.store) => match never {},
        }

        create_bootstrap_objects(state).await?;
        bootstrap_reconciler::reconcile(state).await?;
        endpoint_reconciler::reconcile(state).await?;
        key_rotation::reconcile(state, &mut key_rotation::RotationState::default()).await;
        state.ready.store(true, Ordering::Release);

        state.tasks.spawn(endpoint_reconciler::run(state.clone()));
        state.tasks.spawn(api_service_checker::run(state.clone()));
        state.tasks.spawn(key_rotation::run(state.clone()));
        state.tasks.spawn(bootstrap_reconciler::run(state.clone()));
        let shared = state.clone();
        state.tasks.spawn(async move {
            let copying = shared.histories.copy_periodically(&shared.tunnels);
            shared.stop.run_until_cancelled(copying).await;
        });
        Ok(())
    }

    /// Returns the addresses that the server listens on.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Returns the service for clients in this process. It works like the network API, with RBAC
    /// and timeouts, but without TLS. The request extension [`Identity`](crate::Identity) contains
    /// the user.
    pub fn service(&self) -> InProcessService {
        InProcessService::new(self.state.clone())
    }

    /// Returns the tunnels to the node agents.
    pub fn tunnels(&self) -> &Arc<TunnelRegistry> {
        &self.state.tunnels
    }

    /// Returns the image registry.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.state.registry
    }

    /// Stops listening, ends watches and streams, and lets other requests finish. The store stays
    /// open.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.state.stop.cancel();
            self.state.tasks.close();
            if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.state.tasks.wait())
                .await
                .is_err()
            {
                tracing::warn!("shutdown timeout: some connections are still open");
            }

            if let Some(log) = &self.state.audit_log
                && tokio::time::timeout(SHUTDOWN_TIMEOUT, log.flush())
                    .await
                    .is_err()
            {
                tracing::warn!("shutdown timeout: some audit events are not written");
            }
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.state.stop.cancel();
    }
}

/// Binds all addresses, and returns the listeners with their actual addresses. Also sets the
/// advertised addresses in `config`, unless the administrator has configured them.
fn bind_all(
    listen: Vec<SocketAddr>,
    config: &mut ApiServerConfig,
) -> Result<(Vec<TcpListener>, Vec<SocketAddr>), StartError> {
    let mut listeners = Vec::new();
    let mut addresses = Vec::new();
    for address in listen {
        let listener = bind(address).map_err(|source| StartError::Listen { address, source })?;
        match listener.local_addr() {
            Ok(local_address) => addresses.push(local_address),
            Err(error) => {
                tracing::warn!(%error, %address, "cannot get the bound port; not advertising it")
            }
        }
        listeners.push(listener);
    }

    if config.advertise.is_empty() {
        config.advertise = advertised_addresses(&addresses);
    }
    Ok((listeners, addresses))
}

async fn wait_for_quorum(store: &Store) -> Result<(), StartError> {
    loop {
        match store.linearizable_snapshot().await {
            Ok(_) => return Ok(()),
            Err(ReadError::Closed) => return Err(StartError::Closed),
            Err(error) => {
                tracing::info!(%error, "API server is waiting for a quorum");
                tokio::time::sleep(QUORUM_RETRY_INTERVAL).await;
            }
        }
    }
}

/// Logs once why the server is not ready, if that takes long.
async fn log_waiting(store: &Store) -> Infallible {
    tokio::time::sleep(WAITING_LOG_DELAY).await;
    let members = store.members().await;
    tracing::warn!(
        "API server is not ready: {}",
        describe_missing_quorum(&members)
    );
    std::future::pending().await
}

/// Explains why there is no quorum. A joining server knows no members until it receives a snapshot.
fn describe_missing_quorum(members: &[MemberStatus]) -> String {
    if members.is_empty() {
        return "no snapshot received yet; check that the other servers can reach this server's \
                address (--advertise-address), or that its agent runs"
            .to_owned();
    }

    let unreachable: Vec<String> = members
        .iter()
        .filter(|member| member.applied.is_none())
        .map(|member| format!("{} ({})", member.name, member.address))
        .collect();
    if unreachable.is_empty() {
        return "no leader elected yet".to_owned();
    }

    format!(
        "waiting for a quorum of the {} servers; unreachable: {}. Check that they are running. \
         If they are lost permanently, use `orlop member recover`",
        members.len(),
        unreachable.join(", ")
    )
}

fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };

    if address.is_ipv6() {
        // `::` includes IPv4, whatever the default of the host is.
        SockRef::from(&socket).set_only_v6(false)?;
    }
    if !address.ip().is_loopback() {
        SockRef::from(&socket).set_tcp_mss(MAX_SEGMENT_SIZE)?;
    }
    socket.set_reuseaddr(true)?;
    // Accepted connections inherit this setting, which detects dead clients.
    socket.set_keepalive(true)?;

    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Returns the addresses that clients on other hosts can reach: neither loopback nor unspecified.
fn advertised_addresses(addresses: &[SocketAddr]) -> Vec<(IpAddr, u16)> {
    addresses
        .iter()
        .filter(|address| !address.ip().is_loopback() && !address.ip().is_unspecified())
        .map(|address| (address.ip(), address.port()))
        .collect()
}

/// Returns all addresses and names that clients may connect to.
fn certificate_names(
    config: &ApiServerConfig,
    listening: &[SocketAddr],
    extra_names: Vec<String>,
) -> Vec<String> {
    let mut addresses = Vec::from([
        IpAddr::V4(Ipv4Addr::LOCALHOST),
        config.kubernetes_service_ip(),
    ]);
    addresses.extend(config.advertise.iter().map(|(address, _)| *address));
    addresses.extend(
        listening
            .iter()
            .map(SocketAddr::ip)
            .filter(|address| !address.is_unspecified()),
    );

    // Collect into a set to sort the names and remove duplicates.
    let names: BTreeSet<String> = addresses
        .iter()
        .map(IpAddr::to_string)
        .chain(extra_names)
        .collect();
    names.into_iter().collect()
}

/// Creates the bootstrap objects.
async fn create_bootstrap_objects(state: &ServerState) -> Result<(), PlannedWriteError> {
    commit_until_done(state, |snapshot, now, ids| {
        bootstrap::bootstrap_txns(snapshot, &state.config.load(), now, ids)
    })
    .await
}

/// Observes the store: updates the indexes, and forwards events to the watch hub.
fn observe_store(
    store: &Store,
    stop: &CancellationToken,
    tasks: &TaskTracker,
) -> (Arc<ArcSwap<StateIndexes>>, Arc<WatchHub>) {
    let derived = Arc::new(ArcSwap::from_pointee(StateIndexes::default()));
    let (hub_messages, receiver) = mpsc::unbounded_channel();
    let observer = StoreObserver {
        derived: derived.clone(),
        state: Arc::new(Mutex::new(IndexState::Pending(Vec::new()))),
        hub_messages,
    };
    let snapshot = store.observe(Box::new(observer.clone()));
    observer.index_first_snapshot(&snapshot);

    let hub = WatchHub::new(Box::new(store.clone()), snapshot.revision());
    let forwarding = hub.clone().forward_events(receiver);
    tasks.spawn(stop.clone().run_until_cancelled_owned(forwarding));
    let checking = hub.clone().follow_freshness(store.clone());
    tasks.spawn(stop.clone().run_until_cancelled_owned(checking));
    (derived, hub)
}

/// Observer of the store. It runs on the store's thread, so it does as little as possible.
#[derive(Clone)]
struct StoreObserver {
    derived: Arc<ArcSwap<StateIndexes>>,
    state: Arc<Mutex<IndexState>>,
    hub_messages: mpsc::UnboundedSender<HubMessage>,
}

/// Progress of indexing. The store keeps applying events while the first snapshot is indexed.
enum IndexState {
    /// The first snapshot is not indexed yet. Contains the events since then.
    Pending(Vec<Arc<KvEvent>>),
    /// Current indexes.
    Indexed(Box<StateIndexes>),
}

// === impl StoreObserver ===

impl StoreObserver {
    /// Indexes the first snapshot and the events since then.
    fn index_first_snapshot(&self, snapshot: &Snapshot) {
        let mut derived = StateIndexes::build(snapshot);
        let mut state = self.state.lock();
        match &*state {
            IndexState::Pending(events) => derived.apply(events.iter().map(Arc::as_ref)),
            // The state was replaced in the meantime, and has been indexed.
            IndexState::Indexed(_) => return,
        }

        self.derived.store(Arc::new(derived.clone()));
        *state = IndexState::Indexed(Box::new(derived));
    }
}

impl Observer for StoreObserver {
    fn on_apply(&self, events: &[Arc<KvEvent>], _: &Arc<Snapshot>) {
        let mut state = self.state.lock();
        match &mut *state {
            IndexState::Pending(pending) => pending.extend_from_slice(events),
            IndexState::Indexed(derived) => {
                derived.apply(events.iter().map(Arc::as_ref));
                self.derived.store(Arc::new(StateIndexes::clone(derived)));
            }
        }

        // An error means that the server has stopped.
        let _ = self.hub_messages.send(HubMessage::Applied(events.to_vec()));
    }

    fn reset(&self, snapshot: &Arc<Snapshot>) {
        let derived = StateIndexes::build(snapshot);
        let mut state = self.state.lock();
        self.derived.store(Arc::new(derived.clone()));
        *state = IndexState::Indexed(Box::new(derived));

        // An error means that the server has stopped.
        let _ = self
            .hub_messages
            .send(HubMessage::Replaced(snapshot.revision()));
    }
}

impl EventSource for Store {
    fn events_after(
        &self,
        revision: u64,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<EventsSince, HistoryExpired> {
        self.matching_events_since(revision, wanted)
            .map_err(|_| HistoryExpired)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint_reconciler::tests::member;

    #[test]
    fn missing_quorum_is_explained() {
        let check = |members: &[MemberStatus], part: &str| {
            let reason = describe_missing_quorum(members);
            assert!(reason.contains(part), "{reason}");
        };
        check(&[], "--advertise-address");
        check(
            &[member(1, Some(7)), member(2, Some(7))],
            "no leader elected",
        );
        check(
            &[member(1, Some(7)), member(2, None), member(3, None)],
            "quorum of the 3 servers; unreachable: s2 (10.0.0.2:6443), s3 (10.0.0.3:6443)",
        );
    }
}
