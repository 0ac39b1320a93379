//! Proxies requests to pods, service endpoints and nodes, through the tunnel of the node. Each
//! request has its own connection, which is never reused.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use api::status::Status;
use apiserver_core::errors::ApiError;
use apiserver_core::plan_types::connect_plan::{ProxyBackend, ProxyRequest};
use apiserver_core::subresources::proxy_request::headers;
use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, Version, header, request::Parts,
};
use hyper::body::{Body as HttpBody, Frame, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use proto::tunnel::{Connect, KubeletApi, session_request};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::Instrument as _;

use crate::cert_verifier;
use crate::http_response::IntoHttp as _;
use crate::metrics::LongRunningGuard;
use crate::response_body::{BodyError, ServerBody};
use crate::server_state::ServerState;
use crate::sessions::{self, Session};

mod page;

/// Upgrade that a client requests.
pub(super) struct RequestedUpgrade {
    /// Yields the client's raw connection, once the response with status 101 is sent.
    connection: OnUpgrade,
    protocol: HeaderValue,
    /// Cancelled when the client's access is revoked.
    session: Option<Session>,
}

/// Forwards the request and returns the backend's response.
pub(super) async fn serve_proxy(
    state: &ServerState,
    node: &str,
    proxied: ProxyRequest,
    mut parts: Parts,
    body: ServerBody,
    guard: LongRunningGuard,
) -> Response<ServerBody> {
    let upgrade = take_upgrade(&mut parts);
    let result = tokio::select! {
        result = forward(state, node, &proxied, &parts, body) => result,
        () = state.stop.cancelled() => Err("the server is stopping".into()),
    };
    let (backend_response, close_on_drop) = match result {
        Ok(response) => response,
        Err(error) => return unreachable_backend(error),
    };

    let host = host(&parts);
    let headers = headers::response_headers(backend_response.headers(), &proxied, &host);
    let guards = Box::new((close_on_drop, guard));
    let response = relay_response(state, upgrade, backend_response, headers, guards);
    page::rewrite_links(response, proxied, host)
        .await
        .unwrap_or_else(unreachable_backend)
}

/// Returns the protocol upgrade that the client requests, if any. If the client's connection cannot
/// be upgraded, removes the `Upgrade` header, so that the backend does not switch either.
pub(super) fn take_upgrade(parts: &mut Parts) -> Option<RequestedUpgrade> {
    let connection = match parts.extensions.remove::<OnUpgrade>() {
        Some(connection) if parts.version == Version::HTTP_11 => connection,
        _ => {
            parts.headers.remove(header::UPGRADE);
            return None;
        }
    };

    let session = parts.extensions.get::<Session>().cloned();
    Some(RequestedUpgrade {
        connection,
        protocol: headers::upgrade(&parts.headers)?.clone(),
        session,
    })
}

/// Passes a backend's response to the client, with these headers. The connections are joined only
/// if both sides agree on an upgrade (CVE-2018-1002105). `guards` is dropped when the response or
/// the upgraded connection ends.
pub(super) fn relay_response(
    state: &ServerState,
    upgrade: Option<RequestedUpgrade>,
    mut backend_response: Response<Incoming>,
    headers: HeaderMap,
    guards: Box<dyn Send>,
) -> Response<ServerBody> {
    if backend_response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let status = backend_response.status();
        let stop = state.stop.clone().cancelled_owned();
        let body = ProxiedBody {
            body: backend_response.into_body(),
            stop: Box::pin(stop),
            _guards: guards,
        };
        let mut response = Response::new(ServerBody::stream(body));
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        return response;
    }

    let (upgrade, protocol) = match (upgrade, headers::upgrade(backend_response.headers())) {
        (Some(upgrade), Some(protocol)) if is_same_protocol(&upgrade.protocol, protocol) => {
            (upgrade, protocol.clone())
        }
        _ => {
            let message = "backend switched to a protocol that was not requested";
            return unreachable_backend(message.into());
        }
    };
    let backend_upgrade = hyper::upgrade::on(&mut backend_response);
    copy_upgraded(state, upgrade, backend_upgrade, guards);

    let mut response = Response::new(ServerBody::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = headers;
    response
        .headers_mut()
        .insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(header::UPGRADE, protocol);
    response
}

/// Returns the response if the request to a backend has failed.
pub(super) fn unreachable_backend(error: BodyError) -> Response<ServerBody> {
    let message = format!("error trying to reach service: {error}");
    ApiError::from(Status::unavailable(message)).into_http()
}

fn is_same_protocol(requested: &HeaderValue, accepted: &HeaderValue) -> bool {
    requested
        .as_bytes()
        .eq_ignore_ascii_case(accepted.as_bytes())
}

/// Returns the host that the client has requested.
fn host(parts: &Parts) -> String {
    if let Some(value) = parts.headers.get(header::HOST)
        && let Ok(host) = value.to_str()
    {
        return host.to_owned();
    }
    match parts.uri.authority() {
        Some(authority) => authority.to_string(),
        None => String::new(),
    }
}

/// Sends the request through a new connection, which is closed when the guard is dropped.
async fn forward(
    state: &ServerState,
    node: &str,
    proxied: &ProxyRequest,
    parts: &Parts,
    body: ServerBody,
) -> Result<(Response<Incoming>, DropGuard), BodyError> {
    let mut request = Request::new(body);
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() = proxied.target.parse::<Uri>()?;
    *request.headers_mut() = request_headers(parts, proxied);

    match &proxied.backend {
        ProxyBackend::Agent => {
            let tunnel = state
                .tunnels
                .open(node, session_request::Request::KubeletApi(KubeletApi {}))
                .await?;
            send(state, tunnel.into_pipe(), request).await
        }
        ProxyBackend::Address { tls, ip, port } => {
            let dial = session_request::Request::Connect(Connect {
                address: ip.to_string(),
                port: (*port).into(),
            });
            let dialed = state.tunnels.open(node, dial).await;
            let tunnel = dialed.map_err(|error| format!("dial tcp {ip}:{port}: {error}"))?;
            if !*tls {
                return send(state, tunnel.into_pipe(), request).await;
            }

            // The certificate is not verified. The node's tunnel and the pod's address identify the
            // backend, and most backends have self-signed certificates.
            let connector = TlsConnector::from(Arc::new(cert_verifier::for_any_certificate()?));
            let stream = connector
                .connect(ServerName::IpAddress((*ip).into()), tunnel.into_pipe())
                .await?;
            send(state, stream, request).await
        }
    }
}

fn request_headers(parts: &Parts, proxied: &ProxyRequest) -> HeaderMap {
    let mut headers = headers::request_headers(&parts.headers, proxied);
    // HTTP/2 requests have the host in the URI instead.
    if !headers.contains_key(header::HOST)
        && let Ok(host) = HeaderValue::from_str(&host(parts))
    {
        headers.insert(header::HOST, host);
    }
    headers
}

/// Sends a request over `io`. A background task drives the connection until the guard is dropped.
async fn send(
    state: &ServerState,
    io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<ServerBody>,
) -> Result<(Response<Incoming>, DropGuard), BodyError> {
    let (mut sender, connection) = hosthttp::connect(io).await?;
    let closed = CancellationToken::new();
    let guard = closed.clone().drop_guard();

    let task = async move {
        tokio::select! {
            ended = connection => if let Err(error) = ended {
                tracing::debug!(%error, "backend connection failed");
            },
            () = closed.cancelled() => {}
        }
    };
    state.tasks.spawn(task.in_current_span());

    let response = sender.send_request(request.map(hosthttp::box_body)).await?;
    Ok((response, guard))
}

/// Copies data between two upgraded connections, until one of them ends, the server stops, or the
/// access is revoked.
fn copy_upgraded(
    state: &ServerState,
    upgrade: RequestedUpgrade,
    backend_upgrade: OnUpgrade,
    guards: Box<dyn Send>,
) {
    let RequestedUpgrade {
        connection: client_upgrade,
        session,
        ..
    } = upgrade;
    let stop = state.stop.clone();

    let task = async move {
        let _guards = guards;
        let copy = async {
            match tokio::try_join!(client_upgrade, backend_upgrade) {
                Ok((client, backend)) => {
                    let mut client = TokioIo::new(client);
                    let mut backend = TokioIo::new(backend);
                    if let Err(error) =
                        tokio::io::copy_bidirectional(&mut client, &mut backend).await
                    {
                        tracing::debug!(%error, "upgraded connection failed");
                    }
                }
                Err(error) => tracing::debug!(%error, "protocol upgrade failed"),
            }
        };
        tokio::select! {
            () = copy => {}
            () = sessions::revoked(session) => {}
            () = stop.cancelled() => {}
        }
    };
    state.tasks.spawn(task.in_current_span());
}

/// Body of a backend's response. It ends when the server stops. Dropping it closes the connection
/// to the backend.
struct ProxiedBody {
    body: Incoming,
    stop: Pin<Box<dyn Future<Output = ()> + Send>>,
    _guards: Box<dyn Send>,
}

impl HttpBody for ProxiedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);

        // Data that has already arrived is still delivered while the server stops.
        if frame.is_pending() && self.stop.as_mut().poll(context).is_ready() {
            return Poll::Ready(Some(Err("the server is stopping".into())));
        }
        frame.map_err(BodyError::from)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> hyper::body::SizeHint {
        self.body.size_hint()
    }
}
