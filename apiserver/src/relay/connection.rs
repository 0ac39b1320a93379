//! Connection of one host to the relay. [`overlay::protocol`] describes the messages.
//!
//! After the greeting, four loops run concurrently: they read frames, write frames and peer lists,
//! store registrations, and watch for the revocation of the host. A host is *admitted* while the
//! store allows it in the overlay network. Only admitted hosts receive the peer list and packets.
//!
//! A host is told that it is revoked only after a linearizable read has confirmed that.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use apiserver_core::User;
use apiserver_core::overlay_hosts::{self, RegistrationError};
use bytes::{Bytes, BytesMut};
use futures::{SinkExt as _, StreamExt as _};
use overlay::peers::{HostId, PeerList, Registration};
use overlay::protocol::{self, Frame, ToHost, ToServer, encode_message};
use store::TxnOutcome;
use tokio::io::{AsyncWrite, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, watch};
use tokio_rustls::server::TlsStream;
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};

use super::{ReceivedReport, Relay};

/// Maximum number of frames that wait for one host.
const QUEUE_FRAMES: usize = 512;
/// Time without a frame after which a connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before an operation that needs a quorum is tried again, and minimum time between two
/// writes for one host.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a rejected registration is tried again.
const REJECTED_INTERVAL: Duration = Duration::from_secs(10);

type Reader = FramedRead<ReadHalf<TlsStream<TcpStream>>, LengthDelimitedCodec>;
type Writer = FramedWrite<WriteHalf<TlsStream<TcpStream>>, LengthDelimitedCodec>;

/// Result of an attempt to store a valid registration.
#[derive(PartialEq, Eq)]
enum WriteOutcome {
    Stored,
    /// The store was unavailable, or the write had a conflict.
    Retry,
}

/// State of a connection after its first message.
struct Connection<'a> {
    relay: &'a Relay,
    user: &'a User,
    node: &'a str,
    /// Whether the host sends and receives packets through this connection.
    relays: bool,
    /// Frames for the host.
    queue: mpsc::Sender<Bytes>,
    /// Id of the host, while it is in the peer list.
    id: watch::Sender<Option<HostId>>,
    /// Last registration that the host has sent.
    registration: watch::Sender<Option<Registration>>,
    /// Notified when a linearizable read has confirmed the peer list.
    confirmed: Notify,
    /// Notified when a newer connection of the same node replaces this connection.
    replaced: Arc<Notify>,
}

/// Serves the connection of the node `user` until it ends.
pub(crate) async fn serve(
    relay: &Relay,
    user: &User,
    stream: TlsStream<TcpStream>,
) -> io::Result<()> {
    let node = user.node().ok_or(io::ErrorKind::PermissionDenied)?;
    // A joining server knows no hosts yet, so even its own node must connect to another server.
    if relay.store.membership().iter().next().is_none() {
        return Err(io::ErrorKind::NotConnected.into());
    }

    let (socket, _) = stream.get_ref();
    let remote = socket.peer_addr()?;
    let observed = SocketAddr::new(remote.ip().to_canonical(), remote.port());
    let (read, write) = tokio::io::split(stream);
    let mut reader = FramedRead::new(read, codec(protocol::MAX_FRAME_TO_SERVER));
    let mut writer = FramedWrite::new(write, codec(protocol::MAX_FRAME_TO_HOST));

    // Exchange greetings. The host learns its address as this server sees it, after any NAT.
    let member = relay.store.leadership().borrow().member;
    writer
        .send(frame(&ToHost::Welcome {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            member,
            observed,
        }))
        .await?;
    let hello = next_frame(&mut reader).await?;
    let Some(Frame::Message(ToServer::Hello {
        relays,
        protocol: host_protocol,
        ..
    })) = protocol::decode(&hello)
    else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    if let Err(error) = version::check_peer(host_protocol) {
        let refusal = frame(&ToHost::Rejected(error.to_string()));
        return tokio::time::timeout(IDLE_TIMEOUT, writer.send(refusal)).await?;
    }

    let (queue, frames) = mpsc::channel(QUEUE_FRAMES);
    let connection = Connection {
        relay,
        user,
        node,
        relays,
        queue,
        id: watch::Sender::default(),
        registration: watch::Sender::default(),
        confirmed: Notify::new(),
        replaced: Arc::default(),
    };
    tokio::select! {
        result = connection.read(reader) => return result,
        result = connection.write(&mut writer, frames) => return result,
        () = connection.replaced.notified() => return Ok(()),
        never = connection.store_registrations() => match never {},
        () = connection.wait_for_revocation() => {}
    }

    // Stop forwarding the host's packets before telling it.
    drop(connection);
    tokio::time::timeout(IDLE_TIMEOUT, writer.send(frame(&ToHost::Revoked))).await?
}

fn codec(max_frame_bytes: usize) -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder()
        .max_frame_length(max_frame_bytes)
        .new_codec()
}

fn frame(message: &ToHost) -> Bytes {
    encode_message(message).into()
}

/// Sends a large frame, and then frees the write buffer. Otherwise each connection would keep a
/// buffer as large as the whole peer list.
async fn send_and_free_buffer(
    writer: &mut FramedWrite<impl AsyncWrite + Unpin, LengthDelimitedCodec>,
    frame: Bytes,
) -> io::Result<()> {
    writer.send(frame).await?;
    *writer.write_buffer_mut() = BytesMut::new();
    Ok(())
}

async fn next_frame(reader: &mut Reader) -> io::Result<BytesMut> {
    match tokio::time::timeout(IDLE_TIMEOUT, reader.next()).await? {
        Some(frame) => frame,
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

// === impl Connection ===

impl Connection<'_> {
    fn is_admitted(&self) -> bool {
        overlay_hosts::is_admitted(&self.relay.store.snapshot(), self.user)
    }

    /// Queues a message, or drops it if the queue is full. Dropping is harmless: the queued frames
    /// keep the connection alive, and rejections are repeated.
    fn send(&self, message: &ToHost) {
        if let Ok(permit) = self.queue.try_reserve() {
            permit.send(frame(message));
        }
    }

    /// Handles the host's frames until the connection fails. Packets and reports are ignored while
    /// the host is not in the peer list.
    async fn read(&self, mut reader: Reader) -> io::Result<()> {
        loop {
            let frame = next_frame(&mut reader).await?;
            let id = *self.id.borrow();
            match (protocol::decode(&frame), id) {
                (Some(Frame::Packet(to, packet)), Some(id)) if self.relays => {
                    self.relay.forward(id, to, packet)
                }
                (Some(Frame::Message(ToServer::KeepAlive)), _) => self.send(&ToHost::KeepAlive),
                (Some(Frame::Message(ToServer::Register(registration))), _) => {
                    self.registration.send_replace(Some(registration));
                }
                (Some(Frame::Message(ToServer::Report(report))), Some(_)) => {
                    let entry = ReceivedReport {
                        report,
                        received_at: Instant::now(),
                    };
                    self.relay
                        .reports
                        .lock()
                        .insert(self.node.to_owned(), entry);
                    self.relay.check_servers();
                }
                _ => {}
            }
        }
    }

    /// Sends queued frames and changes of the peer list, until the connection fails.
    async fn write(
        &self,
        writer: &mut Writer,
        mut frames: mpsc::Receiver<Bytes>,
    ) -> io::Result<()> {
        let mut peer_lists = self.relay.peers.subscribe();
        let mut sent_list = Arc::<PeerList>::default();
        peer_lists.mark_changed();

        loop {
            // Send queued frames until a peer list is due. The host is told whether a linearizable
            // read has confirmed that list.
            let is_linearizable = tokio::select! {
                Some(first) = frames.recv() => {
                    // Write all queued frames with a single flush.
                    writer.feed(first).await?;
                    for _ in 0..frames.len() {
                        writer.feed(frames.try_recv().map_err(io::Error::other)?).await?;
                    }
                    futures::SinkExt::<Bytes>::flush(writer).await?;
                    continue;
                }
                Ok(()) = peer_lists.changed() => false,
                () = self.confirmed.notified() => true,
            };

            // Read the list and its revision together: both change only under the channel's lock.
            let (list, revision) = {
                let list = peer_lists.borrow_and_update();
                let revision = self.relay.revisions.lock().current.unwrap_or(list.revision);
                (list.clone(), revision)
            };

            if self.is_admitted() {
                let shared_update = self.relay.last_update.lock().between(&sent_list, &list);
                let mut update = Arc::unwrap_or_clone(shared_update);
                update.changed.revision = revision;
                update.is_linearizable = is_linearizable;

                let update = frame(&ToHost::Peers(update));
                send_and_free_buffer(writer, update).await?;
                sent_list = list;
            }
        }
    }

    /// Connects the host to the relay while it is in the peer list. Returns when its Node is known
    /// to be deleted.
    async fn wait_for_revocation(&self) {
        let mut peer_lists = self.relay.peers.subscribe();
        let mut is_confirmed = false;
        loop {
            let id = peer_lists
                .borrow_and_update()
                .hosts
                .get(self.node)
                .map(|host| host.id);
            let is_admitted = self.is_admitted();
            self.set_route(if is_admitted { id } else { None });

            if is_admitted && is_confirmed {
                // This cannot fail, because the relay keeps the sender alive.
                let _ = peer_lists.changed().await;
                continue;
            }

            // Confirm with a linearizable read: the local state may lack a node that just joined.
            tokio::select! {
                Ok(()) = peer_lists.changed() => {}
                snapshot = self.relay.store.linearizable_snapshot() => match snapshot {
                    Ok(snapshot) if !overlay_hosts::is_admitted(&snapshot, self.user) => return,
                    Ok(_) => {
                        is_confirmed = true;
                        self.relay.update();
                        self.confirmed.notify_one();
                    }
                    Err(error) => {
                        let node = self.node;
                        tracing::debug!(%error, node, "cannot confirm the peer list, will retry");
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                },
            }
        }
    }

    /// Routes the packets for `id` to this connection. `None` removes the route.
    fn set_route(&self, id: Option<HostId>) {
        let previous = self.id.send_replace(id);
        if previous == id {
            return;
        }

        let mut connections = self.relay.connections.lock();
        let mut queues = self.relay.queues.write();

        // Remove the previous route, unless a newer connection has already taken it over.
        if let Some(previous) = previous
            && let Some(current) = connections.get(self.node)
            && Arc::ptr_eq(current, &self.replaced)
        {
            connections.remove(self.node);
            queues.remove(&previous);
        }

        // Add the new route, and close the node's older connection.
        let Some(id) = id else { return };
        if let Some(older_connection) =
            connections.insert(self.node.to_owned(), self.replaced.clone())
        {
            older_connection.notify_one();
        }
        if self.relays {
            queues.insert(id, self.queue.clone());
        } else {
            queues.remove(&id);
        }
    }

    /// Writes each registration of the host to the store, and retries until that succeeds.
    async fn store_registrations(&self) -> Infallible {
        let mut registrations = self.registration.subscribe();
        registrations.mark_changed();
        loop {
            // This cannot fail, because the connection keeps the sender alive.
            let _ = registrations.changed().await;
            let Some(registration) = registrations.borrow_and_update().clone() else {
                continue;
            };

            let outcome = self.store_registration(&registration).await;
            if outcome != Ok(WriteOutcome::Stored) {
                // Make the next iteration try the same registration again.
                registrations.mark_changed();
            }
            match outcome {
                Ok(_) | Err(RegistrationError::Revoked) => tokio::time::sleep(RETRY_INTERVAL).await,
                Err(error) => {
                    self.send(&ToHost::Rejected(error.to_string()));
                    tokio::time::sleep(REJECTED_INTERVAL).await;
                }
            }
        }
    }

    /// Makes one attempt to store a registration. An error means that it is refused.
    async fn store_registration(
        &self,
        registration: &Registration,
    ) -> Result<WriteOutcome, RegistrationError> {
        let Relay { store, config, .. } = self.relay;
        let node = self.node;
        let snapshot = match store.linearizable_snapshot().await {
            Ok(snapshot) => snapshot,
            Err(error) => {
                tracing::debug!(%error, node, "cannot read the overlay registration, will retry");
                return Ok(WriteOutcome::Retry);
            }
        };

        let Some(txn) = overlay_hosts::register(&snapshot, config, self.user, registration)? else {
            // The stored registration is up to date.
            return Ok(WriteOutcome::Stored);
        };
        match store.commit(txn).await {
            Ok(TxnOutcome::Committed { .. }) => Ok(WriteOutcome::Stored),
            Ok(_) => Ok(WriteOutcome::Retry),
            Err(error) => {
                tracing::debug!(%error, node, "cannot store the overlay registration, will retry");
                Ok(WriteOutcome::Retry)
            }
        }
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.set_route(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn buffer_does_not_keep_the_size_of_the_peer_list() {
        let mut writer = FramedWrite::new(Vec::new(), LengthDelimitedCodec::new());
        send_and_free_buffer(&mut writer, vec![0; 100_000].into())
            .await
            .expect("sent");
        writer
            .send(Bytes::from_static(b"next"))
            .await
            .expect("sent");
        assert_eq!(writer.get_ref().len(), 4 + 100_000 + 4 + 4);
        assert!(!writer.write_buffer_mut().try_reclaim(10_000));
    }
}
