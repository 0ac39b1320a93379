//! Relays frames between the client of a build and its node.

use std::time::Duration;

use build_protocol::{Event, FrameError, FrameReader, Request, Start, write_frame};
use oci::Digest;
use registry_core::build::output::RecentOutput;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::client::Abort;
use crate::cluster::Stream;

/// How long a node may send nothing. It sends at least a keep-alive every ten seconds.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the build on a node. Returns the digest of the manifest that the node claims to have.
pub(super) async fn run(
    node: &str,
    stream: Box<dyn Stream>,
    start: Box<Start>,
    requests: mpsc::Receiver<Request>,
    events: &mpsc::Sender<Event>,
    output: &mut RecentOutput,
) -> Result<Digest, Abort> {
    let (reader, writer) = tokio::io::split(stream);
    tokio::select! {
        result = read_events(node, reader, events, output) => result,
        abort = write_requests(writer, start, requests) => Err(abort),
    }
}

async fn write_requests(
    mut writer: impl AsyncWrite + Unpin,
    start: Box<Start>,
    mut requests: mpsc::Receiver<Request>,
) -> Abort {
    let mut next = Some(Request::Start(start));
    while let Some(request) = next {
        match write_frame(&mut writer, &request).await {
            Ok(()) => {}
            // The node may have sent why it has closed the stream.
            Err(FrameError::Io(_)) => break,
            Err(error) => return Abort::failed(error),
        }
        drop(request);
        next = requests.recv().await;
    }
    drop(requests);
    std::future::pending().await
}

async fn read_events(
    node: &str,
    reader: impl AsyncRead + Unpin,
    events: &mpsc::Sender<Event>,
    output: &mut RecentOutput,
) -> Result<Digest, Abort> {
    let mut reader = FrameReader::new(reader);
    let lost = |why: &str| {
        Abort::failed(format!(
            "node {node} {why}; see `orlop why node/{node}`, and build again"
        ))
    };
    loop {
        let event = match tokio::time::timeout(SILENCE_TIMEOUT, reader.read()).await {
            Ok(Ok(Some(event))) => event,
            Ok(Ok(None) | Err(FrameError::Io(_))) => {
                return Err(lost("has disconnected during the build"));
            }
            Ok(Err(error)) => {
                return Err(Abort::failed(format!(
                    "cannot read from node {node}: {error}"
                )));
            }
            Err(_) => {
                return Err(lost(&format!(
                    "has sent nothing for {} s",
                    SILENCE_TIMEOUT.as_secs()
                )));
            }
        };
        match &event {
            Event::Built(manifest) => return Ok(manifest.digest.clone()),
            Event::Failed(failure) => return Err(Abort::Failed(failure.clone())),
            // Only the server knows whether the image is stored.
            Event::Done { .. } => {
                return Err(Abort::failed(format!(
                    "node {node} has sent an invalid message"
                )));
            }
            Event::StepOutput { id, text } => output.push(*id, text),
            Event::StepFinished { id } => output.remove(*id),
            _ => {}
        }
        events.send(event).await.map_err(|_| Abort::DISCONNECTED)?;
    }
}
