//! Creation of network clients from a kubeconfig or a certificate.

use std::path::Path;

use futures::future::BoxFuture;
use kube::config::{KubeConfigOptions, Kubeconfig};

use crate::Client;
use crate::credentials::{
    ConnectError, certificate_auth, install_crypto_provider, parse_ca_certificates,
};

// === impl Client ===

impl Client {
    /// Creates a client from a kubeconfig. Without `path`, it is `$KUBECONFIG`, `~/.kube/config`, or the pod's
    /// service account. Without `context`, it is the current context.
    ///
    /// # Errors
    /// If the file, the context or its credentials are invalid.
    pub fn from_kubeconfig<'a>(
        path: Option<&'a Path>,
        context: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Self, ConnectError>> {
        Box::pin(async move {
            install_crypto_provider();
            let options = KubeConfigOptions {
                context: context.map(str::to_owned),
                ..KubeConfigOptions::default()
            };
            let config = match (path, context) {
                (Some(path), _) => {
                    kube::Config::from_custom_kubeconfig(Kubeconfig::read_from(path)?, &options)
                        .await?
                }
                (None, Some(_)) => kube::Config::from_kubeconfig(&options).await?,
                (None, None) => kube::Config::infer().await?,
            };
            Self::from_config(config)
        })
    }

    /// Creates a client with its own certificate, for components of a cluster. `urls` are the servers, and
    /// `server_name` is a name in their certificates. The certificate determines which server is used first. See
    /// [`Client::replace_identity`] for its renewal. Its watches share one connection per server. Must be called within
    /// a runtime.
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
        let client = Self::from_config(config)?.with_shared_watches();
        client.set_servers(urls)?;
        Ok(client)
    }
}

/// Returns the first server for the client with this certificate. This spreads the clients over all servers.
fn first_server<'a>(urls: &'a [String], cert_pem: &str) -> Option<&'a String> {
    let sum = cert_pem.bytes().fold(0_usize, |sum, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    });
    urls.get(sum.checked_rem(urls.len())?)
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
            let first =
                first_server(&urls, &format!("certificate {certificate}")).expect("a server");
            clients[urls
                .iter()
                .position(|url| url == first)
                .expect("one of them")] += 1;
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
            error_of("not a url", NO_CERTIFICATE)
                .is_some_and(|error| error.starts_with("server address: "))
        );
        assert!(
            error_of("https://127.0.0.1:6443", NO_CERTIFICATE)
                .is_some_and(|error| error.starts_with("TLS: "))
        );
        let missing =
            Client::from_kubeconfig(Some(Path::new("/nonexistent/kubeconfig")), None).await;
        assert!(matches!(missing, Err(ConnectError::Kubeconfig(_))));
    }
}
