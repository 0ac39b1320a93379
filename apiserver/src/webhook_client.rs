//! HTTPS client for webhooks. Service endpoints are reached through the tunnel of the node that
//! runs the pod.
//!
//! `apiserver-core` creates the requests and interprets the responses. Connections are reused.

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Instant;

use apiserver_core::webhook_calls::{
    WebhookCall, WebhookCalls, WebhookError, WebhookResponse, WebhookRoute,
};
use apiserver_core::{IdGenerator, WebhookResponses};
use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::StreamExt as _;
use http::{HeaderValue, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::Client;
use parking_lot::Mutex;

use crate::cert_verifier;
use crate::tunnel::TunnelRegistry;
use connector::WebhookConnector;
use silence::SilentWebhooks;

pub(crate) mod connector;
mod silence;

/// Maximum number of concurrent webhook calls per API request.
const MAX_INFLIGHT_CALLS: usize = 16;
/// Maximum number of cached clients. When it is reached, all of them are dropped.
const MAX_POOLS: usize = 128;
/// Maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;
/// Maximum length of an error response in a message.
const MAX_ERROR_BYTES: usize = 1024;

/// HTTP clients of recently called webhooks.
#[derive(Default)]
pub(crate) struct WebhookClients {
    pools: Mutex<HashMap<PoolKey, Arc<WebhookPool>>>,
    silent: Mutex<SilentWebhooks>,
}

/// Webhooks share connections if they have the same host and port, the same CA bundle and the same
/// kind of route.
#[derive(Clone, PartialEq, Eq, Hash)]
struct PoolKey {
    authority: String,
    ca_bundle: Bytes,
    by_service: bool,
}

/// HTTP client of one webhook server.
struct WebhookPool {
    client: Client<WebhookConnector, Full<Bytes>>,
    /// Route of new connections.
    route: Arc<ArcSwap<WebhookRoute>>,
}

// === impl WebhookClients ===

impl WebhookClients {
    /// Calls all webhooks and stores their responses.
    pub(crate) async fn call_all(
        &self,
        tunnels: &Arc<TunnelRegistry>,
        calls: WebhookCalls,
        responses: &mut WebhookResponses,
    ) {
        let results = calls.calls.into_iter().map(|call| async move {
            let response = self.call(tunnels, &call).await;
            (call, response)
        });
        let mut results = futures::stream::iter(results).buffer_unordered(MAX_INFLIGHT_CALLS);

        while let Some((call, response)) = results.next().await {
            if let Err(error) = &response {
                tracing::warn!(url = call.url, %error, "webhook call failed");
            }
            responses.put(&call, response);
        }
    }

    /// Calls one webhook. Errors have the same wording as in kube-apiserver.
    async fn call(&self, tunnels: &Arc<TunnelRegistry>, call: &WebhookCall) -> WebhookResponse {
        let uid = IdGenerator::new(&mut rand::rng()).uid();
        let call_error =
            |reason: String| WebhookError::Call(format!("Post {:?}: {reason}", call.url));

        let timeout = if call.may_shorten {
            self.silent
                .lock()
                .begin_call(&call.url, call.timeout, Instant::now())
        } else {
            call.timeout
        };
        let request = self.post(tunnels, call, call.body(&uid));
        let (status, body) = match tokio::time::timeout(timeout, request).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(call_error(hosthttp::with_causes(&*error))),
            Err(_) => return Err(call_error("context deadline exceeded".to_owned())),
        };
        self.silent.lock().record_response(&call.url);

        if !status.is_success() {
            return Err(WebhookError::Call(error_message(status, &body)));
        }
        call.read(&uid, &body)
    }

    async fn post(
        &self,
        tunnels: &Arc<TunnelRegistry>,
        call: &WebhookCall,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), Box<dyn Error + Send + Sync>> {
        let uri: Uri = call.url.parse()?;
        let pool = self.pool(tunnels, &uri, call)?;

        let mut request = Request::post(uri).body(Full::new(body))?;
        let headers = request.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );
        headers.insert(
            header::ACCEPT,
            HeaderValue::from_static("application/json, */*"),
        );
        headers.insert(
            header::USER_AGENT,
            HeaderValue::from_static("kube-apiserver-admission"),
        );

        let response = pool.client.request(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
            .collect()
            .await?;
        Ok((status, body.to_bytes()))
    }

    /// Returns the cached connection pool for a webhook, or creates a pool.
    fn pool(
        &self,
        tunnels: &Arc<TunnelRegistry>,
        uri: &Uri,
        call: &WebhookCall,
    ) -> Result<Arc<WebhookPool>, rustls::Error> {
        let key = PoolKey {
            authority: uri.authority().map(ToString::to_string).unwrap_or_default(),
            ca_bundle: call.ca_bundle.clone(),
            by_service: call.route != WebhookRoute::Host,
        };

        let mut pools = self.pools.lock();
        if let Some(pool) = pools.get(&key) {
            // The endpoints of the Service may have changed since the last call.
            pool.route.store(Arc::new(call.route.clone()));
            return Ok(pool.clone());
        }

        if pools.len() >= MAX_POOLS {
            pools.clear();
        }
        let route = Arc::new(ArcSwap::from_pointee(call.route.clone()));
        let tls = cert_verifier::for_ca_bundle(&call.ca_bundle)?;
        let client = WebhookConnector::client(tunnels, route.clone(), tls);
        let pool = Arc::new(WebhookPool { client, route });
        pools.insert(key, pool.clone());
        Ok(pool)
    }
}

/// Returns the message of an error response, in the wording of Kubernetes' clients.
fn error_message(status: StatusCode, body: &[u8]) -> String {
    // Error ignored: a body that is not a Status is described by its status code below.
    let document: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    if document["kind"] == "Status"
        && let Some(message) = document["message"].as_str()
    {
        return message.to_owned();
    }

    let body = String::from_utf8_lossy(&body[..body.len().min(MAX_ERROR_BYTES)]);
    match status {
        StatusCode::NOT_FOUND => "the server could not find the requested resource".to_owned(),
        StatusCode::BAD_REQUEST => {
            "the server rejected our request for an unknown reason".to_owned()
        }
        status if status.is_server_error() => {
            format!(
                "an error on the server ({:?}) has prevented the request from succeeding",
                body.trim()
            )
        }
        status => {
            let code = status.as_u16();
            format!(
                "the server responded with the status code {code} but did not return more \
                 information"
            )
        }
    }
}
