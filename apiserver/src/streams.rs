//! Streams between clients and nodes: exec, attach, logs, port forwarding and proxied requests.
//!
//! The planner has already authorized the request and chosen the node. The submodules open a
//! session in that node's tunnel, and translate between its frames and the client's protocol: plain
//! HTTP, WebSocket or SPDY.

use std::sync::Arc;

use apiserver_core::errors::ApiError;
use apiserver_core::plan_types::connect_plan::ConnectKind;
use apiserver_core::{ConnectPlan, Response as CoreResponse};
use http::{HeaderValue, Response, StatusCode, header, request::Parts};
use hyper::upgrade::Upgraded;
use proto::tunnel::{Attach, Exec, session_request};
use tracing::Instrument as _;

use crate::http_response::IntoHttp as _;
use crate::metrics::LongRunningGuard;
use crate::response_body::ServerBody;
use crate::server_state::ServerState;
use crate::sessions::{self, Session};
use crate::tunnel::SessionOpenError;

pub(crate) mod aggregated;
mod channel_protocol;
mod log_search;
mod logs;
mod port_forward;
mod proxy;
mod remote_command;
pub(crate) mod spdy;
pub(crate) mod watch;
mod websocket;

/// Opens the planned stream and returns the start of the response. The stream continues in a
/// background task. `body` is the body of a proxied request.
pub(crate) async fn serve_stream(
    state: &Arc<ServerState>,
    plan: ConnectPlan,
    parts: Parts,
    body: ServerBody,
    guard: LongRunningGuard,
) -> Response<ServerBody> {
    let ConnectPlan {
        node,
        namespace,
        name,
        uid,
        stream,
    } = plan;

    let response = match stream {
        ConnectKind::Logs(options) => {
            let request = logs::request(namespace, name, uid, options);
            logs::serve_logs(state, &node, request, parts, guard).await
        }
        ConnectKind::LogSearch(plan) => Ok(log_search::serve(state, &plan, guard).await),
        ConnectKind::Exec {
            container,
            command,
            streams,
        } => {
            let request = session_request::Request::Exec(Exec {
                namespace,
                pod: name,
                uid,
                container,
                command,
                stdin: streams.stdin,
                stdout: streams.stdout,
                stderr: streams.stderr,
                tty: streams.tty,
            });
            remote_command::serve_command(state, &node, request, streams, parts, guard).await
        }
        ConnectKind::Attach { container, streams } => {
            let request = session_request::Request::Attach(Attach {
                namespace,
                pod: name,
                uid,
                container,
                stdin: streams.stdin,
                stdout: streams.stdout,
                stderr: streams.stderr,
                tty: streams.tty,
            });
            remote_command::serve_command(state, &node, request, streams, parts, guard).await
        }
        ConnectKind::PortForward { ports } => {
            let pod = port_forward::PodTarget {
                node,
                namespace,
                name,
                uid,
            };
            port_forward::serve_port_forward(state, pod, &ports, parts, guard)
        }
        ConnectKind::Proxy(request) => {
            Ok(proxy::serve_proxy(state, &node, request, parts, body, guard).await)
        }
    };

    response.unwrap_or_else(|error| error.into_http())
}

/// Waits for the client's protocol upgrade, then calls `run`. Stops when the server stops, or the
/// access is revoked.
fn upgrade<F>(
    state: &ServerState,
    parts: Parts,
    guard: LongRunningGuard,
    run: impl FnOnce(Upgraded) -> F + Send + 'static,
) where
    F: Future<Output = ()> + Send,
{
    let revoked = sessions::revoked(parts.extensions.get::<Session>().cloned());
    let upgrade = hyper::upgrade::on(http::Request::from_parts(parts, ()));
    let stop = state.stop.clone();

    let task = async move {
        let _guard = guard;
        let stream = async {
            match upgrade.await {
                Ok(upgraded) => run(upgraded).await,
                Err(error) => {
                    tracing::debug!(
                        %error,
                        "client disconnected before the protocol upgrade completed"
                    );
                }
            }
        };
        tokio::select! {
            () = stream => {}
            () = stop.cancelled() => {}
            () = revoked => {}
        }
    };
    state.tasks.spawn(task.in_current_span());
}

/// Returns the response if a session cannot be opened.
fn open_failure(error: SessionOpenError) -> ApiError {
    let status = StatusCode::from_u16(error.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let reason = match status {
        StatusCode::BAD_REQUEST => "BadRequest",
        StatusCode::NOT_FOUND => "NotFound",
        StatusCode::GATEWAY_TIMEOUT => "Timeout",
        StatusCode::CONFLICT => "Conflict",
        _ => "InternalError",
    };
    Box::new(CoreResponse::failure(status, reason, &error.to_string()))
}

fn switching_protocols(protocol: &'static str) -> Response<ServerBody> {
    let mut response = Response::new(ServerBody::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(protocol));
    response
}
