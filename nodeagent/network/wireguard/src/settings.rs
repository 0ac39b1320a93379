//! Settings that the agent gives to the WireGuard process. If they change, the process is replaced.

use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Settings of the process.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// Name of the node.
    pub node: String,
    /// Directory with the keys, the saved peer list and the control socket.
    pub dir: PathBuf,
    /// UDP port.
    pub port: u16,
    /// CIDRs of all pods and overlay addresses.
    pub routed_cidrs: Vec<IpNet>,
    /// CIDRs of the Services.
    pub service_cidrs: Vec<IpNet>,
    /// Port of this host's API server, if it listens on all addresses.
    pub api_port: Option<u16>,
    /// DNS name in the certificates of all servers.
    pub server_name: String,
    /// Bundle of the cluster's CA certificates, PEM. It is read for each connection, like the next two files.
    pub ca_file: PathBuf,
    /// Client certificate of the node, PEM.
    pub certificate: PathBuf,
    /// Private key of that certificate, PEM.
    pub key: PathBuf,
}
