//! HTTPS client for a measured server.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use base64::Engine as _;
use bytes::Bytes;
use http::HeaderValue;
use http::header::{ACCEPT, CONTENT_TYPE, HOST};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde::Deserialize;
use serde_json::Value;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;

const JSON: &str = "application/json";

/// Address, process and client credentials of a measured server.
#[derive(Clone)]
pub struct Target {
    /// `host:port` to connect to.
    pub address: String,
    /// PID, to measure CPU time and memory.
    pub pid: u32,
    /// Network namespace from which to connect, if not that of this process. `address` must then be an IPv4 address.
    pub netns: Option<PathBuf>,
    tls: Arc<rustls::ClientConfig>,
}

/// One open HTTP/1.1 connection.
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    host: HeaderValue,
}

#[derive(Deserialize)]
struct Kubeconfig {
    clusters: Vec<NamedCluster>,
    users: Vec<NamedUser>,
}

#[derive(Deserialize)]
struct NamedCluster {
    cluster: Cluster,
}

#[derive(Deserialize)]
struct NamedUser {
    user: User,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Cluster {
    server: String,
    certificate_authority_data: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct User {
    client_certificate_data: String,
    client_key_data: String,
}

/// Address of a server, and the certificates and key of a client in PEM.
pub struct Credentials {
    /// `host:port` of the server.
    pub address: String,
    /// CA of the server.
    pub ca: Vec<u8>,
    /// Client certificate.
    pub certificate: Vec<u8>,
    /// Private key of the client.
    pub key: Vec<u8>,
}

impl Credentials {
    /// Parses a kubeconfig with one cluster and one user.
    pub fn from_kubeconfig(text: &str) -> Result<Credentials> {
        let config: Kubeconfig =
            serde_saphyr::from_str(text).map_err(|error| anyhow!("kubeconfig: {error}"))?;
        let cluster = &config
            .clusters
            .first()
            .context("kubeconfig contains no cluster")?
            .cluster;
        let user = &config
            .users
            .first()
            .context("kubeconfig contains no user")?
            .user;
        let decode = |text: &str| base64::engine::general_purpose::STANDARD.decode(text.trim());
        Ok(Credentials {
            address: cluster
                .server
                .trim_start_matches("https://")
                .trim_end_matches('/')
                .to_owned(),
            ca: decode(&cluster.certificate_authority_data)?,
            certificate: decode(&user.client_certificate_data)?,
            key: decode(&user.client_key_data)?,
        })
    }
}

impl Target {
    /// Reads address and credentials from a kubeconfig with one cluster and one user.
    pub fn from_kubeconfig(path: &std::path::Path, pid: u32) -> Result<Target> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        let Credentials {
            address,
            ca,
            certificate,
            key,
        } = Credentials::from_kubeconfig(&text)?;
        Target::new(address, pid, &ca, Some((&certificate, &key)))
    }

    /// Target whose certificate is signed by the CA `ca_pem`. `identity` is the client's certificate and key in PEM.
    pub fn new(
        address: String,
        pid: u32,
        ca_pem: &[u8],
        identity: Option<(&[u8], &[u8])>,
    ) -> Result<Target> {
        let mut roots = rustls::RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(ca_pem) {
            roots.add(certificate?)?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let config = match identity {
            Some((certificate, key)) => {
                let chain =
                    CertificateDer::pem_slice_iter(certificate).collect::<Result<Vec<_>, _>>()?;
                builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key)?)?
            }
            None => builder.with_no_client_auth(),
        };
        Ok(Target {
            address,
            pid,
            netns: None,
            tls: Arc::new(config),
        })
    }

    /// Opens a connection.
    pub async fn connect(&self) -> Result<Connection> {
        let stream = self
            .connect_tcp()
            .await
            .with_context(|| format!("connecting to {}", self.address))?;
        stream.set_nodelay(true)?;
        let host = self
            .address
            .rsplit_once(':')
            .map_or(self.address.as_str(), |(host, _)| host);
        let name = ServerName::try_from(host.to_owned())?;
        let stream = TlsConnector::from(self.tls.clone())
            .connect(name, stream)
            .await
            .context("TLS handshake")?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        // The task ends when the sender is dropped. The next request reports errors of the connection.
        tokio::spawn(async move { connection.await.ok() });
        Ok(Connection {
            sender,
            host: self.address.parse()?,
        })
    }

    async fn connect_tcp(&self) -> Result<TcpStream> {
        let Some(netns) = &self.netns else {
            return Ok(TcpStream::connect(&self.address).await?);
        };
        let socket = hostnet::netns::run_in(Some(netns), TcpSocket::new_v4)??;
        Ok(socket.connect(self.address.parse()?).await?)
    }
}

impl Connection {
    /// Sends a request and returns the response without reading its body.
    pub async fn open(
        &mut self,
        method: &http::Method,
        path: &str,
        body: Bytes,
    ) -> Result<http::Response<hyper::body::Incoming>> {
        let content_type = if method == http::Method::PATCH {
            "application/merge-patch+json"
        } else {
            JSON
        };
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, self.host.clone())
            .header(ACCEPT, HeaderValue::from_static(JSON))
            .header(CONTENT_TYPE, HeaderValue::from_static(content_type))
            .body(Full::new(body))?;
        self.sender.ready().await?;
        Ok(self.sender.send_request(request).await?)
    }

    /// Sends a request and returns the status and body of the response.
    pub async fn request(
        &mut self,
        method: &http::Method,
        path: &str,
        body: Bytes,
    ) -> Result<(http::StatusCode, Bytes)> {
        let response = self.open(method, path, body).await?;
        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        Ok((status, body))
    }

    /// Like [`Connection::request`], but returns an error unless the status is 2xx.
    pub async fn expect(
        &mut self,
        method: &http::Method,
        path: &str,
        body: Bytes,
    ) -> Result<Bytes> {
        let (status, response) = self.request(method, path, body).await?;
        if !status.is_success() {
            return Err(anyhow!(
                "{method} {path}: {status}: {}",
                String::from_utf8_lossy(&response)
            ));
        }
        Ok(response)
    }

    /// Like [`Connection::expect`], but discards the body without copying it. Returns its size.
    pub async fn send(&mut self, method: &http::Method, path: &str, body: Bytes) -> Result<usize> {
        let response = self.open(method, path, body).await?;
        let status = response.status();
        let mut body = response.into_body();
        if !status.is_success() {
            let message = body.collect().await?.to_bytes();
            return Err(anyhow!(
                "{method} {path}: {status}: {}",
                String::from_utf8_lossy(&message)
            ));
        }
        let mut size = 0;
        while let Some(frame) = body.frame().await {
            size += frame?.data_ref().map_or(0, Bytes::len);
        }
        Ok(size)
    }

    /// Returns the object or list at `path`.
    pub async fn get(&mut self, path: &str) -> Result<Value> {
        Ok(serde_json::from_slice(
            &self.expect(&http::Method::GET, path, Bytes::new()).await?,
        )?)
    }

    /// Creates an object in the collection at `path`.
    pub async fn create(&mut self, path: &str, object: &Value) -> Result<()> {
        self.send(&http::Method::POST, path, object.to_string().into())
            .await
            .map(drop)
    }

    /// Whether the server has closed the connection.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}
