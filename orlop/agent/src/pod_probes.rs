//! Runs the probes between this node and the others, and passes their results on (ADR 030).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_typed::object::ObjectKey;
use client::core::writes::PatchType;
use client::params::Patch;
use client::{InformerFactory, ListScope, SharedInformer};
use cri::ContainerRuntime as _;
use k8s_openapi::api::core::v1::{Node, Pod};
use nodeagent_core::pod_network::probes;
use pod_network_core::peers::PeerPlan;
use pod_network_core::probes::{Peer, ProbeReport};
use runtime::EmbeddedRuntime;
use tokio::sync::watch;
use tracing::{debug, info, warn};

/// Interval at which a node that does not answer probes yet checks whether it may.
const ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before a failed operation is retried, and minimum time between two writes of the condition.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Probes of one node.
pub struct PodProbes {
    /// Name of the node.
    pub name: String,
    /// Informers of the agent.
    pub informers: InformerFactory,
    /// Runtime with the node's containers and its pod network.
    pub runtime: Arc<EmbeddedRuntime>,
    /// Pod network that is set up.
    pub plan: watch::Receiver<PeerPlan>,
    /// Receives the peers that have stopped answering.
    pub unreachable: watch::Sender<BTreeSet<String>>,
}

impl PodProbes {
    /// Runs until the sender of the plan is dropped. Starts again when the node gets another pod CIDR.
    pub async fn run(self) -> anyhow::Result<()> {
        let mut plan = self.plan.clone();
        loop {
            let cidrs = plan.borrow_and_update().own_cidrs.clone();
            tokio::select! {
                () = self.probe(), if !cidrs.is_empty() => return Ok(()),
                changed = plan.wait_for(|plan| plan.own_cidrs != cidrs) => if changed.is_err() { return Ok(()) },
            }
        }
    }

    async fn probe(&self) {
        let nodes = self.informers.get::<Node>(ListScope::peers());
        let peers = watch::Sender::new(self.peers(&nodes));
        let report = loop {
            match self.runtime.network().start_probes(peers.subscribe()).await {
                Ok(report) => break report,
                Err(error) => warn!(%error, "cannot probe the other nodes, will retry"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        };
        let answer = async {
            self.start_answering().await;
            // Other nodes probe this one as soon as it has the condition.
            self.update_condition(report.clone()).await;
        };
        tokio::select! {
            () = self.update_peers(&nodes, &peers) => {}
            () = self.publish_unreachable(report.clone()) => {}
            () = answer => {}
        }
    }

    fn peers(&self, nodes: &SharedInformer<Node>) -> BTreeMap<String, Peer> {
        probes::peers(&self.name, &self.plan.borrow(), nodes.store().iter())
    }

    async fn update_peers(
        &self,
        nodes: &SharedInformer<Node>,
        peers: &watch::Sender<BTreeMap<String, Peer>>,
    ) {
        let mut changes = nodes.subscribe();
        let mut plan = self.plan.clone();
        loop {
            while changes.try_next().is_some() {}
            peers.send_replace(self.peers(nodes));
            tokio::select! {
                change = changes.next() => if change.is_none() { return },
                Ok(()) = plan.changed() => {}
            }
        }
    }

    async fn publish_unreachable(&self, mut report: watch::Receiver<ProbeReport>) {
        loop {
            let current = report.borrow_and_update().unreachable.clone();
            if *self.unreachable.borrow() != current {
                let previous = self.unreachable.send_replace(current.clone());
                for node in current.difference(&previous) {
                    warn!(
                        "node {node} does not answer over the pod network; Services avoid its endpoints"
                    );
                }
                for node in previous.difference(&current) {
                    info!("Services no longer avoid the endpoints on node {node}");
                }
            }
            if report.changed().await.is_err() {
                return;
            }
        }
    }

    async fn start_answering(&self) {
        let pods = self
            .informers
            .get::<Pod>(ListScope::fields(format!("spec.nodeName={}", self.name)));
        pods.synced().await;
        loop {
            let containers = match self.runtime.list_containers().await {
                Ok(containers) => containers,
                Err(error) => {
                    // Without running containers, a node that has ready pods keeps waiting.
                    warn!(%error, "cannot list containers; assuming that none is running");
                    Vec::new()
                }
            };
            if probes::may_answer(pods.store().iter(), &containers) {
                break;
            }
            tokio::time::sleep(ANSWER_POLL_INTERVAL).await;
        }
        while let Err(error) = self.runtime.network().answer_probes().await {
            warn!(%error, "cannot answer the probes of other nodes, will retry");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn update_condition(&self, mut report: watch::Receiver<ProbeReport>) {
        let nodes = self.informers.get::<Node>(ListScope::name(&self.name));
        let mut changes = nodes.subscribe();
        loop {
            while changes.try_next().is_some() {}
            let health = report.borrow_and_update().health.clone();
            let node = nodes.find(&ObjectKey::cluster(self.name.as_str()));
            if let Some(body) = node
                .and_then(|node| probes::condition_patch(&node, &health, jiff::Timestamp::now()))
            {
                let patch = Patch::new(PatchType::Strategic, body).with_subresource("status");
                if let Err(error) = self
                    .informers
                    .client()
                    .patch::<Node>(None, &self.name, &patch)
                    .await
                {
                    debug!(%error, "cannot update the condition of the pod network, will retry");
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            tokio::select! {
                change = changes.next() => if change.is_none() { return },
                Ok(()) = report.changed() => {}
            }
        }
    }
}
