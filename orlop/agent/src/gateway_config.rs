//! Keeps the configuration of the node's gateway up to date, from the published fragments and the EndpointSlices.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::ObjectKey;
use client::core::event_correlator::{EventInfo, EventType};
use client::core::reflector::CacheChange;
use client::core::writes::PatchType;
use client::event_recorder::EventRecorder;
use client::params::Patch;
use client::{ChangeStream, InformerFactory, ListScope, SharedInformer};
use gateway::{ListenError, Progress};
use gateway_core::fragment::{self, Source};
use gateway_core::model::Config;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Secret};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use nodeagent_core::gateway_condition;
use proxy_core::changes::{BY_SERVICE, service_of};
use proxy_core::gateway_config::{GatewayInputs, InvalidFragment};
use proxy_core::services::LocalNode;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

/// Minimum time between two writes of the Node's condition.
const CONDITION_INTERVAL: Duration = Duration::from_secs(2);

/// Gateway of this node.
pub struct NodeGateway {
    node_name: String,
    address: IpAddr,
    settings: gateway::Settings,
    unreachable_nodes: watch::Receiver<BTreeSet<String>>,
    endpoints: watch::Sender<BTreeSet<SocketAddr>>,
}

/// Informers that feed the [`GatewayInputs`].
struct Inputs {
    node_name: String,
    nodes: SharedInformer<Node>,
    slices: SharedInformer<EndpointSlice>,
    secret_changes: ChangeStream<Secret>,
    slice_changes: ChangeStream<EndpointSlice>,
    unreachable_nodes: watch::Receiver<BTreeSet<String>>,
    state: GatewayInputs,
}

// === impl NodeGateway ===

impl NodeGateway {
    /// Describes the gateway of the node with this name and main address. It avoids endpoints on `unreachable_nodes`.
    pub fn new(
        node_name: &str,
        address: impl Into<IpAddr>,
        settings: gateway::Settings,
        unreachable_nodes: watch::Receiver<BTreeSet<String>>,
    ) -> Self {
        Self {
            node_name: node_name.to_owned(),
            address: address.into(),
            settings,
            unreachable_nodes,
            endpoints: watch::Sender::default(),
        }
    }

    /// Returns the endpoints to which the gateway sends requests, while it runs.
    pub fn endpoints(&self) -> watch::Receiver<BTreeSet<SocketAddr>> {
        self.endpoints.subscribe()
    }

    /// Runs the gateway until `shutdown`. Its process exists only while a fragment has a virtual host. `synced_revision`
    /// receives the highest resource version of EndpointSlices that is in effect, and `sockets` the addresses on which the
    /// gateway listens.
    pub async fn run(
        self,
        informers: InformerFactory,
        synced_revision: watch::Sender<u64>,
        sockets: watch::Sender<proxy::GatewaySockets>,
        shutdown: CancellationToken,
    ) {
        let Self { node_name, address, settings, unreachable_nodes, endpoints } = self;
        let events = EventRecorder::new(informers.client(), "gateway", Some(&node_name));
        // Until then, the process of the previous agent goes on with its configuration.
        let mut inputs = Inputs::synced(node_name.clone(), address, &informers, unreachable_nodes).await;
        let (desired, config) = watch::channel(inputs.build());
        endpoints.send_replace(desired.borrow().endpoints());
        let sources = watch::Sender::new(inputs.state.sources());
        let (applied, mut in_effect) = watch::channel(Arc::<Config>::default());
        let (failures, current_failures) = watch::channel(None);
        let report = |error: ListenError| {
            for source in sources.borrow().get(&error.address).into_iter().flatten() {
                events.record(listen_event(source, format!("node {node_name} {error}")));
            }
        };
        let follow = async {
            loop {
                let config = desired.borrow().clone();
                if in_effect.wait_for(|applied| Arc::ptr_eq(applied, &config)).await.is_err() {
                    return;
                }
                let revision = inputs.state.revision();
                synced_revision.send_if_modified(|synced| std::mem::replace(synced, revision) != revision);
                if inputs.changed().await.is_none() {
                    return;
                }
                if inputs.state.is_outdated() {
                    sources.send_replace(inputs.state.sources());
                    desired.send_replace(inputs.build());
                    endpoints.send_replace(desired.borrow().endpoints());
                }
            }
        };
        tokio::select! {
            () = gateway::supervise(settings, config, Progress { applied, sockets, failures }, report, shutdown) => {}
            () = follow => {}
            () = update_condition(&node_name, &informers, current_failures) => {}
        }
    }
}

/// Keeps the condition of the Node in line with the listeners that are not served.
async fn update_condition(
    node_name: &str,
    informers: &InformerFactory,
    mut failures: watch::Receiver<Option<Vec<ListenError>>>,
) {
    let nodes = informers.get::<Node>(ListScope::all());
    let mut changes = nodes.subscribe();
    loop {
        while changes.try_next().is_some() {}
        let errors = failures.borrow_and_update().clone();
        let body = nodes.find(&ObjectKey::cluster(node_name)).zip(errors).and_then(|(node, errors)| {
            let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
            gateway_condition::patch(&node, &messages, jiff::Timestamp::now())
        });
        if let Some(body) = body {
            let patch = Patch::new(PatchType::Strategic, body).with_subresource("status");
            if let Err(error) = informers.client().patch::<Node>(None, node_name, &patch).await {
                debug!(%error, "cannot update the condition of the gateway, will retry");
            }
            tokio::time::sleep(CONDITION_INTERVAL).await;
            continue;
        }
        tokio::select! {
            change = changes.next() => if change.is_none() { return },
            Ok(()) = failures.changed() => {}
        }
    }
}

fn listen_event(source: &Source, message: String) -> EventInfo {
    let Source { api_version, kind, namespace, name, uid, .. } = source.clone();
    let regarding = ObjectReference {
        api_version: Some(api_version),
        kind: Some(kind),
        namespace: Some(namespace),
        name: Some(name),
        uid: Some(uid),
        ..ObjectReference::default()
    };
    EventInfo {
        regarding,
        kind: EventType::Warning,
        reason: "FailedListen".into(),
        action: String::new(),
        message,
    }
}

// === impl Inputs ===

impl Inputs {
    /// Waits until the informers have listed all objects.
    async fn synced(
        node_name: String,
        address: IpAddr,
        informers: &InformerFactory,
        unreachable_nodes: watch::Receiver<BTreeSet<String>>,
    ) -> Self {
        let secrets = informers.get::<Secret>(ListScope {
            field_selector: Some(format!("type={}", fragment::SECRET_TYPE)),
            ..ListScope::namespace(fragment::NAMESPACE)
        });
        let (nodes, slices) =
            (informers.get::<Node>(ListScope::all()), informers.get::<EndpointSlice>(ListScope::all()));
        slices.add_index(BY_SERVICE, service_of);
        tokio::join!(secrets.synced(), nodes.synced(), slices.synced());
        let mut inputs = Self {
            node_name,
            secret_changes: secrets.subscribe(),
            slice_changes: slices.subscribe(),
            nodes,
            slices,
            unreachable_nodes,
            state: GatewayInputs::new(address),
        };
        inputs.apply_waiting();
        inputs
    }

    /// Waits for changes, and applies them. Returns `None` if the informers have stopped.
    async fn changed(&mut self) -> Option<()> {
        tokio::select! {
            change = self.secret_changes.next() => self.apply_secret(change?),
            change = self.slice_changes.next() => self.state.apply_slice(&change?),
            Ok(()) = self.unreachable_nodes.changed() => self.state.mark_outdated(),
        }
        self.apply_waiting();
        Some(())
    }

    fn apply_waiting(&mut self) {
        while let Some(change) = self.secret_changes.try_next() {
            self.apply_secret(change);
        }
        while let Some(change) = self.slice_changes.try_next() {
            self.state.apply_slice(&change);
        }
    }

    fn apply_secret(&mut self, change: CacheChange<Secret>) {
        if let Err(InvalidFragment(secret)) = self.state.apply_secret(&change) {
            warn!(%secret, "ignoring an invalid gateway configuration; upgrade this node");
        }
    }

    fn build(&mut self) -> Arc<Config> {
        let node = self.nodes.find(&ObjectKey::cluster(self.node_name.as_str()));
        let unreachable_nodes = self.unreachable_nodes.borrow_and_update().clone();
        let node = LocalNode { unreachable_nodes, ..LocalNode::new(&self.node_name, node.as_deref()) };
        let slices = self.slices.store();
        Arc::new(self.state.build(&node, |service| slices.by_index(BY_SERVICE, service).cloned().collect()))
    }
}
