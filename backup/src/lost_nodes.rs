//! Finds the nodes whose volumes are restored elsewhere, and deletes the Nodes for which a restored
//! cluster has no hosts.

use std::collections::{BTreeMap, BTreeSet};

use admin_types::restored_cluster::NOT_REPORTED;
use anyhow::{Context as _, Result};
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use backup_core::placement;
use client::core::writes::Precondition;
use client::params::DeleteOptions;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};

use crate::cluster::Cluster;

/// Returns whether a Node has not reported since its cluster was restored.
pub fn is_unreported(node: &Node) -> bool {
    node.condition("Ready")
        .is_some_and(|condition| condition.reason.as_deref() == Some(NOT_REPORTED))
}

impl Cluster {
    /// Chooses a new node for each volume of `from_node`. Without `from_node`, it does so for the
    /// volumes of all deleted or unreported Nodes. The result maps volume names to node names.
    pub(crate) fn choose_nodes(
        &self,
        volumes: &[PersistentVolume],
        from_node: Option<&str>,
    ) -> Result<BTreeMap<String, String>> {
        let nodes = self.list::<Node>(None)?;
        let is_gone = |name: &str| {
            nodes
                .iter()
                .find(|node| node.name() == name)
                .is_none_or(is_unreported)
        };
        let is_lost = |name: &str| match from_node {
            Some(lost_node) => lost_node == name,
            None => is_gone(name),
        };
        Ok(placement::choose(volumes, &nodes, &is_lost))
    }

    /// Deletes the [unreported](is_unreported) Nodes. Also deletes the pods whose Node no longer
    /// exists, because they would otherwise count as ready for another 40 seconds.
    pub(crate) fn delete_unreported_nodes(&self) -> Result<()> {
        let pods = self.list::<Pod>(None)?;
        let (lost, reported): (Vec<_>, Vec<_>) = self
            .list::<Node>(None)?
            .into_iter()
            .partition(is_unreported);
        for node in &lost {
            self.block_on(self.client.delete::<Node>(
                None,
                node.name(),
                &DeleteOptions::default(),
            ))?;
            (self.report)(&format!("deleted node {}", node.name()));
        }

        let remaining: BTreeSet<_> = reported.iter().map(|node| node.name()).collect();
        for pod in &pods {
            if node_name(pod).is_none_or(|node| remaining.contains(node)) {
                continue;
            }

            let precondition = Precondition::same_uid(pod);
            let options = DeleteOptions {
                precondition,
                grace_period_seconds: Some(0),
                ..DeleteOptions::default()
            };
            let request = self
                .client
                .delete::<Pod>(Some(pod.namespace()), pod.name(), &options);
            match self.block_on(request) {
                // The pod is already gone.
                Err(error) if error.is_not_found() || error.is_conflict() => {}
                result => result.with_context(|| format!("cannot delete pod {}", pod.key()))?,
            }
        }
        Ok(())
    }
}
