//! `server.json`: what a server must remember between starts.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use config::cluster_network::ClusterNetwork;
use config::data_dir::DataDir;
use serde::{Deserialize, Serialize};

/// Identity and network settings of a server, stored in `server.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServerConfig {
    /// Server name.
    pub name: String,
    /// Raft member ID.
    pub member: u64,
    /// Address announced to other hosts.
    pub address: SocketAddr,
    /// Whether the server joined an existing cluster.
    pub joined: bool,
    /// CIDRs and DNS of the cluster.
    pub networks: ClusterNetwork,
}

// === impl ServerConfig ===

impl ServerConfig {
    /// Reads the configuration of the server in a data directory. Returns `None` if there is no server.
    ///
    /// # Errors
    /// When the file cannot be read or parsed.
    pub fn read(layout: &DataDir) -> Result<Option<ServerConfig>> {
        let path = layout.server();
        let context = || format!("reading {}", path.display());
        let content = atomic_file::if_exists(fs::read(&path)).with_context(context)?;
        content
            .map(|bytes| serde_json::from_slice(&bytes).with_context(context))
            .transpose()
    }

    /// Writes the configuration into the data directory.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write(&self, layout: &DataDir) -> Result<()> {
        Ok(apiserver::pki::write_private(
            &layout.server(),
            &serde_json::to_vec_pretty(self)?,
        )?)
    }
}
