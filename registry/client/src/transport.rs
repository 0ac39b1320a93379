//! Creates the HTTP client for a registry, with its TLS settings.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use reqwest::{Certificate, Identity, Url};
use serde::Deserialize;

use crate::error::root_cause;
use crate::referral::is_loopback;
use crate::resolver::Resolver;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// TLS settings for one host, with the names that `registries.yaml` has. All files are in PEM format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// CA certificates that are trusted in addition to the CAs of the operating system.
    pub ca_file: Option<PathBuf>,
    /// Client certificate.
    pub cert_file: Option<PathBuf>,
    /// Private key of the client certificate.
    pub key_file: Option<PathBuf>,
    /// Whether any server certificate is accepted.
    pub insecure_skip_verify: bool,
}

/// Why a [`TlsConfig`] cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// The file of the CA is invalid or empty.
    #[error("{0} has no certificates in PEM format")]
    NoCertificates(PathBuf),
    /// The client certificate or its key is missing.
    #[error("cert_file and key_file must be set together")]
    IncompleteKeyPair,
    /// The TLS library rejects a certificate or a key.
    #[error("cannot create an HTTP client: {}", root_cause(.0))]
    Client(reqwest::Error),
}

/// Creates a client that follows no redirects. It obeys `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
pub fn http_client(
    registry: &Url,
    tls: &TlsConfig,
    read_timeout: Option<Duration>,
    localhost: Option<IpAddr>,
) -> Result<reqwest::Client, TlsError> {
    // Fails if a default crypto provider is already installed, which is fine.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let roots = tls.roots()?;
    let identity = tls.identity()?;

    // Independent of /etc/hosts. Node ports exist only for IPv4, so that comes first. The URL has the port.
    let loopback = [
        IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::LOCALHOST),
    ];
    let localhost: Vec<SocketAddr> = loopback
        .into_iter()
        .chain(localhost)
        .map(|ip| SocketAddr::new(ip, 0))
        .collect();

    let builder = || {
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("orlop/", env!("CARGO_PKG_VERSION")))
            .dns_resolver(Resolver::new(registry))
            .resolve_to_addrs("localhost", &localhost)
            .connect_timeout(CONNECT_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .tls_danger_accept_invalid_certs(tls.insecure_skip_verify);
        if let Some(timeout) = read_timeout {
            builder = builder.read_timeout(timeout);
        }
        if let Some(identity) = &identity {
            builder = builder.identity(identity.clone());
        }
        if is_loopback(registry.authority()) {
            builder.no_proxy()
        } else {
            builder
        }
    };

    // The first attempt fails on a host without CA certificates, which plain HTTP does not need.
    let client = builder().tls_certs_merge(roots.clone()).build();
    client
        .or_else(|error| {
            tracing::debug!(%error, "cannot build an HTTP client; retrying without the host's CAs");
            builder().tls_certs_only(roots).build()
        })
        .map_err(TlsError::Client)
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|cause| TlsError::Read(path.to_owned(), cause))
}

// === impl TlsConfig ===

impl TlsConfig {
    fn roots(&self) -> Result<Vec<Certificate>, TlsError> {
        let Some(path) = &self.ca_file else {
            return Ok(Vec::new());
        };
        match Certificate::from_pem_bundle(&read(path)?) {
            Ok(roots) if !roots.is_empty() => Ok(roots),
            _ => Err(TlsError::NoCertificates(path.clone())),
        }
    }

    fn identity(&self) -> Result<Option<Identity>, TlsError> {
        match (&self.cert_file, &self.key_file) {
            (Some(certificate), Some(key)) => {
                let pem = [read(certificate)?, read(key)?].join(&b'\n');
                Identity::from_pem(&pem).map(Some).map_err(TlsError::Client)
            }
            (None, None) => Ok(None),
            _ => Err(TlsError::IncompleteKeyPair),
        }
    }
}
