//! The node's disk cache, from which it starts while no server is available.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use client::disk_cache::DiskCache;
use tracing::warn;

use crate::agent_config::NodeKind;

/// Maximum time for the last writes of an agent that stops.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

fn dir(state_dir: &Path) -> PathBuf {
    state_dir.join("cache")
}

/// Returns the cache of a node, and starts writing its changes. Hollow nodes have none.
pub fn start(node: &NodeKind) -> Option<DiskCache> {
    let NodeKind::Embedded {
        name, state_dir, ..
    } = node
    else {
        return None;
    };
    let cache = DiskCache::new(dir(state_dir), name);
    tokio::spawn(cache.clone().run());
    Some(cache)
}

/// Writes the latest changes, for the next agent.
pub async fn flush(cache: &DiskCache) {
    if tokio::time::timeout(FLUSH_TIMEOUT, cache.flush())
        .await
        .is_err()
    {
        warn!("the disk is too slow to save the latest changes in the disk cache");
    }
}

/// Deletes the cache of a node that leaves its cluster.
///
/// # Errors
/// When a file cannot be deleted.
pub fn delete(state_dir: &Path) -> Result<()> {
    let dir = dir(state_dir);
    DiskCache::delete(&dir).with_context(|| format!("removing {}", dir.display()))
}
