//! Exec and attach sessions through a container's shim.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use cri::{
    ExecOptions, ExecRequest, ExecSyncResponse, RuntimeError, StreamInput, StreamOutput,
    StreamSession,
};
use futures::StreamExt;
use tokio::io::AsyncWriteExt;

use super::shim_client::{ShimConnection, ShimError, exit_code, next_frame, request};
use crate::shim::bundle::ExecSpec;
use crate::shim::protocol::{self, FrameType};

/// Maximum output that [`exec_sync`] returns per stream, in bytes.
const MAX_OUTPUT: usize = 16 * 1024;

/// Maximum stdin payload of one frame, in bytes.
const MAX_STDIN_CHUNK: usize = 64 * 1024;

/// Starts a command in a container and connects to its streams.
///
/// # Errors
/// If the container is not running or the command cannot be started.
pub async fn exec(dir: &Path, config: ExecRequest) -> Result<StreamSession, RuntimeError> {
    let exec = ExecSpec {
        args: config.command,
        stdin: config.stdin,
        tty: config.tty,
        terminal_size: config.terminal_size,
        kill_on_close: false,
    };
    Ok(session(start_exec(dir, &exec).await?))
}

/// Connects to the streams of the container's init process.
///
/// # Errors
/// If the shim is unreachable or refuses the session.
pub async fn attach(dir: &Path) -> Result<StreamSession, RuntimeError> {
    Ok(session(request(dir, FrameType::Attach, b"").await?))
}

/// Runs a command in a container and returns its output. Kills it after `timeout`; zero means no
/// timeout.
///
/// # Errors
/// If the command cannot be started or times out, or the connection to the shim ends early.
pub async fn exec_sync(
    dir: &Path,
    command: Vec<String>,
    timeout: Duration,
) -> Result<ExecSyncResponse, RuntimeError> {
    // Otherwise a probe or a hook could have a user that admission has not seen.
    if command
        .first()
        .is_some_and(|program| program == ExecOptions::PROGRAM)
    {
        return Err(RuntimeError::InvalidConfig(format!(
            "only exec can run {}",
            ExecOptions::PROGRAM
        )));
    }

    let exec = ExecSpec {
        args: command,
        stdin: false,
        tty: false,
        terminal_size: None,
        kill_on_close: true,
    };
    let run = async {
        let mut connection = start_exec(dir, &exec).await?;
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        loop {
            match next_frame(&mut connection.stream, &mut connection.rest)
                .await
                .map_err(ShimError::from)?
            {
                Some((FrameType::Stdout, bytes)) => append_limited(&mut stdout, &bytes),
                Some((FrameType::Stderr, bytes)) => append_limited(&mut stderr, &bytes),
                Some((FrameType::Exit, code)) => {
                    let exit_code = exit_code(&code);
                    return Ok(ExecSyncResponse {
                        exit_code,
                        stdout: stdout.into(),
                        stderr: stderr.into(),
                    });
                }
                Some(_) => {}
                None => return Err(container_exited_error()),
            }
        }
    };

    if timeout.is_zero() {
        return run.await;
    }
    tokio::time::timeout(timeout, run)
        .await
        .unwrap_or(Err(RuntimeError::Timeout(timeout)))
}

/// Appends as much of `chunk` as fits within [`MAX_OUTPUT`].
fn append_limited(output: &mut Vec<u8>, chunk: &[u8]) {
    let length = chunk.len().min(MAX_OUTPUT - output.len());
    output.extend_from_slice(&chunk[..length]);
}

async fn start_exec(dir: &Path, exec: &ExecSpec) -> Result<ShimConnection, RuntimeError> {
    let body =
        serde_json::to_vec(exec).map_err(|error| RuntimeError::Internal(error.to_string()))?;
    match request(dir, FrameType::Exec, &body).await {
        Ok(connection) => Ok(connection),
        Err(ShimError::Refused(text)) => Err(RuntimeError::Start(text)),
        Err(ShimError::Gone(error)) => {
            tracing::debug!(?dir, %error, "cannot reach the shim; assuming the container exited");
            Err(container_exited_error())
        }
    }
}

pub(super) fn container_exited_error() -> RuntimeError {
    RuntimeError::Start("container is not running".to_owned())
}

/// Converts the frames of a shim connection to a session.
fn session(connection: ShimConnection) -> StreamSession {
    let ShimConnection { stream, rest, .. } = connection;
    let (reader, writer) = stream.into_split();

    let input = futures::sink::unfold(writer, |mut writer, item: StreamInput| async move {
        let mut frames = Vec::new();
        match item {
            StreamInput::Stdin(bytes) => {
                for chunk in bytes.chunks(MAX_STDIN_CHUNK) {
                    protocol::put(&mut frames, FrameType::Stdin, chunk);
                }
            }
            StreamInput::CloseStdin => protocol::put(&mut frames, FrameType::CloseStdin, b""),
            StreamInput::Resize { width, height } => {
                let [w0, w1] = width.to_le_bytes();
                let [h0, h1] = height.to_le_bytes();
                protocol::put(&mut frames, FrameType::Resize, &[w0, w1, h0, h1]);
            }
        }
        writer
            .write_all(&frames)
            .await
            .map_err(|error| RuntimeError::Internal(error.to_string()))?;
        Ok::<_, RuntimeError>(writer)
    });

    // The output ends after the exit code or the first error.
    let output = futures::stream::unfold(
        (reader, rest, false),
        |(mut reader, mut rest, ended)| async move {
            if ended {
                return None;
            }
            loop {
                let item = match next_frame(&mut reader, &mut rest).await {
                    Ok(Some((FrameType::Stdout, bytes))) => {
                        Ok(StreamOutput::Stdout(Bytes::from(bytes)))
                    }
                    Ok(Some((FrameType::Stderr, bytes))) => {
                        Ok(StreamOutput::Stderr(Bytes::from(bytes)))
                    }
                    Ok(Some((FrameType::Exit, code))) => Ok(StreamOutput::Exit(exit_code(&code))),
                    Ok(Some(_)) => continue,
                    Ok(None) => {
                        Err("the container's shim closed the connection unexpectedly".to_owned())
                    }
                    Err(error) => Err(error.to_string()),
                };
                let is_last = matches!(item, Ok(StreamOutput::Exit(_)) | Err(_));
                return Some((
                    item.map_err(RuntimeError::Internal),
                    (reader, rest, is_last),
                ));
            }
        },
    );

    StreamSession {
        input: Box::pin(input),
        output: output.boxed(),
    }
}
