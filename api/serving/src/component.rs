//! `/metrics` and health checks of a scheduler, controller manager or proxy that runs as a separate process.

use std::io;
use std::net::SocketAddr;

use client::Client;
use futures::future::BoxFuture;
use http::StatusCode;
use http::request::Parts;
use tokio::net::TcpListener;

use crate::auth::{DelegatingAuth, Permission, Refusal};
use crate::listener::{Endpoint, Response, TEXT, respond, serve};

/// Port of a component. Without `auth`, it has neither TLS nor authentication.
struct ComponentEndpoint {
    auth: Option<DelegatingAuth>,
}

/// Serves HTTPS like kube-scheduler and kube-controller-manager, until the future is dropped. `/metrics` needs a bearer
/// token with permission for this non-resource URL, which `client` reviews.
pub fn serve_secure(address: SocketAddr, client: Client) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        serve(
            address,
            ComponentEndpoint {
                auth: Some(DelegatingAuth::new(client)),
            },
        )
        .await;
    })
}

/// Serves HTTP without authentication like kube-proxy, until the future is dropped.
pub fn serve_insecure(address: SocketAddr) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        serve(address, ComponentEndpoint { auth: None }).await;
    })
}

impl Endpoint for ComponentEndpoint {
    fn flag(&self) -> &'static str {
        if self.auth.is_some() {
            "--secure-port"
        } else {
            "--metrics-bind-address"
        }
    }

    fn tls_name(&self) -> Option<&str> {
        self.auth.as_ref().map(|_| "localhost")
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<TcpListener> {
        TcpListener::bind(address).await
    }

    async fn handle(&self, request: Parts) -> Result<Response, Refusal> {
        match request.uri.path() {
            "/healthz" | "/livez" | "/readyz" => Ok(respond(StatusCode::OK, TEXT, "ok".into())),
            "/metrics" => {
                if let Some(auth) = &self.auth {
                    auth.check(&request.headers, Permission::Path("/metrics"))
                        .await?;
                }
                Ok(respond(
                    StatusCode::OK,
                    metrics::CONTENT_TYPE,
                    metrics::text(),
                ))
            }
            _ => Err((
                StatusCode::NOT_FOUND,
                "404 page not found: this port serves /healthz and /metrics\n".into(),
            )),
        }
    }
}
