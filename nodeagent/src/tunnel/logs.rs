//! Sends container logs to a client.

use std::sync::Arc;

use api_typed::log_search::{NodeSearch, Record};
use cri::{ContainerState, ContainerStatus};
use http::StatusCode;
use jiff::Timestamp;
use nodeagent_core::lifecycle::PodWorkerState;
use nodeagent_core::logs::LogOptions;
use proto::tunnel::{Frame, Logs, frame};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::{Frames, HttpError, default_container, find_pod, send};
use crate::pod_manager::{MAX_LOG_FOLLOWERS, PodManager};
use crate::pod_worker::PodHandle;
use crate::{container_log, log_search};

/// Maximum numbers of searches that run at once.
const MAX_SEARCHES: usize = 16;
const MAX_SEARCHES_OF_NAMESPACE: usize = 4;

/// Sends the answer to a search until its end or until the client disconnects.
pub(super) async fn search(
    manager: &PodManager,
    json: &str,
    incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> Result<(), HttpError> {
    let request: NodeSearch = serde_json::from_str(json)
        .map_err(|error| HttpError(StatusCode::BAD_REQUEST, format!("invalid search: {error}")))?;
    let permit = acquire_search_permit(manager, &request.namespace)?;
    send(frames, frame::Frame::Ready(true)).await;

    if manager.node.config.has_external_kubelet {
        let mut notice = Vec::new();
        let message =
            "nodes with an external kubelet have no lines of deleted pods or of compressed files";
        Record::Notice {
            message: message.to_owned(),
        }
        .write(&mut notice);
        send(frames, frame::Frame::Data(notice)).await;
    }

    let logs = manager.node.logs.clone();
    let bound = manager.bound_pods();
    let (sender, chunks) = mpsc::channel(4);
    let searcher = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        log_search::run(&logs, &request, bound, &sender)
    });

    if forward_log(chunks, incoming, frames).await
        && let Ok(Err(error)) = searcher.await
    {
        return Err(HttpError(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("cannot read the logs: {error}"),
        ));
    }
    Ok(())
}

/// Counts a search against the limits of the node and the namespace, until the result is dropped.
fn acquire_search_permit(manager: &PodManager, namespace: &str) -> Result<Arc<str>, HttpError> {
    let mut running = manager.log_searches.lock();
    running.retain(|search| search.strong_count() > 0);
    let in_namespace = running
        .iter()
        .filter(|search| search.upgrade().as_deref() == Some(namespace))
        .count();
    if running.len() >= MAX_SEARCHES || in_namespace >= MAX_SEARCHES_OF_NAMESPACE {
        return Err(HttpError(
            StatusCode::TOO_MANY_REQUESTS,
            "too many searches are running; try again later".to_owned(),
        ));
    }

    let permit = Arc::from(namespace);
    running.push(Arc::downgrade(&permit));
    Ok(permit)
}

fn acquire_follow_permit(manager: &PodManager) -> Result<OwnedSemaphorePermit, HttpError> {
    let followers = manager.log_followers.clone();
    followers.try_acquire_owned().map_err(|_| {
        let message = format!(
            "{MAX_LOG_FOLLOWERS} logs are already being followed on this node; try again later"
        );
        HttpError(StatusCode::TOO_MANY_REQUESTS, message)
    })
}

/// Sends a container's log until its end or until the client disconnects.
pub(super) async fn read(
    manager: &Arc<PodManager>,
    request: Logs,
    incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> Result<(), HttpError> {
    let handle = find_pod(manager, &request.namespace, &request.pod, &request.uid)?;
    let pod = handle.pod();
    let container = default_container(&pod, &request.container);
    let status = find_container(&handle, &container, &request)?;
    let path = manager.node.logs.path(&pod, &container, status.attempt);
    let log_options = log_options(&request);

    let follow = request.follow;
    let permit = if follow {
        Some(acquire_follow_permit(manager)?)
    } else {
        None
    };
    send(frames, frame::Frame::Ready(true)).await;

    let (sender, chunks) = mpsc::channel::<Vec<u8>>(4);
    let has_ended = move || {
        let state_machine = handle.state_machine();
        let current = state_machine
            .container_instances(&container)
            .and_then(|(current, _)| current);
        let is_running = current.is_some_and(|instance| {
            instance.id == status.id && !matches!(instance.state, ContainerState::Exited { .. })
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
        Ok(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => Err(HttpError(
            StatusCode::INTERNAL_SERVER_ERROR,
            error.to_string(),
        )),
        // A missing file counts as an empty log.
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
                StatusCode::BAD_REQUEST,
                format!("container {container} is not valid for pod {pod}"),
            )
        })?;

    if request.previous {
        let missing =
            || format!("previous terminated container \"{container}\" in pod \"{pod}\" not found");
        return previous
            .cloned()
            .ok_or_else(|| HttpError(StatusCode::BAD_REQUEST, missing()));
    }
    current.cloned().ok_or_else(|| {
        HttpError(
            StatusCode::BAD_REQUEST,
            state_machine.missing_log_reason(container),
        )
    })
}

/// Converts the request to log options.
fn log_options(request: &Logs) -> LogOptions {
    // `since_time` is empty, and so does not parse, if the request has no such option.
    let since = if let Ok(time) = request.since_time.parse::<Timestamp>() {
        Some(time)
    } else if let Some(seconds) = request.since_seconds {
        let ago = jiff::SignedDuration::from_secs(seconds);
        Some(Timestamp::now().checked_sub(ago).unwrap_or(Timestamp::MIN))
    } else {
        None
    };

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
/// It must watch for the disconnection, because a quiet container has no output that could fail to
/// be sent. The reader stops when the channel is closed.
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
