//! `exec` and `attach`: connects stdin, stdout and stderr to a process in a container.

use std::io::IsTerminal as _;

use clap::Args;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use serde_json::Value;

use super::client_config::{CliSession, GlobalArgs};
use super::error::{Error, Result, message};
use super::manifest::FilenameArgs;
use super::{flag_help, pod_lookup};
use crate::help::examples;

pub mod connection;
mod detach;
pub(crate) mod terminal;

use crate::RunningCommand;
use connection::{Input, Output};
pub use detach::DetachKeys;

/// Exit status after SIGPIPE, as in shells.
const BROKEN_PIPE: u8 = 141;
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
    let files = FilenameArgs {
        filename: arguments.filename.clone(),
        recursive: false,
        kustomize: None,
    };
    let pod = match (&arguments.pod, files.is_empty()) {
        (Some(name), _) => {
            pod_lookup::one_within(&session, name, arguments.pod_running_timeout).await?
        }
        (None, false) => {
            let objects = super::manifest::resolve(&session, files.read()?).await?;
            match objects.as_slice() {
                [one] => {
                    let name = format!("{}/{}", one.api.qualified_plural(), one.target.key.name);
                    pod_lookup::one_within(&session, &name, arguments.pod_running_timeout).await?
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
    let pod =
        pod_lookup::one_within(&session, &arguments.pod, arguments.pod_running_timeout).await?;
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

    let mut input = Input {
        stdin: None,
        tty,
        keys: if tty { keys } else { None },
    };
    if streams.stdin {
        input.stdin = Some(Box::new(tokio::io::stdin()));
    }
    let mut output = Output {
        stdout: Box::new(tokio::io::stdout()),
        received: 0,
        escapes_errors: false,
    };
    match connection::communicate(
        &session.client,
        pod,
        &container,
        command,
        input,
        &mut output,
    )
    .await
    {
        // Other commands succeed after this error, but here the result of the process is unknown.
        Err(error) if error.is_broken_pipe() => Err(Error::Exit(BROKEN_PIPE)),
        status => check_exit_status(status?, streams.quiet),
    }
}

/// Fails with the exit status of the container's process, if it is not 0. `None` stands for a broken connection.
pub fn check_exit_status(status: Option<Status>, is_quiet: bool) -> Result<()> {
    let Some(status) = status else {
        return message(
            "the connection to the container broke; the output is incomplete, and the process may still run",
        );
    };
    if status.status.as_deref() == Some("Success") {
        return Ok(());
    }
    if let Some(code) = exit_code(&status) {
        if !is_quiet {
            report!("command terminated with exit code {code}");
        }
        return Err(Error::Exit(
            u8::try_from(code.clamp(1, MAX_EXIT_STATUS)).unwrap_or(1),
        ));
    }
    message(
        status
            .message
            .unwrap_or_else(|| "connection to the container closed unexpectedly".to_owned()),
    )
}

fn exit_code(status: &Status) -> Option<i64> {
    if status.reason.as_deref() != Some("NonZeroExitCode") {
        return None;
    }
    let causes = status
        .details
        .as_ref()
        .and_then(|details| details.causes.as_ref())?;
    let cause = causes
        .iter()
        .find(|cause| cause.reason.as_deref() == Some("ExitCode"))?;
    cause.message.as_deref()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(status: Value, expected: Option<u8>) {
        let status: Status = serde_json::from_value(status).expect("a status");
        let code = check_exit_status(Some(status), true)
            .err()
            .map(|error| error.exit_code());
        assert_eq!(code, expected);
    }

    #[test]
    fn exit_status_of_the_process_is_returned() {
        check(json!({"status": "Success"}), None);
        check(
            json!({"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": [{"reason": "ExitCode", "message": "42"}]}}),
            Some(42),
        );
        check(
            json!({"status": "Failure", "reason": "InternalError", "message": "no such file"}),
            Some(1),
        );
        assert!(check_exit_status(None, true).is_err());
    }
}
