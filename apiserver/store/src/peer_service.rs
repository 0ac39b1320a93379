//! gRPC service for other members: receives snapshots and returns the cluster status. Checks the
//! identity of the callers.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use futures::future::{BoxFuture, select};
use proto::peer::raft_peer_server::{RaftPeer, RaftPeerServer};
use proto::peer::{
    InstallSnapshotResponse, Member as WireMember, SnapshotChunk, StatusRequest, StatusResponse,
};
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use store_core::checkpoint::{CheckpointError, ReceivedSnapshot, SnapshotReceiver};
use store_core::membership::Membership;
use store_core::raft_node::RaftEvent;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_rustls::TlsStream;
use tonic::{Code, Request as Call, Response, Status, Streaming};

use crate::cluster_status::{CallerId, MemberView, Role};
use crate::framing::MESSAGE_LIMIT;
use crate::peer_addresses::PeerAddresses;
use crate::store_request::StoreRequest;

/// Received snapshot chunks that wait for the disk.
const MAX_QUEUED_CHUNKS: usize = 4;

/// Message to the thread that writes a snapshot.
enum SnapshotPart {
    Chunk(Bytes),
    /// The sender has finished the snapshot.
    End,
}

/// Function that returns this member's answer to [`Store::reports`](crate::Store::reports).
pub type Reporter = Box<dyn Fn() -> Bytes + Send + Sync>;

/// gRPC service for other members, from [`Store::peer_service`](crate::Store::peer_service).
#[derive(Clone)]
pub struct PeerService {
    inner: Arc<Inner>,
}

struct Inner {
    member: u64,
    requests: UnboundedSender<StoreRequest>,
    members: Arc<ArcSwap<Membership>>,
    addresses: Arc<PeerAddresses>,
    /// Runtime of the store thread, for message streams.
    runtime: Handle,
    /// Allows one snapshot at a time.
    snapshot_permit: Semaphore,
    reporter: ArcSwapOption<Reporter>,
}

// === impl PeerService ===

impl PeerService {
    pub(crate) fn new(
        member: u64,
        requests: UnboundedSender<StoreRequest>,
        members: Arc<ArcSwap<Membership>>,
        addresses: Arc<PeerAddresses>,
        runtime: Handle,
    ) -> Self {
        let snapshot_permit = Semaphore::new(1);
        let reporter = ArcSwapOption::empty();
        let inner = Inner {
            member,
            requests,
            members,
            addresses,
            runtime,
            snapshot_permit,
            reporter,
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    pub(crate) fn set_reporter(&self, reporter: Reporter) {
        self.inner.reporter.store(Some(Arc::new(reporter)));
    }

    pub(crate) fn membership(&self) -> Arc<Membership> {
        self.inner.members.load_full()
    }

    pub(crate) fn server(self) -> RaftPeerServer<Self> {
        RaftPeerServer::new(self).max_decoding_message_size(MESSAGE_LIMIT)
    }

    /// Returns the member id of the caller, if it is a current member.
    fn authenticate<T>(&self, call: &Call<T>) -> Result<u64, Status> {
        let CallerId(caller) = call
            .extensions()
            .get::<CallerId>()
            .ok_or_else(|| Status::unauthenticated("caller is not a cluster member"))?;
        self.require_not_removed(*caller)?;
        Ok(*caller)
    }

    /// Returns an error if the caller was removed from the cluster.
    pub(crate) fn require_not_removed(&self, caller: u64) -> Result<(), Status> {
        if !self.inner.members.load().was_removed(caller) {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "member {caller} was removed from the cluster"
        )))
    }

    pub(crate) fn send_request(&self, request: StoreRequest) -> Result<(), Status> {
        self.inner
            .requests
            .send(request)
            .map_err(|_| store_closed_error())
    }

    /// Decodes a message. Checks that it is addressed to this member, and that the caller sent it.
    /// Forwarded requests may come from a third member.
    pub(crate) fn decode_message(
        &self,
        caller: u64,
        bytes: &Bytes,
    ) -> Result<Box<Message>, Status> {
        let message = Message::parse_from_carllerche_bytes(bytes)
            .map_err(|error| Status::invalid_argument(format!("invalid message: {error}")))?;

        let is_forwarded = matches!(
            message.get_msg_type(),
            MessageType::MsgPropose | MessageType::MsgReadIndex | MessageType::MsgTransferLeader
        );
        if message.to != self.inner.member {
            let to = message.to;
            let this_member = self.inner.member;
            return Err(Status::invalid_argument(format!(
                "message is addressed to member {to}, but this is member {this_member}"
            )));
        }
        if message.from != caller && !is_forwarded {
            return Err(Status::permission_denied(format!(
                "member {caller} sent a message on behalf of member {}",
                message.from
            )));
        }
        Ok(Box::new(message))
    }

    /// Records the address that a member reports.
    pub(crate) fn set_peer_address(&self, caller: u64, address: String) {
        self.inner.addresses.set_reported(caller, address);
    }

    /// Handles a message stream from another member on the store thread.
    pub(crate) fn take_stream(
        &self,
        CallerId(caller): CallerId,
        stream: TlsStream<TcpStream>,
        revoked: BoxFuture<'static, ()>,
    ) {
        let receive = Box::pin(self.clone().receive(caller, stream));
        self.inner.runtime.spawn(async move {
            // The stream is closed when it ends, or when the caller's access is revoked.
            select(receive, revoked).await;
        });
    }

    async fn create_snapshot_receiver(&self, version: u32) -> Result<SnapshotReceiver, Status> {
        let (reply, response) = oneshot::channel();
        self.send_request(StoreRequest::ReceiveSnapshot { version, reply })?;
        let receiver = response.await.map_err(|_| store_closed_error())?;
        receiver.map_err(|error| Status::failed_precondition(error.to_string()))
    }
}

/// Returns whether the error means that the caller was removed from the cluster.
pub(crate) fn is_removal(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition
}

fn store_closed_error() -> Status {
    Status::unavailable("the store is closed")
}

#[tonic::async_trait]
impl RaftPeer for PeerService {
    async fn install_snapshot(
        &self,
        call: Call<Streaming<SnapshotChunk>>,
    ) -> Result<Response<InstallSnapshotResponse>, Status> {
        let caller = self.authenticate(&call)?;
        let Ok(_permit) = self.inner.snapshot_permit.try_acquire() else {
            return Err(Status::unavailable(
                "another snapshot is already being received",
            ));
        };

        // The first chunk carries the header with the Raft message.
        let mut stream = call.into_inner();
        let first = stream.message().await?.unwrap_or_default();
        let Some(header) = first
            .header
            .as_ref()
            .filter(|header| header.member == caller)
        else {
            return Err(Status::permission_denied(
                "member id in the snapshot header does not match the client certificate",
            ));
        };
        let message = self.decode_message(caller, &header.message)?;

        // A blocking thread writes the chunks while this task receives them.
        let (chunks, chunk_receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let receiver = self.create_snapshot_receiver(header.version).await?;
        let writing = tokio::task::spawn_blocking(move || write_chunks(receiver, chunk_receiver));
        let mut next = Some(first);
        while let Some(chunk) = next {
            if crc32fast::hash(&chunk.data) != chunk.checksum {
                return Err(Status::data_loss("snapshot chunk has a wrong checksum"));
            }
            // An error means that the writer has failed. Its result has the reason.
            if chunks.send(SnapshotPart::Chunk(chunk.data)).await.is_err() {
                break;
            }
            next = stream.message().await?;
        }

        // Mark the end. Without it, the writer treats the snapshot as incomplete.
        let _ = chunks.send(SnapshotPart::End).await;
        let result = writing
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        match result {
            Ok(Some(received)) => {
                self.send_request(StoreRequest::RaftEvent(RaftEvent::InstallSnapshot {
                    message,
                    received,
                }))?
            }
            Ok(None) => return Err(Status::aborted("snapshot transfer ended early")),
            Err(error) => return Err(Status::internal(error.to_string())),
        }
        Ok(Response::new(InstallSnapshotResponse {}))
    }

    async fn status(&self, call: Call<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        self.authenticate(&call)?;
        let (reply, response) = oneshot::channel();
        self.send_request(StoreRequest::Status { reply })?;
        let view = response.await.map_err(|_| store_closed_error())?;

        let mut report = None;
        if call.get_ref().with_report
            && let Some(reporter) = self.inner.reporter.load_full()
        {
            report = Some(reporter());
        }
        Ok(Response::new(status_response(view, report)))
    }
}

/// Writes a snapshot to disk. Returns `None` if the channel closes before [`SnapshotPart::End`].
fn write_chunks(
    mut receiver: SnapshotReceiver,
    mut chunks: mpsc::Receiver<SnapshotPart>,
) -> Result<Option<ReceivedSnapshot>, CheckpointError> {
    loop {
        match chunks.blocking_recv() {
            Some(SnapshotPart::Chunk(chunk)) => receiver.push(&chunk)?,
            Some(SnapshotPart::End) => return receiver.finish().map(Some),
            None => return Ok(None),
        }
    }
}

fn status_response(view: MemberView, report: Option<Bytes>) -> StatusResponse {
    let members = view.members.into_iter().map(|member| WireMember {
        id: member.id,
        name: member.info.name,
        address: member.info.address,
        voter: member.role == Role::Voter,
        match_index: member.match_index,
    });
    StatusResponse {
        report,
        available_bytes: view.available_bytes,
        member: view.member,
        leader: view.leader.unwrap_or(0),
        applied_index: view.applied,
        revision: view.revision,
        members: members.collect(),
    }
}
