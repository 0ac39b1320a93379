//! `agent.json`: identity and settings of an agent process.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use admin_types::certificates::cluster_of_pem;
use admin_types::restored_cluster::server_name;
use anyhow::{Context, Result};
use client::Client;
use config::cluster_network::ClusterNetwork;
use config::host_address::AddressHistory;
use nodeagent_core::certificate_renewal::Validity;
use serde::{Deserialize, Serialize};

use crate::host_args::HostArgs;

/// Configuration of an agent process, stored as JSON in the node's directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AgentConfig {
    /// `HOST:PORT` of each server.
    pub servers: Vec<String>,
    /// Bundle of the cluster's CA certificates, PEM.
    pub ca_file: PathBuf,
    /// Client certificate of the agent, PEM.
    pub certificate: PathBuf,
    /// Private key of the agent, PEM.
    pub key: PathBuf,
    /// CIDRs and DNS of the cluster.
    pub networks: ClusterNetwork,
    /// Kind of the node, with its settings.
    pub role: NodeKind,
    /// Flags of `orlop up` for its nodes. `None` on a host that has joined a cluster: its agent has flags of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostArgs>,
    /// Further addresses of a host that has joined a cluster.
    #[serde(default)]
    pub addresses: HostAddresses,
}

/// Addresses with which a node follows changes of its own address, and of the addresses of the
/// servers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostAddresses {
    /// Earlier addresses of the node. `None`: only the one that it has joined with.
    pub history: Option<AddressHistory>,
    /// Last value of `--join`. As a DNS name or a load balancer, it outlasts the addresses of the servers.
    pub join: Option<String>,
    /// Server that runs this agent.
    pub own_server: Option<OwnServer>,
}

/// Addresses of the server that runs an agent.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct OwnServer {
    /// Address for connections from this host, usually on the loopback device.
    pub local: SocketAddr,
    /// Address for other hosts.
    pub advertised: SocketAddr,
    /// Whether it is also reachable at the overlay address of the node.
    #[serde(default)]
    pub listens_on_all_addresses: bool,
}

/// Kind of node that an agent process runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NodeKind {
    /// A node that runs containers.
    Embedded {
        /// Name of the Node object.
        name: String,
        /// IP address of the node in the network of its host.
        address: IpAddr,
        /// Network namespace of the node. `None`: the namespace of the agent process.
        netns: Option<PathBuf>,
        /// Parent cgroup of the pods.
        cgroup_root: String,
        /// Directory with the state of the node.
        state_dir: PathBuf,
        /// Directory with image layers, shared by all nodes of this host.
        images: PathBuf,
    },
    /// Simulated nodes without containers, all in one process.
    Hollow {
        /// Names of the Node objects.
        names: Vec<String>,
    },
}

/// Reads one of the PEM files of an identity.
pub(crate) fn read_pem(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
}

// === impl AgentConfig ===

impl AgentConfig {
    /// Reads the configuration file.
    ///
    /// # Errors
    /// When the file cannot be read or parsed.
    pub fn read(path: &Path) -> Result<AgentConfig> {
        let text = std::fs::read(path).with_context(|| format!("reading {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("reading {}", path.display()))
    }

    /// Writes the configuration file atomically.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write(&self, path: &Path) -> Result<()> {
        config::data_dir::write_private(path, &serde_json::to_vec_pretty(self)?)
    }

    /// Deletes the node's identity from this host: certificate, key and CA bundle, and last the configuration file at
    /// `path`.
    ///
    /// # Errors
    /// When a file cannot be deleted.
    pub fn delete_identity(&self, path: &Path) -> Result<()> {
        for path in [&*self.certificate, &*self.key, &*self.ca_file, path] {
            atomic_file::ignore_not_found(std::fs::remove_file(path))
                .with_context(|| format!("removing {}", path.display()))?;
        }
        Ok(())
    }

    /// Returns the period in which the agent's certificate is valid; `None` if it cannot be read.
    pub fn validity(&self) -> Option<Validity> {
        let pem = match std::fs::read(&self.certificate) {
            Ok(pem) => pem,
            Err(error) => {
                let path = &self.certificate;
                tracing::debug!(%error, ?path, "cannot read the certificate; validity is unknown");
                return None;
            }
        };

        let (not_before, not_after) = admin_types::certificates::validity(pem)?;
        Some(Validity {
            not_before,
            not_after,
        })
    }

    /// Returns the ID of the restored cluster that the agent's certificate belongs to. Unlike `networks`, it follows a
    /// take-over. `None` in an original, or if the certificate cannot be read.
    pub(crate) fn cluster(&self) -> Option<String> {
        match std::fs::read_to_string(&self.certificate) {
            Ok(pem) => cluster_of_pem(&pem),
            Err(error) => {
                let path = &self.certificate;
                tracing::debug!(%error, ?path, "cannot read the certificate; assuming no restore");
                None
            }
        }
    }

    /// Returns the name that the certificate of a server must have.
    pub(crate) fn server_name(&self) -> String {
        server_name(self.cluster().as_deref())
    }

    /// Returns one `HOST:PORT` for each server. The agent's own server comes first, with its local address.
    pub fn server_addresses(&self) -> Vec<String> {
        let Some(own) = self.addresses.own_server else {
            return self.servers.clone();
        };
        let local = own.local.to_string();
        let advertised = own.advertised.to_string();
        let others = self
            .servers
            .iter()
            .filter(|server| **server != local && **server != advertised);
        std::iter::once(&local).chain(others).cloned().collect()
    }

    /// Returns the addresses in `--join` that are not in the list of servers.
    pub(crate) fn further_join_addresses(&self) -> Vec<String> {
        let all = self
            .addresses
            .join
            .iter()
            .flat_map(|join| join.split(','))
            .map(str::to_owned);
        all.filter(|address| {
            !self.servers.contains(address) && !self.server_addresses().contains(address)
        })
        .collect()
    }

    /// Returns the addresses of the servers, and last the addresses of `--join`.
    pub(crate) fn all_server_addresses(&self) -> Vec<String> {
        [self.server_addresses(), self.further_join_addresses()].concat()
    }

    /// Returns the URLs of the servers, and last the URLs of `--join`.
    pub fn urls(&self) -> Vec<String> {
        self.all_server_addresses()
            .iter()
            .map(|server| format!("https://{server}"))
            .collect()
    }

    /// Returns a client with the node's identity that only uses the server at `HOST:PORT`.
    pub(crate) fn connect_to(&self, server: &str) -> Result<Client> {
        AgentConfig {
            servers: vec![server.to_owned()],
            addresses: HostAddresses::default(),
            ..self.clone()
        }
        .connect()
    }

    /// Returns a client with the node's identity.
    ///
    /// # Errors
    /// When its files cannot be read, or are invalid.
    pub fn connect(&self) -> Result<Client> {
        let ca = read_pem(&self.ca_file)?;
        let certificate = read_pem(&self.certificate)?;
        let key = read_pem(&self.key)?;
        let client =
            Client::from_identity(&self.urls(), &self.server_name(), &ca, &certificate, &key)?;
        Ok(client.with_user_agent("kubelet"))
    }
}
