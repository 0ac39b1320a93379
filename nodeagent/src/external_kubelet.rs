//! The agent of a node on which the kubelet of Kubernetes runs the pods (ADR 084). It writes the
//! kubelet's configuration, relays its connections to the servers, connects its pods to the
//! network, and serves the tunnel.

pub(crate) mod cni;
mod files;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use rustls::ServerConfig;
use rustls::crypto::ring::default_provider;
use rustls::server::WebPkiClientVerifier;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::config::{KubeletConfig, TunnelConfig};
use crate::context::KubeletContext;
use crate::pod_manager::PodManager;
use crate::server_connector::{connect_tls, read_credentials};
use crate::{kubelet_client, tunnel};

/// Time for the kubelet's TLS handshake with the relay.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until the agent or the node stops. The kubelet and its pods are not affected by that.
pub(crate) async fn run(node: Arc<KubeletContext>, shutdown: CancellationToken) -> io::Result<()> {
    hostfs::blocking::run(|| files::write_all(&node.config))?;

    let mut stop = node.config.stop.clone();
    let manager = PodManager::new(node.clone());
    tokio::select! {
        () = tunnel::maintain_tunnels(node.config.tunnels.clone(), manager) => Ok(()),
        result = serve_relay(&node.config) => result,
        result = cni::serve(&node) => result,
        result = files::follow_resolv_conf(&node.config) => result,
        Ok(()) = stop.changed() => Ok(()),
        () = shutdown.cancelled() => Ok(()),
    }
}

/// Accepts the kubelet's connections to the API. So the kubelet needs no key of the cluster, and no
/// restart when the node's certificate, the CA or the servers change.
async fn serve_relay(config: &KubeletConfig) -> io::Result<()> {
    let acceptor = acceptor(&kubelet_client::endpoint(config)).map_err(io::Error::other)?;
    let listener = TcpListener::bind(files::RELAY)
        .await
        .map_err(files::error_context(files::RELAY))?;

    loop {
        let (kubelet, _) = listener.accept().await?;
        let servers = config.tunnels.borrow().clone();
        let relayed = relay(acceptor.clone(), kubelet, servers);
        tokio::spawn(async move {
            if let Err(error) = relayed.await {
                tracing::debug!(%error, "a connection of the kubelet failed");
            }
        });
    }
}

/// Returns the server side of TLS, which accepts only clients with the certificate of `files`.
fn acceptor(files: &TunnelConfig) -> Result<TlsAcceptor, kubelet_client::RequestError> {
    let (roots, chain, key) = read_credentials(files)?;
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots.into(), default_provider().into());
    let builder = ServerConfig::builder_with_provider(default_provider().into());
    let builder = builder
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier.build()?);

    let mut tls = builder.with_single_cert(chain, key)?;
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(tls)))
}

/// Relays a connection of the kubelet to a server, to which it authenticates as the node.
async fn relay(
    acceptor: TlsAcceptor,
    kubelet: TcpStream,
    mut servers: Vec<TunnelConfig>,
) -> io::Result<()> {
    kubelet.set_nodelay(true)?;
    let mut kubelet = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(kubelet)).await??;

    // The kubelet connects again when its heartbeats fail, and the random order keeps it from
    // always reaching a server that has lost its quorum.
    servers.shuffle(&mut rand::rng());
    for server in servers {
        let address = server.address.clone();
        match connect_tls(server, b"h2").await {
            Ok(mut connection) => {
                tokio::io::copy_bidirectional(&mut kubelet, &mut connection).await?;
                return Ok(());
            }
            Err(error) => tracing::debug!(address, %error, "cannot reach a server; trying another"),
        }
    }
    Err(io::Error::other("no server can be reached"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn listen(file: &Path) -> (TcpListener, TunnelConfig) {
        std::fs::write(file, files::self_signed().unwrap()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = TunnelConfig {
            address: listener.local_addr().unwrap().to_string(),
            server_name: kubelet_client::TLS_NAME.to_owned(),
            ca_file: file.to_owned(),
            certificate: file.to_owned(),
            key: file.to_owned(),
        };
        (listener, config)
    }

    #[tokio::test]
    async fn relay_lends_the_identity_of_the_node_only_to_the_kubelet() {
        let dir = tempfile::tempdir().unwrap();
        let (listener, kubelet) = listen(&dir.path().join("kubelet")).await;
        let (server, node) = listen(&dir.path().join("node")).await;
        let server_tls = acceptor(&node).unwrap();
        tokio::spawn(async move {
            loop {
                let mut stream = server_tls
                    .accept(server.accept().await.unwrap().0)
                    .await
                    .unwrap();
                stream.write_all(b"!").await.unwrap();
                stream.shutdown().await.unwrap();
            }
        });

        let other = TunnelConfig {
            certificate: node.certificate.clone(),
            key: node.key.clone(),
            ..kubelet.clone()
        };
        let down = TunnelConfig {
            address: "127.0.0.1:1".to_owned(),
            ..node.clone()
        };
        for (client, expected) in [(kubelet.clone(), Some(b'!')), (other, None)] {
            let answer = async { connect_tls(client, b"h2").await.ok()?.read_u8().await.ok() };
            let serve = async {
                let accepted = listener.accept().await.unwrap().0;
                relay(
                    acceptor(&kubelet).unwrap(),
                    accepted,
                    vec![down.clone(), node.clone()],
                )
                .await
            };
            assert_eq!(tokio::join!(answer, serve).0, expected);
        }
    }
}
