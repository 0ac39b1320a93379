//! Set-up of the HTTP clients for servers outside of the cluster. Requests to the API server use the crate `client`.

use reqwest::{Client, ClientBuilder};

const USER_AGENT: &str = concat!("orlop/", env!("CARGO_PKG_VERSION"));

/// Returns the builder of a client with Orlop's user agent.
///
/// Use it instead of [`Client::builder`], whose client panics unless the process has a default crypto provider.
pub fn builder() -> ClientBuilder {
    // Fails if a default crypto provider is already installed, which is fine.
    let _ = rustls::crypto::ring::default_provider().install_default();

    Client::builder().user_agent(USER_AGENT)
}

/// Builds a client that trusts the CAs of the host, or none if the host has none: plain HTTP does not need them.
///
/// # Errors
/// If `configure` makes an invalid setting.
pub fn build_with_optional_roots(
    configure: impl Fn(ClientBuilder) -> ClientBuilder,
) -> reqwest::Result<Client> {
    configure(builder()).build().or_else(|error| {
        tracing::debug!(%error, "cannot build an HTTP client; retrying without the host's CAs");
        configure(builder()).tls_certs_only([]).build()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_needs_no_other_set_up() {
        build_with_optional_roots(ClientBuilder::no_proxy).unwrap();
    }
}
