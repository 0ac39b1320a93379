//! `orlop reset`: removes this host from its cluster, with its containers, mounts, network rules and settings.
//!
//! Containers keep running when an agent stops, so that the next agent can take them over. `orlop reset` is for hosts
//! that leave their cluster.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::agent_config::{AgentConfig, NodeKind};
use config::data_dir::{self, DataDir};
use config::lock_file;

/// Arguments of `orlop reset`.
#[derive(Args, Debug)]
pub struct ResetArgs {
    /// Data directory of the node
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE, default_value = data_dir::DATA_DIR)]
    data_dir: PathBuf,
}

/// Runs `orlop reset`.
pub fn run(arguments: &ResetArgs) -> Result<()> {
    // The kernel lists mounts by their real paths.
    let layout = DataDir::new(
        arguments
            .data_dir
            .canonicalize()
            .unwrap_or_else(|_| arguments.data_dir.clone()),
    );
    let nodes = std::fs::read_dir(layout.nodes()).with_context(|| {
        format!(
            "no node in {}; set --data-dir to its data directory",
            layout.root().display()
        )
    })?;
    // All checks come first, so that a refusal leaves every node as it is.
    let mut stopped = Vec::new();
    for node in nodes {
        let dir = node
            .with_context(|| format!("reading {}", layout.nodes().display()))?
            .path();
        let Some(lock) = lock_file::take(&dir.join(data_dir::AGENT_LOCK))? else {
            bail!(
                "the agent in {} is still running; stop it first, or the server that runs it",
                dir.display()
            );
        };
        let path = dir.join(data_dir::AGENT_FILE);
        let file = path
            .exists()
            .then(|| AgentConfig::read(&path))
            .transpose()?;
        stopped.push((dir, path, file, lock));
    }
    for (dir, path, file, _lock) in stopped {
        nodeagent::remove_pod_logs(&dir).context("removing the logs of pods")?;
        // Before the rules are removed that limit what the host forwards.
        let added = pod_network::forwarding::restore(&dir)?;
        if !added.is_empty() {
            eprintln!(
                "IP forwarding stays on, because these network devices were added while it was on: {}; if nothing needs it, run `sysctl -w net.ipv4.ip_forward=0`",
                added.join(", ")
            );
        }
        runtime::purge(&dir)?;
        nodeagent::unmount_volumes(&dir).context("unmounting the volumes of pods")?;
        crate::disk_cache::delete(&dir)?;
        let replicas = volume_store::loop_volume::list_replicas(&dir)
            .context("listing the replicas of volumes")?;
        if !replicas.is_empty()
            || !volume_store::loop_volume::list(&dir)
                .context("listing the local volumes")?
                .is_empty()
        {
            let volumes = volume_store::loop_volume::directory(&dir);
            eprintln!(
                "kept the local volumes in {}; delete it if their data is not needed",
                volumes.display()
            );
        }
        let Some(file) = file else { continue };
        // A node with its own network namespace has no rules in the host's namespace.
        if let NodeKind::Embedded {
            netns: None, name, ..
        } = &file.role
        {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime
                .block_on(proxy::remove(None))
                .context("removing the service rules")?;
            runtime
                .block_on(wireguard::remove())
                .context("removing the WireGuard device")?;
            wireguard::delete_state(&wireguard::dir(&dir)).context("deleting the WireGuard key")?;
            file.delete_identity(&path)?;
            eprintln!(
                "removed node {name} from this host; delete its Node object with `orlop delete node {name}`"
            );
        }
    }
    Ok(())
}
