//! Creation of network clients from a kubeconfig or a certificate.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kube::config::{AuthInfo, KubeConfigOptions, Kubeconfig};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;

use crate::Client;

/// Error while creating a client.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The kubeconfig cannot be read, or refers to a missing entry.
    #[error("kubeconfig: {0}")]
    Kubeconfig(#[from] kube::config::KubeconfigError),
    /// There is neither a kubeconfig nor a service account.
    #[error("no kubeconfig found: {0}")]
    Infer(#[from] kube::config::InferConfigError),
    /// A certificate or key is invalid.
    #[error("TLS: {0}")]
    Tls(#[from] kube::Error),
    /// The CA file contains no valid certificate.
    #[error("CA certificate is not valid PEM: {0}")]
    Authority(String),
    /// In-process clients have a fixed identity.
    #[error("in-process clients do not support token authentication")]
    InProcess,
    /// The list of servers is empty.
    #[error("the server list is empty")]
    NoServer,
    /// The address is not a URL.
    #[error("server address: {0}")]
    Url(#[from] http::uri::InvalidUri),
    /// The credentials are invalid.
    #[error("credentials: {0}")]
    Credentials(#[from] serde_json::Error),
}

// === impl Client ===

impl Client {
    /// Creates a client from a kubeconfig. Without `path`, it is `$KUBECONFIG`, `~/.kube/config`, or the pod's
    /// service account. Without `context`, it is the current context.
    ///
    /// # Errors
    /// If the file, the context or its credentials are invalid.
    pub async fn from_kubeconfig(path: Option<&Path>, context: Option<&str>) -> Result<Self, ConnectError> {
        install_crypto_provider();
        let options =
            KubeConfigOptions { context: context.map(str::to_owned), ..KubeConfigOptions::default() };
        let config = match (path, context) {
            (Some(path), _) => {
                kube::Config::from_custom_kubeconfig(Kubeconfig::read_from(path)?, &options).await?
            }
            (None, Some(_)) => kube::Config::from_kubeconfig(&options).await?,
            (None, None) => kube::Config::infer().await?,
        };
        Self::from_config(config)
    }

    /// Creates a client with its own certificate, for components of a cluster. `urls` are the servers, and
    /// `server_name` is a name in their certificates. The certificate determines which server is used first. See
    /// [`Client::replace_identity`] for its renewal. Must be called within a runtime.
    ///
    /// # Errors
    /// If there is no server, or an address, a certificate or the key is invalid.
    pub fn from_identity(
        urls: &[String],
        server_name: &str,
        ca_pem: &str,
        cert_pem: &str,
        key_pem: &str,
    ) -> Result<Self, ConnectError> {
        install_crypto_provider();
        let first = first_server(urls, cert_pem).ok_or(ConnectError::NoServer)?;
        let mut config = kube::Config::new(first.parse()?);
        config.tls_server_name = Some(server_name.to_owned());
        config.root_cert = Some(parse_ca_certificates(ca_pem)?);
        config.auth_info = certificate_auth(cert_pem, key_pem)?;
        let client = Self::from_config(config)?;
        client.set_servers(urls)?;
        Ok(client)
    }
}

/// Returns the first server for the client with this certificate. This spreads the clients over all servers.
fn first_server<'a>(urls: &'a [String], cert_pem: &str) -> Option<&'a String> {
    let sum = cert_pem.bytes().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    urls.get(sum.checked_rem(urls.len())?)
}

/// Installs `ring` as the process's crypto provider, unless there is one already.
pub(crate) fn install_crypto_provider() {
    // An error means that a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

pub(crate) fn certificate_auth(cert_pem: &str, key_pem: &str) -> Result<AuthInfo, ConnectError> {
    Ok(serde_json::from_value(json!({
        "client-certificate-data": STANDARD.encode(cert_pem),
        "client-key-data": STANDARD.encode(key_pem),
    }))?)
}

pub(crate) fn token_auth(token: &str) -> Result<AuthInfo, ConnectError> {
    Ok(serde_json::from_value(json!({"token": token}))?)
}

pub(crate) fn parse_ca_certificates(pem: &str) -> Result<Vec<Vec<u8>>, ConnectError> {
    let certificates: Vec<Vec<u8>> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .map(|certificate| certificate.map(|certificate| certificate.to_vec()))
        .collect::<Result<_, _>>()
        .map_err(|error| ConnectError::Authority(error.to_string()))?;
    if certificates.is_empty() {
        return Err(ConnectError::Authority("no certificate found".to_owned()));
    }
    Ok(certificates)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

    #[test]
    fn clients_are_distributed_over_all_servers() {
        let urls = ["a", "b", "c"].map(str::to_owned);
        let mut clients = [0; 3];
        for certificate in 0..300 {
            let first = first_server(&urls, &format!("certificate {certificate}")).expect("a server");
            clients[urls.iter().position(|url| url == first).expect("one of them")] += 1;
        }
        assert!(clients.iter().all(|count| *count > 50), "{clients:?}");
        assert_eq!(first_server(&[], "certificate"), None);
    }

    #[tokio::test]
    async fn invalid_configuration_is_rejected() {
        let error_of = |url, ca| {
            let urls = [str::to_owned(url)];
            Client::from_identity(&urls, "kubernetes", ca, NO_CERTIFICATE, "no key")
                .err()
                .map(|e| e.to_string())
        };
        assert_eq!(
            error_of("https://127.0.0.1:6443", "").as_deref(),
            Some("CA certificate is not valid PEM: no certificate found")
        );
        assert!(
            error_of("not a url", NO_CERTIFICATE).is_some_and(|error| error.starts_with("server address: "))
        );
        assert!(
            error_of("https://127.0.0.1:6443", NO_CERTIFICATE)
                .is_some_and(|error| error.starts_with("TLS: "))
        );
        let missing = Client::from_kubeconfig(Some(Path::new("/nonexistent/kubeconfig")), None).await;
        assert!(matches!(missing, Err(ConnectError::Kubeconfig(_))));
    }
}
