//! Enforces NetworkPolicies for the pods of one node.
//!
//! The container runtime calls [`PolicyEnforcer::prepare`] and [`PolicyEnforcer::add`] before a pod
//! gets its network device, so the rules are in force before its first packet.
//! [`PolicyEnforcer::run`] follows all later changes. Pods and namespaces are watched only while
//! the cluster has a policy, and pods of other nodes only if the rules can depend on them.

mod filter;
mod nft_rules;
mod peer_watches;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::ObjectKey;
use api_typed::pod_identity::PodIdentity;
use client::disk_cache::DiskCache;
use client::event_recorder::EventRecorder;
use client::params::ListParams;
use client::{Client, ClientError, InformerFactory, ListScope, SharedInformer};
use client_core::event_correlator::EventType;
use client_core::reflector::{CacheChange, Indexer};
use formats::cidr::IpFamily;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, select_all};
use futures::{FutureExt, StreamExt};
use hostnet::nfnetlink::NetlinkError;
use hostnet::ruleset_monitor::RulesetMonitor;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use parking_lot::Mutex;
use proxy_core::changes::affected_objects;
pub use proxy_core::network_policy::LocalPod;
use proxy_core::network_policy::{
    GATEWAY_LABEL, GATEWAY_NAMESPACE, GatewayNode, Gateways, IdentityScope, MAX_SIZE_PER_NAMESPACE,
    PolicyInput, can_affect_filter, has_listed, has_seen, identity_scopes, reserved_addresses,
};
use tokio::sync::{Notify, watch};
use tracing::{debug, warn};

pub use self::filter::PolicyFilter;
pub use self::nft_rules::dropped_packets;
pub(crate) use self::nft_rules::remove;
use self::peer_watches::PeerWatches;
use crate::ClusterCidrs;

/// Maximum time for one step of a pod's start. The node agent then reports the error and tries
/// again.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval in which a starting pod checks whether the caches have caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Delay before a failed update is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Configuration of a node's [`PolicyEnforcer`].
#[derive(Clone, Debug)]
pub struct PolicyConfig {
    /// Name of the Node object.
    pub node_name: String,
    /// Network namespace of the node. `None` means the namespace of this process.
    pub netns: Option<PathBuf>,
    /// Addresses of each IP family of the cluster.
    pub cidrs: Vec<ClusterCidrs>,
    /// Endpoints to which the node's gateway sends requests.
    pub gateway_endpoints: watch::Receiver<BTreeSet<SocketAddr>>,
}

/// Reason why the policies are not in force.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// A socket could not be opened.
    #[error("cannot open a netfilter netlink socket in the node's network namespace")]
    Open(#[source] std::io::Error),
    /// A request failed.
    #[error("cannot read the pod and its NetworkPolicies")]
    Read(#[source] ClientError),
    /// The caches have not caught up.
    #[error(
        "timed out waiting for the NetworkPolicies; check the node's connection to the API server"
    )]
    Timeout,
    /// The filters do not cover the addresses of a pod.
    #[error(
        "cannot enforce NetworkPolicies: the pod's addresses {0:?} are not in \
         the cluster's IP families"
    )]
    Addresses(Vec<IpAddr>),
    /// The kernel rejected the rules.
    #[error("cannot change the rules of the NetworkPolicies")]
    Install(#[source] NetlinkError),
}

/// Keeps the packet filter of a node in line with the NetworkPolicies.
pub struct PolicyEnforcer {
    config: PolicyConfig,
    client: Client,
    disk_cache: Option<DiskCache>,
    events: EventRecorder,
    /// Pods of this node.
    local_pods: SharedInformer<Pod>,
    policies: SharedInformer<NetworkPolicy>,
    nodes: SharedInformer<Node>,
    /// `None` while the cluster has no policy.
    peers: Mutex<Option<Arc<PeerCaches>>>,
    /// Policies that were reported for keeping the gateway from a port.
    blocking_gateway: Mutex<BTreeSet<(ObjectKey, u16)>>,
    /// Pods of this node by the id of their sandbox.
    sandboxes: Mutex<BTreeMap<String, (Vec<IpAddr>, LocalPod)>>,
    /// Filters in the order of [`PolicyConfig::cidrs`]. Locked from reading the caches to writing
    /// the rules, so that older rules never replace newer ones.
    filters: Arc<tokio::sync::Mutex<Vec<PolicyFilter>>>,
    /// Tells [`PolicyEnforcer::run`] to update the rules.
    outdated: Notify,
}

/// Caches of what policies select. Dropping them ends their watches.
struct PeerCaches {
    /// Pods that are bound to this node.
    pods: SharedInformer<PodIdentity>,
    other_pods: PeerWatches,
    namespaces: SharedInformer<Namespace>,
    _informers: InformerFactory,
}

/// Changes of the caches. `Some` is a change from the watches of peers, which may be irrelevant for
/// this node. `None` is any other change, which always causes a sync.
type Changes = BoxStream<'static, Option<CacheChange<PodIdentity>>>;

// === impl PolicyEnforcer ===

impl PolicyEnforcer {
    /// Creates the enforcer of a node that already has `sandboxes`, by id. The rules of a previous
    /// process stay until the caches are synced.
    ///
    /// # Errors
    /// If the node's network namespace cannot be entered.
    pub fn new(
        config: PolicyConfig,
        informers: &InformerFactory,
        sandboxes: BTreeMap<String, (Vec<IpAddr>, LocalPod)>,
    ) -> Result<PolicyEnforcer, PolicyError> {
        let open =
            |cidrs: &ClusterCidrs| PolicyFilter::open(config.netns.as_deref(), cidrs.family());
        let filters = config
            .cidrs
            .iter()
            .map(open)
            .collect::<Result<_, _>>()
            .map_err(PolicyError::Open)?;

        Ok(PolicyEnforcer {
            events: EventRecorder::new(
                informers.client(),
                "network-policy",
                Some(&config.node_name),
            ),
            local_pods: informers.get(ListScope::fields(format!(
                "spec.nodeName={}",
                config.node_name
            ))),
            config,
            client: informers.client().clone(),
            disk_cache: informers.disk_cache().cloned(),
            policies: informers.get(ListScope::all()),
            nodes: informers.get(ListScope::peers()),
            peers: Mutex::default(),
            blocking_gateway: Mutex::default(),
            sandboxes: Mutex::new(sandboxes),
            filters: Arc::new(tokio::sync::Mutex::new(filters)),
            outdated: Notify::new(),
        })
    }

    /// Waits until the caches have all changes of the pod and its policies that were made before
    /// this call. Returns the addresses that the pod must not get.
    ///
    /// # Errors
    /// If the API server cannot be reached.
    pub fn prepare<'a>(
        &'a self,
        pod: &'a LocalPod,
    ) -> BoxFuture<'a, Result<BTreeSet<IpAddr>, PolicyError>> {
        Box::pin(self.prepare_pod(pod))
    }

    async fn prepare_pod(&self, pod: &LocalPod) -> Result<BTreeSet<IpAddr>, PolicyError> {
        let namespace = &*pod.key.namespace;
        with_timeout(async {
            let is_from_disk_cache = self
                .local_pods
                .find(&pod.key)
                .is_some_and(|pod| pod.metadata.resource_version.is_none());
            if is_from_disk_cache {
                // The policies in the disk cache are at least as recent as the pod, so no request
                // is needed. If they were not saved, the next call waits until they are listed.
                let Some(peers) = self.synced_peer_caches().await else {
                    return Ok(BTreeSet::new());
                };
                return Ok(reserved_addresses(
                    &peers.pods.store(),
                    &self.config.node_name,
                    &pod.uid,
                ));
            }

            // Wait until the cache has the policies that the API server lists now.
            let listed = self
                .client
                .list(Some(namespace), &ListParams::all())
                .await
                .map_err(PolicyError::Read)?;
            self.policies.synced().await;
            wait_until(&self.policies, |cache| {
                let cached = cache.in_namespace(namespace);
                has_listed(
                    (cache.resource_version(), cached),
                    (&listed.resource_version, &listed.items),
                )
            })
            .await;

            // If there is a policy, also wait for the current labels of the pod, and for its peers.
            let Some(peers) = self.synced_peer_caches().await else {
                return Ok(BTreeSet::new());
            };
            if !listed.items.is_empty() {
                let latest: Pod = self
                    .client
                    .get(Some(namespace), &pod.key.name)
                    .await
                    .map_err(PolicyError::Read)?;
                wait_until(&peers.pods, |cache| {
                    has_seen(cache.resource_version(), &latest)
                })
                .await;
                let scopes = self.scopes_to_await(namespace, &peers);
                let waits = scopes
                    .into_iter()
                    .map(|scope| peers.other_pods.wait_until_recent(scope, &latest));
                futures::future::try_join_all(waits)
                    .await
                    .map_err(PolicyError::Read)?;
            }
            Ok(reserved_addresses(
                &peers.pods.store(),
                &self.config.node_name,
                &pod.uid,
            ))
        })
        .await
    }

    /// Returns the watched scopes that the policies of a namespace need.
    fn scopes_to_await(&self, namespace: &str, peers: &PeerCaches) -> BTreeSet<IdentityScope> {
        let policies = self.policies.store();
        let watched = identity_scopes(&self.inputs(&policies, Some(peers)));
        let namespace_policies = policies.in_namespace(namespace).cloned().collect();
        let needed = identity_scopes(&self.inputs(&namespace_policies, Some(peers)));

        // The needed scopes are not watched individually if one watch of all pods has replaced
        // them.
        if needed.is_empty() || needed.is_subset(&watched) {
            needed
        } else {
            watched
        }
    }

    /// Puts the rules for a new sandbox in force, in all families. Call it after
    /// [`PolicyEnforcer::prepare`].
    ///
    /// # Errors
    /// If the rules are not in force. The sandbox must then be removed.
    pub fn add<'a>(
        &'a self,
        sandbox: &'a str,
        addresses: &'a [IpAddr],
        pod: LocalPod,
    ) -> BoxFuture<'a, Result<(), PolicyError>> {
        Box::pin(async move {
            let is_filtered = |address: &IpAddr| {
                self.config
                    .cidrs
                    .iter()
                    .any(|cidrs| cidrs.family().has(*address))
            };
            if addresses.is_empty() || !addresses.iter().all(is_filtered) {
                return Err(PolicyError::Addresses(addresses.to_vec()));
            }

            {
                let mut sandboxes = self.sandboxes.lock();
                // An address is released a moment before its former sandbox is removed here, so
                // that sandbox may still be listed.
                sandboxes
                    .retain(|_, (used, _)| !used.iter().any(|address| addresses.contains(address)));
                sandboxes.insert(sandbox.to_owned(), (addresses.to_vec(), pod));
            }

            with_timeout(self.sync(addresses))
                .await
                .inspect_err(|_| self.outdated.notify_one())
        })
    }

    /// Removes the rules for a sandbox that has no network device any more.
    pub fn remove(&self, sandbox: &str) {
        if self.sandboxes.lock().remove(sandbox).is_some() {
            self.outdated.notify_one();
        }
    }

    /// Applies all changes, and restores the rules if another program removes them. The rules stay
    /// in the kernel when the future is dropped.
    ///
    /// # Errors
    /// If the start fails. Later failures are logged and retried.
    pub fn run(&self) -> BoxFuture<'_, Result<(), PolicyError>> {
        Box::pin(self.enforce_policies())
    }

    async fn enforce_policies(&self) -> Result<(), PolicyError> {
        let mut monitor =
            RulesetMonitor::open(self.config.netns.as_deref()).map_err(PolicyError::Open)?;
        // The stream is replaced together with the caches that it follows.
        let mut peers = self.synced_peer_caches().await;
        let mut changes = self.changes(peers.as_deref());
        let mut gateway_endpoints = self.config.gateway_endpoints.clone();

        loop {
            // Drain all waiting changes. Tokio's cooperative budget would stop this after 128
            // changes, and the rules would be compiled once per batch.
            while let Some(Some(_)) = tokio::task::unconstrained(changes.next()).now_or_never() {}
            let current = self.synced_peer_caches().await;
            if current.as_ref().map(Arc::as_ptr) != peers.as_ref().map(Arc::as_ptr) {
                peers = current;
                changes = self.changes(peers.as_deref());
                continue;
            }

            if let Err(error) = self.sync(&[]).await {
                warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot enforce the NetworkPolicies, will retry"
                );
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }

            tokio::select! {
                Some(()) = self.next_relevant_change(&mut changes, peers.as_deref()) => {}
                () = self.outdated.notified() => {}
                Ok(()) = gateway_endpoints.changed(), if peers.is_some() => {}
                () = self.wait_until_rules_lost(&mut monitor) => {
                    warn!(
                        "the rules of the NetworkPolicies were removed by another program, \
                         restoring them"
                    );
                }
            }
        }
    }

    /// Waits for a change that can affect the rules of this node. Most pods of a large cluster
    /// cannot.
    async fn next_relevant_change(
        &self,
        changes: &mut Changes,
        peers: Option<&PeerCaches>,
    ) -> Option<()> {
        loop {
            let Some(change @ (CacheChange::Applied { .. } | CacheChange::Deleted { .. })) =
                changes.next().await?
            else {
                return Some(());
            };

            // Skipping this pod is safe: if a later change makes it relevant, that change causes a
            // sync, which finds the pod in the cache.
            let policies = self.policies.store();
            let name = &self.config.node_name;
            let own_node = self.nodes.find(&ObjectKey::cluster(name.as_str()));
            let is_relevant = |cidrs: &ClusterCidrs| {
                let gateways = Gateways::new(
                    own_node.as_deref().into_iter(),
                    name,
                    cidrs.pods,
                    BTreeSet::new(),
                );
                let input = PolicyInput {
                    gateways,
                    ..self.input_without_gateways(cidrs, &policies, peers)
                };
                affected_objects(&change).any(|pod| can_affect_filter(&input, pod))
            };
            if self.config.cidrs.iter().any(is_relevant) {
                return Some(());
            }
        }
    }

    /// Returns a stream with an item for each change that can affect the rules of any node.
    fn changes(&self, peers: Option<&PeerCaches>) -> Changes {
        let mut streams = vec![self.policies.subscribe().map(|_| None).boxed()];
        if let Some(peers) = peers {
            let local_pods = peers
                .pods
                .subscribe()
                .filter(|change| ready(changes_identity(change)));
            streams.push(local_pods.map(|_| None).boxed());

            let other_pods = peers
                .other_pods
                .changes()
                .filter(|change| ready(changes_identity(change)));
            streams.push(other_pods.map(Some).boxed());
            streams.push(peers.namespaces.subscribe().map(|_| None).boxed());

            let nodes = self
                .nodes
                .subscribe()
                .filter(|change| ready(changes_gateway(change)));
            streams.push(nodes.map(|_| None).boxed());
        }
        select_all(streams).boxed()
    }

    /// Waits until another program has removed or replaced the rules.
    async fn wait_until_rules_lost(&self, monitor: &mut RulesetMonitor) {
        loop {
            if let Err(error) = monitor.changed().await {
                debug!(%error, "cannot monitor nftables; checking the rules after a delay");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }

            let mut filters = self.filters.clone().lock_owned().await;
            let check = move || {
                let mut is_intact = true;
                for filter in filters.iter_mut() {
                    is_intact &= filter.check()?;
                }
                Ok(is_intact)
            };
            match run_blocking(check).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot check the rules of the NetworkPolicies; assuming that they are intact"
                ),
            }
        }
    }

    /// Returns the synced caches of the peers. Starts them for the first policy, and stops them
    /// after the last one.
    async fn synced_peer_caches(&self) -> Option<Arc<PeerCaches>> {
        self.policies.synced().await;
        let (_, peers) = self.policies_and_peers();
        let peers = peers?;
        tokio::join!(peers.pods.synced(), peers.namespaces.synced());
        Some(peers)
    }

    /// Returns the cached policies, and caches of the peers if there is a policy. These may not be
    /// synced yet.
    fn policies_and_peers(&self) -> (Indexer<NetworkPolicy>, Option<Arc<PeerCaches>>) {
        let mut peers = self.peers.lock();
        let policies = self.policies.store();
        if policies.is_empty() {
            *peers = None;
        } else if peers.is_none() {
            let informers =
                InformerFactory::new(self.client.clone()).with_disk_cache(self.disk_cache.clone());
            let pods = informers.get(ListScope::fields(format!(
                "spec.nodeName={}",
                self.config.node_name
            )));
            let other_pods = PeerWatches::new(self.client.clone(), self.disk_cache.clone());
            let namespaces = informers.get(ListScope::all());
            *peers = Some(Arc::new(PeerCaches {
                pods,
                other_pods,
                namespaces,
                _informers: informers,
            }));
        }
        (policies, peers.clone())
    }

    /// Returns the inputs of the filters, without the pods of other nodes. The caches must be
    /// synced.
    fn inputs(
        &self,
        policies: &Indexer<NetworkPolicy>,
        peers: Option<&PeerCaches>,
    ) -> Vec<PolicyInput> {
        let mut inputs = Vec::new();
        for cidrs in &self.config.cidrs {
            let mut input = self.input_without_gateways(cidrs, policies, peers);
            if peers.is_some() {
                let nodes = self.nodes.store();
                let endpoints = self.config.gateway_endpoints.borrow().clone();
                let name = &self.config.node_name;
                input.gateways = Gateways::new(nodes.iter(), name, cidrs.pods, endpoints);
            }
            inputs.push(input);
        }
        inputs
    }

    /// Returns an input without the gateways, whose cost would grow with the number of nodes.
    fn input_without_gateways(
        &self,
        cidrs: &ClusterCidrs,
        policies: &Indexer<NetworkPolicy>,
        peers: Option<&PeerCaches>,
    ) -> PolicyInput {
        let local = |(addresses, pod): &(Vec<IpAddr>, LocalPod)| {
            Some((cidrs.family().first(addresses)?, pod.clone()))
        };
        PolicyInput {
            policies: policies.clone(),
            namespaces: peers
                .map(|peers| peers.namespaces.store())
                .unwrap_or_default(),
            pods: peers.map(|peers| peers.pods.store()).unwrap_or_default(),
            local: self.sandboxes.lock().values().filter_map(local).collect(),
            pod_cidr: cidrs.pods,
            dns: cidrs.dns,
            gateways: Gateways::default(),
        }
    }

    /// Writes the rules for the current caches. `new_addresses` are the addresses of a new sandbox.
    async fn sync(&self, new_addresses: &[IpAddr]) -> Result<(), PolicyError> {
        let mut filters = self.filters.clone().lock_owned().await;
        self.policies.synced().await;
        let (policies, peers) = self.policies_and_peers();
        if let Some(peers) = &peers {
            tokio::join!(
                peers.pods.synced(),
                peers.namespaces.synced(),
                self.nodes.synced()
            );
        }

        // Complete the inputs with the pods of other nodes.
        let mut inputs = self.inputs(&policies, peers.as_deref());
        if let Some(peers) = &peers
            && let Some(first) = inputs.first()
        {
            let is_peer =
                |pod: &PodIdentity| inputs.iter().any(|input| can_affect_filter(input, pod));
            let pods = peers
                .other_pods
                .read(&identity_scopes(&inputs), &first.pods, is_peer)
                .await;
            for input in &mut inputs {
                input.pods = pods.clone();
            }
        }

        let already_reported = filters.iter().flat_map(PolicyFilter::oversized).collect();
        let new_addresses = new_addresses.to_vec();

        let apply = move || {
            let mut result = Ok(());
            let mut oversized = BTreeSet::new();
            let mut blocking_gateway = BTreeSet::new();
            // A failure in one family must not leave the other one open.
            for (filter, input) in filters.iter_mut().zip(&inputs) {
                result = result.and(filter.apply(input, input.family().first(&new_addresses)));
                oversized.extend(filter.oversized());
                blocking_gateway.extend(filter.blocking_gateway(input));
            }
            result.map(|()| (oversized, blocking_gateway))
        };
        let (oversized, blocking_gateway) = run_blocking(apply).await?;

        self.report_blocked_gateway(&policies, &blocking_gateway);
        for policy in oversized
            .difference(&already_reported)
            .filter_map(|key| policies.get(key))
        {
            let message = format!(
                "The policy allows nothing on node {}: the policies of the namespace for its pods \
                 have more than {MAX_SIZE_PER_NAMESPACE} rules, selectors and ports; remove some",
                self.config.node_name
            );
            self.events
                .event(policy, EventType::Warning, "PolicyTooLarge", message);
        }
        Ok(())
    }

    fn report_blocked_gateway(
        &self,
        policies: &Indexer<NetworkPolicy>,
        blocking: &BTreeSet<(ObjectKey, u16)>,
    ) {
        let already_reported =
            std::mem::replace(&mut *self.blocking_gateway.lock(), blocking.clone());
        for (key, port) in blocking.difference(&already_reported) {
            let Some(policy) = policies.get(key) else {
                continue;
            };
            let (label, value) = GATEWAY_LABEL;
            let message = format!(
                "An Ingress or route sends requests to port {port} of a pod that this policy \
                 isolates, and no policy allows the gateway; allow the pods with the label \
                 {label}={value} in the namespace {GATEWAY_NAMESPACE}"
            );
            warn!(policy = %key, "{message}");
            self.events
                .event(policy, EventType::Warning, "GatewayBlocked", message);
        }
    }
}

/// Returns `false` for an update of a pod that policies cannot observe.
fn changes_identity(change: &CacheChange<PodIdentity>) -> bool {
    match change {
        CacheChange::Applied {
            new,
            old: Some(old),
        } => !new.is_equivalent(old),
        _ => true,
    }
}

/// Returns `false` for an update of a Node that keeps the addresses of its gateway.
fn changes_gateway(change: &CacheChange<Node>) -> bool {
    let CacheChange::Applied {
        new,
        old: Some(old),
    } = change
    else {
        return true;
    };
    IpFamily::ALL
        .into_iter()
        .any(|family| GatewayNode::from_node(new, family) != GatewayNode::from_node(old, family))
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, NetlinkError> + Send + 'static,
) -> Result<T, PolicyError> {
    // `work` does not panic, but a runtime that is shutting down drops it.
    let cancelled = Err(NetlinkError::Socket(nix::errno::Errno::ECANCELED));
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or(cancelled)
        .map_err(PolicyError::Install)
}

async fn with_timeout<T>(
    step: impl Future<Output = Result<T, PolicyError>>,
) -> Result<T, PolicyError> {
    tokio::time::timeout(START_TIMEOUT, step)
        .await
        .unwrap_or(Err(PolicyError::Timeout))
}

async fn wait_until<T: client_core::reflector::CacheObject>(
    informer: &SharedInformer<T>,
    is_recent: impl Fn(&Indexer<T>) -> bool,
) {
    while !is_recent(&informer.store()) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
