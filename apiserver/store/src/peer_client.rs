//! Client side of the connections to other members: a Raft message stream to each, and snapshots
//! for members that lag too far behind.
//!
//! The store thread never waits for a slow member: messages that do not fit into its queue are
//! dropped and reported as lost, and Raft sends them again.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use prost::Message as _;
use proto::peer::raft_peer_client::RaftPeerClient;
use proto::peer::{
    SnapshotChunk, SnapshotHeader, StatusRequest, StatusResponse, StreamHeader, StreamRejected,
};
use protobuf::Message as _;
use raft::eraftpb::Message;
use store_core::checkpoint::{self, CheckpointData, ChunkEncoder};
use store_core::membership::Membership;
use store_core::raft_node::RaftEvent;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio_rustls::TlsStream;
use tonic::Status;

use crate::connector::{self, SharedConnector, Target};
use crate::framing::{self, FrameReader};
use crate::peer_addresses::PeerAddresses;
use crate::store_request::StoreRequest;

/// Maximum size of the messages that wait for one member.
const QUEUE_BYTES: usize = 64 << 20;
/// Larger buffers are shrunk after sending.
const MAX_IDLE_BUFFER_BYTES: usize = 1 << 20;
/// Encoded snapshot chunks that wait for the network.
const MAX_QUEUED_CHUNKS: usize = 4;
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(500);
/// Connections that lasted longer count as stable and reset the backoff. An attempt to connect
/// fails sooner.
const STABLE_AFTER: Duration = Duration::from_secs(7);
/// Time after which an unreachable member is logged as a warning.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(8);
/// Time in which the receiver takes no chunk of a snapshot, after which the transfer starts again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout of a status request, in addition to the round trips of TCP, TLS and HTTP/2.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const STATUS_ROUND_TRIPS: u32 = 5;

/// Connections to the other members. Used by the store thread.
pub(crate) struct PeerClients {
    context: PeerContext,
    connections: BTreeMap<u64, PeerConnection>,
}

/// Shared data of all connection tasks.
#[derive(Clone)]
struct PeerContext {
    member: u64,
    address: String,
    connector: SharedConnector,
    addresses: Arc<PeerAddresses>,
    requests: UnboundedSender<StoreRequest>,
    runtimes: StoreRuntimes,
}

/// Runtimes for connection tasks.
#[derive(Clone)]
pub(crate) struct StoreRuntimes {
    /// Runtime of the store thread, for message streams.
    pub(crate) store_thread: Handle,
    /// Runtime of the process, for longer work (TLS handshakes, snapshots).
    pub(crate) shared: Handle,
}

/// Connection to one member. Its task ends when this is dropped.
struct PeerConnection {
    queue: Arc<SendQueue>,
}

#[derive(Default)]
struct SendQueue {
    /// Encoded messages.
    frames: Mutex<Vec<u8>>,
    changed: Notify,
    closed: AtomicBool,
}

/// Time since which there was no stable connection to a member, and whether this was logged.
#[derive(Default)]
struct PeerOutage {
    since: Option<Instant>,
    warned: bool,
}

/// Reason for the end of a message stream.
enum StreamEnd {
    /// Connection error, with its description.
    Broken(String),
    /// This member was removed from the cluster.
    Removed,
    /// The store has closed the connection.
    Closed,
}

// === impl PeerClients ===

impl PeerClients {
    pub(crate) fn new(
        member: u64,
        address: String,
        connector: SharedConnector,
        addresses: Arc<PeerAddresses>,
        requests: UnboundedSender<StoreRequest>,
        runtimes: StoreRuntimes,
    ) -> Self {
        let context = PeerContext {
            member,
            address,
            connector,
            addresses,
            requests,
            runtimes,
        };
        Self {
            context,
            connections: BTreeMap::new(),
        }
    }

    /// Queues messages for sending. They are sent when the store thread runs its other tasks.
    pub(crate) fn send(&mut self, messages: Vec<Message>) {
        let mut last_unreachable = None;
        for message in messages {
            let context = &self.context;
            let connection = self
                .connections
                .entry(message.to)
                .or_insert_with(|| PeerConnection::start(context.clone(), message.to));
            let is_queued = connection.queue.put(&message);
            // Report consecutive losses for the same member only once.
            if !is_queued && last_unreachable != Some(message.to) {
                tracing::debug!(member = message.to, "cannot queue a message; dropping it");
                last_unreachable = Some(message.to);
                self.context
                    .send_event(RaftEvent::Unreachable { member: message.to });
            }
        }
    }

    /// Sends a snapshot in the background.
    pub(crate) fn send_snapshot(&self, message: &Message, checkpoint: CheckpointData) {
        let context = self.context.clone();
        let member = message.to;
        let message = message.write_to_bytes().map(Bytes::from);
        self.context.runtimes.shared.spawn(async move {
            let sent = match message {
                Ok(message) => context.send_snapshot(member, message, checkpoint).await,
                Err(_) => Err(Status::internal("cannot encode the message")),
            };

            match &sent {
                Ok(()) => tracing::info!(member, "sent snapshot to lagging member"),
                Err(status) => {
                    tracing::warn!(member, %status, "sending the snapshot failed, will retry")
                }
            }
            context.send_event(RaftEvent::SnapshotSent {
                member,
                ok: sent.is_ok(),
            });
        });
    }

    /// Closes the connections to removed members.
    pub(crate) fn retain(&mut self, members: &Membership) {
        self.connections
            .retain(|member, _| !members.was_removed(*member));
    }
}

/// Requests the cluster status from another member. Returns `None` if the request fails or times
/// out.
pub(crate) async fn fetch_status(
    connector: &SharedConnector,
    addresses: &Arc<PeerAddresses>,
    target: Target,
    request: StatusRequest,
) -> Option<StatusResponse> {
    let mut client = RaftPeerClient::new(connector::channel(connector, addresses, target.clone()));
    let timeout = STATUS_TIMEOUT + STATUS_ROUND_TRIPS * addresses.longest_rtt();
    let error = match tokio::time::timeout(timeout, client.status(request)).await {
        Ok(Ok(response)) => return Some(response.into_inner()),
        Ok(Err(error)) => error,
        Err(_) => Status::deadline_exceeded("timed out"),
    };
    tracing::debug!(peer = ?target, %error, "no status; treating the member as unreachable");
    None
}

// === impl PeerConnection ===

impl PeerConnection {
    fn start(context: PeerContext, member: u64) -> Self {
        let queue = Arc::new(SendQueue::default());
        let runtime = context.runtimes.store_thread.clone();
        runtime.spawn(run_peer(context, member, queue.clone()));
        Self { queue }
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.queue.closed.store(true, Ordering::Release);
        self.queue.changed.notify_one();
    }
}

// === impl SendQueue ===

impl SendQueue {
    /// Appends a message. Returns `false` if it was dropped.
    fn put(&self, message: &Message) -> bool {
        let mut frames = self.frames.lock();
        if frames.len() > QUEUE_BYTES {
            return false;
        }
        // A message that cannot be encoded counts as lost.
        let put = framing::put(&mut frames, |out| message.write_to_vec(out));
        self.changed.notify_one();
        put.is_ok()
    }

    /// Waits for messages and moves them all to `into`. Returns `false` if the queue was closed.
    async fn take(&self, into: &mut Vec<u8>) -> bool {
        into.clear();
        into.shrink_to(MAX_IDLE_BUFFER_BYTES);
        loop {
            if self.closed.load(Ordering::Acquire) {
                return false;
            }
            std::mem::swap(&mut *self.frames.lock(), into);
            if !into.is_empty() {
                return true;
            }
            self.changed.notified().await;
        }
    }
}

/// Sends the messages of a queue, and reconnects after errors.
async fn run_peer(context: PeerContext, member: u64, queue: Arc<SendQueue>) {
    let mut backoff = MIN_BACKOFF;
    let mut outage = PeerOutage::default();
    let mut frames = Vec::new();
    while queue.take(&mut frames).await {
        let started = Instant::now();
        match context.run_stream(member, frames, &queue).await {
            StreamEnd::Closed => return,
            StreamEnd::Broken(reason) => {
                let address = context.addresses.get(member).unwrap_or_default();
                if outage.should_warn(started, Instant::now()) {
                    tracing::warn!(member, %address, %reason, "peer unreachable");
                } else {
                    tracing::debug!(member, %address, %reason, "peer connection lost");
                }
                context.send_event(RaftEvent::Unreachable { member });
            }
            StreamEnd::Removed => context.send_event(RaftEvent::Removed),
        }

        if started.elapsed() > STABLE_AFTER {
            backoff = MIN_BACKOFF;
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
        // Drop the old messages: Raft learns that they are lost, and sends what is needed now.
        let dropped = std::mem::take(&mut *queue.frames.lock());
        if !dropped.is_empty() {
            context.send_event(RaftEvent::Unreachable { member });
        }
        frames = Vec::new();
    }
}

// === impl PeerOutage ===

impl PeerOutage {
    /// Records the end of a connection. Returns `true` once per outage, when it has lasted for
    /// [`UNREACHABLE_AFTER`].
    fn should_warn(&mut self, started: Instant, ended: Instant) -> bool {
        if ended.duration_since(started) > STABLE_AFTER {
            *self = Self {
                since: Some(ended),
                warned: false,
            };
        }
        let since = *self.since.get_or_insert(started);
        let should_warn = !self.warned && ended.duration_since(since) >= UNREACHABLE_AFTER;
        self.warned |= should_warn;
        should_warn
    }
}

// === impl PeerContext ===

impl PeerContext {
    fn send_event(&self, event: RaftEvent) {
        // An error means that the store is closed.
        let _ = self.requests.send(StoreRequest::RaftEvent(event));
    }

    /// Runs one message stream until it ends. Sends `frames` first.
    async fn run_stream(&self, member: u64, mut frames: Vec<u8>, queue: &SendQueue) -> StreamEnd {
        let stream = match self.dial(member).await {
            Ok(stream) => stream,
            Err(error) => return StreamEnd::Broken(error.to_string()),
        };

        // The header precedes the first messages.
        let protocol = version::own().protocol;
        let header = StreamHeader {
            member: self.member,
            address: self.address.clone(),
            protocol,
        };
        let mut first = Vec::new();
        // Encoding into a `Vec` cannot fail.
        let _ = framing::put(&mut first, |out| header.encode(out));
        first.append(&mut frames);
        frames = first;

        // The other member responds only to reject the stream, so any response ends the loop.
        let (read, mut write) = tokio::io::split(stream);
        let mut responses = FrameReader::new(read);
        loop {
            let result = async {
                write.write_all(&frames).await?;
                write.flush().await
            };
            tokio::select! {
                response = responses.next() => return StreamEnd::from_response(response),
                result = result => if let Err(error) = result {
                    return StreamEnd::Broken(error.to_string());
                },
            }
            tokio::select! {
                response = responses.next() => return StreamEnd::from_response(response),
                more = queue.take(&mut frames) => if !more {
                    return StreamEnd::Closed;
                },
            }
        }
    }

    /// Opens a connection and moves it to the runtime of the store thread.
    async fn dial(&self, member: u64) -> io::Result<TlsStream<TcpStream>> {
        let dialing = connector::dial(self.connector.clone(), self.addresses.clone(), member);
        let mut stream = self
            .runtimes
            .shared
            .spawn(dialing)
            .await
            .map_err(io::Error::other)??;
        connector::move_to_runtime(&mut stream)?;
        Ok(stream)
    }

    async fn send_snapshot(
        &self,
        member: u64,
        message: Bytes,
        checkpoint: CheckpointData,
    ) -> Result<(), Status> {
        let channel = connector::channel(&self.connector, &self.addresses, Target::Member(member));
        let mut client = RaftPeerClient::new(channel);

        // Encode the chunks on a blocking thread. Only the first chunk carries the header.
        let (chunks, stream) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let header = SnapshotHeader {
            member: self.member,
            message,
            version: checkpoint::VERSION,
        };
        tokio::task::spawn_blocking(move || {
            let mut header = Some(header);
            let mut encoder = ChunkEncoder::new(checkpoint);
            while let Some(data) = encoder.next_chunk(Vec::new()) {
                let checksum = crc32fast::hash(&data);
                let chunk = SnapshotChunk {
                    header: header.take(),
                    data: data.into(),
                    checksum,
                };
                // An error means that the request has ended. Its result has the reason.
                if chunks.blocking_send(chunk).is_err() {
                    return;
                }
            }
        });

        // A transfer may take any time, as long as it makes progress.
        let progress = Arc::new(Notify::new());
        let chunk_taken = progress.clone();
        let stream = into_stream(stream).inspect(move |_| chunk_taken.notify_one());
        let stalled = async {
            while tokio::time::timeout(SNAPSHOT_TIMEOUT, progress.notified())
                .await
                .is_ok()
            {}
        };
        tokio::select! {
            response = client.install_snapshot(stream) => response.map(drop),
            () = stalled => Err(Status::deadline_exceeded("the transfer makes no progress")),
        }
    }
}

// === impl StreamEnd ===

impl StreamEnd {
    /// Converts the response that the other member sent before it closed the stream.
    fn from_response(response: io::Result<Option<Bytes>>) -> Self {
        let frame = match response {
            Ok(Some(frame)) => frame,
            Ok(None) => return Self::Broken("the peer closed the stream".to_owned()),
            Err(error) => return Self::Broken(error.to_string()),
        };
        match StreamRejected::decode(frame) {
            Ok(rejection) if rejection.removed => Self::Removed,
            Ok(rejection) => Self::Broken(rejection.reason),
            Err(error) => Self::Broken(error.to_string()),
        }
    }
}

/// Converts a channel receiver to a stream.
fn into_stream<T: Send + 'static>(receiver: mpsc::Receiver<T>) -> impl Stream<Item = T> + Send {
    futures::stream::unfold(receiver, |mut receiver| async {
        receiver.recv().await.map(|item| (item, receiver))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_outage_is_logged_once() {
        let start = Instant::now();
        let mut outage = PeerOutage::default();
        // Start and end of a connection in seconds, and whether to log a warning.
        for (started, ended, expected) in [
            (0, 3600, false),
            (3601, 3601, false),
            (3607, 3607, false),
            (3608, 3608, true),
            (3620, 3621, false),
            (3700, 3710, false),
            (3711, 3712, false),
            (3718, 3718, true),
        ] {
            let at = |seconds: u64| start + Duration::from_secs(seconds);
            assert_eq!(
                outage.should_warn(at(started), at(ended)),
                expected,
                "{started} to {ended}"
            );
        }
    }
}
