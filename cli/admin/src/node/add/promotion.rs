//! Makes a node a server. Its Node stays, and so do its labels, taints, volumes and images.

use api_typed::node::PROMOTION_ANNOTATION;
use api_typed::object::Object as _;
use client::Client;
use client::core::writes::PatchType;
use client::params::Patch;
use k8s_openapi::api::core::v1::Node;
use kubectl::client_config::CliSession;
use kubectl::drain::DrainArgs;
use kubectl::error::{Error, Result};
use kubectl::report;
use serde_json::json;

use super::Addition;
use crate::node::cluster::{Cluster, describe};
use crate::node::host::{EXECUTABLE, Role};

/// Script that replaces the agent with a server. It is one script, so that a lost connection does not stop it halfway.
pub const SCRIPT: &str = concat!(
    include_str!("../scripts/promote.sh"),
    include_str!("../scripts/install.sh")
);
/// Value of [`PROMOTION_ANNOTATION`] for a node that stays cordoned.
const CORDONED: &str = "cordoned";

/// Returns the value of [`PROMOTION_ANNOTATION`], if the node has it.
pub fn annotation<'a>(cluster: &'a Cluster, name: &str) -> Option<&'a str> {
    cluster.node(name)?.annotation(PROMOTION_ANNOTATION)
}

/// Ends the promotion of a node, if there is one.
pub async fn finish(client: &Client, cluster: &Cluster, name: &str) -> Result<()> {
    if let Some(value) = annotation(cluster, name)
        && cluster.is_run_by_server(name)
    {
        annotate(client, name, None, value == CORDONED).await?;
    }
    Ok(())
}

async fn annotate(
    client: &Client,
    name: &str,
    value: Option<&str>,
    is_cordoned: bool,
) -> Result<()> {
    let metadata = json!({"annotations": {PROMOTION_ANNOTATION: value}});
    let body =
        json!({"metadata": metadata, "spec": {"unschedulable": is_cordoned.then_some(true)}});
    client
        .patch::<Node>(None, name, &Patch::new(PatchType::Merge, body))
        .await?;
    Ok(())
}

// === impl Addition ===

impl Addition<'_> {
    /// Whether the host gets a server in place of its agent.
    pub(super) fn is_promotion(&self, cluster: Option<&Cluster>) -> bool {
        let was_node = !self.facts.all("agent-node").is_empty()
            || cluster.is_some_and(|cluster| cluster.node(&self.plan.node).is_some());
        was_node && self.plan.role == Role::Server && !self.plan.is_installed
    }

    /// Checks the host, and drains its node. Returns the executable, which stays, and the configuration of the server.
    pub(super) async fn prepare_promotion(
        &mut self,
        cluster: &Cluster,
    ) -> Result<(&'static str, String)> {
        let config = self.check_with(EXECUTABLE, Some(cluster)).await?;
        let name = &self.plan.node;
        let Some(node) = cluster.node(name) else {
            return Ok((EXECUTABLE, config));
        };

        let session = CliSession::open(&self.arguments.cluster.global(), "orlop").await?;
        let is_cordoned = node
            .spec
            .as_ref()
            .is_some_and(|spec| spec.unschedulable == Some(true));
        // After an interruption, the annotation has the state before it.
        let value = annotation(cluster, name).unwrap_or(if is_cordoned { CORDONED } else { "" });
        annotate(&session.client, name, Some(value), true).await?;

        report!("draining node {name}; pods with volumes on it are down until it is a server");
        let drain = DrainArgs::ignoring_daemon_sets(false, false);
        drain.drain_node(&session, name, self.arguments.timeout).await.map_err(|error| {
            Error::Message(format!(
                "{}\nNode {name} stays cordoned. Run `orlop drain {name} --ignore-daemonsets`, with the flags that its pods need, and repeat this command; or run `orlop uncordon {name}`",
                describe(&error)
            ))
        })?;
        Ok((EXECUTABLE, config))
    }
}
