//! Control plane of one server: store, API server and, while this server is elected, scheduler and controllers.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use apiserver::pki::{CertificateAuthority, kubeconfig, write_private};
use apiserver::{PeerConnector, Server, User};
use client::Client;
use client::clock::WALL_CLOCK_INTERVAL;
use futures::future::{BoxFuture, LocalBoxFuture};
use jiff::{SignedDuration, Timestamp};
use store::{InitialCluster, Role, Store};
use store_core::crypt::EncryptionKey;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::control_plane_args::ControlPlaneArgs;
use crate::leader_components::{
    DisabledComponents, LeaderComponents, controller_roles, in_process_client,
};
use crate::peer_discovery::PeerDiscovery;
use config::cluster_network::ClusterNetwork;
use config::data_dir::DataDir;

/// User name of the cluster administrator.
const ADMINISTRATOR: &str = "kubernetes-admin";
/// Age of the administrator's kubeconfig at which it is written again.
const KUBECONFIG_MAX_AGE: SignedDuration = SignedDuration::from_hours(24);
/// Delay before a failed update of the administrator's kubeconfig is tried again.
const KUBECONFIG_RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_secs(30);

/// Environment variable with which tests shorten the time for which unused blobs are kept, in seconds.
const IMAGE_GRACE_VARIABLE: &str = "ORLOP_TEST_IMAGE_GRACE_SECONDS";

/// Function that returns addresses (`HOST:PORT`) of the member with an id.
pub type MemberAddresses = Box<dyn Fn(u64) -> Vec<String> + Send + Sync>;

/// Configuration of a control plane.
pub struct ControlPlaneConfig {
    /// Data directory.
    pub layout: DataDir,
    /// Raft member ID of this server.
    pub member: u64,
    /// How to initialize an empty store: new cluster, or join.
    pub start: InitialCluster,
    /// Listen addresses of the API server.
    pub listen: Vec<SocketAddr>,
    /// Addresses at which other hosts reach the API server; empty if the cluster is local.
    pub advertise: Vec<SocketAddr>,
    /// Search for servers whose address has changed; `None` if the cluster is local, or a test restore.
    pub discovery: Option<PeerDiscovery>,
    /// Returns further addresses of a member; `None` if this server has no node.
    pub member_addresses: Option<MemberAddresses>,
    /// API server address in the administrator's kubeconfig.
    pub url: SocketAddr,
    /// Additional IP addresses and DNS names for the certificate of the API server.
    pub tls_names: Vec<String>,
    /// CIDRs and DNS of the cluster.
    pub networks: ClusterNetwork,
    /// Components that run as separate processes.
    pub disabled: DisabledComponents,
    /// Directory with manifests to apply; created if it does not exist.
    pub manifests: PathBuf,
    /// Flags of the components.
    pub flags: ControlPlaneArgs,
}

/// Running control plane.
pub struct ControlPlane {
    server: Server,
    store: Store,
    ca: Arc<CertificateAuthority>,
    components: JoinHandle<()>,
    stopping: CancellationToken,
    /// Cancelled when a component exits unexpectedly.
    failed: CancellationToken,
}

impl ControlPlane {
    /// Opens the store, starts the API server, writes the administrator's kubeconfig, and takes part in the leader
    /// election for scheduler and controllers. If the cluster has other servers, waits until there is a quorum.
    pub fn start(options: ControlPlaneConfig) -> LocalBoxFuture<'static, Result<ControlPlane>> {
        Box::pin(Self::start_components(options))
    }

    async fn start_components(options: ControlPlaneConfig) -> Result<ControlPlane> {
        let ControlPlaneConfig {
            layout,
            member,
            networks,
            disabled,
            manifests,
            flags,
            ..
        } = options;
        let issuers = flags.oidc.issuers()?;
        let audit = flags.audit.options()?;
        let load_balancer = flags.services.load_balancer.options(&networks)?;

        let ca = load_ca(&layout, &networks)?;
        let (InitialCluster::New { name, .. } | InitialCluster::Join { name, .. }) = &options.start;
        let identity = format!("{name}_{member}");
        let mut backups = flags.backups.commands(name, member, layout.kubeconfig());
        backups.is_read_only = networks.is_test();
        let store = open_store(
            &layout,
            &ca,
            member,
            options.start,
            options.member_addresses,
        )
        .await?;
        if let Some(discovery) = options.discovery {
            tokio::spawn(discovery.run(store.clone()));
        }

        // The API server starts only with a quorum. The guard stops the alert if the start fails.
        let stopping = CancellationToken::new();
        let guard = stopping.clone().drop_guard();
        crate::quorum_alert::spawn(&store, &networks, &stopping);

        let mut server_options =
            apiserver::ServerOptions::new(options.listen, store.clone(), ca.clone());
        server_options.config.advertise = options
            .advertise
            .iter()
            .map(|at| (at.ip(), at.port()))
            .collect();
        server_options.tls_names = [options.tls_names, vec![options.url.ip().to_string()]].concat();
        set_networks(&mut server_options, &networks)?;
        server_options.config.allowed_external_ips = flags.services.allow_external_ips;
        flags.tolerations.apply(&mut server_options.config);
        server_options.issuers = issuers;
        server_options.audit = audit;
        server_options.needs_node_leases = disabled.disable_controller;
        server_options.binaries_dir = Some(upgrade::binaries_dir(layout.root()));
        server_options.backup_runner = Some(backups.runner());
        set_options_without_flags(&mut server_options)?;

        let server = Server::start(server_options).await?;
        upgrade::check_cluster_version(apiserver::cluster_version(&store.snapshot()))?;
        create_store_marker(&layout)?;
        std::fs::create_dir_all(&manifests)
            .with_context(|| format!("creating {}", manifests.display()))?;
        let url = format!("https://{}", options.url);
        write_kubeconfig(&layout, &url, &ca)?;

        let components = LeaderComponents {
            service: server.service(),
            registry: server.registry().clone(),
            ca: ca.clone(),
            networks,
            node_lifecycle: flags.node_lifecycle.options(),
            load_balancer,
            identity,
            raft_leader: store.leadership(),
            disabled,
            scheduling: flags.scheduling,
            manifests,
            backups,
        };

        tokio::spawn(update_kubeconfig(layout, url, ca.clone(), guard.disarm()));
        let (components, failed) = spawn_components(components, stopping.clone());
        Ok(ControlPlane {
            server,
            store,
            ca,
            components,
            stopping,
            failed,
        })
    }

    /// Returns an in-process client with the identity of `user`.
    pub fn client(&self, user: User) -> Client {
        in_process_client(self.server.service(), user)
    }

    /// Returns the cluster CA.
    pub fn ca(&self) -> &Arc<CertificateAuthority> {
        &self.ca
    }

    /// Waits until a component exits unexpectedly. The cluster must then be stopped: it does not work without the
    /// component.
    pub async fn failed(&self) {
        self.failed.cancelled().await;
    }

    /// Stops scheduler and controllers, then the API server, then the store.
    pub fn stop(self) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move {
            self.stopping.cancel();
            // A panic of a component was logged already.
            let _ = self.components.await;
            transfer_leader(&self.store).await;
            self.server.shutdown().await;
            self.store.close().await;
        })
    }
}

/// Loads the keys, or creates them at the first start.
fn load_ca(layout: &DataDir, networks: &ClusterNetwork) -> Result<Arc<CertificateAuthority>> {
    check_store_not_lost(layout)?;
    let ca = CertificateAuthority::load_or_create(&layout.pki())?;
    Ok(Arc::new(ca.with_restored(networks.restored.clone())))
}

/// Passes the networks of the cluster to the API server.
fn set_networks(options: &mut apiserver::ServerOptions, networks: &ClusterNetwork) -> Result<()> {
    options.join_info = serde_json::to_value(networks)?;
    options.overlay.overlay_cidrs = networks.overlay_cidrs()?;
    options.overlay.pod_cidrs = networks.pod_cidrs()?;
    options.config.service_cidrs = networks.service_cidrs()?;
    options.config.cluster_domain = networks.cluster_domain.clone();
    Ok(())
}

/// Starts the task of the components. The returned token is cancelled when that task ends, also by a panic.
fn spawn_components(
    components: LeaderComponents,
    stopping: CancellationToken,
) -> (JoinHandle<()>, CancellationToken) {
    let ended = CancellationToken::new();
    let guard = ended.clone().drop_guard();
    let task = tokio::spawn(async move {
        components.run(stopping).await;
        drop(guard);
    });
    (task, ended)
}

fn set_options_without_flags(options: &mut apiserver::ServerOptions) -> Result<()> {
    options.config.component_roles = controller_roles();
    options.explainer = Some(Arc::new(explain::ClusterExplainer::default()));
    let memory_bytes = config::resource_limits::memory_bytes();
    options.limits = apiserver::ConnectionLimits::for_process(
        memory_bytes,
        config::resource_limits::open_files(),
    );

    let Ok(text) = std::env::var(IMAGE_GRACE_VARIABLE) else {
        return Ok(());
    };
    let seconds: u32 = text
        .parse()
        .with_context(|| format!("{IMAGE_GRACE_VARIABLE} is not a number of seconds"))?;
    options.registry.grace_period = std::time::Duration::from_secs(seconds.into());
    Ok(())
}

async fn open_store(
    layout: &DataDir,
    ca: &Arc<CertificateAuthority>,
    member: u64,
    start: InitialCluster,
    member_addresses: Option<MemberAddresses>,
) -> Result<Store> {
    let mut keys = store_keys(ca).into_iter();
    let key = keys.next().context("no encryption key for the store")?;
    let mut store_options = store::Options::new(layout.store(), key);
    store_options.retired_keys = keys.collect();
    store_options.member = member;
    store_options.start = start;
    // Two log segments, and as much again for checkpoints.
    store_options.spare_bytes = 4 * store_options.segment_bytes;
    let connector = PeerConnector::new(ca.clone(), member);
    let others = move |member| {
        member_addresses
            .as_ref()
            .map(|known| known(member))
            .unwrap_or_default()
    };
    store_options.peers = Some(Arc::new(connector.with_other_addresses(others)));
    // Fatal store error: memory may contain unpersisted writes, or this member was removed. Exit immediately
    // instead of serving stale data.
    let store_options = store_options.on_fatal(|error| {
        config::logging::report_exit(error);
        std::process::exit(1);
    });
    Ok(tokio::task::spawn_blocking(move || Store::open(store_options)).await??)
}

/// Fails if the store is empty, but had data before. A new cluster would start with the same keys: agents would connect
/// to it, find no pods, and remove all running containers. Also fails if the store has data, but its keys are missing.
fn check_store_not_lost(layout: &DataDir) -> Result<()> {
    let holds_store = layout.holds_store()?;
    if holds_store && !CertificateAuthority::is_complete(&layout.pki()) {
        bail!(
            "the keys in {} are missing, and {} cannot be read without them. Put the directory back, remove this server and join it again, or restore a backup into an empty data directory",
            layout.pki().display(),
            layout.store().display()
        );
    }
    if !store_marker(layout).exists() || holds_store {
        return Ok(());
    }
    bail!(
        "{} is empty but was used before. Is the disk mounted? If the data is lost, delete {} and restore a backup, join the other servers again, or create a new cluster",
        layout.store().display(),
        layout.root().display()
    )
}

/// Returns the file that is created when the store is first used. If it exists and the store is empty, the data was lost.
fn store_marker(layout: &DataDir) -> PathBuf {
    layout.pki().join(apiserver::pki::STORE_MARKER)
}

/// Creates the file that marks the store as used.
fn create_store_marker(layout: &DataDir) -> Result<()> {
    let marker = store_marker(layout);
    if !marker.exists() {
        write_private(&marker, &[])?;
    }
    Ok(())
}

/// Returns the encryption keys of the store. The first one encrypts new files.
pub fn store_keys(ca: &CertificateAuthority) -> Vec<EncryptionKey> {
    ca.store_keys()
        .iter()
        .map(|key| EncryptionKey::new(key.id(), *key.material))
        .collect()
}

/// Writes the administrator's kubeconfig.
///
/// # Errors
/// When the certificate cannot be issued, or the file cannot be written.
pub fn write_kubeconfig(layout: &DataDir, url: &str, ca: &CertificateAuthority) -> Result<()> {
    let certificate = ca.issue_administrator(ADMINISTRATOR)?;
    let text = kubeconfig::render(ADMINISTRATOR, url, &ca.ca_pem(), &certificate);
    Ok(write_private(&layout.kubeconfig(), text.as_bytes())?)
}

/// Rewrites the administrator's kubeconfig daily, after a large step of the clock, and whenever the CA bundle changes.
pub fn update_kubeconfig(
    layout: DataDir,
    url: String,
    ca: Arc<CertificateAuthority>,
    stopping: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(rewrite_kubeconfig(layout, url, ca, stopping))
}

async fn rewrite_kubeconfig(
    layout: DataDir,
    url: String,
    ca: Arc<CertificateAuthority>,
    stopping: CancellationToken,
) {
    let mut changes = ca.changes();
    let mut written_at = Timestamp::now();
    loop {
        tokio::select! {
            () = stopping.cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(WALL_CLOCK_INTERVAL) => {
                if Timestamp::now().duration_since(written_at).abs() < KUBECONFIG_MAX_AGE {
                    continue;
                }
            }
        }
        let now = Timestamp::now();
        match write_kubeconfig(&layout, &url, &ca) {
            Ok(()) => written_at = now,
            Err(error) => {
                tracing::warn!("cannot update the admin kubeconfig, will retry: {error:#}");
                changes.mark_changed();
                stopping
                    .run_until_cancelled(tokio::time::sleep(KUBECONFIG_RETRY_INTERVAL))
                    .await;
            }
        }
    }
}

/// Transfers Raft leadership to another voter before this server stops, so that the others need no election timeout.
async fn transfer_leader(store: &Store) {
    if !store.leadership().borrow().leads() {
        return;
    }
    for member in store.members().await {
        let eligible = !member.is_leader && member.role == Role::Voter && member.applied.is_some();
        if !eligible {
            continue;
        }
        match store.transfer_leader(member.id).await {
            Ok(()) => return,
            Err(error) => {
                tracing::debug!(%error, member.id, "cannot transfer leadership; skipping member")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_store_that_was_used_before_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let layout = DataDir::new(folder.path());
        let checkpoint = layout.store().join("checkpoint-0000000000000001");
        std::fs::create_dir(layout.store()).unwrap();
        check_store_not_lost(&layout).unwrap();
        std::fs::write(&checkpoint, "").unwrap();
        let error = check_store_not_lost(&layout).unwrap_err().to_string();
        assert!(error.contains("the keys in"), "{error}");
        CertificateAuthority::load_or_create(&layout.pki()).unwrap();
        create_store_marker(&layout).unwrap();
        check_store_not_lost(&layout).unwrap();
        std::fs::remove_file(&checkpoint).unwrap();
        let error = check_store_not_lost(&layout).unwrap_err().to_string();
        assert!(error.contains("Is the disk mounted?"), "{error}");
        std::fs::remove_dir(layout.store()).unwrap();
        assert!(check_store_not_lost(&layout).is_err());
    }
}
