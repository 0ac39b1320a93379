//! Cluster members on loopback, with their own CA and mutual TLS.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use super::slow_disk::{self, Delay};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use preconditions::wait::until;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use store::{
    CallerId, Connector, DiskWrapper, EncryptionKey, InitialCluster, Options, PEER_PROTOCOL,
    PeerTls, Store,
};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt as _;

/// CA that issues the certificates of the members.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// Cluster member in this process.
pub struct Member {
    pub store: Store,
    server: JoinHandle<()>,
}

struct MutualTls {
    config: Arc<ClientConfig>,
}

impl Authority {
    pub fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(DnType::CommonName, "test authority");
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        Self { issuer }
    }

    fn issue(&self, id: u64) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let key = KeyPair::generate().unwrap();
        let mut params =
            CertificateParams::new(vec![format!("member-{id}"), "localhost".to_owned()]).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("member-{id}"));
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        (vec![certificate.der().clone()], key.into())
    }

    fn roots(&self) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        Arc::new(roots)
    }

    pub fn connector(&self, id: u64) -> Arc<dyn Connector> {
        let (chain, key) = self.issue(id);
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(self.roots())
            .with_client_auth_cert(chain, key)
            .unwrap();
        Arc::new(MutualTls {
            config: Arc::new(config),
        })
    }

    fn acceptor(&self, id: u64) -> TlsAcceptor {
        let (chain, key) = self.issue(id);
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots(), provider())
            .build()
            .unwrap();
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .unwrap();
        config.alpn_protocols = vec![b"h2".to_vec(), PEER_PROTOCOL.to_vec()];
        TlsAcceptor::from(Arc::new(config))
    }
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

impl Connector for MutualTls {
    fn tls(&self) -> std::io::Result<PeerTls> {
        let name = ServerName::try_from("localhost").map_err(std::io::Error::other)?;
        Ok(PeerTls {
            config: ClientConfig::clone(&self.config),
            name,
        })
    }
}

/// Returns the member id in a certificate.
fn member_id(certificate: &CertificateDer<'_>, members: u64) -> Option<u64> {
    (1..=members).find(|id| {
        let name = format!("member-{id}");
        certificate
            .windows(name.len())
            .any(|part| part == name.as_bytes())
    })
}

impl Member {
    /// Starts a member whose server listens on `address`.
    pub async fn start(
        authority: &Authority,
        id: u64,
        dir: PathBuf,
        address: String,
        start: InitialCluster,
        disk_layer: Option<DiskWrapper>,
    ) -> Self {
        let mut options =
            Options::new(dir, EncryptionKey::new(id, [id as u8; 32])).on_fatal(|error| {
                println!("{error}");
            });
        options.member = id;
        options.start = start;
        options.disk_layer = disk_layer;
        options.peers = Some(authority.connector(id));
        options.checkpoint_log_bytes = 100_000;
        let listener = TcpListener::bind(&address).await.unwrap();
        let store = Store::open(options).unwrap();
        let server = tokio::spawn(serve(listener, authority.acceptor(id), store.clone()));
        Self { store, server }
    }

    /// Closes the store first, while the other members can still reach it, then stops the server.
    pub async fn stop(self) {
        self.store.close().await;
        self.server.abort();
        // The task was aborted, so it returns an error.
        let _ = self.server.await;
    }
}

async fn serve(listener: TcpListener, acceptor: TlsAcceptor, store: Store) {
    // Dropping the set aborts all connections.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        stream.set_nodelay(true).unwrap();
        let acceptor = acceptor.clone();
        let store = store.clone();
        connections.spawn(async move {
            let Ok(stream) = acceptor.accept(stream).await else {
                return;
            };
            let certificate = stream
                .get_ref()
                .1
                .peer_certificates()
                .and_then(|chain| chain.first());
            let peer = certificate
                .and_then(|certificate| member_id(certificate, 9))
                .map(CallerId);
            if let (Some(peer), Some(PEER_PROTOCOL)) = (peer, stream.get_ref().1.alpn_protocol()) {
                return store.accept_peer(
                    peer,
                    stream.into(),
                    Box::pin(std::future::pending::<()>()),
                );
            }
            let service = store.peer_service();
            let service = service_fn(move |mut request: http::Request<hyper::body::Incoming>| {
                if let Some(peer) = peer {
                    request.extensions_mut().insert(peer);
                }
                service.clone().oneshot(request)
            });
            let mut http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            http.timer(TokioTimer::new());
            // Errors of a connection do not matter here.
            let _ = http.serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

/// Returns loopback addresses that stay free while their members are stopped.
///
/// The IP address belongs to this process, and the ports are below those that the kernel gives to
/// other sockets.
pub fn addresses(count: usize) -> Vec<String> {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);

    // Process IDs have at most 22 bits.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let ip = Ipv4Addr::new(127, high + 1, middle, low);
    (0..count)
        .map(|_| format!("{ip}:{}", NEXT_PORT.fetch_add(1, Ordering::Relaxed)))
        .collect()
}

/// Cluster of three members.
pub struct TestCluster {
    pub authority: Authority,
    pub members: BTreeMap<u64, Member>,
    pub addresses: Vec<String>,
    /// Sync delays of the members' disks.
    pub delays: BTreeMap<u64, Delay>,
    dir: tempfile::TempDir,
    /// Runs one cluster at a time: several clusters on a small machine would cause repeated
    /// elections.
    _serial: tokio::sync::MutexGuard<'static, ()>,
}

static SERIAL: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

impl TestCluster {
    pub async fn start() -> Self {
        let serial = SERIAL.lock().await;
        let mut cluster = Self {
            authority: Authority::new(),
            members: BTreeMap::new(),
            addresses: addresses(4),
            delays: BTreeMap::new(),
            dir: tempfile::tempdir().unwrap(),
            _serial: serial,
        };
        let first = InitialCluster::New {
            name: "member-1".into(),
            address: cluster.addresses[0].clone(),
        };
        cluster.open(1, first).await;
        for id in 2..=3 {
            cluster.join(id).await;
        }
        cluster
    }

    pub async fn open(&mut self, id: u64, start: InitialCluster) {
        let address = self.addresses[id as usize - 1].clone();
        let dir = self.dir(id);
        let layer = slow_disk::layer(self.delays.entry(id).or_default().clone());
        let member = Member::start(&self.authority, id, dir, address, start, Some(layer)).await;
        self.members.insert(id, member);
    }

    pub fn join_options(&self, id: u64) -> InitialCluster {
        InitialCluster::Join {
            name: format!("member-{id}"),
            address: self.addresses[id as usize - 1].clone(),
        }
    }

    pub async fn join(&mut self, id: u64) {
        let existing = self.members.values().next().unwrap();
        let added = existing.store.add_member(
            format!("member-{id}"),
            self.addresses[id as usize - 1].clone(),
        );
        assert_eq!(added.await, Ok(id));
        self.open(id, self.join_options(id)).await;
        self.wait_for_voters(self.members.len()).await;
    }

    /// Waits until all members report this number of voters.
    pub async fn wait_for_voters(&self, count: usize) {
        for member in self.members.values() {
            until("the member reports all voters", async || {
                let members = member.store.members().await;
                members
                    .iter()
                    .filter(|member| member.role == store::Role::Voter)
                    .count()
                    == count
            })
            .await;
        }
    }

    pub fn dir(&self, id: u64) -> PathBuf {
        Path::new(self.dir.path()).join(id.to_string())
    }

    pub fn store(&self, id: u64) -> &Store {
        &self.members[&id].store
    }

    /// Waits for a leader and returns its id.
    pub async fn leader(&self) -> u64 {
        let mut leadership = self.members.values().next().unwrap().store.leadership();
        let known =
            leadership.wait_for(|now| now.leader.is_some_and(|id| self.members.contains_key(&id)));
        known.await.unwrap().leader.unwrap()
    }
}
