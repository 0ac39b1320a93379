//! Finds the nodes whose volumes are restored on others, and deletes the Nodes that a restored cluster has no hosts for.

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
        .is_some_and(|it| it.reason.as_deref() == Some(NOT_REPORTED))
}

impl Cluster {
    /// Returns a new node for each volume of `from_node`, or else of all Nodes that are deleted or unreported.
    pub(crate) fn choose_nodes(
        &self,
        volumes: &[PersistentVolume],
        from_node: Option<&str>,
    ) -> Result<BTreeMap<String, String>> {
        let nodes = self.list::<Node>(None)?;
        let is_gone = |name: &str| {
            nodes
                .iter()
                .find(|it| it.name() == name)
                .is_none_or(is_unreported)
        };
        let is_lost = |name: &str| from_node.map_or_else(|| is_gone(name), |lost| lost == name);
        Ok(placement::choose(volumes, &nodes, &is_lost))
    }

    /// Deletes the unreported Nodes, and the pods without a Node, which would count as ready for another 40 seconds.
    pub(crate) fn delete_unreported_nodes(&self) -> Result<()> {
        let pods = self.list::<Pod>(None)?;
        let (lost, others): (Vec<_>, Vec<_>) = self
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

        let remaining = BTreeSet::from_iter(others.iter().map(|node| node.name()));
        for pod in pods
            .iter()
            .filter(|pod| node_name(pod).is_some_and(|node| !remaining.contains(node)))
        {
            let precondition = Precondition::same_uid(pod);
            let options = DeleteOptions {
                precondition,
                grace_period_seconds: Some(0),
                ..DeleteOptions::default()
            };
            match self.block_on(self.client.delete::<Pod>(
                Some(pod.namespace()),
                pod.name(),
                &options,
            )) {
                Err(error) if error.is_not_found() || error.is_conflict() => {}
                result => result.with_context(|| format!("cannot delete pod {}", pod.key()))?,
            }
        }
        Ok(())
    }
}
