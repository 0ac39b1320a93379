//! TLS configuration of the server, renewal of its certificate, and the subject of client
//! certificates.
//!
//! Each renewal starts a new *generation* of the configuration, which may trust other CAs. An open
//! connection remembers the generation that verified its client certificate. So the certificate is
//! verified again after a CA rotation, but not for every request.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use apiserver_core::User;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use x509_parser::der_parser::{Oid, oid};

use crate::client_certificate::RenewableCertVerifier;
use crate::pki::{CertificateAuthority, PkiError};

/// Attribute of a certificate's subject with the UID of the user, as in Kubernetes.
const X509_UID: Oid<'static> = oid!(1.3.6.1.4.1.57683.2);

/// TLS configuration of the server. It can change while the server runs; each handshake uses the
/// current one.
pub(crate) struct TlsConfig {
    ca: Arc<CertificateAuthority>,
    /// IP addresses and DNS names in the certificate.
    names: Vec<String>,
    /// Overlay addresses of the server's node, which are in the certificate too. Locked during a
    /// renewal.
    overlay_addresses: Mutex<Vec<IpAddr>>,
    current: ArcSwap<ActiveTls>,
    /// Number of renewals. It is incremented after `current` was replaced.
    generation: AtomicU64,
}

/// Certificates that a client presented in a successful handshake, the leaf certificate first.
pub(crate) struct ClientChain {
    certificates: Vec<CertificateDer<'static>>,
    presented_at: UnixTime,
    /// Generation of the configuration that has last verified them.
    verified_generation: AtomicU64,
}

/// Configuration for new connections.
struct ActiveTls {
    config: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
    certificate: CertInfo,
}

/// Information about the server's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertInfo {
    /// Id of the issuing CA.
    pub(crate) issuer: String,
    pub(crate) not_after: SystemTime,
}

/// Error while configuring TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The server's certificate cannot be issued.
    #[error("cannot issue the server certificate")]
    Issue(#[from] PkiError),
    /// rustls rejected the configuration.
    #[error("cannot configure TLS")]
    Rustls(#[from] rustls::Error),
    /// The verifier for client certificates cannot be created.
    #[error("cannot create a client certificate verifier from this CA")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// Returns the user with the name (CN), UID and groups (O) of a client certificate; `None` if it
/// has no user name, or more than one UID.
pub(crate) fn certificate_user(cert: &CertificateDer<'_>) -> Option<User> {
    // Error ignored: an invalid certificate authenticates nobody.
    let (_, parsed) = x509_parser::parse_x509_certificate(cert).ok()?;
    let subject = parsed.subject();
    let name = subject.iter_common_name().next()?.as_str().ok()?;
    if name.is_empty() {
        return None;
    }

    let mut uids = subject.iter_by_oid(&X509_UID);
    let uid = match uids.next() {
        Some(uid) => uid.as_str().ok()?.to_owned(),
        None => String::new(),
    };
    if uids.next().is_some() {
        return None;
    }

    let groups: Vec<String> = subject
        .iter_organization()
        .filter_map(|organization| organization.as_str().ok().map(str::to_owned))
        .collect();
    Some(User {
        uid,
        ..User::from_certificate(name, &groups)
    })
}

/// Whether the user is a node that has joined with a token. Only such a node can renew an expired
/// certificate.
pub(crate) fn is_joined_node(user: &User) -> bool {
    user.node().is_some() && !user.uid.is_empty()
}

// === impl ClientChain ===

impl ClientChain {
    /// Wraps the certificates of a handshake that has begun at this generation of the
    /// configuration.
    pub(crate) fn new(certificates: &[CertificateDer<'_>], generation: u64) -> ClientChain {
        let certificates = certificates
            .iter()
            .map(|certificate| certificate.clone().into_owned())
            .collect();
        ClientChain {
            certificates,
            presented_at: UnixTime::now(),
            verified_generation: AtomicU64::new(generation),
        }
    }
}

// === impl TlsConfig ===

impl TlsConfig {
    /// Creates the configuration of a server with these IP addresses and DNS names.
    pub(crate) fn new(
        ca: Arc<CertificateAuthority>,
        names: Vec<String>,
    ) -> Result<TlsConfig, TlsError> {
        let current = ArcSwap::from_pointee(ActiveTls::create(&ca, &names)?);
        Ok(TlsConfig {
            ca,
            names,
            overlay_addresses: Mutex::default(),
            current,
            generation: AtomicU64::new(0),
        })
    }

    /// Returns the acceptor for the next connection.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.current.load().config.clone())
    }

    /// Returns the generation of the configuration. An acceptor that is taken afterwards is at
    /// least as recent.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Whether the CA of a client is still trusted. Signatures are verified only after the
    /// configuration has changed.
    pub(crate) fn trusts(&self, chain: &ClientChain) -> bool {
        let generation = self.generation();
        if chain.verified_generation.load(Ordering::Relaxed) == generation {
            return true;
        }

        let Some((leaf, intermediates)) = chain.certificates.split_first() else {
            return false;
        };
        let verifier = &self.current.load().verifier;
        if let Err(error) = verifier.verify_client_cert(leaf, intermediates, chain.presented_at) {
            tracing::debug!(%error, "client certificate is no longer trusted");
            return false;
        }

        chain
            .verified_generation
            .store(generation, Ordering::Relaxed);
        true
    }

    /// Returns information about the certificate for the next connection.
    pub(crate) fn certificate(&self) -> CertInfo {
        self.current.load().certificate.clone()
    }

    /// Issues a new certificate, and trusts the current CAs.
    pub(crate) fn renew(&self) -> Result<(), TlsError> {
        let addresses = self.overlay_addresses.lock();
        let mut names = self.names.clone();
        names.extend(addresses.iter().map(IpAddr::to_string));

        self.current
            .store(Arc::new(ActiveTls::create(&self.ca, &names)?));
        self.generation.fetch_add(1, Ordering::Release);
        tracing::info!("renewed the server certificate");
        Ok(())
    }

    /// Sets the overlay addresses, and renews the certificate if they have changed.
    pub(crate) fn set_overlay_addresses(&self, addresses: &[IpAddr]) -> Result<(), TlsError> {
        let previous = std::mem::replace(&mut *self.overlay_addresses.lock(), addresses.to_vec());
        if previous == addresses {
            Ok(())
        } else {
            self.renew()
        }
    }

    /// Renews the certificate whenever the CAs change, until `stop`. The certificate does not
    /// expire, so it needs no periodic renewal.
    pub(crate) async fn renew_loop(self: Arc<Self>, stop: CancellationToken) {
        const RETRY_INTERVAL: Duration = Duration::from_secs(10);
        let mut changes = self.ca.changes();
        let renew = async {
            while changes.changed().await.is_ok() {
                while let Err(error) = self.renew() {
                    tracing::error!(
                        error = &error as &dyn std::error::Error,
                        "cannot renew the server certificate, will retry"
                    );
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        };
        stop.run_until_cancelled(renew).await;
    }
}

// === impl ActiveTls ===

impl ActiveTls {
    fn create(ca: &CertificateAuthority, names: &[String]) -> Result<ActiveTls, TlsError> {
        let provider = Arc::new(ring::default_provider());

        // A client certificate is optional, because clients can also send a token.
        let roots = Arc::new(ca.roots()?);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .allow_unauthenticated()
            .build()?;
        let is_renewable: fn(&CertificateDer<'_>) -> bool =
            |certificate| certificate_user(certificate).is_some_and(|user| is_joined_node(&user));
        let verifier: Arc<dyn ClientCertVerifier> = Arc::new(RenewableCertVerifier {
            inner: verifier,
            is_renewable,
        });

        let issued = ca.issue_server(names)?;
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier.clone())
            .with_single_cert(issued.chain(), issued.key_der())?;
        config.alpn_protocols = vec![
            b"h2".to_vec(),
            b"http/1.1".to_vec(),
            store::PEER_PROTOCOL.to_vec(),
            overlay::protocol::ALPN.to_vec(),
        ];

        let certificate = CertInfo {
            not_after: issued.not_after,
            issuer: issued.issuer,
        };
        Ok(ActiveTls {
            config: Arc::new(config),
            verifier,
            certificate,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_replaces_the_certificate() {
        let dir = tempfile::tempdir().expect("temporary folder");
        let ca = Arc::new(CertificateAuthority::load_or_create(dir.path()).expect("created"));
        let tls = TlsConfig::new(ca, Vec::new()).expect("configured");
        let before = tls.current.load_full();
        tls.renew().expect("renewed");
        assert!(!Arc::ptr_eq(&before.config, &tls.current.load().config));
        assert!(tls.certificate().not_after >= before.certificate.not_after);
    }
}
