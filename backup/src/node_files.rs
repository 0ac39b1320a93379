//! Finds the files that nodes have of a volume, and summarizes their contents.

use std::io;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use backup_core::volume_file::{FoundFile, Summary};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use tracing::debug;
use transfer::{Client, Entry, VolumeId};

use crate::cluster::Cluster;

/// Maximum time for which a volume is frozen while it is listed.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(60);

/// Connections to all nodes that can be reached.
pub(crate) struct NodeFiles<'a> {
    cluster: &'a Cluster,
    /// Pairs of a node's name and its connection; `None` before the first use.
    clients: Option<Vec<(String, Client)>>,
}

/// Returns the name that a volume has on its previous node while it is moved.
pub(crate) fn moving_file_id(id: &VolumeId) -> VolumeId {
    VolumeId {
        name: format!("{}-moving", id.name),
        ..*id
    }
}

/// Adds a file to the summary of its volume.
pub(crate) fn add_entry(summary: &mut Summary, entry: &Entry) {
    // A time that is out of range becomes the default, as it does in a backup.
    let (seconds, nanoseconds) = entry.mtime;
    let modified = Timestamp::new(seconds, nanoseconds).unwrap_or_default();
    summary.add(&entry.path, entry.size, modified);
}

/// Lists a volume on a node. The volume is attached only during the call.
///
/// The outer error means that the node cannot be reached, and the inner error that the listing
/// failed.
pub(crate) fn summarize(
    cluster: &Cluster,
    node: &str,
    id: &VolumeId,
) -> Result<io::Result<Summary>> {
    let listed = cluster
        .connect(node)?
        .list(std::slice::from_ref(id), FREEZE_TIMEOUT);
    Ok(listed.map(|listings| {
        let mut summary = Summary::default();
        for entry in listings.iter().flat_map(|listing| &listing.entries) {
            add_entry(&mut summary, entry);
        }
        summary
    }))
}

/// Like [`summarize`], but returns `None` if the listing fails.
pub(crate) fn summary_if_listed(
    cluster: &Cluster,
    node: &str,
    id: &VolumeId,
) -> Result<Option<Summary>> {
    match summarize(cluster, node, id)? {
        Ok(summary) => Ok(Some(summary)),
        Err(error) => {
            debug!(%error, node, volume = %id.name, "cannot list the file; its age is unknown");
            Ok(None)
        }
    }
}

/// Returns the name under which a node stores a volume: the usual name, or the [`moving_file_id`]
/// name after an interrupted move.
pub(crate) fn existing_file_id(client: &mut Client, id: &VolumeId) -> io::Result<Option<VolumeId>> {
    for name in [id.clone(), moving_file_id(id)] {
        if client.exists(&name)? {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Fails unless a node can keep a file of a volume after that file is replaced. As a test, the node
/// is asked to list such files.
pub(crate) fn require_can_keep_file(cluster: &Cluster, node: &str, id: &VolumeId) -> Result<()> {
    cluster
        .connect(node)?
        .replaced(id)
        .with_context(|| format!("node {node} cannot keep a replaced file"))?;
    Ok(())
}

/// Connects to a node. Returns `None` if the node is not ready or cannot be reached.
fn try_connect(cluster: &Cluster, node: &Node) -> Option<Client> {
    if !is_node_ready(node) {
        return None;
    }
    cluster
        .connect(node.name())
        .inspect_err(|error| debug!(?error, node = node.name(), "skipping the node's files"))
        .ok()
}

// === impl NodeFiles ===

impl<'a> NodeFiles<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            clients: None,
        }
    }

    /// Returns the connections by the name of the node. Warns once of each node that cannot be
    /// reached.
    pub fn clients(&mut self) -> Result<&mut Vec<(String, Client)>> {
        if self.clients.is_none() {
            let cluster = self.cluster;
            let mut clients = Vec::new();
            for node in cluster.list::<Node>(None)? {
                match try_connect(cluster, &node) {
                    Some(client) => clients.push((node.name().to_owned(), client)),
                    None => (cluster.report)(&format!(
                        "warning: node {} is not ready or cannot be reached, so its files are not \
                         considered",
                        node.name()
                    )),
                }
            }
            self.clients = Some(clients);
        }
        Ok(self.clients.get_or_insert_default())
    }

    /// Returns whether a node can be reached.
    pub fn can_reach(&mut self, node: &str) -> Result<bool> {
        Ok(self.clients()?.iter().any(|(name, _)| name == node))
    }

    /// Returns the files of a volume on all reachable nodes.
    ///
    /// Listing a file freezes it. The file on the node `in_use` is therefore listed only if there
    /// is another file to compare it with.
    pub fn find(&mut self, id: &VolumeId, in_use: Option<&str>) -> Result<Vec<FoundFile>> {
        let cluster = self.cluster;
        let mut names = Vec::new();
        for (node, client) in self.clients()? {
            let name =
                existing_file_id(client, id).with_context(|| format!("cannot ask node {node}"))?;
            if let Some(name) = name {
                names.push((node.clone(), name));
            }
        }

        let mut files = Vec::new();
        for (node, name) in &names {
            let is_skipped = in_use == Some(node.as_str()) && names.len() == 1;
            let summary = if is_skipped {
                None
            } else {
                summary_if_listed(cluster, node, name)?
            };
            files.push(FoundFile {
                node: node.clone(),
                summary,
            });
        }
        Ok(files)
    }
}
