//! Watches over a WebSocket: one message for each event, as text for JSON and binary for protobuf.

use std::sync::Arc;
use std::time::Duration;

use api::status::Status;
use apiserver_core::errors::ApiError;
use apiserver_core::response::{JSON, encoder};
use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use http::{HeaderMap, Response, StatusCode, header, request::Parts};
use http_body_util::BodyExt as _;
use tokio::time::{Instant, timeout};
use tokio_tungstenite::tungstenite::{self, Message, Utf8Bytes};
use tracing::Instrument as _;

use super::websocket::{self, Socket};
use crate::http_response::IntoHttp as _;
use crate::inflight_limit::UserLimit;
use crate::response_body::ServerBody;
use crate::server_state::ServerState;
use crate::sessions::{self, BodyEnd, Session};

/// Interval of pings. They keep proxies from closing an idle watch.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// A client that accepts or answers nothing for this long is disconnected.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the response of a watch unchanged, or continues it over a WebSocket if the client
/// requests one.
pub(crate) fn upgrade_if_requested(
    state: &Arc<ServerState>,
    limit: &UserLimit,
    headers: &HeaderMap,
    parts: Parts,
    watch: Response<ServerBody>,
) -> Response<ServerBody> {
    if watch.status() != StatusCode::OK || !websocket::is_requested(headers) {
        return watch;
    }
    let response = match websocket::accept_any(headers) {
        Ok(response) => response,
        Err(error) => return error.into_http(),
    };

    // The connection limit no longer covers an upgraded connection, so these watches need permits.
    let Some(user_permit) = limit.try_acquire_websocket_watch() else {
        let message =
            "this user has too many watches over WebSocket; close some, or watch over HTTP";
        return ApiError::from(Status::too_many_requests(message, 1)).into_http();
    };
    let Ok(server_permit) = state.websocket_watches.clone().try_acquire_owned() else {
        let message = "too many watches over WebSocket, please try again later";
        return ApiError::from(Status::too_many_requests(message, 1)).into_http();
    };

    let is_json = watch
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|value| value == JSON);
    let session = parts.extensions.get::<Session>().cloned();
    let upgrade = hyper::upgrade::on(http::Request::from_parts(parts, ()));
    let events = sessions::end_on_revocation(session, watch.into_body(), BodyEnd::Normal);

    let server = state.clone();
    let task = async move {
        let _permits = (server_permit, user_permit);
        let serve = async {
            let upgraded = match upgrade.await {
                Ok(upgraded) => upgraded,
                Err(error) => {
                    tracing::debug!(%error, "protocol upgrade failed; ending the watch");
                    return;
                }
            };
            let mut socket = websocket::send_only_socket(upgraded).await;
            match send_events(&mut socket, events, is_json).await {
                Ok(()) => websocket::close(socket).await,
                Err(error) => tracing::debug!(%error, "watch over WebSocket failed"),
            }
        };

        // A stopping server ends the events, so that the client gets the last bookmark and a close
        // message.
        tokio::select! {
            () = serve => {}
            () = server.drain_timeout() => {}
        }
    };
    state.tasks.spawn(task.in_current_span());
    response
}

/// Sends the events until they end, or the client closes the WebSocket.
async fn send_events(
    socket: &mut Socket,
    mut events: ServerBody,
    is_json: bool,
) -> tungstenite::Result<()> {
    let timed_out = || tungstenite::Error::Io(std::io::ErrorKind::TimedOut.into());
    let mut last_received_at = Instant::now();
    let mut next_ping = last_received_at + PING_INTERVAL;

    loop {
        let messages: Vec<Message> = tokio::select! {
            frame = events.frame() => {
                let Some(Ok(frame)) = frame else { return Ok(()) };
                let chunk = frame.into_data().unwrap_or_default();
                encoder::split_events(chunk, is_json)
                    .into_iter()
                    .map(|event| event_message(event, is_json))
                    .collect()
            }
            received = socket.next() => {
                if matches!(received.transpose()?, None | Some(Message::Close(_))) {
                    return Ok(());
                }
                last_received_at = Instant::now();
                Vec::new()
            }
            () = tokio::time::sleep_until(next_ping) => {
                if last_received_at.elapsed() > CLIENT_TIMEOUT {
                    return Err(timed_out());
                }
                next_ping = Instant::now() + PING_INTERVAL;
                vec![Message::Ping(Bytes::new())]
            }
        };

        // Also flush without messages: otherwise the pongs for a client that does not read would
        // accumulate.
        let send = async {
            for message in messages {
                socket.feed(message).await?;
            }
            socket.flush().await
        };
        timeout(CLIENT_TIMEOUT, send)
            .await
            .map_err(|_| timed_out())??;
    }
}

fn event_message(event: Bytes, is_json: bool) -> Message {
    if is_json && let Ok(text) = Utf8Bytes::try_from(event.clone()) {
        return Message::Text(text);
    }
    Message::Binary(event)
}
