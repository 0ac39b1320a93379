//! Answers the [`NodeQuery`] of a server. The server has already checked the caller's permissions
//! (docs/adr/045-explanations.md).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::container_options::anonymous_data_mounts;
use api_typed::object::Object as _;
use api_typed::observation::{
    AGENT_METHOD, AGENT_PATH, FailedLookup, ListeningSocket, NodeQuery, NodeStorage, PodUsage,
    PolicyDrop,
};
use bytes::Bytes;
use cri::{ContainerState, ContainerStatus, RuntimeError, SandboxStatus};
use hostfs::blocking::may_block;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use k8s_openapi::api::core::v1::{Pod, Volume};
use nodeagent_core::disk_thresholds::volume_reserve;
use nodeagent_core::eviction::Signal;
use nodeagent_core::network_files;
use nodeagent_core::pod;
use nodeagent_core::volume::usage::VolumeUsage;
use secure_serving::{TEXT, respond};
use tokio::sync::Semaphore;
use volume_store::loop_volume;

use crate::config::NetworkObserver;
use crate::context::KubeletContext;
use crate::pod_manager::PodManager;
use crate::pod_worker::PodHandle;
use crate::volume_manager::driver::file_system_usage;
use crate::{netns_tcp, volumes};

/// Maximum time to measure a volume. After it, the last measurement is used.
const VOLUME_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of volume files in an answer. The API server that asks accepts only answers of a
/// limited size.
const MAX_FILES: usize = 1000;
/// Maximum time to search the anonymous volumes of a pod for written files.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(100);

/// Limit of the threads that list the volume files. On a stalled disk they outlast their queries.
static LISTING_PERMITS: Semaphore = Semaphore::const_new(2);
/// Limit of the queries in progress. Each can take a thread.
static QUERY_PERMITS: Semaphore = Semaphore::const_new(16);

/// Why there is no observation. It is displayed after "because".
#[derive(Debug, thiserror::Error)]
enum ObserveError {
    #[error("the node does not understand the query; upgrade it")]
    InvalidQuery,
    #[error("the pod is not running")]
    NotRunning,
    #[error("the pod shares the network of its node")]
    HostNetwork,
    #[error("the pod does not use the DNS server of this node's agent")]
    OtherDns,
    #[error("the node does not observe its network")]
    NoObserver,
    #[error("its node has an external kubelet")]
    ExternalKubelet,
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Whether a request is for an observation. Its special HTTP method is the access control: users
/// reach the agent through `nodes/proxy`, which does not forward that method, so only servers can
/// send it.
pub(super) fn is_requested<B>(request: &Request<B>) -> bool {
    request.method().as_str() == AGENT_METHOD && request.uri().path() == AGENT_PATH
}

/// Returns the response to the query string of a request.
pub(super) async fn serve(query: String, manager: &PodManager) -> Response<Full<Bytes>> {
    // The semaphore is never closed.
    let _permit = QUERY_PERMITS.acquire().await;
    match observe(&query, manager).await {
        Ok(json) => respond(StatusCode::OK, super::JSON, json),
        Err(error) => respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, error.to_string()),
    }
}

async fn observe(query: &str, manager: &PodManager) -> Result<String, ObserveError> {
    let query = api::url_encoding::decode_segment(query).ok_or(ObserveError::InvalidQuery)?;
    let node: &KubeletContext = &manager.node;
    let query: NodeQuery = serde_json::from_str(&query).map_err(|_| ObserveError::InvalidQuery)?;

    let json = match query {
        NodeQuery::Usage(_) | NodeQuery::KeptLog(_) if node.config.has_external_kubelet => {
            return Err(ObserveError::ExternalKubelet);
        }
        NodeQuery::Sockets(uid) => {
            let pod = bound_pod(manager, &uid)?;
            serde_json::to_string(&listening_sockets(node, &pod).await?)
        }
        NodeQuery::FailedLookups(uid) => {
            let pod = bound_pod(manager, &uid)?;
            serde_json::to_string(&failed_lookups(node, &pod).await?)
        }
        NodeQuery::PolicyDrops(uid) => {
            let pod = bound_pod(manager, &uid)?;
            serde_json::to_string(&policy_drops(node, &pod).await?)
        }
        NodeQuery::Usage(uid) => {
            serde_json::to_string(&usage(node, &find_worker(manager, &uid)?).await?)
        }
        NodeQuery::Storage => serde_json::to_string(&storage(manager).await?),
        NodeQuery::KeptLog(run) => {
            let logs = node.logs.clone();
            let lines = tokio::task::spawn_blocking(move || logs.last_lines(&run)).await??;
            serde_json::to_string(&lines)
        }
        // The socket of the gateway is in the data directory, whose disk can stall.
        NodeQuery::RouteErrors(query) => {
            let request = observer(node)?.route_errors(query);
            // The gateway's answer is JSON already.
            return Ok(may_block(request).await?);
        }
    };
    Ok(json?)
}

fn find_worker(manager: &PodManager, uid: &str) -> Result<PodHandle, ObserveError> {
    manager
        .workers()
        .get(uid)
        .cloned()
        .ok_or(ObserveError::NotRunning)
}

fn bound_pod(manager: &PodManager, uid: &str) -> Result<Arc<Pod>, ObserveError> {
    manager
        .bound_pods()
        .into_iter()
        .find(|pod| pod.uid() == uid)
        .ok_or(ObserveError::NotRunning)
}

fn observer(node: &KubeletContext) -> Result<Arc<dyn NetworkObserver>, ObserveError> {
    node.config
        .network_observer
        .clone()
        .ok_or(ObserveError::NoObserver)
}

/// Returns the sandbox of a pod with its own network. Traffic in the node's network cannot be
/// attributed to a pod.
async fn sandbox(node: &KubeletContext, pod: &Pod) -> Result<SandboxStatus, ObserveError> {
    if pod::host_network(pod) {
        return Err(ObserveError::HostNetwork);
    }
    let sandboxes = node.runtime.list_sandboxes().await?;
    let sandbox = sandboxes
        .into_iter()
        .find(|sandbox| sandbox.ready && sandbox.pod_uid == pod.uid());
    sandbox
        .filter(|sandbox| !sandbox.ips.is_empty())
        .ok_or(ObserveError::NotRunning)
}

async fn listening_sockets(
    node: &KubeletContext,
    pod: &Pod,
) -> Result<Vec<ListeningSocket>, ObserveError> {
    // With an external kubelet, a RuntimeClass can select a runtime such as gVisor, whose sockets
    // the host's kernel does not list. The agent's own runtime has no such classes.
    if node.config.has_external_kubelet && pod::spec(pod).runtime_class_name.is_some() {
        return Err(ObserveError::ExternalKubelet);
    }

    let sandbox = sandbox(node, pod).await?;
    let netns = node
        .runtime
        .network_namespace(&sandbox.id)
        .await?
        .ok_or(ObserveError::HostNetwork)?;
    Ok(netns_tcp::run_in(&netns, netns_tcp::read_sockets).await?)
}

async fn failed_lookups(
    node: &KubeletContext,
    pod: &Pod,
) -> Result<Vec<FailedLookup>, ObserveError> {
    let ips = sandbox(node, pod).await?.ips;
    let search =
        network_files::cluster_search(pod, &node.config.dns()).ok_or(ObserveError::OtherDns)?;
    observer(node)?
        .failed_lookups(&ips, &search)
        .ok_or(ObserveError::OtherDns)
}

async fn policy_drops(node: &KubeletContext, pod: &Pod) -> Result<Vec<PolicyDrop>, ObserveError> {
    // NetworkPolicies do not apply to pods in the node's network.
    if pod::host_network(pod) {
        return Ok(Vec::new());
    }
    let sandbox = sandbox(node, pod).await?;
    let observer = observer(node)?;
    let ips = sandbox.ips.clone();
    let mut drops = tokio::task::spawn_blocking(move || observer.policy_drops(&ips)).await??;

    // Drops that are older than the sandbox belong to a former pod with this address.
    let sandbox_age = jiff::Timestamp::now().duration_since(sandbox.created_at);
    if let Ok(age) = u64::try_from(sandbox_age.as_secs()) {
        drops.retain(|dropped| dropped.age_seconds <= age);
    }
    Ok(drops)
}

async fn usage(node: &KubeletContext, handle: &PodHandle) -> Result<PodUsage, ObserveError> {
    let pod = handle.pod();
    let instances = running_instances(handle);
    let runtime = node.runtime.clone();
    let read = move || -> Vec<_> {
        instances
            .into_iter()
            .filter_map(|status| Some((runtime.container_metrics(&status.id)?, status)))
            .collect()
    };
    let measured = tokio::task::spawn_blocking(read).await?;
    let containers = measured
        .iter()
        .map(|(metrics, status)| node.stats.lock().usage(&status.id, &status.name, metrics))
        .collect();

    let specs: &[Volume] = pod::spec(&pod).volumes.as_deref().unwrap_or_default();
    let measurements: Vec<_> = specs
        .iter()
        .map(|volume| volume_usage(node, pod.uid(), volume))
        .collect();
    let usages = futures::future::join_all(measurements).await;
    let volumes = specs
        .iter()
        .zip(usages)
        .filter_map(|(volume, usage)| usage?.observed(&volume.name))
        .collect();

    let written_bytes = written_bytes(node, &pod).await?;
    Ok(PodUsage {
        containers,
        volumes,
        written_bytes,
    })
}

/// Measures what a pod has written to its anonymous volumes. Only files that were modified since
/// the pod's start count; files that were copied from its image are older.
async fn written_bytes(
    node: &KubeletContext,
    pod: &Pod,
) -> Result<BTreeMap<String, u64>, ObserveError> {
    let names: Vec<String> = anonymous_data_mounts(pod)
        .iter()
        .map(|(_, mount)| mount.name.clone())
        .collect();
    if names.is_empty() {
        return Ok(BTreeMap::new());
    }

    let pod_dir = node.pod_dir(pod.uid());
    let start = pod
        .status
        .as_ref()
        .and_then(|status| status.start_time.as_ref());
    let since = start
        .map_or(pod.creation_timestamp(), |time| time.0)
        .as_second();

    let measure = move || -> io::Result<BTreeMap<String, u64>> {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let mut sizes = BTreeMap::new();
        for name in names {
            let size =
                volumes::written_bytes(&volumes::volume_dir(&pod_dir, &name), since, deadline);
            // The directory is missing if the volume is not set up yet.
            if let Some(size) = atomic_file::if_exists(size)? {
                sizes.insert(name, size);
            }
        }
        Ok(sizes)
    };
    Ok(tokio::task::spawn_blocking(measure).await??)
}

async fn storage(manager: &PodManager) -> Result<NodeStorage, ObserveError> {
    // The semaphore is never closed.
    let permit = LISTING_PERMITS.acquire().await;
    let node = manager.node.clone();
    let replication = manager.replication.clone();
    let read = move || -> io::Result<_> {
        let _permit = permit;
        Ok((
            node.volumes.local_disk.measure()?,
            volume_file_ages(&node)?,
            replication.progress(),
        ))
    };
    let (disk, files, replicas) = tokio::task::spawn_blocking(read).await??;

    // The disk counts as full at the first limit that it reaches: pods are evicted at their
    // threshold, and writes to local volumes fail at the volume reserve.
    let node: &KubeletContext = &manager.node;
    let eviction = node
        .config
        .eviction
        .hard
        .amount(Signal::NodeFsAvailable, disk.capacity);
    let has_volumes = !files.is_empty() || !replicas.is_empty();
    let reserve = if has_volumes {
        eviction.max(volume_reserve(disk.capacity))
    } else {
        eviction
    };

    Ok(NodeStorage {
        directory: loop_volume::directory(&node.config.data_dir)
            .display()
            .to_string(),
        has_more_files: files.len() > MAX_FILES,
        files: files.into_iter().take(MAX_FILES).collect(),
        is_transferring: !node.transfers.is_empty(),
        replicas,
        ..manager.history.storage_report(node, disk, reserve)
    })
}

/// Returns the seconds since the last write to each local volume, by its name. The result also has
/// leftover replicas, whose volumes are not assigned to this node. Their names start with the
/// directory of replicas.
fn volume_file_ages(node: &KubeletContext) -> io::Result<BTreeMap<String, u64>> {
    let volumes = loop_volume::list(&node.config.data_dir)?
        .into_iter()
        .map(|volume| (volume.id().name, volume));
    let mut replicas = loop_volume::list_replicas(&node.config.data_dir)?;
    node.volumes.with_assignments(|assignments, _, _| {
        replicas.retain(|replica| !assignments.volumes.contains_key(&replica.id().name))
    });
    let replicas = replicas.into_iter().map(|replica| {
        (
            format!("{}/{}", loop_volume::REPLICAS_DIR, replica.id().name),
            replica,
        )
    });

    let mut files = BTreeMap::new();
    for (name, volume) in volumes.chain(replicas) {
        let Some(metadata) = atomic_file::if_exists(volume.path().metadata())? else {
            continue;
        };
        let modified = metadata.modified()?;

        // The time is in the future if the clock was set back.
        let age = modified.elapsed().map_or(0, |age| age.as_secs());
        files.insert(name, age);
    }
    Ok(files)
}

fn running_instances(handle: &PodHandle) -> Vec<ContainerStatus> {
    let machine = handle.state_machine();
    machine
        .all_instances()
        .filter(|status| matches!(status.state, ContainerState::Running { .. }))
        .cloned()
        .collect()
}

/// Measures a volume that has a file system of its own.
async fn volume_usage(node: &KubeletContext, uid: &str, volume: &Volume) -> Option<VolumeUsage> {
    if volume.empty_dir.is_some()
        && volumes::source(volume).is_some_and(|source| source.is_in_memory())
    {
        let dir = volumes::volume_dir(&node.pod_dir(uid), &volume.name);
        let usage = tokio::task::spawn_blocking(move || file_system_usage(&dir))
            .await
            .inspect_err(|error| tracing::debug!(%error, "a measurement did not finish"))
            .ok()?;
        return match usage {
            Ok(usage) => Some(usage),
            Err(error) => {
                let volume = &volume.name;
                tracing::debug!(volume, %error, "cannot measure a volume; omitting it");
                None
            }
        };
    }

    let published = node.volumes.published(uid, &volume.name)?;
    node.volumes.current_usage(&published, VOLUME_TIMEOUT).await
}
