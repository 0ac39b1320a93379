//! Servers of a local cluster: one in this process, or several separate processes.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use apiserver::User;
use apiserver::pki::CertificateAuthority;
use client::Client;
use pod_network::local_network::LocalNetwork;
use store::InitialCluster;

use super::UpArgs;
use super::servers::ServerSupervisor;
use config::cluster_network::ClusterNetwork;
use config::data_dir::DataDir;
use server_process::control_plane::{self, ControlPlane};
use server_process::leader_components::DisabledComponents;
use server_process::server_config::ServerConfig;

/// Servers of a local cluster.
pub enum LocalControlPlane {
    /// One server in this process.
    InProcess {
        /// Running server.
        server: Box<ControlPlane>,
        /// API server address for agents.
        address: SocketAddr,
    },
    /// Several servers, each a process in its own network namespace.
    Subprocesses(ServerSupervisor),
}

// === impl LocalControlPlane ===

impl LocalControlPlane {
    /// Starts one server in this process.
    pub async fn in_process(
        layout: &DataDir,
        network: Option<&LocalNetwork>,
        arguments: &UpArgs,
        networks: &ClusterNetwork,
    ) -> Result<LocalControlPlane> {
        let port = arguments.port;
        let localhost = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port);
        let bridge = network.map(|network| SocketAddr::new(network.bridge_ip.into(), port));
        let address = bridge.unwrap_or(localhost);
        let server = ControlPlane::start(control_plane::ControlPlaneConfig {
            layout: layout.clone(),
            // `orlop backup restore` writes the member ID into the server's configuration file.
            member: ServerConfig::read(layout)?.map_or(1, |file| file.member),
            start: InitialCluster::New {
                name: "server-1".to_owned(),
                address: address.to_string(),
            },
            listen: [Some(localhost), bridge].into_iter().flatten().collect(),
            advertise: bridge.into_iter().collect(),
            discovery: None,
            member_addresses: None,
            url: localhost,
            tls_names: Vec::new(),
            networks: networks.clone(),
            disabled: DisabledComponents::default(),
            manifests: layout.manifests(),
            flags: arguments.plane.clone(),
        })
        .await?;
        Ok(LocalControlPlane::InProcess {
            server: Box::new(server),
            address,
        })
    }

    /// Returns the cluster CA.
    pub fn ca(&self) -> &Arc<CertificateAuthority> {
        match self {
            LocalControlPlane::InProcess { server, .. } => server.ca(),
            LocalControlPlane::Subprocesses(servers) => servers.ca(),
        }
    }

    /// Returns `HOST:PORT` of each server, for agents.
    pub fn addresses(&self) -> Vec<String> {
        match self {
            LocalControlPlane::InProcess { address, .. } => vec![address.to_string()],
            LocalControlPlane::Subprocesses(servers) => servers.addresses(),
        }
    }

    /// Returns a client with administrator rights.
    ///
    /// # Errors
    /// When its certificate cannot be issued.
    pub fn administrator(&self) -> Result<Client> {
        match self {
            LocalControlPlane::InProcess { server, .. } => Ok(server.client(User::authenticated(
                "kubernetes-admin",
                &["system:masters".to_owned()],
            ))),
            LocalControlPlane::Subprocesses(servers) => servers.administrator(),
        }
    }

    /// Waits until a component exits unexpectedly. Never returns for separate server processes, because they are
    /// restarted.
    pub async fn failed(&self) {
        match self {
            LocalControlPlane::InProcess { server, .. } => server.failed().await,
            LocalControlPlane::Subprocesses(_) => std::future::pending().await,
        }
    }

    /// Stops the servers.
    pub async fn stop(self) {
        match self {
            LocalControlPlane::InProcess { server, .. } => server.stop().await,
            LocalControlPlane::Subprocesses(servers) => servers.stop().await,
        }
    }
}
