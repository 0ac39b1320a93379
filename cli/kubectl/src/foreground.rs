//! A pod that runs in the foreground of a command: its start, its streams, and its exit status.

use std::time::Duration;

use futures::future::LocalBoxFuture;
use serde_json::Value;

use crate::RunningCommand;
use crate::client_config::{CliSession, text_at};
use crate::error::{Error, Result, message};
use crate::exec::{self, DetachKeys, StreamArgs};
use crate::pod_lookup::container_status;
use crate::watch_until::watch_until;
use crate::{logs, pod_lookup};

/// Time for reading the log before attaching, as in kubectl.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// Exit status of a process after SIGKILL.
const KILLED: u8 = 137;

/// Waits until the container has started. Returns whether it is still running.
pub fn wait_for_start<'a>(
    session: &'a CliSession,
    pod: &'a Value,
    container: &'a str,
    timeout: Option<Duration>,
) -> LocalBoxFuture<'a, Result<bool>> {
    Box::pin(watch_start(session, pod, container, timeout))
}

async fn watch_start(
    session: &CliSession,
    pod: &Value,
    container: &str,
    timeout: Option<Duration>,
) -> Result<bool> {
    let target = pod_lookup::target(pod);
    let mut reason = String::new();
    let started = watch_until(&session.client, &target, timeout, |pod| {
        let Some(pod) = pod else {
            return message("the pod was deleted before its container started");
        };
        let status = container_status(pod, container);
        if status["state"]["running"].is_object() {
            return Ok(Some(true));
        }
        if status["state"]["terminated"].is_object()
            || status["lastState"]["terminated"].is_object()
        {
            return Ok(Some(false));
        }
        if api::component::json::is_terminal(pod) {
            let cause = text_at(pod, "/status/message");
            return message(format!(
                "the pod failed before its container started: {cause}"
            ));
        }
        let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        let mut sources = [&status["state"]["waiting"]].into_iter().chain(conditions);
        reason = sources
            .find_map(|source| source["message"].as_str())
            .map(|text| format!(": {text}"))
            .unwrap_or_default();
        Ok(None)
    })
    .await?;
    let name = &target.key.name;
    started
        .ok_or_else(|| Error::Message(format!("timed out waiting for pod {name} to start{reason}")))
}

/// Prints what a running container has written so far, and attaches to it.
pub fn attach<'a>(
    session: &'a CliSession,
    pod: &'a Value,
    streams: &'a StreamArgs,
    keys: &'a DetachKeys,
) -> RunningCommand<'a> {
    Box::pin(async move {
        let container = pod_lookup::container(pod, streams.container.as_deref())?;
        let mut printed = 0;
        let log = logs::continue_container(session, pod, &container, false, &mut printed);
        match tokio::time::timeout(LOG_TIMEOUT, log).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) if error.is_broken_pipe() => return Err(error),
            Ok(Err(error)) => report!("warning: couldn't fetch pre-attach logs: {error}"),
            Err(_) => report!("warning: couldn't fetch pre-attach logs: timed out"),
        }
        match exec::attach_to(session, pod, streams, keys).await {
            Err(error @ Error::Stream(_)) => {
                let name = text_at(pod, "/metadata/name");
                report!(
                    "warning: couldn't attach to pod/{name}, falling back to streaming logs: {error}"
                );
                logs::continue_container(session, pod, &container, true, &mut printed).await
            }
            result => result,
        }
    })
}

/// Connects to a container with the option `foreground` until it exits, and fails with its exit status.
///
/// Unlike [`attach`], it misses no output, however early it is written or however slowly it is read.
pub fn run<'a>(
    session: &'a CliSession,
    pod: &'a Value,
    streams: &'a StreamArgs,
    keys: &'a DetachKeys,
    timeout: Option<Duration>,
) -> RunningCommand<'a> {
    Box::pin(async move {
        let container = pod_lookup::container(pod, streams.container.as_deref())?;
        if !wait_for_start(session, pod, &container, timeout).await? {
            wait_for_exit(session, pod, &container).await?;
            return message("the container was stopped before its output could be read");
        }
        match exec::attach_to(session, pod, streams, keys).await {
            // The pod says why a process was killed.
            Ok(()) | Err(Error::Exit(KILLED)) => wait_for_exit(session, pod, &container).await,
            failed => failed,
        }
    })
}

/// Waits until the pod has finished, and fails with the exit status of the container unless it has succeeded.
pub fn wait_for_exit<'a>(
    session: &'a CliSession,
    pod: &'a Value,
    container: &'a str,
) -> RunningCommand<'a> {
    Box::pin(async move {
        let target = pod_lookup::target(pod);
        let finished = watch_until(&session.client, &target, None, |pod| match pod {
            Some(pod) => Ok(api::component::json::is_terminal(pod).then(|| pod.clone())),
            None => message("the pod was deleted before it finished"),
        });
        let pod = finished.await?.unwrap_or_default();
        if pod["status"]["phase"] == "Succeeded" {
            return Ok(());
        }
        let terminated = &container_status(&pod, container)["state"]["terminated"];
        let reason = terminated["reason"]
            .as_str()
            .unwrap_or(text_at(&pod, "/status/reason"));
        let cause = terminated["message"]
            .as_str()
            .map(|text| format!(": {text}"))
            .unwrap_or_default();
        report!(
            "pod {}/{} terminated ({reason}){cause}",
            target.key.namespace,
            target.key.name
        );
        let code = terminated["exitCode"]
            .as_u64()
            .and_then(|code| u8::try_from(code).ok());
        Err(Error::Exit(code.unwrap_or(1).max(1)))
    })
}
