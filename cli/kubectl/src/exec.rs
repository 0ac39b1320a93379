//! `exec` and `attach`: connects stdin, stdout and stderr to a process in a container.

use std::io::IsTerminal as _;

use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use kube::api::{Api, AttachParams, AttachedProcess, TerminalSize};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::manifest::FilenameArgs;
use super::{flag_help, pod_lookup};
use crate::help::examples;

mod detach;
pub(crate) mod terminal;

use crate::RunningCommand;
pub use detach::DetachKeys;
use terminal::RawMode;

/// Maximum number of bytes to read at once.
const CHUNK_BYTES: usize = 32 * 1024;
/// Maximum exit status of a process.
const MAX_EXIT_STATUS: i64 = 255;

/// Execute a command in a container
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Open a shell in a pod", "orlop exec -it web-7d4b9 -- sh"),
    ("Run a command in a container of a Deployment's pod", "orlop exec deploy/web -c nginx -- nginx -t"),
]))]
pub struct ExecArgs {
    #[arg(value_name = "POD", help = flag_help::POD)]
    pod: Option<String>,
    /// Command to execute, after --
    #[arg(last = true, allow_hyphen_values = true)]
    command: Vec<String>,
    /// Manifest of the pod or workload
    #[arg(short, long, value_name = "FILE", value_delimiter = ',')]
    filename: Vec<String>,
    #[arg(long, value_name = "DURATION", help = flag_help::POD_RUNNING_TIMEOUT, value_parser = api::flag_duration::parse_duration, default_value = "1m")]
    pod_running_timeout: std::time::Duration,
    #[command(flatten)]
    streams: StreamArgs,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Attach to the running process of a container
#[derive(Args, Debug)]
pub struct AttachArgs {
    #[arg(value_name = "POD", help = flag_help::POD)]
    pod: String,
    #[arg(long, value_name = "KEYS", help = flag_help::DETACH_KEYS, value_parser = DetachKeys::parse, default_value = "ctrl-p,ctrl-q")]
    detach_keys: DetachKeys,
    #[arg(long, value_name = "DURATION", help = flag_help::POD_RUNNING_TIMEOUT, value_parser = api::flag_duration::parse_duration, default_value = "1m")]
    pod_running_timeout: std::time::Duration,
    #[command(flatten)]
    streams: StreamArgs,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Flags for the container and its streams.
#[derive(Args, Debug)]
pub struct StreamArgs {
    /// Container to use instead of the default one.
    #[arg(short, long, help = flag_help::CONTAINER)]
    pub container: Option<String>,
    /// Connect stdin to the container
    #[arg(short = 'i', long)]
    pub stdin: bool,
    /// Allocate a terminal (TTY)
    #[arg(short = 't', long)]
    pub tty: bool,
    /// Print only the container's output
    #[arg(short, long)]
    pub quiet: bool,
}

/// Runs `exec`.
pub async fn run(arguments: &ExecArgs) -> Result<()> {
    if arguments.command.is_empty() {
        return message("you must specify at least one command for the container");
    }
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let files = FilenameArgs { filename: arguments.filename.clone(), recursive: false, kustomize: None };
    let pod = match (&arguments.pod, files.is_empty()) {
        (Some(name), _) => pod_lookup::one_within(&session, name, arguments.pod_running_timeout).await?,
        (None, false) => {
            let objects = super::manifest::resolve(&session, files.read()?).await?;
            match objects.as_slice() {
                [one] => {
                    pod_lookup::one_within(
                        &session,
                        &format!("{}/{}", one.api.qualified_plural(), one.target.key.name),
                        arguments.pod_running_timeout,
                    )
                    .await?
                }
                _ => return message("the file must contain exactly one object"),
            }
        }
        (None, true) => return message("pod, type/name or --filename must be specified"),
    };
    execute(&session, &pod, &arguments.streams, &arguments.command).await
}

/// Runs a command in a container of a pod, and fails with its exit status.
pub fn execute<'a>(
    session: &'a CliSession,
    pod: &'a Value,
    streams: &'a StreamArgs,
    command: &'a [String],
) -> RunningCommand<'a> {
    Box::pin(async move { connect(session, pod, streams, Some(command), None).await })
}

/// Runs `attach`.
pub async fn attach(arguments: &AttachArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let pod = pod_lookup::one_within(&session, &arguments.pod, arguments.pod_running_timeout).await?;
    attach_to(&session, &pod, &arguments.streams, &arguments.detach_keys).await
}

/// Attaches to a container of a pod, until its process exits or the user types `keys` in a terminal.
pub async fn attach_to(
    session: &CliSession,
    pod: &Value,
    streams: &StreamArgs,
    keys: &DetachKeys,
) -> Result<()> {
    if streams.stdin && !streams.quiet {
        report!("If you don't see a command prompt, try pressing enter.");
    }
    connect(session, pod, streams, None, Some(keys.clone())).await
}

async fn connect(
    session: &CliSession,
    pod: &Value,
    streams: &StreamArgs,
    command: Option<&[String]>,
    keys: Option<DetachKeys>,
) -> Result<()> {
    let container = pod_lookup::container(pod, streams.container.as_deref())?;
    let mut tty = streams.tty;
    if tty && !std::io::stdin().is_terminal() {
        report!("Unable to use a TTY - input is not a terminal or the right kind of file");
        tty = false;
    }
    let process = open(session, pod, &container, command, streams.stdin, tty).await?;
    let raw_mode = if tty { RawMode::enter()? } else { None };
    let status = stream(process, streams.stdin, tty, keys.filter(|_| tty)).await;
    drop(raw_mode);
    check_exit_status(status?)
}

/// Starts a command in a container, or attaches to its process if there is no command.
pub async fn open(
    session: &CliSession,
    pod: &Value,
    container: &str,
    command: Option<&[String]>,
    stdin: bool,
    tty: bool,
) -> Result<AttachedProcess> {
    let phase = text_at(pod, "/status/phase");
    if command.is_some() && matches!(phase, "Succeeded" | "Failed") {
        return message(format!("cannot exec into a container in a completed pod; current phase is {phase}"));
    }
    let params = AttachParams {
        container: Some(container.to_owned()),
        stdin,
        stdout: true,
        // With a TTY, stderr is part of stdout.
        stderr: !tty,
        tty,
        max_stdin_buf_size: Some(CHUNK_BYTES),
        max_stdout_buf_size: Some(CHUNK_BYTES),
        max_stderr_buf_size: Some(CHUNK_BYTES),
    };
    let Some(client) = session.client.kube() else {
        return message("exec and attach need a connection over the network");
    };
    let api: Api<Pod> = Api::namespaced(client, text_at(pod, "/metadata/namespace"));
    let name = text_at(pod, "/metadata/name");
    Ok(match command {
        Some(command) => api.exec(name, command.iter().cloned(), &params).await?,
        None => api.attach(name, &params).await?,
    })
}

/// Copies all streams until the process has exited or the user has detached. Returns its status.
async fn stream(
    mut process: AttachedProcess,
    stdin: bool,
    tty: bool,
    mut keys: Option<DetachKeys>,
) -> Result<Option<Status>> {
    let (detach, detached) = futures::channel::oneshot::channel();
    let status = process.take_status();
    let stdout = process.stdout().map(|from| tokio::spawn(copy(from, tokio::io::stdout())));
    let stderr = process.stderr().map(|from| tokio::spawn(copy(from, tokio::io::stderr())));
    if let Some(mut to) = process.stdin().filter(|_| stdin) {
        tokio::spawn(async move {
            let mut from = tokio::io::stdin();
            let mut chunk = vec![0; CHUNK_BYTES];
            while let Ok(count @ 1..) = from.read(&mut chunk).await {
                let Some(bytes) = chunk.get(..count) else { break };
                let (bytes, is_detached) =
                    keys.as_mut().map_or_else(|| (bytes.to_vec(), false), |keys| keys.filter(bytes));
                if to.write_all(&bytes).await.is_err() || to.flush().await.is_err() {
                    break;
                }
                if is_detached {
                    // Dropping the writer here would close stdin of the process. An error means that it has exited.
                    let _ = detach.send(to);
                    return;
                }
            }
            // Tell the process that stdin has ended. An error means that it does not read stdin any more.
            let _ = to.shutdown().await;
        });
    }
    if let Some(mut sizes) = process.terminal_size().filter(|_| tty) {
        tokio::spawn(async move {
            use futures::{SinkExt as _, StreamExt as _};
            let Ok(mut changes) = terminal::resizes() else { return };
            loop {
                if let Some((width, height)) = terminal::size()
                    && sizes.send(TerminalSize { width, height }).await.is_err()
                {
                    return;
                }
                if changes.next().await.is_none() {
                    return;
                }
            }
        });
    }
    let output = async {
        for stream in [stdout, stderr].into_iter().flatten() {
            if let Ok(outcome) = stream.await {
                outcome?;
            }
        }
        Ok::<(), Error>(())
    };
    tokio::select! {
        result = output => result?,
        Ok(_writer) = detached => {
            process.abort();
            return Ok(None);
        }
    }
    Ok(match status {
        Some(status) => status.await,
        None => None,
    })
}

/// Copies a stream until it ends, without buffering.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl tokio::io::AsyncWrite + Unpin,
) -> std::io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let count = from.read(&mut chunk).await?;
        let Some(bytes) = chunk.get(..count).filter(|bytes| !bytes.is_empty()) else { return Ok(()) };
        to.write_all(bytes).await?;
        to.flush().await?;
    }
}

/// Fails with the exit status of the container's process, if it is not 0.
pub fn check_exit_status(status: Option<Status>) -> Result<()> {
    let Some(status) = status else { return Ok(()) };
    if status.status.as_deref() == Some("Success") {
        return Ok(());
    }
    if let Some(code) = exit_code(&status) {
        report!("command terminated with exit code {code}");
        return Err(Error::Exit(u8::try_from(code.clamp(1, MAX_EXIT_STATUS)).unwrap_or(1)));
    }
    message(status.message.unwrap_or_else(|| "connection to the container closed unexpectedly".to_owned()))
}

fn exit_code(status: &Status) -> Option<i64> {
    if status.reason.as_deref() != Some("NonZeroExitCode") {
        return None;
    }
    let causes = status.details.as_ref().and_then(|details| details.causes.as_ref())?;
    let cause = causes.iter().find(|cause| cause.reason.as_deref() == Some("ExitCode"))?;
    cause.message.as_deref()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(status: Value, expected: Option<u8>) {
        let status: Status = serde_json::from_value(status).expect("a status");
        let code = check_exit_status(Some(status)).err().map(|error| error.exit_code());
        assert_eq!(code, expected);
    }

    #[test]
    fn exit_status_of_the_process_is_returned() {
        check(json!({"status": "Success"}), None);
        check(
            json!({"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": [{"reason": "ExitCode", "message": "42"}]}}),
            Some(42),
        );
        check(json!({"status": "Failure", "reason": "InternalError", "message": "no such file"}), Some(1));
    }
}
