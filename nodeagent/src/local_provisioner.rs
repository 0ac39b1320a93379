//! Creates, enlarges and deletes the files of local volumes and their snapshots, as the controller
//! requests in annotations of the Node. The responses and the free space of the disk are reported
//! in annotations too.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use api_typed::local_volume::{
    NodeRequests, RESPONSE_PREFIX, Request, Response, SNAPSHOT_PREFIX, SPACE, SnapshotRequest,
    Space, encode,
};
use api_typed::object::Object;
use client::core::event_correlator::EventType;
use client::core::reflector::CacheChange;
use client::core::writes::PatchType;
use client::params::Patch;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use nodeagent_core::local_volume::must_report;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, timeout, timeout_at};
use volume_store::ext4::Identity;
use volume_store::loop_volume::replication::Source;
use volume_store::loop_volume::snapshot::{self, Snapshot};
use volume_store::loop_volume::{self, Content, Freezer, LoopVolume};

use crate::context::KubeletContext;

/// Interval at which failed requests are repeated, holes in the files are filled, and the free
/// space is checked.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Takes the snapshots of a node. Dropping it thaws the file systems, so that they do not stay
/// frozen after an exit.
struct Snapshotter {
    freezer: Arc<Freezer>,
    /// Results by the name of the snapshot. A response that does not reach the API must not cause
    /// another freeze.
    responses: BTreeMap<String, Response>,
}

/// Executes requests until the task is dropped, one at a time: two must not count on the same free
/// space.
pub(crate) async fn run(node: Arc<KubeletContext>) {
    let mut changes = node.own_node_informer().subscribe();
    let mut retry_at = Instant::now() + RETRY_INTERVAL;
    let mut snapshotter = Snapshotter {
        freezer: node.freezer.clone(),
        responses: BTreeMap::new(),
    };

    let disk = node.volumes.local_disk.clone();
    if let Err(error) = tokio::task::spawn_blocking(move || disk.resume()).await {
        tracing::warn!(%error, "cannot manage the space of the local volumes");
    }

    loop {
        let is_retry = Instant::now() >= retry_at;
        if is_retry && let Err(error) = blocking(&node, fill_holes).await {
            tracing::warn!(%error, "cannot list the local volumes");
        }
        if is_retry
            && let Err(error) =
                blocking(&node, |node| node.volumes.local_disk.expire_replaced()).await
        {
            tracing::warn!(%error, "cannot delete the replaced files of local volumes");
        }

        let node_requests = node
            .own_node()
            .map(|cached| NodeRequests::of(&cached))
            .unwrap_or_default();
        snapshotter.take_requested(&node, &node_requests).await;
        execute_pending(&node, &node_requests, is_retry).await;

        report_deleted_files(&node);
        // Without a report, a new node can take no replica and no moved volume.
        if is_retry
            || node
                .own_node()
                .is_some_and(|cached| Space::of(&cached).is_none())
        {
            report_space(&node).await;
        }
        if is_retry {
            retry_at = Instant::now() + RETRY_INTERVAL;
        }

        // Wait until the Node changes, or the next retry is due.
        loop {
            match timeout_at(retry_at, changes.next()).await {
                Ok(Some(CacheChange::Applied { new, .. }))
                    if new.name() == node.config.node_name =>
                {
                    break;
                }
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(_) => break,
            }
        }
    }
}

/// Executes the requests without a response, except for snapshots. With `is_retry`, also repeats
/// the requests that failed.
async fn execute_pending(node: &Arc<KubeletContext>, node_requests: &NodeRequests, is_retry: bool) {
    for (name, request) in &node_requests.requests {
        if matches!(request, Request::Snapshot(_)) {
            continue;
        }
        let is_due = match node_requests.result(name, request) {
            None => true,
            Some(Err(_)) => is_retry,
            Some(Ok(())) => false,
        };
        if !is_due {
            continue;
        }

        let result = {
            let name = name.clone();
            let request = request.clone();
            blocking(node, move |node| execute(node, &name, &request)).await
        };
        let response = Response {
            request: request.clone(),
            error: result.err().map(|error| error.to_string()),
            time: None,
        };
        respond(node, vec![(name.clone(), response)]).await;
    }
}

/// Runs `work` on a thread that may block.
async fn blocking<T: Send + 'static>(
    node: &Arc<KubeletContext>,
    work: impl FnOnce(&KubeletContext) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let node = node.clone();
    tokio::task::spawn_blocking(move || work(&node)).await?
}

/// Writes the responses whose requests still exist. If that fails, the caller tries again later.
async fn respond(node: &KubeletContext, responses: Vec<(String, Response)>) {
    let Some(cached) = node.own_node() else {
        return;
    };
    let node_requests = NodeRequests::of(&cached);
    let mut annotations = Map::new();
    for (name, response) in responses {
        if node_requests.requests.get(&name) != Some(&response.request) {
            continue;
        }

        // Compare only success and failure. The text of an error changes with the free space, and
        // every new text would be sent to all nodes.
        let is_reported = node_requests
            .result(&name, &response.request)
            .is_some_and(|result| result.is_err() == response.error.is_some());
        if !is_reported {
            annotations.insert(format!("{RESPONSE_PREFIX}{name}"), encode(&response));
        }
    }
    if annotations.is_empty() {
        return;
    }

    // With the resource version, a delayed response cannot be mistaken for the response to a later
    // request.
    let body = json!({
        "metadata": {"resourceVersion": cached.resource_version(), "annotations": annotations},
    });
    patch_node(node, body).await;
}

/// Records an event for each replaced file that was deleted before its day had passed.
fn report_deleted_files(node: &KubeletContext) {
    let Some(own_node) = node.own_node() else {
        return;
    };
    for path in node.volumes.local_disk.take_deleted_early() {
        let message = format!(
            "Deleted {} because the disk is short of space; \
             `orlop volume recover` and `orlop rollout undo` no longer have this file",
            path.display()
        );
        node.recorder.event(
            &*own_node,
            EventType::Warning,
            "ReplacedVolumeDeleted",
            message,
        );
    }
}

/// Writes the free space to the Node if it has changed much.
async fn report_space(node: &Arc<KubeletContext>) {
    let space = match blocking(node, |node| node.volumes.local_disk.space()).await {
        Ok(space) => space,
        Err(error) => {
            // No warning is needed: a disk that cannot be measured makes the node not ready.
            tracing::debug!(%error, "cannot measure the space for volumes; not reporting it");
            return;
        }
    };

    if node
        .own_node()
        .is_some_and(|cached| must_report(Space::of(&cached), space))
    {
        patch_node(
            node,
            json!({"metadata": {"annotations": {SPACE: encode(&space)}}}),
        )
        .await;
    }
}

/// Sends a merge patch for the Node. A failure is only logged: callers compare the Node again
/// later.
pub(crate) async fn patch_node(node: &KubeletContext, body: Value) {
    let patch = Patch::new(PatchType::Merge, body);
    let sent = timeout(
        RESPONSE_TIMEOUT,
        node.client
            .patch::<Node>(None, &node.config.node_name, &patch),
    )
    .await;
    if let Err(error) = sent
        .map_err(client::ClientError::transport)
        .and_then(|result| result)
    {
        tracing::debug!(%error, "cannot write the state of local volumes to the Node, will retry");
    }
}

fn content_of(is_block: bool) -> Content {
    if is_block {
        Content::Block
    } else {
        Content::Ext4
    }
}

fn execute(node: &KubeletContext, name: &str, request: &Request) -> io::Result<()> {
    let config = &node.config;
    let volume = |name: &str, content| {
        if name.starts_with(SNAPSHOT_PREFIX) {
            snapshot::file(&config.data_dir, name, content)
        } else {
            LoopVolume::new(&config.data_dir, name, content)
        }
    };

    match request {
        Request::Create {
            bytes,
            block,
            source,
            full,
        } => {
            let target = volume(name, content_of(*block))?;
            let source = source
                .as_ref()
                .map(|source| volume(source, content_of(*block)))
                .transpose()?;
            create(node, &target, *bytes, source.as_ref(), *full)?;
            // The claim may have been changed since an earlier request.
            extend(node, &target, *bytes)
        }
        Request::Expand { bytes } => {
            // The request does not say what the volume contains, so look which file exists.
            let file_system = volume(name, Content::Ext4)?;
            let target = if file_system.size()?.is_some() {
                file_system
            } else {
                volume(name, Content::Block)?
            };
            extend(node, &target, *bytes)
        }
        Request::Delete => {
            for content in Content::ALL {
                volume(name, content)?.delete()?;
            }
            loop_volume::release_snapshot::delete_all(&config.data_dir, name)?;
            // The state of the replication has the same name for either content.
            Source::open(&config.data_dir, volume(name, Content::Ext4)?.id())?.forget()
        }
        Request::Snapshot(_) => Err(io::Error::other("snapshots are taken in groups")),
    }
}

/// Creates a volume, unless it exists: a copy of `source`, or else an empty volume.
fn create(
    node: &KubeletContext,
    volume: &LoopVolume,
    bytes: u64,
    source: Option<&LoopVolume>,
    is_fully_allocated: bool,
) -> io::Result<()> {
    if volume.size()?.is_none() {
        // Frees the space of an interrupted attempt.
        volume.delete()?;
        let needed_bytes = if is_fully_allocated {
            bytes
        } else if let Some(source) = source {
            source.bytes_to_copy(bytes)?
        } else {
            volume.bytes_to_create_thin(bytes)?
        };
        node.volumes.local_disk.require_space(needed_bytes)?;
    }

    match source {
        Some(source) => volume.create_copy(bytes, source),
        None if is_fully_allocated => volume.create(bytes, &new_identity()),
        None => volume.create_thin(bytes, &new_identity()),
    }
}

/// Takes snapshots at one point in time, unless all of them exist. Returns that time.
fn take_snapshot_group(
    node: &KubeletContext,
    freezer: &Freezer,
    requests: &[(String, SnapshotRequest)],
) -> io::Result<Timestamp> {
    let config = &node.config;
    let mut snapshots = Vec::new();
    for (name, SnapshotRequest { source, block, .. }) in requests {
        snapshots.push(Snapshot {
            source: LoopVolume::new(&config.data_dir, source, content_of(*block))?,
            target: snapshot::file(&config.data_dir, name, content_of(*block))?,
        });
    }

    let time = match snapshot::taken_at(&snapshots) {
        Some(time) => time,
        None => {
            let needed = snapshots
                .iter()
                .map(|snapshot| snapshot::needed_bytes(&snapshot.source))
                .sum::<io::Result<u64>>()?;
            node.volumes.local_disk.require_copy_space(needed)?;
            let seconds = requests
                .iter()
                .map(|(_, request)| request.freeze_timeout_seconds)
                .min();
            snapshot::take(
                &snapshots,
                freezer,
                Duration::from_secs(seconds.unwrap_or_default().into()),
            )?
        }
    };
    Timestamp::try_from(time).map_err(io::Error::other)
}

fn extend(node: &KubeletContext, volume: &LoopVolume, bytes: u64) -> io::Result<()> {
    node.volumes
        .local_disk
        .require_space(volume.bytes_to_extend(bytes)?)?;
    volume.extend(bytes)
}

/// Returns the identity of a new file system.
pub(crate) fn new_identity() -> Identity {
    let created = Timestamp::now().as_second().try_into().unwrap_or_default();
    Identity {
        uuid: rand::random(),
        hash_seed: rand::random(),
        created,
    }
}

fn fill_holes(node: &KubeletContext) -> io::Result<()> {
    for volume in loop_volume::list(&node.config.data_dir)? {
        if let Err(error) = volume.fill_holes() {
            tracing::warn!(
                path = ?volume.path(),
                %error,
                "cannot allocate all blocks of a local volume"
            );
        }
    }
    Ok(())
}

// === impl Snapshotter ===

impl Snapshotter {
    /// Takes the snapshots that have no result yet, group by group, and sends the results that the
    /// Node lacks.
    async fn take_requested(&mut self, node: &Arc<KubeletContext>, node_requests: &NodeRequests) {
        self.responses
            .retain(|name, response| node_requests.requests.get(name) == Some(&response.request));

        let mut groups: BTreeMap<String, Vec<(String, SnapshotRequest)>> = BTreeMap::new();
        for (name, request) in &node_requests.requests {
            if let Request::Snapshot(snapshot) = request
                && node_requests.result(name, request).is_none()
                && !self.responses.contains_key(name)
            {
                groups
                    .entry(snapshot.group.clone())
                    .or_default()
                    .push((name.clone(), snapshot.clone()));
            }
        }

        for group in groups.into_values() {
            let requests = group.clone();
            let freezer = self.freezer.clone();
            let taken = blocking(node, move |node| {
                take_snapshot_group(node, &freezer, &requests)
            })
            .await;
            let (time, error) = match taken {
                Ok(time) => (Some(time), None),
                Err(error) => (None, Some(error.to_string())),
            };
            for (name, request) in group {
                let response = Response {
                    request: Request::Snapshot(request),
                    error: error.clone(),
                    time,
                };
                self.responses.insert(name, response);
            }
        }

        respond(node, self.responses.clone().into_iter().collect()).await;
    }
}

impl Drop for Snapshotter {
    fn drop(&mut self) {
        self.freezer.stop();
    }
}
