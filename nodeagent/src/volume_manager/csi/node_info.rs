//! Publishes the node's CSI drivers: their ids and limits in the CSINode, and their topology as
//! labels of the Node.

use std::collections::BTreeMap;

use api_typed::object::Object;
use client::ClientError;
use client::core::writes::PatchType;
use client::params::Patch;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, CSINodeSpec, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;

use super::{Plugin, RegisterError};
use crate::volume_manager::VolumeManager;

/// Annotation of a Node: a JSON map from the name of each driver to its id for the node.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";

/// Returns the id that each driver has for the node, by the name of the driver.
fn node_ids(node: &Node) -> BTreeMap<String, String> {
    let Some(annotation) = node.annotation(NODE_IDS) else {
        return BTreeMap::new();
    };
    match serde_json::from_str(annotation) {
        Ok(ids) => ids,
        Err(error) => {
            // The other drivers add their ids when they register again.
            tracing::warn!(%error, "cannot decode the annotation {NODE_IDS}; replacing it");
            BTreeMap::new()
        }
    }
}

impl VolumeManager {
    /// Adds the topology and the node id of a driver to the Node.
    pub(super) async fn label_node(&self, plugin: &Plugin) -> Result<(), RegisterError> {
        let _update = self.node_update.lock().await;
        let name = &self.config.node_name;
        let failed = |cause| RegisterError::LabelNode {
            driver: plugin.name.clone(),
            cause,
        };
        let node: Node = self.client.get(None, name).await.map_err(failed)?;

        let labels = plugin.topology();
        for (key, value) in &labels {
            if let Some(existing) = node.label(key)
                && existing != value
            {
                return Err(RegisterError::LabelConflict {
                    key: key.clone(),
                    value: value.clone(),
                    existing: existing.to_owned(),
                });
            }
        }

        let mut ids = node_ids(&node);
        ids.insert(plugin.name.clone(), plugin.info.node_id.clone());
        let body = json!({
            "metadata": {"labels": labels, "annotations": {NODE_IDS: json!(ids).to_string()}},
        });
        self.client
            .patch::<Node>(None, name, &Patch::new(PatchType::Merge, body))
            .await
            .map(drop)
            .map_err(failed)
    }

    /// Makes the CSINode list the registered drivers. The CSINode is created for the first driver.
    pub(super) async fn update_csi_node(&self) -> Result<(), ClientError> {
        let _update = self.node_update.lock().await;
        let name = &self.config.node_name;
        let by_name: BTreeMap<_, _> = self
            .state()
            .plugins
            .iter()
            .map(|plugin| (plugin.name.clone(), plugin.csi_node_entry()))
            .collect();
        let drivers: Vec<_> = by_name.into_values().collect();

        let Some(existing) = self.client.get_opt::<CSINode>(None, name).await? else {
            return if drivers.is_empty() {
                Ok(())
            } else {
                self.create_csi_node(drivers).await
            };
        };

        // An entry is immutable: a changed one must be removed before it is added again.
        let unchanged: Vec<_> = existing
            .spec
            .drivers
            .iter()
            .filter(|driver| drivers.contains(driver))
            .collect();
        let keeps_all_entries = unchanged.len() == existing.spec.drivers.len();
        if !keeps_all_entries {
            let patch = Patch::new(PatchType::Merge, json!({"spec": {"drivers": unchanged}}));
            self.client.patch::<CSINode>(None, name, &patch).await?;
        }
        if drivers.len() != unchanged.len() {
            let patch = Patch::new(PatchType::Merge, json!({"spec": {"drivers": drivers}}));
            self.client.patch::<CSINode>(None, name, &patch).await?;
        }
        Ok(())
    }

    async fn create_csi_node(&self, drivers: Vec<CSINodeDriver>) -> Result<(), ClientError> {
        let name = &self.config.node_name;
        let node: Node = self.client.get(None, name).await?;
        let owner = OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: name.clone(),
            uid: node.uid().to_owned(),
            ..OwnerReference::default()
        };
        let metadata = ObjectMeta {
            name: Some(name.clone()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        };

        let csi_node = CSINode {
            metadata,
            spec: CSINodeSpec { drivers },
            status: None,
        };
        self.client.create(&csi_node).await?;
        Ok(())
    }
}

impl Plugin {
    fn topology(&self) -> BTreeMap<String, String> {
        self.info
            .accessible_topology
            .clone()
            .unwrap_or_default()
            .segments
    }

    /// Returns the entry of the driver in the CSINode.
    fn csi_node_entry(&self) -> CSINodeDriver {
        let count = i32::try_from(self.info.max_volumes_per_node).unwrap_or(i32::MAX);
        let allocatable = if count > 0 {
            Some(VolumeNodeResources { count: Some(count) })
        } else {
            None
        };
        let keys: Vec<String> = self.topology().into_keys().collect();

        CSINodeDriver {
            name: self.name.clone(),
            node_id: self.info.node_id.clone(),
            topology_keys: if keys.is_empty() { None } else { Some(keys) },
            allocatable,
        }
    }
}
