//! Streams a container's log as plain text, or over a WebSocket.

use std::pin::Pin;

use apiserver_core::errors::ApiError;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _, TryStreamExt as _, future};
use http::{HeaderValue, Response, header, request::Parts};
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::upgrade::Upgraded;
use proto::tunnel::{Logs, frame, session_request};
use tokio_tungstenite::tungstenite::Message;

use super::{open_failure, upgrade, websocket};
use crate::metrics::LongRunningGuard;
use crate::response_body::{BodyError, ServerBody};
use crate::server_state::ServerState;
use crate::tunnel::SessionSender;

/// WebSocket protocol with base64 in text messages. The others use binary messages.
const BASE64_PROTOCOL: &str = "base64.binary.k8s.io";
/// WebSocket protocols for a stream of bytes, as in `wsstream` of Kubernetes.
const PROTOCOLS: &[&str] = &["binary.k8s.io", BASE64_PROTOCOL, ""];

type Lines = Pin<Box<dyn futures::Stream<Item = Result<Bytes, BodyError>> + Send>>;

/// Returns the request to the node agent.
pub(super) fn request(
    namespace: String,
    pod: String,
    uid: String,
    logs: apiserver_core::plan_types::connect_plan::PodLogOptions,
) -> session_request::Request {
    session_request::Request::Logs(Logs {
        namespace,
        pod,
        uid,
        container: logs.container,
        follow: logs.follow,
        previous: logs.previous,
        timestamps: logs.timestamps,
        since_seconds: logs.since_seconds,
        since_time: logs.since_time.unwrap_or_default(),
        tail_lines: logs.tail_lines,
        limit_bytes: logs.limit_bytes,
    })
}

/// Opens the log and streams its bytes to the client.
pub(super) async fn serve_logs(
    state: &ServerState,
    node: &str,
    request: session_request::Request,
    parts: Parts,
    guard: LongRunningGuard,
) -> Result<Response<ServerBody>, ApiError> {
    let handshake = if websocket::is_requested(&parts.headers) {
        Some(websocket::accept(&parts.headers, PROTOCOLS)?)
    } else {
        None
    };

    let session = state
        .tunnels
        .open(node, request)
        .await
        .map_err(open_failure)?;
    let (sender, receiver) = session.split();
    let lines = futures::stream::unfold(receiver, |mut receiver| async move {
        let item = match receiver.next().await {
            Ok(Some(frame::Frame::Data(bytes))) => Ok(Bytes::from(bytes)),
            Ok(Some(frame::Frame::Error(failure))) => Err(BodyError::from(failure.message)),
            Ok(Some(_)) => Ok(Bytes::new()),
            Ok(None) => return None,
            Err(error) => Err(error.into()),
        };
        Some((item, receiver))
    });

    if let Some(handshake) = handshake {
        let as_base64 = handshake.protocol == BASE64_PROTOCOL;
        upgrade(state, parts, guard, move |upgraded| {
            send_messages(upgraded, Box::pin(lines), as_base64, sender)
        });
        return Ok(handshake.response);
    }

    // A stopping server ends followed logs.
    let lines = lines.take_until(state.stop.clone().cancelled_owned());
    let frames = lines
        .try_filter(|bytes| future::ready(!bytes.is_empty()))
        .map_ok(Frame::data);

    // The body owns the sender, so the session closes when the client disconnects.
    let body = ServerBody::guarded_stream(StreamBody::new(frames), (sender, guard));
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    Ok(response)
}

/// Sends the log over a WebSocket, until it ends or the client disconnects.
async fn send_messages(
    upgraded: Upgraded,
    mut lines: Lines,
    as_base64: bool,
    // Held because dropping the sender would close the tunnel session.
    _session: SessionSender,
) {
    let (mut sink, mut incoming) = websocket::socket(upgraded).await.split();
    let send = async {
        // As in Kubernetes, an empty message tells the client that the log is open.
        sink.send(encode_message(Bytes::new(), as_base64)).await?;
        while let Some(bytes) = lines.try_next().await? {
            sink.send(encode_message(bytes, as_base64)).await?;
        }
        Ok::<(), BodyError>(())
    };
    // Reading answers pings, and detects that the client has closed the connection.
    let receive = async { while websocket::next_message(&mut incoming).await.is_some() {} };

    tokio::select! {
        result = send => {
            if let Err(error) = result {
                tracing::debug!(%error, "cannot stream the log; closing the WebSocket");
            }
        }
        () = receive => {}
    }
    websocket::close(sink).await;
}

fn encode_message(bytes: Bytes, as_base64: bool) -> Message {
    if as_base64 {
        Message::Text(BASE64.encode(bytes).into())
    } else {
        Message::Binary(bytes)
    }
}
