//! Sends container logs to a client.

use std::sync::Arc;

use api_typed::log_search::{NodeSearch, Record};
use cri::{ContainerState, ContainerStatus};
use jiff::Timestamp;
use nodeagent_core::lifecycle::PodWorkerState;
use nodeagent_core::logs::LogOptions;
use proto::tunnel::{Frame, Logs, frame};
use tokio::sync::mpsc;

use super::{Frames, HttpError, default_container, find_pod, send};
use crate::pod_manager::{MAX_LOG_FOLLOWERS, PodManager};
use crate::pod_worker::PodHandle;
use crate::{container_log, log_search};

/// Maximum numbers of searches that run at once.
const MAX_SEARCHES: usize = 16;
const MAX_SEARCHES_OF_NAMESPACE: usize = 4;

/// Sends the answer to a search until its end or until the client disconnects.
pub(super) async fn search(
    pods: &PodManager,
    json: &str,
    incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> Result<(), HttpError> {
    let request: NodeSearch = serde_json::from_str(json)
        .map_err(|error| HttpError(400, format!("invalid search: {error}")))?;
    let permit: Arc<str> = Arc::from(request.namespace.as_str());
    {
        let mut running = pods.log_searches.lock();
        running.retain(|it| it.strong_count() > 0);
        let own = running
            .iter()
            .filter(|it| it.upgrade().as_ref() == Some(&permit))
            .count();
        if running.len() >= MAX_SEARCHES || own >= MAX_SEARCHES_OF_NAMESPACE {
            return Err(HttpError(
                429,
                "too many searches are running; try again later".to_owned(),
            ));
        }
        running.push(Arc::downgrade(&permit));
    }
    send(frames, frame::Frame::Ready(true)).await;

    if pods.node.config.has_external_kubelet {
        let mut notice = Vec::new();
        let message =
            "nodes with an external kubelet have no lines of deleted pods or of compressed files";
        Record::Notice {
            message: message.to_owned(),
        }
        .write(&mut notice);
        send(frames, frame::Frame::Data(notice)).await;
    }

    let logs = pods.node.logs.clone();
    let bound = pods.bound();
    let (sender, chunks) = mpsc::channel(4);
    let searcher = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        log_search::run(&logs, &request, bound, &sender)
    });

    if forward_log(chunks, incoming, frames).await
        && let Ok(Err(error)) = searcher.await
    {
        return Err(HttpError(500, format!("cannot read the logs: {error}")));
    }
    Ok(())
}

/// Sends a container's log until its end or until the client disconnects.
pub(super) async fn read(
    pods: &Arc<PodManager>,
    request: Logs,
    incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> Result<(), HttpError> {
    let handle = find_pod(pods, &request.namespace, &request.pod, &request.uid)?;
    let pod = handle.pod();
    let container = default_container(&pod, &request.container);
    let status = find_container(&handle, &container, &request)?;
    let path = pods.node.logs.path(&pod, &container, status.attempt);
    let log_options = log_options(&request);
    let follow = request.follow;
    let permit = follow
        .then(|| pods.log_followers.clone().try_acquire_owned())
        .transpose()
        .map_err(|_| {
            let message = format!(
                "{MAX_LOG_FOLLOWERS} logs are already being followed on this node; try again later"
            );
            HttpError(429, message)
        })?;
    send(frames, frame::Frame::Ready(true)).await;
    let (sender, chunks) = mpsc::channel::<Vec<u8>>(4);
    let has_ended = move || {
        let state_machine = handle.state_machine();
        let current = state_machine
            .container_instances(&container)
            .and_then(|(current, _)| current);
        let is_running = current.is_some_and(|it| {
            it.id == status.id && !matches!(it.state, ContainerState::Exited { .. })
        });
        !is_running || state_machine.state() == PodWorkerState::Removed
    };
    let reader = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        container_log::read(&path, log_options, follow, has_ended, &sender)
    });
    if !forward_log(chunks, incoming, frames).await {
        return Ok(());
    }
    match reader.await {
        Ok(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(HttpError(500, error.to_string()))
        }
        _ => Ok(()),
    }
}

/// Returns the container whose log is requested: the current or the previous instance.
fn find_container(
    handle: &PodHandle,
    container: &str,
    request: &Logs,
) -> Result<ContainerStatus, HttpError> {
    let pod = &request.pod;
    let state_machine = handle.state_machine();
    let (current, previous) = state_machine
        .container_instances(container)
        .ok_or_else(|| {
            HttpError(
                400,
                format!("container {container} is not valid for pod {pod}"),
            )
        })?;
    if request.previous {
        let missing =
            || format!("previous terminated container \"{container}\" in pod \"{pod}\" not found");
        return previous.cloned().ok_or_else(|| HttpError(400, missing()));
    }
    current
        .cloned()
        .ok_or_else(|| HttpError(400, state_machine.missing_log_reason(container)))
}

/// Converts the request to log options.
fn log_options(request: &Logs) -> LogOptions {
    let since = request.since_time.parse::<Timestamp>().ok().or_else(|| {
        request.since_seconds.map(|seconds| {
            let ago = jiff::SignedDuration::from_secs(seconds);
            Timestamp::now().checked_sub(ago).unwrap_or(Timestamp::MIN)
        })
    });
    let unsigned = |value: Option<i64>| value.and_then(|value| u64::try_from(value).ok());
    LogOptions {
        since,
        tail_lines: unsigned(request.tail_lines),
        limit_bytes: unsigned(request.limit_bytes),
        timestamps: request.timestamps,
    }
}

/// Forwards log chunks to the client. Returns false if the client has disconnected.
///
/// It must watch for the disconnection, because a quiet container has no output that could fail to be sent. The
/// reader stops when the channel is closed.
async fn forward_log(
    mut chunks: mpsc::Receiver<Vec<u8>>,
    mut incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> bool {
    let disconnected = async {
        tokio::select! {
            () = frames.closed() => {}
            () = async { while incoming.recv().await.is_some() {} } => {}
        }
    };
    tokio::pin!(disconnected);
    loop {
        tokio::select! {
            chunk = chunks.recv() => match chunk {
                Some(chunk) => {
                    if !send(frames, frame::Frame::Data(chunk)).await {
                        return false;
                    }
                }
                None => return true,
            },
            () = &mut disconnected => return false,
        }
    }
}
