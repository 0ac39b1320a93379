//! TLS handshakes in which both nodes present their client certificates.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use admin_types::certificates::NodeCertificate;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::default_provider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, CommonState, DistinguishedName, Error,
    ServerConfig, ServerConnection,
};

use crate::config::KubeletConfig;
use crate::server_connector::read_credentials;

type Der<'a> = CertificateDer<'a>;

/// Current certificate and key of this node, and the CAs that it trusts.
pub(super) struct Credentials {
    verifier: Arc<NodeVerifier>,
    chain: Vec<Der<'static>>,
    key: PrivateKeyDer<'static>,
}

/// Accepts only the client certificates of the nodes of this cluster, also from the listening side.
#[derive(Debug)]
struct NodeVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    own_certificate: NodeCertificate,
}

// === impl Credentials ===

impl Credentials {
    /// Reads the files, which change when the certificate is renewed or the CA is rotated.
    pub(super) fn read(config: &KubeletConfig) -> io::Result<Self> {
        let files = config.tunnels.borrow().first().cloned();
        let files = files.ok_or_else(|| io::Error::other("the node has no certificate"))?;
        let (roots, chain, key) = read_credentials(&files).map_err(io::Error::other)?;

        let inner =
            WebPkiClientVerifier::builder_with_provider(roots.into(), default_provider().into());
        let verifier = NodeVerifier {
            inner: inner.build().map_err(io::Error::other)?,
            own_certificate: node_of(&chain)?,
        };
        Ok(Self {
            verifier: Arc::new(verifier),
            chain,
            key,
        })
    }

    /// Completes the handshake of a client with `node`.
    pub(super) fn connect(
        self,
        socket: &mut TcpStream,
        node: &str,
    ) -> io::Result<ClientConnection> {
        let name = ServerName::from(socket.peer_addr()?.ip());
        let config = ClientConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(self.verifier)
            .with_client_auth_cert(self.chain, self.key)
            .map_err(io::Error::other)?;
        let mut tls = ClientConnection::new(config.into(), name).map_err(io::Error::other)?;

        tls.complete_io(socket)?;

        // The verifier accepts any node of the cluster, so check that this is the intended node.
        let peer = peer_name(&tls)?;
        if peer == node {
            Ok(tls)
        } else {
            Err(io::Error::other(format!("node {peer} has this address")))
        }
    }

    /// Completes the handshake of a server. Returns the name of the other node too.
    pub(super) fn accept(self, socket: &mut TcpStream) -> io::Result<(ServerConnection, String)> {
        let config = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_client_cert_verifier(self.verifier)
            .with_single_cert(self.chain, self.key)
            .map_err(io::Error::other)?;
        let mut tls = ServerConnection::new(config.into()).map_err(io::Error::other)?;

        tls.complete_io(socket)?;
        let peer = peer_name(&tls)?;
        Ok((tls, peer))
    }
}

fn peer_name(tls: &CommonState) -> io::Result<String> {
    // A certificate counts only when the peer has proved that it has the key.
    if tls.is_handshaking() {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let chain = tls.peer_certificates().ok_or(io::ErrorKind::TimedOut)?;
    Ok(node_of(chain)?.name)
}

fn node_of(chain: &[Der<'_>]) -> io::Result<NodeCertificate> {
    chain
        .first()
        .and_then(NodeCertificate::parse)
        .ok_or_else(|| io::Error::other("not the certificate of a node"))
}

// === impl NodeVerifier ===

impl ClientCertVerifier for NodeVerifier {
    fn verify_client_cert(
        &self,
        leaf: &Der<'_>,
        chain: &[Der<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let peer = NodeCertificate::parse(leaf)
            .filter(|peer| peer.cluster == self.own_certificate.cluster);
        let peer = peer.ok_or(CertificateError::ApplicationVerificationFailure)?;

        // The clock of this host may be wrong, so it is not used. The peer's certificate counts as
        // expired if it ended before this node's certificate began.
        let time = Duration::from_secs(peer.not_before.max(self.own_certificate.not_before));
        self.inner
            .verify_client_cert(leaf, chain, UnixTime::since_unix_epoch(time))
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    hosthttp::verify_handshake_signatures!();
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        leaf: &Der<'_>,
        chain: &[Der<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_client_cert(leaf, chain, now)
            .map(|_| ServerCertVerified::assertion())
    }

    hosthttp::verify_handshake_signatures!();
}
