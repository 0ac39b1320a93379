//! WebSocket handshake, and the upgraded connection as messages or as bytes.

use std::{io, time::Duration};

use apiserver_core::errors::{self, ApiError};
use bytes::Bytes;
use futures::stream::SplitStream;
use futures::{Sink, SinkExt as _, Stream, StreamExt as _};
use http::{HeaderMap, HeaderValue, Response, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        self, Message,
        handshake::derive_accept_key,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};

use super::switching_protocols;
use crate::http_response::header_has;
use crate::response_body::ServerBody;

/// Maximum size of a client's message. Clients written in Go send each write as one message.
const MAX_MESSAGE_BYTES: usize = 32 * 1024 * 1024;
/// Maximum size of a client's message that the server ignores.
const MAX_IGNORED_BYTES: usize = 4096;
/// How long the client has to read the close message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Accepted handshake.
pub(super) struct WebSocketHandshake {
    /// Response that completes the handshake.
    pub(super) response: Response<ServerBody>,
    /// Negotiated protocol; empty if the client named none.
    pub(super) protocol: &'static str,
}

/// Whether the client requests a WebSocket.
pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    header_has(headers, header::UPGRADE, "websocket")
        && header_has(headers, header::CONNECTION, "upgrade")
}

/// Validates the handshake, and selects the first of `protocols` that the client offers. An empty
/// name in the list accepts clients that offer no protocol.
pub(super) fn accept(
    headers: &HeaderMap,
    protocols: &[&'static str],
) -> Result<WebSocketHandshake, ApiError> {
    let mut response = handshake_response(headers)?;
    let Some(protocol) = protocols.iter().find(|name| is_offered(headers, name)) else {
        let mut names = protocols.to_vec();
        names.retain(|name| !name.is_empty());
        let supported = names.join(", ");
        return Err(errors::bad_request(&format!(
            "unable to negotiate protocol: server supports {supported}"
        )));
    };

    if !protocol.is_empty() {
        response.headers_mut().insert(
            header::SEC_WEBSOCKET_PROTOCOL,
            HeaderValue::from_static(protocol),
        );
    }
    Ok(WebSocketHandshake { response, protocol })
}

fn is_offered(headers: &HeaderMap, protocol: &str) -> bool {
    if protocol.is_empty() {
        !headers.contains_key(header::SEC_WEBSOCKET_PROTOCOL)
    } else {
        header_has(headers, header::SEC_WEBSOCKET_PROTOCOL, protocol)
    }
}

fn first_offered_protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    let names = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let name = names
        .split(',')
        .map(str::trim)
        .find(|name| !name.is_empty())?;
    HeaderValue::from_str(name).ok()
}

/// Validates the handshake of a stream whose messages do not depend on the protocol, and returns
/// the response. It names the client's first protocol, because browsers fail if they offer
/// protocols and none is chosen.
pub(super) fn accept_any(headers: &HeaderMap) -> Result<Response<ServerBody>, ApiError> {
    let mut response = handshake_response(headers)?;
    if let Some(protocol) = first_offered_protocol(headers) {
        response
            .headers_mut()
            .insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    Ok(response)
}

/// Validates upgrade, key and version, and returns the response with `Sec-WebSocket-Accept`, but
/// without a protocol.
fn handshake_response(headers: &HeaderMap) -> Result<Response<ServerBody>, ApiError> {
    if !is_requested(headers) {
        return Err(errors::bad_request("Upgrade request required"));
    }
    let Some(key) = headers.get(header::SEC_WEBSOCKET_KEY) else {
        return Err(errors::bad_request("Sec-WebSocket-Key is missing"));
    };
    if headers
        .get(header::SEC_WEBSOCKET_VERSION)
        .is_none_or(|version| version != "13")
    {
        return Err(errors::bad_request(
            "unsupported WebSocket version, only 13 is supported",
        ));
    }
    let accept = HeaderValue::from_str(&derive_accept_key(key.as_bytes()))
        .map_err(|_| errors::bad_request("invalid Sec-WebSocket-Key"))?;

    let mut response = switching_protocols("websocket");
    response
        .headers_mut()
        .insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    Ok(response)
}

/// Returns the server's side of an upgraded connection.
pub(super) async fn socket(upgraded: Upgraded) -> Socket {
    let config = WebSocketConfig::default()
        .max_message_size(Some(MAX_MESSAGE_BYTES))
        .max_frame_size(Some(MAX_MESSAGE_BYTES));
    WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await
}

/// Like [`socket`], with a small buffer, for a stream in which the client has nothing to send.
pub(super) async fn send_only_socket(upgraded: Upgraded) -> Socket {
    let config = WebSocketConfig::default()
        .read_buffer_size(MAX_IGNORED_BYTES)
        .max_message_size(Some(MAX_IGNORED_BYTES))
        .max_frame_size(Some(MAX_IGNORED_BYTES));
    WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await
}

/// Returns the client's next message, or `None` if the connection has ended or failed.
pub(super) async fn next_message(stream: &mut SplitStream<Socket>) -> Option<Message> {
    match stream.next().await? {
        Ok(message) => Some(message),
        Err(error) => {
            tracing::debug!(%error, "cannot read from the client; closing the WebSocket");
            None
        }
    }
}

/// Sends a close message and closes the connection.
pub(super) async fn close(mut sink: impl Sink<Message, Error = tungstenite::Error> + Unpin) {
    let normal = CloseFrame {
        code: CloseCode::Normal,
        reason: "".into(),
    };
    let closing = async {
        // This only fails if the client has already disconnected.
        let _ = sink.send(Message::Close(Some(normal))).await;
        let _ = sink.close().await;
    };
    if tokio::time::timeout(CLOSE_TIMEOUT, closing).await.is_err() {
        tracing::debug!("client did not read the close message in time; disconnecting");
    }
}

/// Turns a WebSocket into a sink and a stream of bytes. Writing an empty buffer closes the
/// WebSocket. Incoming messages that are not binary are skipped.
pub(super) fn into_byte_streams(
    socket: Socket,
) -> (
    impl Sink<Bytes, Error = io::Error> + Unpin,
    impl Stream<Item = io::Result<Bytes>> + Unpin,
) {
    let (sink, stream) = socket.split();
    let sink = sink.sink_map_err(io::Error::other).with(|bytes: Bytes| {
        let message = if bytes.is_empty() {
            Message::Close(None)
        } else {
            Message::Binary(bytes)
        };
        futures::future::ready(Ok(message))
    });

    let stream = stream.filter_map(|message| {
        futures::future::ready(match message {
            Ok(Message::Binary(bytes)) => Some(Ok(bytes)),
            Ok(_) => None,
            Err(error) => Some(Err(io::Error::other(error))),
        })
    });
    (sink, stream)
}
