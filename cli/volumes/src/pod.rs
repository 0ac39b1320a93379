//! Starts a files pod, and runs operations in it.
//!
//! The client stays attached to the pod's main process, and sends it heartbeats. When they end,
//! the pod ends and its Job is deleted. So a client that is killed leaves nothing behind.

mod manifest;

use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_typed::condition::HasConditions as _;
use api_typed::object::Object as _;
use api_typed::pod::{container_statuses, is_terminal, node_name, phase};
use client::Client;
use client::core::writes::Propagation;
use client::params::{DeleteOptions, ListParams};
use futures::future::LocalBoxFuture;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Event, Pod, PodTemplateSpec};
use kubectl::exec::check_exit_status;
use kubectl::exec::connection::{Input, Output, communicate};
use kubectl::report;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio::time::Instant;
use tokio_util::io::SyncIoBridge;
use tokio_util::task::AbortOnDropHandle;

use self::manifest::{CONTAINER, PROGRAM, Request};
use crate::claims::{self, POLL_INTERVAL};
use crate::frames::{self, FrameReader, MAX_PAYLOAD};
use crate::operation::Operation;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which the user is told why the pod has not started.
const REPORT_AFTER: Duration = Duration::from_secs(20);
/// Time limit for finding a node. It outlasts the pod of a client that has vanished.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(160);
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// Running files pod. It ends when this value is dropped.
pub struct FilesPod {
    client: Client,
    job: Job,
    pod: Pod,
    heartbeats: AbortOnDropHandle<()>,
}

/// Returns the pod of a Job as soon as it runs.
async fn wait_until_running(client: &Client, job: &Job) -> Result<Pod> {
    let selector = ListParams::all().labels(format!("batch.kubernetes.io/job-name={}", job.name()));
    let start = Instant::now();
    let mut has_reported = false;
    let mut last: Option<Pod> = None;
    loop {
        let found = client
            .list::<Pod>(Some(job.namespace()), &selector)
            .await?
            .items
            .pop();
        let has_ended = match &found {
            Some(pod) if phase(pod) == "Running" => return Ok(pod.clone()),
            Some(pod) => is_terminal(pod),
            None => last.is_some(),
        };
        last = found.or(last);

        let has_node = last.as_ref().and_then(node_name).is_some();
        let limit = if has_node {
            START_TIMEOUT
        } else {
            SCHEDULING_TIMEOUT
        };
        if has_ended {
            let cause = obstacle(client, job, last.as_ref()).await?;
            bail!(
                "the pod ended at its start (does its node need an upgrade?); last state: {cause}"
            );
        }
        if start.elapsed() > limit {
            bail!(
                "the pod did not start: {}",
                obstacle(client, job, last.as_ref()).await?
            );
        }
        if start.elapsed() > REPORT_AFTER && !has_reported {
            let cause = obstacle(client, job, last.as_ref()).await?;
            report!("Waiting for the pod of job/{}: {cause}", job.name());
            has_reported = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns why the pod of a Job does not run.
async fn obstacle(client: &Client, job: &Job, pod: Option<&Pod>) -> Result<String> {
    let scheduled = pod.and_then(|pod| pod.condition("PodScheduled"));
    if let Some(message) = scheduled.and_then(|condition| condition.message.clone()) {
        return Ok(message);
    }

    let name = pod.map_or(job.name(), |pod| pod.name());
    let selector = ListParams::all().fields(format!("involvedObject.name={name},type=Warning"));
    let mut warnings = client
        .list::<Event>(Some(job.namespace()), &selector)
        .await?
        .items;
    let warning = warnings.pop().and_then(|event| event.message);
    let mut statuses = pod.into_iter().flat_map(container_statuses);
    let waiting = statuses.find_map(|status| status.state.clone()?.waiting?.reason);
    Ok(warning.or(waiting).unwrap_or_else(|| "Pending".to_owned()))
}

/// Attaches to the main process, and sends it heartbeats until the result is dropped.
fn send_heartbeats(client: Client, pod: Pod) -> AbortOnDropHandle<()> {
    let (mut writer, stdin) = tokio::io::duplex(1);
    // The connection is not `Send`, so it cannot be a task.
    let runtime = tokio::runtime::Handle::current();
    tokio::task::spawn_blocking(move || {
        let (stdout, _unread) = tokio::io::duplex(MAX_PAYLOAD);
        // Error ignored: without heartbeats the pod ends, and then the operations fail.
        let _ = runtime.block_on(connect(&client, &pod, None, stdin, stdout));
    });

    AbortOnDropHandle::new(tokio::spawn(async move {
        while writer.write_all(b"\n").await.is_ok() {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }))
}

/// Runs a command in the pod, or attaches to its main process.
fn connect<'a>(
    client: &'a Client,
    pod: &'a Pod,
    command: Option<&'a [String]>,
    stdin: DuplexStream,
    stdout: DuplexStream,
) -> kubectl::RunningCommand<'a> {
    Box::pin(async move {
        let input = Input {
            stdin: Some(Box::new(stdin)),
            ..Input::default()
        };
        let mut output = Output {
            stdout: Box::new(stdout),
            received: 0,
            escapes_errors: true,
        };
        let status =
            communicate(client, &json!(pod), CONTAINER, command, input, &mut output).await?;
        check_exit_status(status, true)
    })
}

async fn delete(client: &Client, job: &Job) {
    let options = DeleteOptions {
        propagation: Some(Propagation::Background),
        ..DeleteOptions::default()
    };
    if let Err(error) = client
        .delete::<Job>(Some(job.namespace()), job.name(), &options)
        .await
        && !error.is_not_found()
    {
        report!("warning: cannot delete job/{}: {error}", job.name());
    }
}

// === impl FilesPod ===

impl FilesPod {
    /// Starts a pod that mounts existing claims beside the pods that use them.
    ///
    /// A claim without a volume gets its volume on a node that suits `service`. The pod runs as
    /// root, or as the user of `service` if the namespace forbids root.
    ///
    /// # Errors
    /// If the pod is refused, or does not start.
    pub async fn start(
        client: &Client,
        namespace: &str,
        claims: &[&str],
        service: Option<&PodTemplateSpec>,
    ) -> Result<Self> {
        Self::launch(Request {
            client,
            namespace,
            claims,
            service,
            is_exclusive: false,
        })
        .await
    }

    /// Like [`Self::start`], but no further pod with this claim is scheduled while the pod runs.
    ///
    /// # Errors
    /// If the pod is refused, or does not start.
    pub async fn start_exclusive(
        client: &Client,
        namespace: &str,
        claim: &str,
        service: Option<&PodTemplateSpec>,
    ) -> Result<Self> {
        Self::launch(Request {
            client,
            namespace,
            claims: &[claim],
            service,
            is_exclusive: true,
        })
        .await
    }

    fn launch(request: Request<'_>) -> LocalBoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            let client = request.client;
            let failed = || format!("cannot open the claim {}", request.claims.join(", "));
            let job = request.job().await.with_context(failed)?;
            let job = client.create(&job).await.with_context(failed)?;

            match wait_until_running(client, &job).await {
                Ok(pod) => Ok(Self {
                    heartbeats: send_heartbeats(client.clone(), pod.clone()),
                    client: client.clone(),
                    job,
                    pod,
                }),
                Err(error) => {
                    delete(client, &job).await;
                    Err(error.context(failed()))
                }
            }
        })
    }

    /// Runs an operation. `send` writes its input, while `receive` reads its output.
    ///
    /// # Errors
    /// If the operation or one of the functions fails, or the data does not arrive intact.
    pub async fn run<T: Send + 'static>(
        &self,
        claim: &str,
        operation: &Operation,
        send: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
        receive: impl FnOnce(&mut dyn Read) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let mut command = PROGRAM.map(str::to_owned).to_vec();
        command.extend([
            "run".to_owned(),
            claim.to_owned(),
            serde_json::to_string(operation)?,
        ]);

        let (writer, stdin) = tokio::io::duplex(MAX_PAYLOAD);
        let mut writer = SyncIoBridge::new(writer);
        let sending = tokio::task::spawn_blocking(move || frames::send(&mut writer, send));
        let (stdout, reader) = tokio::io::duplex(MAX_PAYLOAD);
        let mut reader = FrameReader::new(SyncIoBridge::new(reader));
        let receiving = tokio::task::spawn_blocking(move || -> io::Result<T> {
            let value = receive(&mut reader)?;
            io::copy(&mut reader, &mut io::sink())?;
            Ok(value)
        });
        let connected = connect(&self.client, &self.pod, Some(&command), stdin, stdout).await;
        let received = receiving.await?;

        // A failure on one side breaks the streams of the other side. Report the cause.
        if let Err(error) = sending.await?
            && error.kind() != ErrorKind::BrokenPipe
        {
            return Err(error.into());
        }
        match (received, connected) {
            (Err(error), Err(cause)) if error.kind() == ErrorKind::ConnectionAborted => {
                bail!(
                    "the transfer through pod/{} ended early: {cause}",
                    self.pod.name()
                )
            }
            (received, _) => Ok(received?),
        }
    }

    /// Runs an operation that has no input, and decodes its response.
    ///
    /// # Errors
    /// If the operation fails.
    pub async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        claim: &str,
        operation: &Operation,
    ) -> Result<T> {
        self.run(
            claim,
            operation,
            |_| Ok(()),
            |output| Ok(serde_json::from_reader(output)?),
        )
        .await
    }

    /// Ends the pod, and waits until it has ended.
    pub async fn close(&self) {
        self.heartbeats.abort();
        delete(&self.client, &self.job).await;
        if let Err(error) = claims::wait_until_ended(&self.client, &self.pod).await {
            report!("warning: {error:#}");
        }
    }
}
