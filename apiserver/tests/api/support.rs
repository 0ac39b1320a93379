//! A server on a free port with a store in a temporary directory, and clients for it.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use apiserver::{
    Server, ServerOptions,
    pki::{COMPONENT_LIFETIME, CertificateAuthority, IssuedCert},
};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, client::conn::http1, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use preconditions::timeouts::scaled;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _};
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use store::Store;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

/// The pod of [`cluster_with_pod`].
pub const POD: &str = "/api/v1/namespaces/default/pods/web";

/// API server of a test cluster. It is removed when the value is dropped.
pub struct Cluster {
    pub server: Server,
    pub store: Store,
    pub ca: Arc<CertificateAuthority>,
    pub dir: tempfile::TempDir,
}

/// Client with one HTTP/1.1 connection.
pub struct Client {
    sender: http1::SendRequest<Full<Bytes>>,
    token: Option<String>,
    /// Certificate and key of [`Cluster::client_with_key`].
    identity: Option<(String, String)>,
}

impl Cluster {
    pub async fn start() -> Cluster {
        Cluster::start_with(|_| {}).await
    }

    /// Starts a cluster with changed options.
    pub async fn start_with(change: impl FnOnce(&mut ServerOptions)) -> Cluster {
        let dir = tempfile::tempdir().expect("temporary folder");
        let ca =
            Arc::new(CertificateAuthority::load_or_create(&dir.path().join("pki")).expect("a CA"));
        let key = store::EncryptionKey::new(1, *ca.store_keys()[0].material);
        let store =
            Store::open(store::Options::new(dir.path().join("store"), key)).expect("a store");
        let listen = vec![SocketAddr::from(([127, 0, 0, 1], 0))];
        let mut options = ServerOptions::new(listen, store.clone(), ca.clone());
        change(&mut options);
        let server = Server::start(options).await.expect("started");
        Cluster {
            server,
            store,
            ca,
            dir,
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.server.addresses()[0]
    }

    pub fn admin(&self) -> IssuedCert {
        self.ca
            .issue_client(
                "kubernetes-admin",
                Some("system:masters"),
                COMPONENT_LIFETIME,
            )
            .expect("issued")
    }

    pub fn node_certificate(&self, node: &str) -> IssuedCert {
        let user = format!("system:node:{node}");
        self.ca
            .issue_client(&user, Some("system:nodes"), COMPONENT_LIFETIME)
            .expect("issued")
    }

    /// Opens a TLS connection, optionally with a client certificate.
    pub async fn connect(
        &self,
        identity: Option<&IssuedCert>,
        protocol: &str,
    ) -> TlsStream<TcpStream> {
        let roots = self.ca.roots().expect("roots");
        self.try_connect_as(roots, identity, protocol)
            .await
            .expect("a TLS session")
    }

    /// Opens a TLS connection of a client that trusts only `roots`.
    pub async fn try_connect(
        &self,
        roots: RootCertStore,
        identity: Option<&IssuedCert>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        self.try_connect_as(roots, identity, "http/1.1").await
    }

    async fn try_connect_as(
        &self,
        roots: RootCertStore,
        identity: Option<&IssuedCert>,
        protocol: &str,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(self.address()).await.expect("connected");
        session(stream, roots, identity, protocol).await
    }

    pub async fn client(&self, identity: Option<&IssuedCert>) -> Client {
        self.client_trusting(self.ca.roots().expect("roots"), identity)
            .await
    }

    pub async fn client_trusting(
        &self,
        roots: RootCertStore,
        identity: Option<&IssuedCert>,
    ) -> Client {
        Client::new(
            self.try_connect(roots, identity)
                .await
                .expect("a TLS session"),
        )
        .await
    }

    /// Connects with a client certificate and its key, both PEM.
    pub async fn client_with_key(&self, certificate: &str, key: &str) -> Client {
        let client = Client::new(self.connect_with_key(certificate, key, "http/1.1").await).await;
        Client {
            identity: Some((certificate.to_owned(), key.to_owned())),
            ..client
        }
    }

    /// Connects again as a client of [`Self::client_with_key`]. A revocation closes the previous
    /// connection.
    pub async fn reconnect(&self, client: &Client) -> Client {
        let (certificate, key) = client.identity.as_ref().expect("a certificate");
        self.client_with_key(certificate, key).await
    }

    /// Opens a TLS connection with a client certificate and its key, both PEM.
    pub async fn connect_with_key(
        &self,
        certificate: &str,
        key: &str,
        protocol: &str,
    ) -> TlsStream<TcpStream> {
        let certificate =
            CertificateDer::from_pem_slice(certificate.as_bytes()).expect("a certificate");
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
        let stream = TcpStream::connect(self.address()).await;
        let roots = self.ca.roots().expect("roots");
        let identity = Some((certificate, key));
        session_with_key(stream.expect("connected"), roots, identity, protocol)
            .await
            .expect("a TLS session")
    }

    pub async fn admin_client(&self) -> Client {
        self.client(Some(&self.admin())).await
    }

    pub async fn http2(&self, identity: Option<&IssuedCert>) -> http2::SendRequest<Full<Bytes>> {
        let io = TokioIo::new(self.connect(identity, "h2").await);
        let (sender, connection) = http2::handshake(TokioExecutor::new(), io)
            .await
            .expect("HTTP/2");
        tokio::spawn(connection);
        sender
    }

    pub async fn stop(self) {
        self.server.shutdown().await;
        self.store.close().await;
    }
}

/// Starts a TLS session over an existing connection.
pub async fn session(
    stream: TcpStream,
    roots: RootCertStore,
    identity: Option<&IssuedCert>,
    protocol: &str,
) -> std::io::Result<TlsStream<TcpStream>> {
    let identity = identity.map(|issued| (issued.cert_der.clone(), issued.key_der()));
    session_with_key(stream, roots, identity, protocol).await
}

/// Starts a TLS session with a client certificate and its key.
async fn session_with_key(
    stream: TcpStream,
    roots: RootCertStore,
    identity: Option<(CertificateDer<'static>, PrivateKeyDer<'static>)>,
    protocol: &str,
) -> std::io::Result<TlsStream<TcpStream>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots);
    let mut config = match identity {
        Some((certificate, key)) => config
            .with_client_auth_cert(vec![certificate], key)
            .expect("a client certificate"),
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    let name = ServerName::try_from("kubernetes.default.svc").expect("a name");
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
}

impl Client {
    async fn new(session: TlsStream<TcpStream>) -> Client {
        let (sender, connection) = http1::handshake(TokioIo::new(session)).await.expect("HTTP");
        tokio::spawn(connection.with_upgrades());
        Client {
            sender,
            token: None,
            identity: None,
        }
    }

    pub fn with_token(mut self, token: &str) -> Client {
        self.token = Some(token.to_owned());
        self
    }

    pub fn request(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Request<Full<Bytes>> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "kubernetes")
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        request.body(Full::new(body.into())).expect("a request")
    }

    pub async fn send(&mut self, request: Request<Full<Bytes>>) -> Response<Incoming> {
        self.sender.ready().await.expect("connected");
        let response = tokio::time::timeout(
            scaled(Duration::from_secs(30)),
            self.sender.send_request(request),
        );
        response.await.expect("in time").expect("an answer")
    }

    pub async fn text(
        &mut self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> (StatusCode, String) {
        let response = self.send(self.request(method, path, body)).await;
        let status = response.status();
        let bytes = response
            .into_body()
            .collect()
            .await
            .expect("a body")
            .to_bytes();
        (status, String::from_utf8_lossy(&bytes).into_owned())
    }

    pub async fn json(&mut self, method: Method, path: &str, body: &Value) -> (StatusCode, Value) {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let (status, text) = self.text(method, path, body).await;
        (
            status,
            serde_json::from_str(&text).unwrap_or_else(|_| panic!("{status}: not JSON: {text}")),
        )
    }

    pub async fn get(&mut self, path: &str) -> (StatusCode, Value) {
        self.json(Method::GET, path, &Value::Null).await
    }

    pub async fn post(&mut self, path: &str, body: &Value) -> (StatusCode, Value) {
        self.json(Method::POST, path, body).await
    }
}

/// Starts a cluster with a pod that is bound to `node-1`.
pub async fn cluster_with_pod() -> Cluster {
    with_pod(Cluster::start().await).await
}

/// Creates [`POD`] and its node.
pub async fn with_pod(cluster: Cluster) -> Cluster {
    let mut admin = cluster.admin_client().await;
    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    admin
        .post("/api/v1/namespaces/default/serviceaccounts", &account)
        .await;
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node-1"}});
    let (status, body) = admin.post("/api/v1/nodes", &node).await;
    assert_eq!(status, StatusCode::CREATED, "{body}");
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"},
        "spec": {"nodeName": "node-1", "containers": [{"name": "main", "image": "web:1"}]}});
    let (status, body) = admin.post("/api/v1/namespaces/default/pods", &pod).await;
    assert_eq!(status, StatusCode::CREATED, "{body}");
    cluster
}
