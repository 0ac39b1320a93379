//! State of the cluster to which a host is added, or from which it is removed.

use std::path::PathBuf;

use admin_types::MemberInfo;
use admin_types::leader_records::NAMESPACE;
use admin_types::restored_cluster::{RECORD, RestoredCluster};
use api_typed::object::Object as _;
use clap::Args;
use client::params::ListParams;
use client::{Client, unless_missing};
use formats::cidr::IpNet;
use http::Method;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kubectl::client_config::GlobalArgs;
use kubectl::error::{Error, Result};
use overlay::status::NetworkStatus;

/// Flags that select a cluster. The other global options are missing, because `--server` means something else here.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Cluster options")]
pub struct ClusterArgs {
    /// Path to the kubeconfig file
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use. For a new cluster or login, the name of the context to create
    #[arg(long, value_name = "NAME")]
    pub(super) context: Option<String>,
}

/// State of a cluster at one time.
#[derive(Debug, Default)]
pub struct Cluster {
    /// URL through which this command reaches it.
    pub url: String,
    /// CA bundle (PEM).
    pub ca: String,
    /// All nodes.
    pub nodes: Vec<Node>,
    /// All servers.
    pub members: Vec<MemberInfo>,
    /// Overlay network. Empty if the server has none.
    pub network: NetworkStatus,
    /// Ranges of all ServiceCIDRs.
    pub service_cidrs: Vec<IpNet>,
    /// `None` unless it was restored from a backup.
    pub restored: Option<RestoredCluster>,
}

/// Returns the message of an error with its causes, for use in another message.
pub fn describe(error: &Error) -> String {
    let text = error.lines().join("\n");
    text.strip_prefix("error: ").unwrap_or(&text).to_owned()
}

/// Whether a Node is known to belong to another machine than the one with this `/etc/machine-id`.
pub fn is_other_machine(node: &Node, machine_id: &str) -> bool {
    let info = node
        .status
        .as_ref()
        .and_then(|status| status.node_info.as_ref());
    info.is_some_and(|info| !info.machine_id.is_empty() && info.machine_id != machine_id)
}

/// Whether a server counts for the quorum.
pub fn is_voter(member: &MemberInfo) -> bool {
    member.role == "voter"
}

// === impl ClusterArgs ===

impl ClusterArgs {
    /// Returns the same flags as global options.
    pub fn global(&self) -> GlobalArgs {
        GlobalArgs {
            kubeconfig: self.kubeconfig.clone(),
            context: self.context.clone(),
            ..GlobalArgs::default()
        }
    }
}

// === impl Cluster ===

impl Cluster {
    /// Reads the state.
    pub async fn read(client: &Client) -> Result<Cluster> {
        let ca = client
            .request_text(Client::new_request(Method::GET, admin_types::CA)?)
            .await?;
        let network = unless_missing(client.get_path(overlay::status::PATH).await)?;
        let service_cidrs = client
            .list::<ServiceCIDR>(None, &ListParams::all())
            .await?
            .items;
        let record = client.get_opt::<ConfigMap>(Some(NAMESPACE), RECORD).await?;
        Ok(Cluster {
            url: client.server_url().unwrap_or_default(),
            ca,
            nodes: client.list(None, &ListParams::all()).await?.items,
            members: client.get_path(admin_types::MEMBERS).await?,
            network: network.unwrap_or_default(),
            service_cidrs: service_cidrs
                .iter()
                .flat_map(api_typed::service_cidr::ranges)
                .collect(),
            restored: record
                .as_ref()
                .map(crate::restored_cluster::parse)
                .transpose()?,
        })
    }

    /// Returns the Node with this name.
    pub fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name() == name)
    }

    /// Whether a server has joined the node with this name. A node cannot make this claim about
    /// itself.
    pub fn is_run_by_server(&self, name: &str) -> bool {
        self.network
            .hosts
            .iter()
            .any(|host| host.name == name && host.server.is_some())
    }

    /// Returns the server with this ID.
    pub fn member(&self, id: u64) -> Option<&MemberInfo> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the host of [`Cluster::url`], without brackets, and the port.
    pub fn api_address(&self) -> Option<(String, u16)> {
        let url: http::Uri = self.url.parse().ok()?;
        Some((
            url.host()?.trim_matches(['[', ']']).to_owned(),
            url.port_u16().unwrap_or(443),
        ))
    }

    /// Returns the known addresses of a server's API: the one that it advertises, then those that other hosts see.
    pub fn addresses_of(&self, member: &MemberInfo) -> Vec<std::net::SocketAddr> {
        kubectl::client_config::addresses_of(member, &self.network)
    }
}
