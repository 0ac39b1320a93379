//! Joins a host to a cluster as a node.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use admin_client::{BootstrapClient, JoinToken};
use admin_types::{JOIN_NODE, JoinNodeResponse};
use anyhow::{Context, Result, bail};
use clap::Args;
use config::data_dir::write_private;
use k8s_openapi::api::core::v1::Node;
use tracing::{debug, warn};

use crate::agent_config::{AgentConfig, NodeKind};
use crate::cert_renewal::{finish_interrupted, signing_request};
use crate::node_args::NodeArgs;
use config::data_dir::{self, DataDir};
use config::host;

/// Timeout for checking whether the Node still exists, when the agent starts with a join token.
const NODE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Flags of `orlop agent` on a host that joins a cluster.
#[derive(Args, Clone, Debug)]
pub struct JoinArgs {
    /// Addresses of servers to join, separated by commas. At later starts, further addresses at which to look for the servers
    #[arg(long, value_name = "HOST:PORT", value_parser = host::parse_servers)]
    pub join: Option<String>,
    /// Join token from `orlop token create`
    #[arg(long, env = "ORLOP_TOKEN", hide_env_values = true)]
    token: Option<JoinToken>,
    /// Data directory
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE, default_value = data_dir::DATA_DIR)]
    pub data_dir: PathBuf,
}

/// Node that this host already runs.
pub struct ExistingNode {
    /// Name of the Node.
    pub name: String,
    /// Configuration of its agent.
    pub file: AgentConfig,
    /// Path of `file`.
    pub path: PathBuf,
}

/// Joins the cluster, unless this host is already a node. Joins again if the Node was deleted.
/// Returns the path of the agent's configuration file.
pub async fn prepare(host: &JoinArgs, node: &NodeArgs) -> Result<PathBuf> {
    let layout = DataDir::prepare(&host.data_dir)?;
    let mut existing = existing_node(&layout)?;
    if let Some(existing) = &mut existing {
        finish_interrupted(&existing.file)?;
        existing.file.addresses.join = host.join.clone();
    }

    // A host that is already a node stays it, unless its Node was deleted and it has a token to join again.
    if let Some(existing) = &existing
        && has_certificate(&existing.file)
        && !(host.join.is_some() && host.token.is_some() && was_deleted(existing).await)
    {
        warn_if_join_is_ignored(host, existing);
        return Ok(existing.path.clone());
    }

    let (Some(server), Some(token)) = (&host.join, &host.token) else {
        match &existing {
            Some(existing) => bail!("{}", certificate_unreadable(&existing.name)),
            None => bail!(
                "{} has no node; join a cluster with --join HOST:PORT --token TOKEN (`orlop token create` prints both)",
                layout.root().display()
            ),
        }
    };

    let existing_name = existing.as_ref().map(|existing| existing.name.as_str());
    let name = node_name_for_join(node.node_name.as_deref(), existing_name)?;
    let joined = join(
        &layout,
        node.node_ip,
        name,
        server,
        token,
        existing.as_ref(),
    )
    .await;
    match (joined, existing) {
        // The agent of a deleted Node still has to stop the containers of its deleted pods.
        (Err(error), Some(existing)) if has_certificate(&existing.file) => {
            warn!(
                "Node {:?} was deleted, and this host cannot join again: {error:#}",
                existing.name
            );
            Ok(existing.path)
        }
        (joined, _) => joined,
    }
}

/// Whether the host's Node was deleted, or does not accept the host's key any more. `false` if no server responds.
async fn was_deleted(existing: &ExistingNode) -> bool {
    let node = &existing.name;
    let Ok(client) = existing.file.connect() else {
        // The error is left out, because it could quote the private key.
        debug!(%node, "cannot load the node's credentials; assuming that the Node exists");
        return false;
    };

    match tokio::time::timeout(NODE_CHECK_TIMEOUT, client.get::<Node>(None, node)).await {
        Ok(Ok(_)) => false,
        Ok(Err(error)) if matches!(error.code(), Some(403 | 404)) => true,
        Ok(Err(error)) => {
            debug!(%error, %node, "cannot read the Node; assuming that it exists");
            false
        }
        Err(_) => {
            debug!(%node, "reading the Node timed out; assuming that it exists");
            false
        }
    }
}

/// Error text for a missing or damaged certificate. Without it, the host cannot prove that it is this node.
fn certificate_unreadable(name: &str) -> String {
    format!(
        "the certificate of node {name:?} cannot be read. Run `orlop delete node {name}`, then restart the agent with --join and a new --token"
    )
}

/// Warns if the join token is for another cluster than the one that this host already belongs to.
fn warn_if_join_is_ignored(host: &JoinArgs, existing: &ExistingNode) {
    let ca_bundle = std::fs::read_to_string(&existing.file.ca_file).unwrap_or_default();
    if host
        .token
        .as_ref()
        .is_some_and(|token| !token.is_for(&ca_bundle))
    {
        warn!(
            "--join ignored: this host is already node {:?}, and the token is for another cluster or outdated. To join another cluster, stop the agent and run `orlop reset` first",
            existing.name
        );
    }
}

/// Returns the node name to join with. A host that joins again keeps its name, because its containers and logs belong
/// to that node.
fn node_name_for_join(requested: Option<&str>, existing: Option<&str>) -> Result<String> {
    match (requested, existing) {
        (Some(requested), Some(existing)) if requested != existing => {
            bail!(
                "this host is still node {existing:?}; run `orlop reset` before it joins as {requested:?}"
            )
        }
        (Some(name), _) | (None, Some(name)) => Ok(name.to_owned()),
        (None, None) => host::hostname(),
    }
}

/// Joins the cluster of `servers`. Replaces the identity of the `existing` node.
async fn join(
    layout: &DataDir,
    node_ip: Option<IpAddr>,
    name: String,
    servers: &str,
    token: &JoinToken,
    existing: Option<&ExistingNode>,
) -> Result<PathBuf> {
    let bootstrap = BootstrapClient::connect(servers, token).await?;
    let server = &bootstrap.server;
    let address = match node_ip {
        Some(address) => address,
        None => host::own_address_towards(server)
            .await
            .context("cannot detect this host's address; set it with --node-ip")?,
    };

    let (key, request) = signing_request(&name)?;
    let response: JoinNodeResponse = bootstrap
        .post(JOIN_NODE, &request)
        .await
        .with_context(|| format!("joining the cluster of {server} as node {name:?}"))?;

    // The previous identity is deleted only after the server has issued another one.
    if let Some(existing) = existing {
        existing.file.delete_identity(&existing.path)?;
    }

    let mut file = node_config(layout, name, address, &response)?;
    // The addresses that the servers announce may be private ones of other networks.
    file.servers.retain(|announced| announced != server);
    file.servers.insert(0, server.clone());
    save_node(&file, &key, &response)
}

/// Returns the configuration of a node that has just joined.
pub fn node_config(
    layout: &DataDir,
    name: String,
    address: IpAddr,
    response: &JoinNodeResponse,
) -> Result<AgentConfig> {
    let dir = layout.node(&name);
    Ok(AgentConfig {
        servers: response.servers.clone(),
        ca_file: dir.join("ca.crt"),
        certificate: dir.join("agent.crt"),
        key: dir.join("agent.key"),
        networks: serde_json::from_value(response.cluster.clone())
            .context("invalid response from the server")?,
        host: None,
        addresses: Default::default(),
        role: NodeKind::Embedded {
            cgroup_root: format!("/orlop/{}/{name}", layout.cluster()),
            name,
            address,
            netns: None,
            state_dir: dir,
            images: layout.images(),
        },
    })
}

/// Saves the identity and the configuration of a node. Returns the path of the configuration file.
pub fn save_node(file: &AgentConfig, key: &str, response: &JoinNodeResponse) -> Result<PathBuf> {
    let dir = file.key.parent().context("the node has no directory")?;
    std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;

    // It may have the objects of another cluster.
    crate::disk_cache::delete(dir)?;
    wireguard::delete_state(&wireguard::dir(dir)).context("deleting the previous WireGuard key")?;

    write_private(&file.ca_file, response.ca_bundle.as_bytes())?;
    write_private(&file.key, key.as_bytes())?;
    write_private(&file.certificate, response.certificate.as_bytes())?;

    let path = dir.join(data_dir::AGENT_FILE);
    // Written last: once this file exists, the host has joined.
    file.write(&path)?;
    Ok(path)
}

/// Returns the node that this host already runs, if any.
pub fn existing_node(layout: &DataDir) -> Result<Option<ExistingNode>> {
    let path = layout.nodes();
    let nodes = match std::fs::read_dir(&path) {
        Ok(nodes) => nodes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            warn!(%error, ?path, "cannot list this host's nodes; assuming there are none");
            return Ok(None);
        }
    };

    let files: Vec<PathBuf> = nodes
        .flatten()
        .map(|node| node.path().join(data_dir::AGENT_FILE))
        .filter(|path| path.exists())
        .collect();
    let Some(path) = files.first() else {
        return Ok(None);
    };

    let file = AgentConfig::read(path)?;
    match &file.role {
        NodeKind::Embedded {
            name, netns: None, ..
        } if files.len() == 1 => {
            let name = name.clone();
            Ok(Some(ExistingNode {
                name,
                file,
                path: path.clone(),
            }))
        }
        _ => bail!(
            "{} contains nodes of `orlop up`; choose another directory with --data-dir",
            layout.root().display()
        ),
    }
}

/// Whether the node has a certificate. Its dates do not matter: the running agent renews it.
fn has_certificate(file: &AgentConfig) -> bool {
    file.validity().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use config::cluster_network::ClusterNetwork;

    #[test]
    fn host_that_joins_again_keeps_its_node_name() {
        let check = |requested: Option<&str>, existing: Option<&str>, expected: Option<&str>| {
            let name = node_name_for_join(requested, existing).ok();
            assert_eq!(name.as_deref(), expected, "{requested:?} {existing:?}");
        };
        check(Some("a"), None, Some("a"));
        check(None, Some("b"), Some("b"));
        check(Some("b"), Some("b"), Some("b"));
        check(Some("a"), Some("b"), None);
    }

    #[test]
    fn host_has_no_node_after_its_identity_was_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let layout = DataDir::new(folder.path());
        let dir = layout.node("a");
        std::fs::create_dir_all(&dir).unwrap();
        let file = AgentConfig {
            servers: Vec::new(),
            ca_file: dir.join("ca.crt"),
            certificate: dir.join("agent.crt"),
            key: dir.join("agent.key"),
            networks: ClusterNetwork::default(),
            host: None,
            addresses: Default::default(),
            role: NodeKind::Embedded {
                name: "a".to_owned(),
                address: [127, 0, 0, 1].into(),
                netns: None,
                cgroup_root: String::new(),
                state_dir: dir.clone(),
                images: layout.images(),
            },
        };
        file.write(&dir.join(data_dir::AGENT_FILE)).unwrap();
        std::fs::write(&file.certificate, "").unwrap();
        let existing = existing_node(&layout).unwrap().unwrap();
        assert_eq!(existing.name, "a");
        assert!(!has_certificate(&existing.file));
        existing.file.delete_identity(&existing.path).unwrap();
        assert!(existing_node(&layout).unwrap().is_none());
        assert!(!file.certificate.exists());
    }
}
