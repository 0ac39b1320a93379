//! Agent that `orlop server` runs on its own host: its identity, for which it needs no token, and its process.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use admin_types::restored_cluster::RestoredCluster;
use admin_types::{JOIN_NODE, JoinNodeResponse};
use anyhow::{Context, Result, ensure};
use client::Client;
use config::data_dir::{self, DataDir};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::sync::watch;
use wireguard::control::{Connection, ServerStatus};

use crate::agent_config::{AgentConfig, NodeKind, OwnServer};
use crate::node_args::NodeArgs;
use crate::{cert_renewal, host_lock, join};

/// Environment variable in which the agent gets its [`ServerAgent`], as JSON.
const VARIABLE: &str = "ORLOP_SERVER_AGENT";
/// Usual data directories of `orlop agent`: the directory of its systemd unit, and the default.
const AGENT_DATA_DIRS: [&str; 2] = ["/var/lib/orlop-agent", data_dir::DATA_DIR];
/// Interval at which the server looks for the WireGuard process of its node.
const WIREGUARD_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time for which the agent outlasts a server whose disk has failed. It exceeds the time
/// in which the other servers elect a leader. It is limited, because nothing supervises the agent.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval and timeout of the checks of the disk during that time.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Settings of a server's agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServerAgent {
    /// Data directory, which it shares with the server.
    pub data_dir: PathBuf,
    /// Name of the server, which is the default name of the node.
    pub server_name: String,
    /// Addresses of the server.
    pub server: OwnServer,
    /// Value of the server's `--join`.
    pub join: Option<String>,
    /// Flags of the node.
    pub flags: NodeArgs,
    /// Cluster of the server, if it was restored.
    pub restored: Option<RestoredCluster>,
}

/// Node that a host has when its server starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostNode {
    /// The host is no node.
    None,
    /// The node of this server.
    Own,
    /// A node in the server's data directory, last run by `orlop agent`.
    SameDirectory,
    /// A node of `orlop agent`, with its data directory if that is known.
    Separate(Option<PathBuf>),
}

/// Key and certificate of a node that are not saved yet.
pub struct NodeIdentity {
    name: String,
    key: String,
    response: JoinNodeResponse,
}

// === impl ServerAgent ===

impl ServerAgent {
    /// Returns the node that this host has.
    ///
    /// # Errors
    /// When the node in the data directory cannot be read.
    pub fn host_node(&self) -> Result<HostNode> {
        if let Some(node) = join::existing_node(&self.layout())? {
            let is_own = node.file.addresses.own_server.is_some();
            return Ok(if is_own {
                HostNode::Own
            } else {
                HostNode::SameDirectory
            });
        }
        let has_node = |dir: &&Path| matches!(join::existing_node(&DataDir::new(dir)), Ok(Some(_)));
        if let Some(dir) = AGENT_DATA_DIRS.map(Path::new).into_iter().find(has_node) {
            return Ok(HostNode::Separate(Some(dir.to_owned())));
        }
        // Without the privileges for the lock, the checks of the host fail with a better message.
        Ok(if matches!(host_lock::try_take(), Ok(None)) {
            HostNode::Separate(None)
        } else {
            HostNode::None
        })
    }

    /// Requests an identity from the server, unless the node has one that the cluster accepts. `client` has the user
    /// `server_node_user` in `apiserver/core/src/node_names.rs`.
    ///
    /// # Errors
    /// When the server does not respond, or another host has a node of this name.
    pub fn request_identity<'a>(
        &'a self,
        client: &'a Client,
    ) -> BoxFuture<'a, Result<Option<NodeIdentity>>> {
        Box::pin(async move {
            let existing = join::existing_node(&self.layout())?;
            if let Some(node) = &existing
                && self.is_accepted(&node.name, &node.file).await?
            {
                return Ok(None);
            }
            let name = existing
                .map(|node| node.name)
                .or_else(|| self.flags.node_name.clone());
            let name = name.unwrap_or_else(|| self.server_name.clone());
            let (key, request) = cert_renewal::signing_request(&name)?;
            let response = admin_client::post(client, JOIN_NODE, &request).await;
            let response = response.with_context(|| format!("cannot join as node {name:?}"))?;
            Ok(Some(NodeIdentity {
                name,
                key,
                response,
            }))
        })
    }

    /// Returns whether the server accepts the node's identity, and has its Node. After a restore, neither is certain.
    /// Fails if the server cannot tell: joining again revokes the WireGuard key, which the quorum may need.
    async fn is_accepted(&self, name: &str, file: &AgentConfig) -> Result<bool> {
        // A restore into the node's own data directory hands it over, but a node never goes back, or to a test.
        let own = self
            .restored
            .as_ref()
            .filter(|restored| !restored.mode.is_test())
            .map(|restored| restored.id.clone());
        let of_node = file.cluster();
        if file.validity().is_some()
            && of_node.as_ref() != self.restored.as_ref().map(|restored| &restored.id)
        {
            ensure!(
                of_node < own,
                "node {name} belongs to another cluster. To remove it from this host, stop the server and run `orlop reset`"
            );
            return Ok(false);
        }

        let Ok(client) = file.connect_to(&self.server.local.to_string()) else {
            // The error is left out, because it could quote the private key.
            tracing::debug!(
                node = name,
                "cannot load the node's identity; treating it as invalid"
            );
            return Ok(false);
        };
        match client.get::<Node>(None, name).await {
            // Without a `Status`, the TLS handshake may have failed.
            Err(error) if error.status().is_some() && error.is_transient() => Err(error.into()),
            Err(error) => {
                tracing::debug!(%error, node = name, "cannot read the Node with this identity");
                Ok(false)
            }
            Ok(_) => Ok(true),
        }
    }

    /// Saves an identity. The agent must not be running, because it renews the same files.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn save_identity(&self, identity: NodeIdentity) -> Result<()> {
        let NodeIdentity {
            name,
            key,
            response,
        } = identity;
        let layout = self.layout();
        // The agent selects the address when it starts.
        let mut file = join::node_config(
            &layout,
            name,
            std::net::Ipv4Addr::LOCALHOST.into(),
            &response,
        )?;
        file.addresses.history = Some(Default::default());
        if let Some(existing) = join::existing_node(&layout)? {
            // Otherwise the agent would later replace this identity with the result of the renewal.
            cert_renewal::finish_interrupted(&existing.file)?;
            (file.role, file.addresses) = (existing.file.role, existing.file.addresses);
        }
        file.addresses.own_server.get_or_insert(self.server);
        join::save_node(&file, &key, &response).map(drop)
    }

    /// Returns the command that starts the agent. The agent exits at the end of its stdin, and keeps its containers.
    ///
    /// # Errors
    /// When a path in the flags is not UTF-8.
    pub fn command(&self) -> Result<Command> {
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("orlop")
            .args(["internal", "server-agent"])
            .env(VARIABLE, serde_json::to_string(self)?)
            .env_remove("ORLOP_TOKEN")
            .envs(config::logging::child_environment())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            // Ctrl-C on the terminal must only reach the server, which then stops the agent.
            .process_group(0);
        Ok(command)
    }

    /// Returns a function that has the addresses which the node's WireGuard process knows for a member. Among them is
    /// the overlay address, which also works behind NAT. They are followed while the function exists.
    pub fn follow_member_addresses(&self) -> impl Fn(u64) -> Vec<String> + Send + Sync + use<> {
        let (sender, servers) = watch::channel(Vec::<ServerStatus>::new());
        let layout = self.layout();
        tokio::spawn(async move {
            while !sender.is_closed() {
                if let Err(error) = forward_server_statuses(layout.clone(), &sender).await {
                    tracing::debug!("cannot follow the WireGuard process; will retry: {error:#}");
                }
                tokio::time::sleep(WIREGUARD_POLL_INTERVAL).await;
            }
        });
        move |member| {
            let servers = servers.borrow();
            let known = servers
                .iter()
                .filter(|server| server.member == member)
                .map(|server| &server.addresses);
            known
                .flat_map(|addresses| addresses.direct.iter().chain(&addresses.overlay))
                .cloned()
                .collect()
        }
    }

    /// Returns the settings that [`ServerAgent::command`] has given to this process.
    pub(crate) fn from_environment() -> Result<ServerAgent> {
        let text = std::env::var(VARIABLE).context("only `orlop server` can start this command")?;
        serde_json::from_str(&text).with_context(|| format!("invalid value of {VARIABLE}"))
    }

    pub(crate) fn layout(&self) -> DataDir {
        DataDir::new(&self.data_dir)
    }
}

/// Publishes what the WireGuard process reports about the servers, until the connection fails.
/// Returns at once if this host has no node yet.
async fn forward_server_statuses(
    layout: DataDir,
    sender: &watch::Sender<Vec<ServerStatus>>,
) -> Result<()> {
    let node = tokio::task::spawn_blocking(move || join::existing_node(&layout)).await??;
    let Some(dir) = node.and_then(|node| node.path.parent().map(wireguard::dir)) else {
        return Ok(());
    };

    let mut connection = Connection::open(&dir).await?;
    loop {
        let status = connection.next().await?;
        sender.send_replace(status.servers);
    }
}

/// Delays the exit of an agent whose server has exited, if the disk has failed. No other agent can
/// start on that disk, so this agent must hand over the replicated volumes (ADR 102).
pub(crate) async fn outlast_disk_failure(node: &NodeKind) {
    let NodeKind::Embedded { state_dir, .. } = node else {
        return;
    };

    let started = Instant::now();
    let mut has_failed = false;
    while started.elapsed() < HANDOVER_TIMEOUT {
        let file = state_dir.join(data_dir::AGENT_LOCK);
        let check = tokio::task::spawn_blocking(move || nodeagent::has_disk_failed(&file));
        // Without an answer, the last result stays.
        if let Ok(Ok(result)) = tokio::time::timeout(DISK_CHECK_INTERVAL, check).await {
            has_failed = result;
        }
        if !has_failed {
            return;
        }
        tokio::time::sleep(DISK_CHECK_INTERVAL).await;
    }
}

/// Waits until the process that holds the stdin of this one has exited.
pub async fn parent_exit() {
    // Do not use `tokio::io::stdin`: its blocking thread would delay the exit of this process.
    let input = std::io::stdin()
        .as_fd()
        .try_clone_to_owned()
        .and_then(pipe::Receiver::from_owned_fd);
    let mut input = match input {
        Ok(input) => input,
        Err(error) => {
            tracing::warn!(%error, "cannot watch stdin; assuming that the parent process exited");
            return;
        }
    };

    let mut byte = [0];
    // Nothing is ever written to the pipe: it only ends.
    while matches!(input.read(&mut byte).await, Ok(1..)) {}
}
