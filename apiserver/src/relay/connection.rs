//! Connection of one node to the relay. [`overlay::protocol`] describes it.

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

use super::Relay;

/// Maximum number of frames that wait for one host.
const QUEUE_FRAMES: usize = 512;
/// Time without a frame after which a connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before an operation that needs a quorum is tried again, and minimum time between two writes for one host.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval after a registration was rejected.
const REJECTED_INTERVAL: Duration = Duration::from_secs(10);

type Reader = FramedRead<ReadHalf<TlsStream<TcpStream>>, LengthDelimitedCodec>;
type Writer = FramedWrite<WriteHalf<TlsStream<TcpStream>>, LengthDelimitedCodec>;

/// State of a connection after its first message.
struct Connection<'a> {
    relay: &'a Relay,
    user: &'a User,
    node: &'a str,
    /// Whether it carries packets.
    relays: bool,
    /// Frames for the host.
    queue: mpsc::Sender<Bytes>,
    /// Id of the host, while it is in the peer list.
    id: watch::Sender<Option<HostId>>,
    registration: watch::Sender<Option<Registration>>,
    /// Notified when a linearizable read has confirmed the peer list.
    confirmed: Notify,
    replaced: Arc<Notify>,
}

/// Serves the connection of the node `user` until it ends.
pub(crate) async fn serve(
    relay: &Relay,
    user: &User,
    stream: TlsStream<TcpStream>,
) -> io::Result<()> {
    let node = user.node().ok_or(io::ErrorKind::PermissionDenied)?;
    // A server that is joining knows no hosts yet. Its own node must connect to another one.
    if relay.store.membership().iter().next().is_none() {
        return Err(io::ErrorKind::NotConnected.into());
    }
    let observed = stream.get_ref().0.peer_addr()?;
    let observed = SocketAddr::new(observed.ip().to_canonical(), observed.port());
    let codec = |limit| {
        LengthDelimitedCodec::builder()
            .max_frame_length(limit)
            .new_codec()
    };
    let (read, write) = tokio::io::split(stream);
    let mut reader = FramedRead::new(read, codec(protocol::MAX_FRAME_TO_SERVER));
    let mut writer = FramedWrite::new(write, codec(protocol::MAX_FRAME_TO_HOST));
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
        protocol: peer,
        ..
    })) = protocol::decode(&hello)
    else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    if let Err(error) = version::check_peer(peer) {
        let refusal = frame(&ToHost::Rejected(error.to_string()));
        return tokio::time::timeout(IDLE_TIMEOUT, writer.send(refusal)).await?;
    }
    let (queue, frames) = mpsc::channel(QUEUE_FRAMES);
    let (id, registration, confirmed, replaced) = Default::default();
    let connection = Connection {
        relay,
        user,
        node,
        relays,
        queue,
        id,
        registration,
        confirmed,
        replaced,
    };
    tokio::select! {
        ended = connection.read(reader) => return ended,
        ended = connection.write(&mut writer, frames) => return ended,
        () = connection.replaced.notified() => return Ok(()),
        never = connection.store_registrations() => match never {},
        () = connection.wait_for_revocation() => drop(connection),
    }
    tokio::time::timeout(IDLE_TIMEOUT, writer.send(frame(&ToHost::Revoked))).await?
}

fn frame(message: &ToHost) -> Bytes {
    encode_message(message).into()
}

/// Sends a frame that may be large. The buffer would keep its size: that of the whole peer list, in each connection.
async fn send_and_free_buffer(
    writer: &mut FramedWrite<impl AsyncWrite + Unpin, LengthDelimitedCodec>,
    frame: Bytes,
) -> io::Result<()> {
    writer.send(frame).await?;
    *writer.write_buffer_mut() = BytesMut::new();
    Ok(())
}

async fn next_frame(reader: &mut Reader) -> io::Result<BytesMut> {
    tokio::time::timeout(IDLE_TIMEOUT, reader.next())
        .await?
        .ok_or(io::ErrorKind::UnexpectedEof)?
}

// === impl Connection ===

impl Connection<'_> {
    fn is_admitted(&self) -> bool {
        overlay_hosts::is_admitted(&self.relay.store.snapshot(), self.user)
    }

    /// Queues a message, unless the queue is full. The host then has something else to read.
    fn send(&self, message: &ToHost) {
        if let Ok(permit) = self.queue.try_reserve() {
            permit.send(frame(message));
        }
    }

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
                    self.relay
                        .reports
                        .lock()
                        .insert(self.node.to_owned(), (report, Instant::now()));
                    self.relay.check_servers();
                }
                _ => {}
            }
        }
    }

    async fn write(
        &self,
        writer: &mut Writer,
        mut frames: mpsc::Receiver<Bytes>,
    ) -> io::Result<()> {
        let mut lists = self.relay.peers.subscribe();
        let mut sent = Arc::<PeerList>::default();
        lists.mark_changed();
        loop {
            let is_linearizable = tokio::select! {
                Some(first) = frames.recv() => {
                    writer.feed(first).await?;
                    for _ in 0..frames.len() {
                        writer.feed(frames.try_recv().map_err(io::Error::other)?).await?;
                    }
                    futures::SinkExt::<Bytes>::flush(writer).await?;
                    continue;
                }
                Ok(()) = lists.changed() => false,
                () = self.confirmed.notified() => true,
            };
            let (list, revision) = {
                // Both change only under the lock of the channel.
                let list = lists.borrow_and_update();
                (
                    list.clone(),
                    self.relay.revisions.lock().current.unwrap_or(list.revision),
                )
            };
            if self.is_admitted() {
                let shared = self.relay.last_update.lock().between(&sent, &list);
                let mut update = Arc::unwrap_or_clone(shared);
                (update.changed.revision, update.is_linearizable) = (revision, is_linearizable);
                let update = frame(&ToHost::Peers(update));
                send_and_free_buffer(writer, update).await?;
                sent = list;
            }
        }
    }

    /// Connects the host to the relay while it is in the peer list. Returns when its Node is known to be deleted.
    async fn wait_for_revocation(&self) {
        let mut lists = self.relay.peers.subscribe();
        let mut is_confirmed = false;
        loop {
            let id = lists
                .borrow_and_update()
                .hosts
                .get(self.node)
                .map(|host| host.id);
            let is_admitted = self.is_admitted();
            self.set_id(id.filter(|_| is_admitted));
            if is_admitted && is_confirmed {
                // The relay has the sender.
                let _ = lists.changed().await;
                continue;
            }
            // The state of this server may lag behind, and lack a node that has just joined.
            tokio::select! {
                Ok(()) = lists.changed() => {}
                snapshot = self.relay.store.linearizable_snapshot() => match snapshot {
                    Ok(snapshot) if !overlay_hosts::is_admitted(&snapshot, self.user) => return,
                    Ok(_) => {
                        is_confirmed = true;
                        self.relay.update();
                        self.confirmed.notify_one();
                    }
                    Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
                },
            }
        }
    }

    fn set_id(&self, id: Option<HostId>) {
        let previous = self.id.send_replace(id);
        if previous == id {
            return;
        }
        let mut connections = self.relay.connections.lock();
        let mut queues = self.relay.queues.write();
        if let Some(previous) = previous
            && connections
                .get(self.node)
                .is_some_and(|current| Arc::ptr_eq(current, &self.replaced))
        {
            connections.remove(self.node);
            queues.remove(&previous);
        }
        let Some(id) = id else { return };
        if let Some(earlier) = connections.insert(self.node.to_owned(), self.replaced.clone()) {
            earlier.notify_one();
        }
        if self.relays {
            queues.insert(id, self.queue.clone());
        } else {
            queues.remove(&id);
        }
    }

    async fn store_registrations(&self) -> Infallible {
        let mut registrations = self.registration.subscribe();
        registrations.mark_changed();
        loop {
            // This connection has the sender.
            let _ = registrations.changed().await;
            let Some(registration) = registrations.borrow_and_update().clone() else {
                continue;
            };
            let outcome = self.store(&registration).await;
            if outcome != Ok(true) {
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

    /// Returns whether the registration is in the store.
    async fn store(&self, registration: &Registration) -> Result<bool, RegistrationError> {
        let Relay { store, config, .. } = self.relay;
        let Ok(snapshot) = store.linearizable_snapshot().await else {
            return Ok(false);
        };
        let Some(txn) = overlay_hosts::register(&snapshot, config, self.user, registration)? else {
            return Ok(true);
        };
        Ok(matches!(
            store.commit(txn).await,
            Ok(TxnOutcome::Committed { .. })
        ))
    }
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.set_id(None);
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
