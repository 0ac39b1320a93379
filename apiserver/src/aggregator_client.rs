//! HTTPS client for the servers of aggregated APIs. It presents the front proxy certificate, and
//! reuses connections.

use std::collections::HashMap;
use std::sync::Arc;

use apiserver_core::aggregator::{ForwardedRequest, ServiceBackend};
use apiserver_core::webhook_calls::WebhookRoute;
use arc_swap::ArcSwap;
use http::{Method, Request, Response};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::sync::watch;

use crate::cert_verifier;
use crate::pki::CertificateAuthority;
use crate::response_body::{BodyError, ServerBody};
use crate::tunnel::TunnelRegistry;
use crate::webhook_client::connector::WebhookConnector;

/// Connection pools by the name of the APIService.
#[derive(Default)]
pub(crate) struct AggregatorClients(Mutex<HashMap<String, Pool>>);

/// Connections to one server. The pool is replaced when the endpoints or the certificates change.
struct Pool {
    client: Client<WebhookConnector, ServerBody>,
    service: ServiceBackend,
    route: WebhookRoute,
    /// Reports a key rotation, after which the client certificate must be issued again.
    ca_changes: watch::Receiver<()>,
}

// === impl AggregatorClients ===

impl AggregatorClients {
    /// Sends a request, and returns as soon as the response headers have arrived.
    pub(crate) async fn send(
        &self,
        ca: &CertificateAuthority,
        tunnels: &Arc<TunnelRegistry>,
        forwarded: ForwardedRequest,
        method: Method,
        body: ServerBody,
    ) -> Result<Response<Incoming>, BodyError> {
        let client = self.client(ca, tunnels, &forwarded)?;
        let mut request = Request::builder()
            .method(method)
            .uri(forwarded.url)
            .body(body)?;
        *request.headers_mut() = forwarded.headers;

        client
            .request(request)
            .await
            .map_err(|error| hosthttp::with_causes(&error).into())
    }

    /// Returns the cached client for the request's API, or creates a client.
    fn client(
        &self,
        ca: &CertificateAuthority,
        tunnels: &Arc<TunnelRegistry>,
        request: &ForwardedRequest,
    ) -> Result<Client<WebhookConnector, ServerBody>, BodyError> {
        let ForwardedRequest { api, route, .. } = request;
        let mut pools = self.0.lock();

        // Drop the pools whose client certificate was issued before the last key rotation.
        pools.retain(|_, pool| matches!(pool.ca_changes.has_changed(), Ok(false)));
        if let Some(pool) = pools.get(&api.name)
            && pool.service == api.service
            && pool.route == *route
        {
            return Ok(pool.client.clone());
        }

        // Subscribe before the certificate is issued, so that no rotation is missed.
        let ca_changes = ca.changes();
        let tls = tls_config(ca, &api.service)?;
        let shared_route = Arc::new(ArcSwap::from_pointee(route.clone()));
        let client = WebhookConnector::client(tunnels, shared_route, tls);

        let pool = Pool {
            client: client.clone(),
            service: api.service.clone(),
            route: route.clone(),
            ca_changes,
        };
        pools.insert(api.name.clone(), pool);
        Ok(client)
    }
}

fn tls_config(
    ca: &CertificateAuthority,
    service: &ServiceBackend,
) -> Result<ClientConfig, BodyError> {
    let mut config = match &service.ca_bundle {
        Some(bundle) => cert_verifier::for_ca_bundle(bundle)?,
        None => cert_verifier::for_any_certificate()?,
    };

    let (certificate, key) = ca.issue_front_proxy()?;
    let identity = CertifiedKey::from_der(vec![certificate], key, config.crypto_provider())?;
    config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
    Ok(config)
}
