//! Connection to the relay of one server. [`overlay::protocol`] describes it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::FuturesUnordered;
use futures::{SinkExt as _, StreamExt as _};
use overlay::peers::{HostId, PeerList, Registration};
use overlay::protocol::{self, Frame, ToHost, ToServer, encode_message};
use overlay::status::HostReport;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};
use wireguard_core::servers::ServerAddresses;

use crate::helper::{Helper, Request};
use crate::settings::Settings;

/// Maximum number of packets that wait for one server.
const QUEUE_PACKETS: usize = 512;
const TCP_TIMEOUT: Duration = Duration::from_secs(2);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time without a frame after which a connection counts as broken.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// Time to wait for the certificate files. After that, their previous content is used.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which the overlay address is not tried, because a connection to it carries no packets.
const OVERLAY_DELAY: Duration = Duration::from_millis(500);
/// Delays between attempts to connect, and the longest one while a connection through the overlay
/// network works.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
const MAX_OVERLAY_BACKOFF: Duration = Duration::from_secs(60);

/// Server to connect to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) addresses: ServerAddresses,
    /// Members that are not meant. One that is unknown is accepted: the peer list may be from
    /// before a restore.
    pub(crate) other_members: BTreeSet<u64>,
}

/// What the clients of all servers share.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) settings: Arc<Settings>,
    pub(crate) helper: Helper,
    pub(crate) events: mpsc::Sender<(u64, Event)>,
    pub(crate) registration: watch::Receiver<Registration>,
    pub(crate) report: watch::Receiver<HostReport>,
    /// Addresses of this host.
    pub(crate) local: watch::Receiver<BTreeSet<IpAddr>>,
}

/// Open connection.
pub(crate) struct Link {
    pub(crate) member: u64,
    /// `HOST:PORT` that was dialed, and the IP address that it stands for.
    pub(crate) address: String,
    pub(crate) ip: IpAddr,
    /// Address of this host, as the server sees it.
    pub(crate) observed: IpAddr,
    /// Queue of packet frames. `None` if the connection runs through the overlay network.
    pub(crate) packets: Option<mpsc::Sender<Bytes>>,
}

/// Event of a client.
pub(crate) enum Event {
    /// It is queued before the first message to the server is sent.
    Connected(Link),
    /// There is no connection, for this reason.
    Disconnected(String),
    /// Peer list, and whether it is the result of a linearizable read.
    Peers(Arc<PeerList>, bool),
    /// Packet from another host.
    Packet(HostId, BytesMut),
    Rejected(String),
    Revoked,
}

type Reader = FramedRead<ReadHalf<TlsStream<TcpStream>>, LengthDelimitedCodec>;
type Writer = FramedWrite<WriteHalf<TlsStream<TcpStream>>, LengthDelimitedCodec>;

/// Connection on which the server has sent its first message.
struct Opened {
    link: Link,
    local: IpAddr,
    is_overlay: bool,
    reader: Reader,
    writer: Writer,
}

struct Client {
    key: u64,
    context: Context,
    target: watch::Receiver<Target>,
    /// Last usable content of the certificate files.
    tls: watch::Sender<Option<TlsConnector>>,
}

/// Stays connected to a server until the future is dropped. `key` identifies its events.
pub(crate) async fn run(key: u64, context: Context, target: watch::Receiver<Target>) {
    let client = Client {
        key,
        context,
        target,
        tls: watch::Sender::default(),
    };
    let mut backoff = MIN_BACKOFF;
    let mut next = None;
    loop {
        let started = tokio::time::Instant::now();
        let opened = match next.take() {
            Some(opened) => Ok(opened),
            None => client.open(true).await,
        };
        let error = match opened {
            Ok(opened) => {
                let is_overlay = opened.is_overlay;
                tokio::select! {
                    error = client.serve(opened) => error,
                    direct = client.find_direct(), if is_overlay => {
                        next = Some(direct);
                        continue;
                    }
                }
            }
            Err(error) => error,
        };
        client.emit(Event::Disconnected(error.to_string())).await;
        backoff = if started.elapsed() > SILENCE_TIMEOUT {
            MIN_BACKOFF
        } else {
            (backoff * 2).min(MAX_BACKOFF)
        };
        sleep(backoff.mul_f64(rand::random_range(0.5..=1.0))).await;
    }
}

fn tls_connector(
    [ca, certificate, key]: [Vec<u8>; 3],
) -> Result<TlsConnector, Box<dyn std::error::Error + Send + Sync>> {
    let mut roots = rustls::RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(&ca) {
        roots.add(root?)?;
    }
    let chain = CertificateDer::pem_slice_iter(&certificate).collect::<Result<_, _>>()?;
    let mut config = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::ring::default_provider().into(),
    )
    .with_safe_default_protocol_versions()?
    .with_root_certificates(roots)
    .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(&key)?)?;
    config.alpn_protocols = vec![protocol::ALPN.to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Connects to the first IP address of `HOST:PORT` that answers.
async fn connect_tcp(helper: &Helper, address: &str) -> io::Result<TcpStream> {
    let resolved: Vec<SocketAddr> = match address.parse::<SocketAddr>() {
        Ok(literal) => vec![literal],
        Err(_) => helper.call(Request::Resolve(address.to_owned())).await?,
    };
    if resolved.is_empty() {
        return Err(io::Error::other("the name has no address"));
    }
    let attempts = futures::future::select_ok(
        resolved
            .into_iter()
            .map(|address| Box::pin(TcpStream::connect(address))),
    );
    Ok(timeout(TCP_TIMEOUT, attempts).await??.0)
}

// === impl Client ===

impl Client {
    async fn emit(&self, event: Event) {
        // An error means that the process is exiting.
        let _ = self.context.events.send((self.key, event)).await;
    }

    /// Reads the certificate files. Returns their previous content if the disk stalls or fails.
    async fn tls(&self) -> io::Result<TlsConnector> {
        let read = async {
            let files = self
                .context
                .helper
                .call::<[Vec<u8>; 3]>(Request::ReadCertificates)
                .await?;
            tls_connector(files).map_err(io::Error::other)
        };
        let cause = match timeout(READ_TIMEOUT, read).await {
            Ok(Ok(connector)) => {
                self.tls.send_replace(Some(connector.clone()));
                return Ok(connector);
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the disk does not respond".to_owned(),
        };
        self.tls
            .borrow()
            .clone()
            .ok_or_else(|| io::Error::other(format!("cannot read the node's certificate: {cause}")))
    }

    /// Tries all addresses at once. Returns the first connection to the right server.
    async fn open(&self, may_use_overlay: bool) -> io::Result<Opened> {
        let tls = self.tls().await?;
        let Target {
            addresses,
            other_members,
        } = self.target.borrow().clone();
        let overlay = match addresses.overlay {
            Some(address) if may_use_overlay => Some((address, OVERLAY_DELAY)),
            _ => None,
        };
        let tls = &tls;
        let other_members = &other_members;
        let attempt = |(address, delay): (String, Duration)| async move {
            sleep(delay).await;
            match timeout(HANDSHAKE_TIMEOUT, self.handshake(tls, &address))
                .await
                .map_err(io::Error::from)
                .flatten()
            {
                Ok(opened) if other_members.contains(&opened.link.member) => {
                    Err(format!("{address}: another server"))
                }
                opened => opened.map_err(|error| format!("{address}: {error}")),
            }
        };
        let direct = addresses
            .direct
            .into_iter()
            .map(|address| (address, Duration::ZERO));
        let mut attempts: FuturesUnordered<_> = direct.chain(overlay).map(attempt).collect();
        let mut failures = Vec::new();
        while let Some(outcome) = attempts.next().await {
            match outcome {
                Ok(opened) => return Ok(opened),
                Err(failure) => failures.push(failure),
            }
        }
        failures.sort_unstable();
        Err(io::Error::other(format!(
            "cannot connect to a server ({})",
            failures.join("; ")
        )))
    }

    /// Returns a connection outside the overlay network, as soon as one is possible.
    async fn find_direct(&self) -> Opened {
        let mut backoff = MAX_BACKOFF;
        loop {
            sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_OVERLAY_BACKOFF);
            if let Some(opened) = self
                .open(false)
                .await
                .inspect_err(|error| {
                    tracing::debug!(%error, "cannot connect directly; staying on the overlay");
                })
                .ok()
                .filter(|opened| !opened.is_overlay)
            {
                return opened;
            }
        }
    }

    async fn handshake(&self, tls: &TlsConnector, address: &str) -> io::Result<Opened> {
        let settings = &self.context.settings;
        let stream = connect_tcp(&self.context.helper, address).await?;
        stream.set_nodelay(true)?;
        let ip = stream.peer_addr()?.ip();
        let local = stream.local_addr()?.ip();
        let name = ServerName::try_from(settings.server_name.clone()).map_err(io::Error::other)?;
        let (read, write) = tokio::io::split(tls.connect(name, stream).await?);
        let codec = || {
            LengthDelimitedCodec::builder()
                .max_frame_length(protocol::MAX_FRAME_TO_HOST)
                .new_codec()
        };
        let mut reader = FramedRead::new(read, codec());
        let writer = FramedWrite::new(write, codec());
        let first = reader.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        let Some(Frame::Message(ToHost::Welcome {
            member, observed, ..
        })) = protocol::decode(&first)
        else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let link = Link {
            member,
            address: address.to_owned(),
            ip,
            observed: observed.ip(),
            packets: None,
        };
        let is_overlay = settings.routed_cidrs.iter().any(|cidr| cidr.contains(&ip));
        Ok(Opened {
            link,
            local,
            is_overlay,
            reader,
            writer,
        })
    }

    /// Serves a connection, and returns why it has ended.
    async fn serve(
        &self,
        Opened {
            mut link,
            local,
            is_overlay,
            reader,
            writer,
        }: Opened,
    ) -> io::Error {
        let (packets, queue) = mpsc::channel(QUEUE_PACKETS);
        link.packets = (!is_overlay).then_some(packets);
        self.emit(Event::Connected(link)).await;
        let mut addresses = self.context.local.clone();
        let is_listed = addresses.borrow().contains(&local);
        let lost_address = async {
            addresses
                .wait_for(|all| !all.contains(&local))
                .await
                .is_ok()
        };
        tokio::select! {
            Err(error) = self.read(reader) => error,
            Err(error) = self.write(writer, queue, !is_overlay) => error,
            true = lost_address, if is_listed => io::Error::other(format!("this host has lost the address {local}")),
        }
    }

    async fn read(&self, mut reader: Reader) -> io::Result<std::convert::Infallible> {
        let mut list = PeerList::default();
        loop {
            let frame = timeout(SILENCE_TIMEOUT, reader.next())
                .await?
                .ok_or(io::ErrorKind::UnexpectedEof)??;
            let event = match protocol::decode(&frame) {
                Some(Frame::Packet(from, packet)) => Event::Packet(from, packet.into()),
                Some(Frame::Message(ToHost::Peers(update))) => {
                    let is_linearizable = update.is_linearizable;
                    list.apply(update);
                    Event::Peers(Arc::new(list.clone()), is_linearizable)
                }
                Some(Frame::Message(ToHost::Rejected(reason))) => Event::Rejected(reason),
                Some(Frame::Message(ToHost::Revoked)) => Event::Revoked,
                _ => continue,
            };
            self.emit(event).await;
        }
    }

    async fn write(
        &self,
        mut writer: Writer,
        mut packets: mpsc::Receiver<Bytes>,
        relays: bool,
    ) -> io::Result<std::convert::Infallible> {
        let mut registration = self.context.registration.clone();
        let mut report = self.context.report.clone();
        registration.mark_changed();
        report.mark_changed();
        let mut keep_alive = tokio::time::interval(protocol::KEEP_ALIVE_INTERVAL);
        keep_alive.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let own = version::own();
        let mut message = Some(ToServer::Hello {
            version: own.release.clone(),
            protocol: own.protocol,
            relays,
        });
        loop {
            if let Some(message) = message {
                writer.feed(Bytes::from(encode_message(&message))).await?;
            }
            for _ in 0..packets.len() {
                writer
                    .feed(packets.try_recv().map_err(io::Error::other)?)
                    .await?;
            }
            futures::SinkExt::<Bytes>::flush(&mut writer).await?;
            message = tokio::select! {
                Some(packet) = packets.recv() => writer.feed(packet).await.map(|()| None)?,
                Ok(()) = registration.changed() => Some(ToServer::Register(registration.borrow().clone())),
                Ok(()) = report.changed() => Some(ToServer::Report(report.borrow().clone())),
                _ = keep_alive.tick() => Some(ToServer::KeepAlive),
            };
        }
    }
}
