//! Server side of Raft message streams from other members. Runs on the store thread.

use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use proto::peer::{StreamHeader, StreamRejected};
use store_core::raft_node::RaftEvent;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tonic::Status;

use crate::connector;
use crate::framing::{self, FrameReader};
use crate::peer_service::{PeerService, is_removal};
use crate::store_request::StoreRequest;

/// Timeout for sending a [`StreamRejected`] message.
const REJECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between two reports that a message is still arriving.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Errors of an incoming stream.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error("connection failed")]
    Io(#[from] io::Error),
    #[error("{}", .0.message())]
    Rejected(#[from] Status),
    #[error("invalid stream header")]
    Header(#[from] prost::DecodeError),
}

// === impl PeerService ===

impl PeerService {
    /// Handles the messages of a stream until it ends. Must run on the runtime of the store thread.
    pub(crate) async fn receive(self, caller: u64, mut stream: TlsStream<TcpStream>) {
        if let Err(error) = connector::move_to_runtime(&mut stream) {
            tracing::warn!(member = caller, %error, "cannot accept peer stream");
            return;
        }

        let mut frames = FrameReader::new(stream);
        let Err(error) = self.handle_frames(caller, &mut frames).await else {
            return;
        };
        tracing::debug!(member = caller, %error, "peer stream closed");

        if let StreamError::Rejected(status) = error {
            let rejection = StreamRejected {
                removed: is_removal(&status),
                reason: status.message().to_owned(),
            };
            // If this fails, the member learns the reason when it connects again.
            let sending = send_rejection(&mut frames, &rejection);
            let error = match tokio::time::timeout(REJECT_TIMEOUT, sending).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error,
                Err(elapsed) => elapsed.into(),
            };
            tracing::debug!(member = caller, %error, "the rejection may not have arrived");
        }
    }

    /// Checks the header of a stream, and then passes its messages to the store.
    async fn handle_frames(
        &self,
        caller: u64,
        frames: &mut FrameReader<TlsStream<TcpStream>>,
    ) -> Result<(), StreamError> {
        let Some(header) = frames.next().await? else {
            return Ok(());
        };
        self.require_not_removed(caller)?;
        let header = StreamHeader::decode(header)?;
        if header.member != caller {
            return Err(Status::permission_denied(
                "member id in the stream header does not match the client certificate",
            )
            .into());
        }
        version::check_peer(header.protocol).map_err(|error| Status::aborted(error.to_string()))?;
        self.set_peer_address(caller, header.address);

        let result = self.handle_messages(caller, frames).await;
        // The outgoing stream also notices a crash, but possibly before the last heartbeat has been
        // read here. That heartbeat would make the member look alive again.
        self.report(RaftEvent::Unreachable { member: caller });
        result
    }

    async fn handle_messages(
        &self,
        caller: u64,
        frames: &mut FrameReader<TlsStream<TcpStream>>,
    ) -> Result<(), StreamError> {
        let mut reported_at = Instant::now();
        let mut on_progress = || {
            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                reported_at = Instant::now();
                self.report(RaftEvent::Receiving { member: caller });
            }
        };

        while let Some(message) = frames.next_with_progress(&mut on_progress).await? {
            self.handle_message(caller, &message)?;
        }
        Ok(())
    }

    fn report(&self, event: RaftEvent) {
        // An error means that the store is closed.
        let _ = self.send_request(StoreRequest::RaftEvent(event));
    }

    fn handle_message(&self, caller: u64, message: &Bytes) -> Result<(), Status> {
        self.require_not_removed(caller)?;
        let message = self.decode_message(caller, message)?;
        self.send_request(StoreRequest::RaftEvent(RaftEvent::Message(message)))
    }
}

/// Sends the reason, then reads until the other side closes. Closing a socket with unread data
/// could discard the message.
async fn send_rejection(
    frames: &mut FrameReader<TlsStream<TcpStream>>,
    rejection: &StreamRejected,
) -> io::Result<()> {
    let mut out = Vec::new();
    framing::put(&mut out, |out| rejection.encode(out)).map_err(io::Error::other)?;
    let stream = frames.get_mut();
    stream.write_all(&out).await?;
    stream.shutdown().await?;

    while frames.next().await?.is_some() {}
    Ok(())
}
