//! `clientConfig` of a webhook: a URL, or a service of the cluster.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde_json::Value;
use store_core::Snapshot;

use crate::webhook_calls::{WebhookError, WebhookRoute, WebhookTarget};
use crate::{object, service_endpoints};

/// Default port of a service reference.
const DEFAULT_PORT: u64 = 443;

/// A parsed `clientConfig`.
#[derive(Clone, Debug)]
pub(crate) struct WebhookClientConfig {
    address: WebhookAddress,
    ca_bundle: Bytes,
}

#[derive(Clone, Debug)]
enum WebhookAddress {
    Url(String),
    Service {
        namespace: String,
        name: String,
        port: u64,
        path: String,
    },
}

// === impl WebhookClientConfig ===

impl WebhookClientConfig {
    pub fn read(config: &Value) -> WebhookClientConfig {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let service = &config["service"];
        let address = match config["url"].as_str() {
            Some(url) => WebhookAddress::Url(url.to_owned()),
            None => WebhookAddress::Service {
                namespace: text(&service["namespace"]),
                name: text(&service["name"]),
                port: service["port"].as_u64().unwrap_or(DEFAULT_PORT),
                path: text(&service["path"]),
            },
        };

        // Error ignored: the API server has validated the base64.
        let ca_bundle = config["caBundle"]
            .as_str()
            .and_then(|text| BASE64.decode(text).ok());
        WebhookClientConfig {
            address,
            ca_bundle: ca_bundle.unwrap_or_default().into(),
        }
    }

    /// Returns where to send a call, with the ready endpoints of a service in this snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the service does not exist, lacks the port, or has no ready endpoints.
    pub fn target(
        &self,
        snapshot: &Snapshot,
        timeout: Duration,
    ) -> Result<WebhookTarget, WebhookError> {
        let url = self.url(timeout);
        let route = match &self.address {
            WebhookAddress::Url(_) => WebhookRoute::Host,
            WebhookAddress::Service {
                namespace,
                name,
                port,
                ..
            } => {
                let call_error = |why: String| WebhookError::Call(format!("Post {url:?}: {why}"));
                let service = object::find(snapshot, "", "services", namespace, name);
                let service =
                    service.ok_or_else(|| call_error(format!("service {name:?} not found")))?;
                let port_name = service_endpoints::port_name(&service, *port).ok_or_else(|| {
                    call_error(format!("no service port {port} found for service {name:?}"))
                })?;

                let endpoints =
                    service_endpoints::ready_endpoints(snapshot, namespace, name, port_name);
                if endpoints.is_empty() {
                    return Err(call_error(format!(
                        "no endpoints available for service {name:?}"
                    )));
                }
                WebhookRoute::Endpoints(endpoints)
            }
        };

        Ok(WebhookTarget {
            url,
            route,
            ca_bundle: self.ca_bundle.clone(),
            timeout,
        })
    }

    /// Returns the URL, with the timeout as a query parameter.
    fn url(&self, timeout: Duration) -> String {
        let base = match &self.address {
            WebhookAddress::Url(url) => url.clone(),
            WebhookAddress::Service {
                namespace,
                name,
                port,
                path,
            } => {
                let slash = if path.starts_with('/') { "" } else { "/" };
                format!("https://{name}.{namespace}.svc:{port}{slash}{path}")
            }
        };
        let separator = if base.contains('?') { '&' } else { '?' };
        format!("{base}{separator}timeout={}s", timeout.as_secs())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn check(config: Value, expected: &str) {
        assert_eq!(
            WebhookClientConfig::read(&config).url(Duration::from_secs(10)),
            expected
        );
    }

    #[test]
    fn url_contains_service_and_timeout() {
        check(
            json!({"url": "https://hook.example/a"}),
            "https://hook.example/a?timeout=10s",
        );
        check(
            json!({"url": "https://hook.example/a?x=1"}),
            "https://hook.example/a?x=1&timeout=10s",
        );
        check(
            json!({"service": {"namespace": "n", "name": "s"}}),
            "https://s.n.svc:443/?timeout=10s",
        );
        check(
            json!({"service": {"namespace": "n", "name": "s", "port": 8443, "path": "/check"}}),
            "https://s.n.svc:8443/check?timeout=10s",
        );
    }

    #[test]
    fn missing_service_is_an_error() {
        let client =
            WebhookClientConfig::read(&json!({"service": {"namespace": "n", "name": "s"}}));
        let error = client
            .target(&Snapshot::default(), Duration::from_secs(1))
            .err()
            .expect("an error");
        assert_eq!(
            error.to_string(),
            "failed to call webhook: Post \"https://s.n.svc:443/?timeout=1s\": service \"s\" not \
             found"
        );
    }
}
