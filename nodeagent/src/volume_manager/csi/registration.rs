//! Registration of CSI drivers: adds them to the CSINode, and labels the node with their topology.

use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use nodeagent_core::lifecycle::Cause;
use proto::plugin_registration::PluginInfo;

use super::node_service::NodeService;
use super::{Plugin, RegisterError};
use crate::plugin_registry::{self, PluginHandler};
use crate::volume_manager::VolumeManager;

impl PluginHandler for VolumeManager {
    fn plugin_type(&self) -> &'static str {
        "CSIPlugin"
    }

    fn register<'a>(
        &'a self,
        socket: &'a Path,
        plugin: PluginInfo,
    ) -> BoxFuture<'a, Result<(), Cause>> {
        Box::pin(async move {
            self.add_plugin(socket, plugin)
                .await
                .map_err(plugin_registry::refused)
        })
    }

    fn deregister(&self, socket: &Path) {
        self.state()
            .plugins
            .retain(|plugin| plugin.socket != socket);
    }

    fn report_removals(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            if let Err(error) = self.update_csi_node().await {
                tracing::debug!(%error, "cannot remove drivers from the CSINode, will retry");
                return false;
            }
            true
        })
    }
}

impl VolumeManager {
    /// Validates and queries the driver behind a registration socket, and makes it available.
    async fn add_plugin(&self, socket: &Path, plugin: PluginInfo) -> Result<(), RegisterError> {
        let name = plugin.name;
        let supports_v1 = plugin
            .supported_versions
            .iter()
            .any(|version| version.trim_start_matches('v').starts_with("1."));
        if !supports_v1 {
            return Err(RegisterError::UnsupportedVersions {
                driver: name,
                versions: plugin.supported_versions,
            });
        }
        if self.state().built_in.contains_key(name.as_str()) {
            return Err(RegisterError::ReservedName(name));
        }

        let endpoint = plugin_registry::endpoint(&self.config, socket, &plugin.endpoint);
        let connected = NodeService::connect(endpoint, self.dir.clone()).await;
        let (service, info) = connected.map_err(|cause| RegisterError::Query {
            driver: name.clone(),
            cause,
        })?;
        let plugin = Plugin {
            name: name.clone(),
            driver: Arc::new(service),
            socket: socket.to_owned(),
            info,
        };

        self.label_node(&plugin).await?;
        {
            let plugins = &mut self.state().plugins;
            plugins.retain(|plugin| plugin.socket != socket);
            plugins.push(plugin);
        }
        self.update_csi_node()
            .await
            .map_err(|cause| RegisterError::UpdateCsiNode {
                driver: name.clone(),
                cause,
            })?;

        tracing::info!(driver = name, "registered a CSI driver");
        self.became_available.notify_one();
        Ok(())
    }
}
