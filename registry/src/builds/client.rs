//! The connection to the client of a build.

use std::time::Duration;

use build_protocol::{Failure, FrameError, FrameReader, Request, Start};
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// How long a client has to send its first frame.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the server waits for the client to close the connection after the last event.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a build ends without an image.
#[derive(Debug)]
pub(super) enum Abort {
    /// The client is gone, or the Build was deleted.
    Cancelled(&'static str),
    /// Something has failed.
    Failed(Failure),
}

impl Abort {
    /// The client has closed the connection, or does not read from it.
    pub(super) const DISCONNECTED: Self = Self::Cancelled("the client has closed the connection");

    /// The Build was deleted.
    pub(super) const BUILD_DELETED: Self = Self::Cancelled("its Build was deleted");

    /// Returns a failure that belongs to no instruction.
    pub(super) fn failed(message: impl ToString) -> Self {
        Self::Failed(Failure::new(message.to_string()))
    }

    fn of_client(error: &FrameError) -> Self {
        if matches!(error, FrameError::Io(_)) {
            Self::DISCONNECTED
        } else {
            Self::failed(error)
        }
    }
}

/// Reads the first frame.
pub(super) async fn read_start(
    reader: &mut FrameReader<impl AsyncRead + Unpin>,
) -> Result<Box<Start>, Abort> {
    match timeout(START_TIMEOUT, reader.read()).await {
        Ok(Ok(Some(Request::Start(start)))) => Ok(start),
        Ok(Ok(Some(_))) => Err(Abort::failed(FrameError::Invalid)),
        Ok(Ok(None)) => Err(Abort::DISCONNECTED),
        Ok(Err(error)) => Err(Abort::of_client(&error)),
        Err(_) => Err(Abort::failed(format!(
            "the Dockerfile did not arrive within {} s",
            START_TIMEOUT.as_secs()
        ))),
    }
}

/// Passes on the frames after the first, until the client ends the build.
pub(super) async fn read_requests(
    reader: &mut FrameReader<impl AsyncRead + Unpin>,
    requests: mpsc::Sender<Request>,
) -> Abort {
    loop {
        match reader.read().await {
            // Waiting for a node that is not there yet would hide that the client disconnects.
            Ok(Some(Request::KeepAlive)) => drop(requests.try_send(Request::KeepAlive)),
            // If the node no longer reads, its events say why.
            Ok(Some(data @ (Request::Data(_) | Request::Compressed(_)))) => {
                drop(requests.send(data).await)
            }
            Ok(Some(Request::Start(_))) => return Abort::failed(FrameError::Invalid),
            Ok(None) => return Abort::DISCONNECTED,
            Err(error) => return Abort::of_client(&error),
        }
    }
}

/// Discards what the client still sends. Closing a socket with unread data resets it, which can lose the last event.
pub(super) async fn linger(reader: FrameReader<impl AsyncRead + Unpin>) {
    // The connection is dropped next in any case.
    let _ = timeout(
        LINGER_TIMEOUT,
        tokio::io::copy(&mut reader.into_inner(), &mut tokio::io::sink()),
    )
    .await;
}
