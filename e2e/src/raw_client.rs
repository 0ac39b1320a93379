//! Minimal HTTPS client for the API. It sends requests byte for byte, so that tests can send malformed ones.

use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use preconditions::timeouts::default_timeout;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;

/// HTTPS client with a server address and credentials.
#[derive(Clone)]
pub struct RawClient {
    host: String,
    port: u16,
    ca: Vec<u8>,
    tls: Arc<ClientConfig>,
    token: Option<String>,
    timeout: Duration,
}

/// HTTP response.
#[derive(Clone, Debug)]
pub struct Response {
    /// Status code.
    pub status: u16,
    /// Status line and headers.
    pub head: String,
    /// The body.
    pub body: Vec<u8>,
}

impl Response {
    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON.
    ///
    /// # Errors
    /// If it is not JSON.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_slice(&self.body)
            .with_context(|| format!("not JSON: {}{}", self.head, self.text()))
    }
}

impl RawClient {
    /// Client with the server and client certificate of a kubeconfig.
    ///
    /// # Errors
    /// If the kubeconfig cannot be read, or does not contain them inline.
    pub fn from_kubeconfig(path: &Path) -> Result<RawClient> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        let config: Value = serde_saphyr::from_str(&text).context("parsing the kubeconfig")?;
        let cluster = &config["clusters"][0]["cluster"];
        let user = &config["users"][0]["user"];
        let url = cluster["server"]
            .as_str()
            .context("no server in the kubeconfig")?;
        let (host, port) = url
            .trim_start_matches("https://")
            .rsplit_once(':')
            .context("no port in the server's address")?;
        let decoded = |value: &Value| -> Result<Vec<u8>> {
            Ok(STANDARD.decode(value.as_str().context("a certificate is missing")?)?)
        };
        let ca = decoded(&cluster["certificate-authority-data"])?;
        let identity = (
            decoded(&user["client-certificate-data"])?,
            decoded(&user["client-key-data"])?,
        );
        Self::new(host, port.parse()?, &ca, Some(identity))
    }

    /// Client for a server. `ca` is the CA certificate; `identity` is the client's certificate and key. All are PEM.
    ///
    /// # Errors
    /// If a certificate or the key is invalid.
    pub fn new(
        host: &str,
        port: u16,
        ca: &[u8],
        identity: Option<(Vec<u8>, Vec<u8>)>,
    ) -> Result<RawClient> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(ca) {
            roots.add(certificate?)?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let tls = match identity {
            Some((certificate, key)) => {
                let chain =
                    CertificateDer::pem_slice_iter(&certificate).collect::<Result<Vec<_>, _>>()?;
                let key = PrivateKeyDer::from_pem_slice(&key).context("no key")?;
                tls.with_client_auth_cert(chain, key)?
            }
            None => tls.with_no_client_auth(),
        };
        let ca = ca.to_vec();
        Ok(RawClient {
            host: host.to_owned(),
            port,
            ca,
            tls: Arc::new(tls),
            token: None,
            timeout: default_timeout(),
        })
    }

    /// The same client without credentials.
    ///
    /// # Errors
    /// If the CA certificate is invalid.
    pub fn anonymous(&self) -> Result<RawClient> {
        Self::new(&self.host, self.port, &self.ca, None)
    }

    /// The same client with a bearer token.
    pub fn with_token(&self, token: &str) -> RawClient {
        RawClient {
            token: Some(token.to_owned()),
            ..self.clone()
        }
    }

    /// Sends one request on a new connection.
    ///
    /// # Errors
    /// If there is no response.
    pub fn send(
        &self,
        method: &str,
        path: &str,
        content_type: &str,
        body: &[u8],
    ) -> Result<Response> {
        let mut stream = self.open(self.timeout)?;
        // A listener that closes resets the connections that it has not accepted. No request was sent on those.
        while stream.conn.is_handshaking() {
            let handshake = stream.conn.complete_io(&mut stream.sock);
            handshake.with_context(|| format!("connecting to {}:{}", self.host, self.port))?;
        }
        stream.write_all(self.head(method, path, content_type, body.len()).as_bytes())?;
        // The server may respond, and close the connection, before it has read the whole body. So a write error counts
        // only if there is no response.
        let written = stream.write_all(body).and_then(|()| stream.flush());
        let mut response = Vec::new();
        let mut chunk = [0; 16 * 1024];
        loop {
            match stream.read(&mut chunk) {
                Ok(0) => break,
                Ok(length) => response.extend_from_slice(chunk.get(..length).unwrap_or_default()),
                // Connection closed without a TLS close_notify, or reset after the response.
                Err(_) if !response.is_empty() => break,
                Err(error) => {
                    written.context("sending the request")?;
                    return Err(error).context("reading the response");
                }
            }
        }
        parse(&response)
    }

    /// Opens a connection with this timeout for each read and write.
    ///
    /// # Errors
    /// If the server cannot be reached.
    pub fn open(&self, timeout: Duration) -> Result<StreamOwned<ClientConnection, TcpStream>> {
        let target = (self.host.as_str(), self.port);
        let address = target
            .to_socket_addrs()?
            .next()
            .context("the server has no address")?;
        let socket = TcpStream::connect_timeout(&address, timeout)
            .with_context(|| format!("connecting to {}:{}", self.host, self.port))?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        let name = ServerName::try_from(self.host.clone())?;
        Ok(StreamOwned::new(
            ClientConnection::new(self.tls.clone(), name)?,
            socket,
        ))
    }

    /// Request line and headers.
    pub fn head(&self, method: &str, path: &str, content_type: &str, length: usize) -> String {
        let authorization = self
            .token
            .as_ref()
            .map(|token| format!("authorization: Bearer {token}\r\n"))
            .unwrap_or_default();
        format!(
            "{method} {path} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\naccept: application/json\r\n\
             content-type: {content_type}\r\ncontent-length: {length}\r\n{authorization}\r\n",
            self.host
        )
    }

    /// The same client for another server of the cluster.
    pub fn at(&self, host: &str) -> RawClient {
        RawClient {
            host: host.to_owned(),
            port: 6443,
            ..self.clone()
        }
    }

    /// The same client with another timeout.
    pub fn with_timeout(&self, timeout: Duration) -> RawClient {
        RawClient {
            timeout,
            ..self.clone()
        }
    }

    /// Sends a GET request.
    ///
    /// # Errors
    /// If there is no response.
    pub fn get(&self, path: &str) -> Result<Response> {
        self.send("GET", path, "application/json", b"")
    }

    /// Sends a POST request with a JSON body.
    ///
    /// # Errors
    /// If there is no response.
    pub fn post(&self, path: &str, body: impl AsRef<[u8]>) -> Result<Response> {
        self.send("POST", path, "application/json", body.as_ref())
    }
}

fn parse(bytes: &[u8]) -> Result<Response> {
    let end = bytes
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .context("incomplete response")?;
    let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
    let status = head
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .context("no status")?;
    let rest = &bytes[end + 4..];
    let chunked = head
        .to_ascii_lowercase()
        .contains("transfer-encoding: chunked");
    let body = if chunked {
        dechunk(rest)?
    } else {
        rest.to_vec()
    };
    Ok(Response { status, head, body })
}

fn dechunk(mut rest: &[u8]) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let Some(line) = rest.windows(2).position(|window| window == b"\r\n") else {
            return Ok(body);
        };
        let length = usize::from_str_radix(std::str::from_utf8(&rest[..line])?.trim(), 16)?;
        if length == 0 {
            return Ok(body);
        }
        let start = line + 2;
        let Some(chunk) = rest.get(start..start + length) else {
            bail!("truncated chunk")
        };
        body.extend_from_slice(chunk);
        rest = rest.get(start + length + 2..).unwrap_or_default();
    }
}
