//! [`Store`], the handle of the store for the rest of the server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use proto::peer::raft_peer_server::RaftPeerServer;
use proto::peer::{StatusRequest, StatusResponse};
use store_core::checkpoint::CheckpointData;
use store_core::crypt::EncryptionKey;
use store_core::history::{CompactedError, EventsSince};
use store_core::membership::Member;
use store_core::raft_node::ConfChangeRequest;
use store_core::{Snapshot, Txn, TxnOutcome};
use tokio::net::TcpStream;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{oneshot, watch};
use tokio_rustls::TlsStream;

use crate::cluster_status::{
    self, CallerId, LeaderStatus, MemberStatus, MemberView, MembershipError,
};
use crate::connector::{SharedConnector, Target};
use crate::driver::{self, StoreHandles};
use crate::peer_addresses::PeerAddresses;
use crate::peer_client;
use crate::peer_service::{PeerService, Reporter};
use crate::shared_state::{Observer, SharedState};
use crate::store_request::StoreRequest;
use crate::{CommitError, OpenError, Options, ReadError, RekeyError, Role};

/// Delay between two checks of the members' status. It gives a busy member time to respond, and a
/// learner time to reach the index that the leader had at the first check.
const STATUS_RECHECK_DELAY: Duration = Duration::from_millis(500);

/// Handle of the store. Clones refer to the same store, which closes when the last clone is
/// dropped.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    shared_state: Arc<SharedState>,
    requests: UnboundedSender<StoreRequest>,
    max_txn_bytes: usize,
    leadership: watch::Receiver<LeaderStatus>,
    service: PeerService,
    connector: Option<SharedConnector>,
    addresses: Arc<PeerAddresses>,
}

// === impl Store ===

impl Store {
    /// Opens or creates the store. Blocks until the state is recovered from disk. In a
    /// single-member cluster the state is then complete; otherwise wait for
    /// [`Self::linearizable_snapshot`].
    ///
    /// # Errors
    /// Returns an error if the directory is locked or unusable, its data cannot be recovered, or
    /// the store thread cannot start. A store with peers also fails outside a tokio runtime.
    pub fn open(options: Options) -> Result<Self, OpenError> {
        let max_txn_bytes = options.max_txn_bytes;
        let connector = options.peers.clone();
        let StoreHandles {
            shared_state,
            requests,
            leadership,
            service,
            addresses,
        } = driver::start(options)?;
        let inner = Inner {
            shared_state,
            requests,
            max_txn_bytes,
            leadership,
            service,
            connector,
            addresses,
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Returns the newest applied state of this member. Never waits.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.inner.shared_state.snapshot()
    }

    /// Returns a state with all writes that any member acknowledged before the call (a linearizable
    /// read). Works on any member. Concurrent reads share one ReadIndex request.
    ///
    /// # Errors
    /// Returns an error if no leader with a quorum confirms the read in time, or the store is
    /// closed.
    pub async fn linearizable_snapshot(&self) -> Result<Arc<Snapshot>, ReadError> {
        // In a single-member cluster, writes are published before they are acknowledged.
        if !self.inner.shared_state.is_up_to_date() {
            self.request(|reply| StoreRequest::Read { reply })
                .await
                .map_err(|_| ReadError::Closed)??;
        }
        Ok(self.snapshot())
    }

    /// Returns the newest state when it has reached `revision`. Waits at most `timeout`.
    ///
    /// # Errors
    /// Returns an error if the timeout expires first.
    pub async fn wait_for_revision(
        &self,
        revision: u64,
        timeout: Duration,
    ) -> Result<Arc<Snapshot>, ReadError> {
        let snapshot = self.snapshot();
        if snapshot.revision() >= revision {
            return Ok(snapshot);
        }

        let mut revisions = self.inner.shared_state.revisions();
        let reached = revisions.wait_for(|reached| *reached >= revision);
        match tokio::time::timeout(timeout, reached).await {
            Ok(Ok(_)) => Ok(self.snapshot()),
            Ok(Err(_)) => Err(ReadError::Closed),
            Err(_) => Err(ReadError::TimedOut),
        }
    }

    /// Returns the state at an older `revision`, if it has not been compacted. Returns the newest
    /// state if `revision` is not older.
    ///
    /// # Errors
    /// Returns an error if `revision` was compacted.
    pub fn snapshot_at(&self, revision: u64) -> Result<Arc<Snapshot>, CompactedError> {
        self.inner.shared_state.snapshot_at(revision)
    }

    /// Commits a transaction durably, at most once. Works on any member. Concurrent transactions
    /// share one log record and one sync. When the future completes, this member has applied the
    /// transaction, so its next read includes it.
    ///
    /// If the future is dropped, the transaction may still be applied.
    ///
    /// # Errors
    /// Returns an error if the transaction is too large, the disk is full, there is no leader, or
    /// the store is closed. After [`CommitError::Unknown`], and only then, the transaction may have
    /// been applied.
    pub async fn commit(&self, txn: Txn) -> Result<TxnOutcome, CommitError> {
        let size = txn.size();
        let limit = self.inner.max_txn_bytes;
        if size > limit {
            return Err(CommitError::TooLarge { size, limit });
        }

        let (reply, response) = oneshot::channel();
        self.inner
            .requests
            .send(StoreRequest::Commit { txn, reply })
            .map_err(|_| CommitError::Closed)?;
        // A dropped channel means that the thread stopped while the transaction was in flight.
        response.await.unwrap_or(Err(CommitError::Unknown))
    }

    /// Calls `observer` for each batch that is applied from now on. Returns the state before the
    /// first batch.
    pub fn observe(&self, observer: Box<dyn Observer>) -> Arc<Snapshot> {
        self.inner.shared_state.subscribe(observer)
    }

    /// Returns the events after `after_revision`, oldest first.
    ///
    /// # Errors
    /// Returns an error if the revision was compacted, or rebuilding the events would need too much
    /// memory.
    pub fn events_since(
        &self,
        after_revision: u64,
    ) -> Result<Vec<Arc<store_core::KvEvent>>, CompactedError> {
        self.matching_events_since(after_revision, |_| true)
            .map(|recent| recent.events)
    }

    /// Returns the events after `after_revision` whose keys match. `matches` must be fast, because
    /// it can delay writes.
    ///
    /// # Errors
    /// Returns an error if the revision was compacted, or rebuilding the events would need too much
    /// memory.
    pub fn matching_events_since(
        &self,
        after_revision: u64,
        matches: impl Fn(&[u8]) -> bool,
    ) -> Result<EventsSince, CompactedError> {
        self.inner
            .shared_state
            .events_since(after_revision, matches)
    }

    /// Returns the complete state for a backup, with all writes acknowledged before the call.
    /// Cheap: it shares its memory with the current state.
    ///
    /// # Errors
    /// Returns an error if [`Self::linearizable_snapshot`] fails, or the store is closed.
    pub async fn checkpoint_data(&self) -> Result<Box<CheckpointData>, ReadError> {
        self.linearizable_snapshot().await?;
        self.request(|reply| StoreRequest::CheckpointData { reply })
            .await
            .map_err(|_| ReadError::Closed)
    }

    /// Uses this key for new files and starts a checkpoint. The caller must have stored the key
    /// durably before. Previous keys are needed as long as [`Self::key_ids`] returns them.
    ///
    /// # Errors
    /// Returns an error if the store is closed.
    pub async fn rotate_key(&self, key: EncryptionKey) -> Result<(), RekeyError> {
        self.request(|reply| StoreRequest::Rekey { key, reply })
            .await
            .map_err(|_| RekeyError::Closed)
    }

    /// Returns the ids of the keys that this member's files are encrypted with.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read, or the store is closed.
    pub async fn key_ids(&self) -> Result<BTreeSet<u64>, RekeyError> {
        let response = self.request(|reply| StoreRequest::KeyIds { reply });
        let ids = response.await.map_err(|_| RekeyError::Closed)?;
        ids.map_err(RekeyError::Disk)
    }

    /// Returns the gRPC service for other members. The server must only accept members, and add the
    /// caller's [`CallerId`](crate::CallerId) to the request extensions.
    pub fn peer_service(&self) -> RaftPeerServer<PeerService> {
        self.inner.service.clone().server()
    }

    /// Accepts a Raft message stream from another member: a connection with the ALPN protocol
    /// [`PEER_PROTOCOL`](crate::PEER_PROTOCOL). The caller must have identified the member by its
    /// client certificate, and must not have read from the stream. The stream is closed when
    /// `revoked` completes.
    pub fn accept_peer(
        &self,
        peer: CallerId,
        stream: TlsStream<TcpStream>,
        revoked: BoxFuture<'static, ()>,
    ) {
        self.inner.service.take_stream(peer, stream, revoked);
    }

    /// Returns the members in the newest applied state. Never waits.
    pub fn membership(&self) -> Arc<store_core::membership::Membership> {
        self.inner.service.membership()
    }

    /// Returns the names of the voters, as this member knows them. Queries no other member.
    pub async fn voter_names(&self) -> Vec<String> {
        let Some(view) = self.member_view().await else {
            return Vec::new();
        };
        let voters = view
            .members
            .into_iter()
            .filter(|member| member.role == Role::Voter);
        voters.map(|member| member.info.name).collect()
    }

    /// Returns what the store thread knows about the cluster, or `None` if the store is closed.
    async fn member_view(&self) -> Option<MemberView> {
        let Ok(view) = self.request(|reply| StoreRequest::Status { reply }).await else {
            tracing::debug!("the store is closed; its members are unknown");
            return None;
        };
        Some(view)
    }

    /// Returns the status of all members, ordered by id. Queries the other members, for about one
    /// second at most.
    pub fn members(&self) -> BoxFuture<'_, Vec<MemberStatus>> {
        Box::pin(self.member_statuses())
    }

    async fn member_statuses(&self) -> Vec<MemberStatus> {
        let Some(view) = self.member_view().await else {
            return Vec::new();
        };

        let requests = view.peer_ids().into_iter().map(|id| self.fetch_status(id));
        let replies = futures::future::join_all(requests).await;
        let reply_from = |id: u64| replies.iter().flatten().find(|reply| reply.member == id);
        let leader_reply = view.leader.and_then(reply_from);

        let mut statuses = Vec::new();
        for member in view.members {
            let id = member.id;
            let mut status = MemberStatus {
                id,
                name: member.info.name,
                address: member.info.address,
                role: member.role,
                is_leader: view.leader == Some(id),
                applied: None,
                match_index: member.match_index,
                available_bytes: None,
            };

            // Each member reports its own applied index and disk space.
            if id == view.member {
                status.applied = Some(view.applied);
                status.available_bytes = view.available_bytes;
            } else if let Some(reply) = reply_from(id) {
                status.applied = Some(reply.applied_index);
                status.available_bytes = reply.available_bytes;
            }

            // Only the leader knows the match indexes.
            if status.match_index.is_none()
                && let Some(reply) = leader_reply
                && let Some(reported) = reply.members.iter().find(|member| member.id == id)
            {
                status.match_index = reported.match_index;
            }
            statuses.push(status);
        }
        statuses
    }

    /// Returns the addresses (`HOST:PORT`) at which Raft tries to reach a member. The address that
    /// worked last comes first. Use these to connect to another server: the address that it
    /// advertises is private behind NAT.
    pub fn addresses_of(&self, member: u64) -> Vec<String> {
        let other_addresses = match &self.inner.connector {
            Some(connector) => connector.other_addresses(member),
            None => Vec::new(),
        };
        self.inner.addresses.candidates(member, other_addresses)
    }

    /// Uses `address` for the member that answers there, unless that member also answers at its
    /// known address. Does nothing if no member of this cluster answers.
    pub async fn suggest_peer_address(&self, address: String) {
        let Some(connector) = &self.inner.connector else {
            return;
        };
        let status = peer_client::fetch_status(
            connector,
            &self.inner.addresses,
            Target::Address(address.clone()),
            StatusRequest::default(),
        );
        let Some(reply) = status.await else { return };
        let is_this_member = reply.member == self.inner.leadership.borrow().member;
        if is_this_member {
            return;
        }

        let reply_at_known_address = self.fetch_status(reply.member).await;
        if reply_at_known_address.is_none_or(|known| known.member != reply.member) {
            tracing::info!(
                target: "orlop::membership",
                member = reply.member, address, "member found at another address"
            );
            self.inner.addresses.set_reported(reply.member, address);
        }
    }

    /// Sets the function that produces this member's *report*: bytes that the store does not
    /// interpret, and that other members fetch with [`Self::reports`]. The function must not hold a
    /// `Store`, or dropping the other handles would never close the store.
    pub fn set_reporter(&self, reporter: Reporter) {
        self.inner.service.set_reporter(reporter);
    }

    /// Returns the report of each other member. An item is `None` if the member has no report, or
    /// does not answer in about a second.
    pub fn reports(&self) -> BoxFuture<'_, Vec<Option<Bytes>>> {
        Box::pin(async {
            let Some(view) = self.member_view().await else {
                // The members are unknown. An empty list would claim that no report is missing.
                return vec![None];
            };

            let peers = view.peer_ids().into_iter();
            let requests =
                peers.map(|id| self.request_status(id, StatusRequest { with_report: true }));
            let replies = futures::future::join_all(requests).await;
            replies.into_iter().map(|reply| reply?.report).collect()
        })
    }

    /// Returns the revision of another member that answers as the leader, in about a second. Works
    /// while the store thread of this member is blocked.
    pub fn other_leader_revision(&self) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async {
            let own_id = self.inner.leadership.borrow().member;
            let mut replies = FuturesUnordered::new();
            for (id, _) in self.membership().iter() {
                if id != own_id {
                    replies.push(self.fetch_status(id));
                }
            }

            loop {
                if let Some(reply) = replies.next().await?
                    && reply.leader == reply.member
                {
                    return Some(reply.revision);
                }
            }
        })
    }

    async fn fetch_status(&self, id: u64) -> Option<StatusResponse> {
        self.request_status(id, StatusRequest::default()).await
    }

    async fn request_status(&self, id: u64, request: StatusRequest) -> Option<StatusResponse> {
        let connector = self.inner.connector.as_ref()?;
        peer_client::fetch_status(
            connector,
            &self.inner.addresses,
            Target::Member(id),
            request,
        )
        .await
    }

    /// Adds a member as a learner and returns its new id. The member itself must start with
    /// [`InitialCluster::Join`](crate::InitialCluster::Join). The leader promotes it to a voter
    /// when it has caught up.
    ///
    /// # Errors
    /// Returns an error if the change times out, or the store is closed.
    pub async fn add_member(
        &self,
        name: impl Into<String>,
        address: impl Into<String>,
    ) -> Result<u64, MembershipError> {
        self.change(ConfChangeRequest::Add(Member {
            name: name.into(),
            address: address.into(),
        }))
        .await
    }

    /// Removes a member permanently. It stops when it learns of this. If it is the leader, it
    /// transfers leadership first.
    ///
    /// # Errors
    /// Returns an error if the member is unknown or the last voter, the cluster would lose its
    /// quorum, the change times out, or the store is closed.
    pub async fn remove_member(&self, id: u64) -> Result<(), MembershipError> {
        // A member that does not respond once may only be busy. Check again.
        if let Err(error) = cluster_status::check_quorum_without(&self.members().await, id) {
            tracing::debug!(member = id, %error, "the quorum check failed; checking once more");
            tokio::time::sleep(STATUS_RECHECK_DELAY).await;
            cluster_status::check_quorum_without(&self.members().await, id)?;
        }
        self.change(ConfChangeRequest::Remove(id)).await?;
        Ok(())
    }

    /// Promotes a learner to a voter immediately.
    ///
    /// # Errors
    /// Returns an error if the learner is unreachable or has not caught up, because as a voter it
    /// could cost the cluster its quorum. Also fails if the member is unknown, the change times
    /// out, or the store is closed.
    pub async fn promote_member(&self, id: u64) -> Result<(), MembershipError> {
        let members = self.members().await;
        if let Some(target) = cluster_status::promotion_index(&members, id) {
            tokio::time::sleep(STATUS_RECHECK_DELAY).await;
            cluster_status::check_learner_ready(&self.members().await, id, target)?;
        }
        self.change(ConfChangeRequest::Promote(id)).await?;
        Ok(())
    }

    /// Transfers leadership to a voter. Returns when this member knows the new leader.
    ///
    /// # Errors
    /// Returns an error if the member is not a voter, the transfer times out, or the store is
    /// closed.
    pub async fn transfer_leader(&self, id: u64) -> Result<(), MembershipError> {
        self.change(ConfChangeRequest::TransferLeader(id)).await?;
        Ok(())
    }

    async fn change(&self, change: ConfChangeRequest) -> Result<u64, MembershipError> {
        let response = self.request(|reply| StoreRequest::Change {
            change: change.clone(),
            reply,
        });
        let result = response.await.map_err(|_| MembershipError::Closed)?;
        result.map_err(|error| MembershipError::for_change(error, &change))
    }

    /// Returns a channel with the current leader and all changes. It closes when the store closes.
    pub fn leadership(&self) -> watch::Receiver<LeaderStatus> {
        self.inner.leadership.clone()
    }

    /// Closes the store: transfers leadership to another voter if possible, finishes the writes in
    /// flight, stops the thread, and unlocks the data directory. Later writes return
    /// [`CommitError::Closed`]; the last snapshot can still be read.
    pub async fn close(&self) {
        // An error means that the thread has already stopped.
        let _ = self.request(|done| StoreRequest::Close { done }).await;
    }

    /// Sends a request to the store thread, and returns the receiver of its response.
    fn request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> StoreRequest,
    ) -> oneshot::Receiver<T> {
        let (reply, response) = oneshot::channel();
        // If the store is closed, `reply` is dropped, and the receiver returns an error.
        let _ = self.inner.requests.send(request(reply));
        response
    }
}

// === impl Inner ===

impl Drop for Inner {
    fn drop(&mut self) {
        let (done, _) = oneshot::channel();
        // An error means that the store is already closed.
        let _ = self.requests.send(StoreRequest::Close { done });
    }
}
