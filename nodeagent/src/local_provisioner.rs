//! Creates, enlarges and deletes the files of local volumes, as the controller requests in annotations of the Node.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use client::ListScope;
use client::core::local_volume::{NodeRequests, RESPONSE_PREFIX, Request, Response, encode};
use client::core::object::{Object, ObjectKey};
use client::core::reflector::CacheChange;
use client::core::writes::PatchType;
use client::params::Patch;
use hostfs::ext4::Identity;
use hostfs::loop_volume::{self, Content, LoopVolume};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use nodeagent_core::local_volume::check_fit;
use serde_json::json;
use tokio::time::{Instant, timeout, timeout_at};

use crate::config::KubeletConfig;
use crate::context::KubeletContext;
use crate::machine;

/// Interval at which failed requests are repeated, and holes in the files are filled.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Executes requests until the task is dropped, one at a time: two must not count on the same free space.
pub(crate) async fn run(node: Arc<KubeletContext>) {
    let mut changes = node.informers.get::<Node>(ListScope::all()).subscribe();
    let mut retry_at = Instant::now() + RETRY_INTERVAL;
    loop {
        let is_retry = Instant::now() >= retry_at;
        if is_retry && let Err(error) = blocking(&node, fill_holes).await {
            tracing::warn!(%error, "cannot list the local volumes");
        }
        let stored = cached_node(&node).map(|cached| NodeRequests::of(&cached)).unwrap_or_default();
        for (name, request) in &stored.requests {
            if stored.result(name, request).is_none_or(|result| result.is_err() && is_retry) {
                let arguments = (name.clone(), request.clone());
                let result = blocking(&node, move |config| execute(config, &arguments.0, &arguments.1)).await;
                let error = result.err().map(|error| error.to_string());
                respond(&node, name, Response { request: request.clone(), error }).await;
            }
        }
        if is_retry {
            retry_at = Instant::now() + RETRY_INTERVAL;
        }
        loop {
            match timeout_at(retry_at, changes.next()).await {
                Ok(Some(CacheChange::Applied { new, .. })) if new.name() == node.config.node_name => break,
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(_) => break,
            }
        }
    }
}

fn cached_node(node: &KubeletContext) -> Option<Arc<Node>> {
    node.informers.get::<Node>(ListScope::all()).find(&ObjectKey::cluster(node.config.node_name.as_str()))
}

async fn blocking(
    node: &Arc<KubeletContext>,
    work: impl FnOnce(&KubeletConfig) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let node = node.clone();
    tokio::task::spawn_blocking(move || work(&node.config)).await?
}

/// Writes a response, if its request still exists. If that fails, the request is executed again.
async fn respond(node: &KubeletContext, name: &str, response: Response) {
    let Some(cached) = cached_node(node) else { return };
    let stored = NodeRequests::of(&cached);
    // The text of an error changes with the free space. Every new text would be sent to all nodes.
    let is_reported = |result: Result<(), &str>| result.is_err() == response.error.is_some();
    if stored.requests.get(name) != Some(&response.request)
        || stored.result(name, &response.request).is_some_and(is_reported)
    {
        return;
    }
    // With the resource version, a delayed response cannot be taken for that to a later request.
    let annotations = json!({format!("{RESPONSE_PREFIX}{name}"): encode(&response)});
    let body =
        json!({"metadata": {"resourceVersion": cached.resource_version(), "annotations": annotations}});
    let patch = Patch::new(PatchType::Merge, body);
    let sent = timeout(RESPONSE_TIMEOUT, node.client.patch::<Node>(None, cached.name(), &patch)).await;
    if let Err(error) = sent.map_err(client::ClientError::transport).and_then(|result| result) {
        tracing::debug!(volume = name, %error, "cannot respond to a request for a local volume, will retry");
    }
}

fn execute(config: &KubeletConfig, name: &str, request: &Request) -> io::Result<()> {
    let volume = |name: &str, content| LoopVolume::new(&config.data_dir, name, content);
    match request {
        Request::Create { bytes, block, source } => {
            let content = if *block { Content::Block } else { Content::Ext4 };
            let created = volume(name, content)?;
            if created.size()?.is_none() {
                // Frees the space of an interrupted attempt.
                created.delete()?;
                require_space(config, *bytes)?;
            }
            match source {
                Some(source) => created.create_copy(*bytes, &volume(source, content)?)?,
                None => created.create(*bytes, &new_identity())?,
            }
            // The claim may have been changed since an earlier request.
            extend(config, &created, *bytes)
        }
        Request::Expand { bytes } => {
            let file_system = volume(name, Content::Ext4)?;
            let found =
                if file_system.size()?.is_some() { file_system } else { volume(name, Content::Block)? };
            extend(config, &found, *bytes)
        }
        Request::Delete => Content::ALL.into_iter().try_for_each(|content| volume(name, content)?.delete()),
    }
}

fn extend(config: &KubeletConfig, volume: &LoopVolume, bytes: u64) -> io::Result<()> {
    let size = volume.size()?.ok_or_else(|| io::Error::other("its file does not exist"))?;
    require_space(config, bytes.saturating_sub(size))?;
    volume.extend(bytes)
}

fn require_space(config: &KubeletConfig, bytes: u64) -> io::Result<()> {
    let disk =
        machine::disk(config).ok_or_else(|| io::Error::other("the free space of the disk is unknown"))?;
    // A pod can punch holes into its block volume. They are filled again later, so their space is not free.
    let volumes = loop_volume::list(&config.data_dir)?;
    let files = volumes.iter().filter_map(|volume| volume.path().metadata().ok());
    let holes: u64 = files.map(|file| file.len().saturating_sub(file.blocks() * 512)).sum();
    check_fit(bytes, disk.capacity, disk.available.saturating_sub(holes)).map_err(io::Error::other)
}

fn new_identity() -> Identity {
    let created = Timestamp::now().as_second().try_into().unwrap_or_default();
    Identity { uuid: rand::random(), hash_seed: rand::random(), created }
}

fn fill_holes(config: &KubeletConfig) -> io::Result<()> {
    for volume in loop_volume::list(&config.data_dir)? {
        if let Err(error) = volume.fill_holes() {
            tracing::warn!(path = ?volume.path(), %error, "cannot allocate all blocks of a local volume");
        }
    }
    Ok(())
}
