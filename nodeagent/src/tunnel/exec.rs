//! Sessions of `kubectl exec` and `kubectl attach`.

use std::time::Duration;

use cri::{ContainerId, ContainerRuntime, ExecRequest, StreamInput, StreamOutput, StreamSession};
use futures::{SinkExt, StreamExt};
use proto::tunnel::{Exit, Frame, frame};
use tokio::sync::mpsc;

use super::{Frames, HttpError, send, to_http_error};

/// Maximum time that a command with a terminal waits for its size. Not every client sends one.
const TERMINAL_SIZE_TIMEOUT: Duration = Duration::from_millis(250);

/// Runs a command in a container.
pub(super) async fn run(
    runtime: &dyn ContainerRuntime,
    id: &ContainerId,
    mut request: ExecRequest,
    mut incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> Result<(), HttpError> {
    if !request.tty {
        let session = runtime.exec(id, request).await.map_err(to_http_error)?;
        return attach(session, incoming, frames).await;
    }

    // Many programs read the size only at their start, and the client sends it only when the
    // session is ready.
    send(frames, frame::Frame::Ready(true)).await;
    let first = tokio::time::timeout(TERMINAL_SIZE_TIMEOUT, next_input(&mut incoming))
        .await
        .inspect_err(|_| tracing::debug!("the client sent no terminal size; starting without it"))
        .ok()
        .flatten();
    if let Some(StreamInput::Resize { width, height }) = first {
        request.terminal_size = Some((width, height));
    }

    let mut session = runtime.exec(id, request).await.map_err(to_http_error)?;
    if let Some(first) = first {
        // Fails if the process has exited, which its output reports.
        let _ = session.input.send(first).await;
    }
    forward(session, incoming, frames).await
}

/// Connects the client to a running process.
pub(super) async fn attach(
    session: StreamSession,
    incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> Result<(), HttpError> {
    send(frames, frame::Frame::Ready(true)).await;
    forward(session, incoming, frames).await
}

/// Returns the client's next input, or `None` when it has disconnected.
async fn next_input(incoming: &mut mpsc::Receiver<Frame>) -> Option<StreamInput> {
    loop {
        let input = match incoming.recv().await?.frame {
            Some(frame::Frame::Stdin(bytes)) => StreamInput::Stdin(bytes.into()),
            Some(frame::Frame::CloseStdin(_)) => StreamInput::CloseStdin,
            Some(frame::Frame::Resize(size)) => StreamInput::Resize {
                width: u16::try_from(size.width).unwrap_or(u16::MAX),
                height: u16::try_from(size.height).unwrap_or(u16::MAX),
            },
            _ => continue,
        };
        return Some(input);
    }
}

async fn forward(
    session: StreamSession,
    mut incoming: mpsc::Receiver<Frame>,
    frames: &Frames,
) -> Result<(), HttpError> {
    let StreamSession {
        mut input,
        mut output,
    } = session;
    let forward_input = async move {
        while let Some(item) = next_input(&mut incoming).await {
            if input.send(item).await.is_err() {
                // The process has closed its stdin. Continue with its output.
                std::future::pending::<()>().await;
            }
        }
    };

    let forward_output = async {
        while let Some(item) = output.next().await {
            let frame = match item.map_err(to_http_error)? {
                StreamOutput::Stdout(bytes) => frame::Frame::Stdout(bytes.into()),
                StreamOutput::Stderr(bytes) => frame::Frame::Stderr(bytes.into()),
                StreamOutput::Exit(code) => frame::Frame::Exit(Exit { code }),
            };
            let has_exited = matches!(frame, frame::Frame::Exit(_));
            if !send(frames, frame).await || has_exited {
                break;
            }
        }
        Ok(())
    };

    // Stop when the process exits or the client disconnects. (Closing stdin alone arrives as a
    // frame.) Dropping the session sends SIGHUP to a TTY process and closes stdin otherwise.
    tokio::select! {
        biased;
        result = forward_output => result,
        () = forward_input => Ok(()),
        () = frames.closed() => Ok(()),
    }
}
