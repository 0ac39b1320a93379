//! Keeps the configuration of the node's gateway up to date, from the published fragments and the EndpointSlices.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_typed::heartbeat::GatewayProgress;
use api_typed::object::ObjectKey;
use client::core::reflector::CacheChange;
use client::core::writes::PatchType;
use client::event_recorder::EventRecorder;
use client::params::Patch;
use client::{ChangeStream, InformerFactory, ListScope, SharedInformer};
use gateway::{IdleReports, ListenError, Progress};
use gateway_core::fragment;
use gateway_core::model::Config;
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use nodeagent_core::gateway_condition;
use proxy_core::changes::{BY_SERVICE, service_of};
use proxy_core::gateway_config::{GatewayInputs, InvalidFragment};
use proxy_core::port_owners::GatewayPorts;
use proxy_core::services::LocalNode;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::idle_reports;

/// Minimum time between two writes of the Node's condition.
const CONDITION_INTERVAL: Duration = Duration::from_secs(2);

/// Gateway of this node.
pub struct NodeGateway {
    node_name: String,
    address: IpAddr,
    settings: gateway::Settings,
    endpoints: watch::Sender<BTreeSet<SocketAddr>>,
    surroundings: Surroundings,
    /// Users of the gateway's ports, for the service proxy.
    pub ports: watch::Sender<GatewayPorts>,
    /// Messages of the service proxy about Ingresses and Gateways that do not get their port.
    pub lost_ports: watch::Sender<Vec<String>>,
}

/// State of the node and of its peers that the configuration depends on.
pub struct Surroundings {
    /// Addresses at which other hosts can reach the node.
    pub host_addresses: watch::Receiver<BTreeSet<IpAddr>>,
    /// Nodes whose endpoints the gateway avoids.
    pub unreachable_nodes: watch::Receiver<BTreeSet<String>>,
    /// Whether the agent runs the service proxy, and so serves load balancers.
    pub has_proxy: bool,
}

/// Informers that feed the [`GatewayInputs`].
struct Inputs {
    node_name: String,
    nodes: SharedInformer<Node>,
    slices: SharedInformer<EndpointSlice>,
    node_changes: ChangeStream<Node>,
    secret_changes: ChangeStream<Secret>,
    slice_changes: ChangeStream<EndpointSlice>,
    service_changes: ChangeStream<Service>,
    surroundings: Surroundings,
    state: GatewayInputs,
}

// === impl NodeGateway ===

impl NodeGateway {
    /// Describes the gateway of the node with this name and main address.
    pub fn new(
        node_name: &str,
        address: IpAddr,
        settings: gateway::Settings,
        surroundings: Surroundings,
    ) -> Self {
        Self {
            node_name: node_name.to_owned(),
            address,
            settings,
            surroundings,
            ports: watch::Sender::default(),
            lost_ports: watch::Sender::default(),
            endpoints: watch::Sender::default(),
        }
    }

    /// Returns the endpoints to which the gateway sends requests, while it runs.
    pub fn endpoints(&self) -> watch::Receiver<BTreeSet<SocketAddr>> {
        self.endpoints.subscribe()
    }

    /// Runs the gateway until `shutdown`. Its process exists only while a fragment has a virtual
    /// host. `synced_revision` receives which removals of endpoints the gateway confirms, and
    /// `sockets` the addresses on which the gateway listens.
    pub async fn run(
        self,
        informers: InformerFactory,
        synced_revision: watch::Sender<GatewayProgress>,
        sockets: watch::Sender<proxy::GatewaySockets>,
        shutdown: CancellationToken,
    ) {
        let Self {
            node_name,
            address,
            settings,
            surroundings,
            ports,
            lost_ports,
            endpoints,
        } = self;
        let events = EventRecorder::new(informers.client(), "gateway", Some(&node_name));
        // Until then, the process of the previous agent goes on with its configuration.
        let mut inputs = Inputs::synced(node_name.clone(), address, &informers, surroundings).await;
        let (desired, config) = watch::channel(inputs.build());
        endpoints.send_replace(desired.borrow().endpoints());
        let sources = watch::Sender::new(inputs.state.sources());
        ports.send_replace(inputs.state.ports());
        let (applied, mut in_effect) = watch::channel(Arc::<Config>::default());
        let first = desired.borrow().clone();
        let idle = IdleReports::connect(settings.state_dir.clone(), &first).await;
        let (reports, current_reports) = watch::channel(Default::default());
        let idle = idle.run(applied.subscribe(), reports);
        let (failures, current_failures) = watch::channel(None);
        let report = |error: ListenError| {
            for source in sources.borrow().get(&error.address).into_iter().flatten() {
                let message = format!("node {node_name} {error}");
                events.record(proxy::warning_event(source, "FailedListen", message));
            }
        };
        let (configured, revisions) = watch::channel(synced_revision.borrow().revision);
        let progress = Progress {
            applied,
            busy_addresses: watch::Sender::default(),
            sockets,
            failures,
        };
        let publish = publish_progress(
            revisions,
            progress.busy_addresses.subscribe(),
            synced_revision,
        );
        let follow = async {
            loop {
                let config = desired.borrow().clone();
                if in_effect
                    .wait_for(|applied| Arc::ptr_eq(applied, &config))
                    .await
                    .is_err()
                {
                    return;
                }
                let revision = inputs.state.revision();
                configured.send_if_modified(|sent| std::mem::replace(sent, revision) != revision);
                if inputs.changed().await.is_none() {
                    return;
                }
                if inputs.state.is_outdated() {
                    let next = inputs.build();
                    let users = inputs.state.ports();
                    sources.send_replace(inputs.state.sources());
                    ports.send_if_modified(|sent| std::mem::replace(sent, users.clone()) != users);
                    let used = next.endpoints();
                    desired.send_replace(next);
                    endpoints
                        .send_if_modified(|sent| std::mem::replace(sent, used.clone()) != used);
                }
            }
        };
        tokio::select! {
            () = gateway::supervise(settings, config, progress, Box::new(report), shutdown) => {}
            () = follow => {}
            () = publish => {}
            () = idle => {}
            () = idle_reports::publish(informers.client(), &node_name, first, current_reports) => {}
            () = update_condition(&node_name, &informers, current_failures, lost_ports.subscribe()) => {}
        }
    }
}

/// Passes on each revision that the gateway has, with the removed endpoints that its requests still
/// use. The pods of all other removed endpoints then get the stop signal, at which many programs
/// exit without finishing a request.
async fn publish_progress(
    mut revisions: watch::Receiver<u64>,
    mut busy_addresses: watch::Receiver<BTreeSet<IpAddr>>,
    published: watch::Sender<GatewayProgress>,
) {
    loop {
        // Read the revision first, so that the addresses are never older than the revision.
        let revision = *revisions.borrow_and_update();
        let progress = GatewayProgress {
            revision,
            busy_addresses: busy_addresses.borrow_and_update().clone(),
        };
        if *published.borrow() != progress {
            published.send_replace(progress);
        }

        tokio::select! {
            changed = revisions.changed() => if changed.is_err() { return },
            Ok(()) = busy_addresses.changed() => {}
        }
    }
}

/// Keeps the condition of the Node in line with the listeners that are not served.
async fn update_condition(
    node_name: &str,
    informers: &InformerFactory,
    mut failures: watch::Receiver<Option<Vec<ListenError>>>,
    mut lost_ports: watch::Receiver<Vec<String>>,
) {
    let nodes = informers.get::<Node>(ListScope::name(node_name));
    let mut changes = nodes.subscribe();
    loop {
        while changes.try_next().is_some() {}
        let errors = failures.borrow_and_update().clone();
        let lost = lost_ports.borrow_and_update().clone();
        let body = nodes
            .find(&ObjectKey::cluster(node_name))
            .zip(errors)
            .and_then(|(node, errors)| {
                let messages: Vec<String> =
                    errors.iter().map(ToString::to_string).chain(lost).collect();
                gateway_condition::patch(&node, &messages, jiff::Timestamp::now())
            });
        if let Some(body) = body {
            let patch = Patch::new(PatchType::Strategic, body).with_subresource("status");
            if let Err(error) = informers
                .client()
                .patch::<Node>(None, node_name, &patch)
                .await
            {
                debug!(%error, "cannot update the condition of the gateway, will retry");
            }
            tokio::time::sleep(CONDITION_INTERVAL).await;
            continue;
        }
        tokio::select! {
            change = changes.next() => if change.is_none() { return },
            Ok(()) = failures.changed() => {}
            Ok(()) = lost_ports.changed() => {}
        }
    }
}

// === impl Inputs ===

impl Inputs {
    /// Waits until the informers have listed all objects.
    async fn synced(
        node_name: String,
        address: IpAddr,
        informers: &InformerFactory,
        surroundings: Surroundings,
    ) -> Self {
        let services = informers.get::<Service>(ListScope::all());
        let secrets = informers.get::<Secret>(ListScope {
            field_selector: Some(format!("type={}", fragment::SECRET_TYPE)),
            ..ListScope::namespace(fragment::NAMESPACE)
        });
        let nodes = informers.get::<Node>(ListScope::name(&node_name));
        let slices = informers.get::<EndpointSlice>(ListScope::all());
        slices.add_index(BY_SERVICE, service_of);
        tokio::join!(
            secrets.synced(),
            nodes.synced(),
            slices.synced(),
            services.synced()
        );
        let mut inputs = Self {
            node_name,
            node_changes: nodes.subscribe(),
            secret_changes: secrets.subscribe(),
            slice_changes: slices.subscribe(),
            nodes,
            slices,
            service_changes: services.subscribe(),
            surroundings,
            state: GatewayInputs::new(address),
        };
        inputs.apply_waiting();
        inputs
    }

    /// Waits for changes, and applies them. Returns `None` if the informers have stopped.
    async fn changed(&mut self) -> Option<()> {
        tokio::select! {
            change = self.node_changes.next() => self.state.apply_node(&self.node_name, &change?),
            change = self.secret_changes.next() => self.apply_secret(change?),
            change = self.slice_changes.next() => self.state.apply_slice(&change?),
            change = self.service_changes.next() => self.apply_service(&change?),
            Ok(()) = self.surroundings.unreachable_nodes.changed() => self.state.mark_outdated(),
            Ok(()) = self.surroundings.host_addresses.changed() => self.state.mark_outdated(),
        }
        self.apply_waiting();
        Some(())
    }

    fn apply_waiting(&mut self) {
        while let Some(change) = self.node_changes.try_next() {
            self.state.apply_node(&self.node_name, &change);
        }
        while let Some(change) = self.secret_changes.try_next() {
            self.apply_secret(change);
        }
        while let Some(change) = self.slice_changes.try_next() {
            self.state.apply_slice(&change);
        }
        while let Some(change) = self.service_changes.try_next() {
            self.apply_service(&change);
        }
    }

    fn apply_service(&mut self, change: &CacheChange<Service>) {
        self.state.apply_idle_state(change);
        self.state.apply_app_service(change);
        if self.surroundings.has_proxy {
            self.state.apply_service(change);
        }
    }

    fn apply_secret(&mut self, change: CacheChange<Secret>) {
        if let Err(InvalidFragment(secret)) = self.state.apply_secret(&change) {
            warn!(%secret, "ignoring an invalid gateway configuration; upgrade this node");
        }
    }

    fn build(&mut self) -> Arc<Config> {
        let node = self
            .nodes
            .find(&ObjectKey::cluster(self.node_name.as_str()));
        let unreachable_nodes = self
            .surroundings
            .unreachable_nodes
            .borrow_and_update()
            .clone();
        let host_addresses = self.surroundings.host_addresses.borrow_and_update().clone();
        let node = LocalNode {
            host_addresses,
            unreachable_nodes,
            ..LocalNode::new(&self.node_name, node.as_deref())
        };
        let slices = self.slices.store();
        Arc::new(
            self.state
                .build(&node, |service| slices.by_index_shared(BY_SERVICE, service)),
        )
    }
}
