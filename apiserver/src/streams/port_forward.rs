//! Port forwarding to pods, over SPDY, over SPDY inside a WebSocket, or over WebSocket channels. A
//! failed connection is reported on its own error stream; the other connections continue.

use std::sync::Arc;

use apiserver_core::errors::{self, ApiError};
use bytes::Bytes;
use http::{HeaderMap, Response, request::Parts};
use hyper::upgrade::Upgraded;
use proto::tunnel::{PortForward, frame, session_request};
use tokio::io::BufReader;
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

use super::channel_protocol::ChannelEncoding;
use super::{spdy as spdy_connection, websocket};
use crate::metrics::LongRunningGuard;
use crate::response_body::ServerBody;
use crate::server_state::ServerState;
use crate::tunnel::{
    SessionOpenError, SessionReceiver, SessionSender, TunnelRegistry, TunnelSession,
};

mod spdy;
mod websocket_channels;

/// Protocol name for plain SPDY and for WebSocket channels.
const PROTOCOL: &str = "portforward.k8s.io";
/// Protocol name for SPDY inside WebSocket messages.
const SPDY_OVER_WEBSOCKET_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
/// Maximum number of chunks per connection that wait to be sent to the agent. When the queue is
/// full because the pod does not read, the client's other connections have to wait too.
const QUEUE_LIMIT: usize = 8;

/// Pod that the ports are forwarded to.
pub(super) struct PodTarget {
    pub(super) node: String,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
}

/// Transport that the client has requested.
enum ForwardTransport {
    /// SPDY directly on the upgraded connection.
    Spdy,
    /// SPDY inside WebSocket messages.
    SpdyOverWebSocket,
    /// A pair of WebSocket channels for each port.
    Channels(ChannelEncoding),
}

/// Opens connections to the ports of a pod.
#[derive(Clone)]
struct PodConnector {
    tunnels: Arc<TunnelRegistry>,
    pod: Arc<PodTarget>,
}

/// Input of one connection, from the client. If the channel is closed without
/// [`ForwardInput::End`], the client has reset the connection.
enum ForwardInput {
    Bytes(Bytes),
    End,
}

/// How one direction of a forwarded connection has ended.
#[derive(PartialEq, Eq)]
enum Shutdown {
    /// The other direction continues.
    Half,
    /// The whole connection is over.
    Full,
}

/// Output of one connection, to the client.
trait ForwardOutput {
    /// Sends data of the connection. Returns `false` if the client has disconnected.
    fn send_data(&self, bytes: &[u8]) -> impl Future<Output = bool> + Send;
    /// Reports that the pod has closed its direction without an error. Returns
    /// [`Shutdown::Half`] if the client may still send data.
    fn end(&self) -> impl Future<Output = Shutdown> + Send;
    /// Reports that the connection has failed.
    fn fail(&self, message: &str) -> impl Future<Output = ()> + Send;
}

/// Responds to the client, then forwards connections until the client disconnects.
pub(super) fn serve_port_forward(
    state: &ServerState,
    pod: PodTarget,
    ports: &[u16],
    parts: Parts,
    guard: LongRunningGuard,
) -> Result<Response<ServerBody>, ApiError> {
    let (transport, response) = ForwardTransport::accept(&parts.headers, ports)?;
    let connector = PodConnector {
        tunnels: state.tunnels.clone(),
        pod: Arc::new(pod),
    };
    let ports = ports.to_vec();
    super::upgrade(state, parts, guard, move |upgraded| {
        transport.run(upgraded, connector, ports)
    });
    Ok(response)
}

// === impl ForwardTransport ===

impl ForwardTransport {
    /// Validates the handshake, and returns the transport with the response that completes it.
    fn accept(
        headers: &HeaderMap,
        ports: &[u16],
    ) -> Result<(Self, Response<ServerBody>), ApiError> {
        if spdy_connection::is_requested(headers) {
            let response = spdy_connection::accept(headers, PROTOCOL)?;
            return Ok((ForwardTransport::Spdy, response));
        }

        let protocols = [
            &[SPDY_OVER_WEBSOCKET_PROTOCOL],
            &websocket_channels::PROTOCOLS[..],
            &[PROTOCOL],
        ]
        .concat();
        let handshake = websocket::accept(headers, &protocols)?;
        if handshake.protocol == SPDY_OVER_WEBSOCKET_PROTOCOL {
            return Ok((ForwardTransport::SpdyOverWebSocket, handshake.response));
        }

        // Channels cannot be opened later, so the query must name all ports.
        let encoding = ChannelEncoding::from_protocol(handshake.protocol);
        match ports.len() {
            0 => Err(errors::bad_request("query parameter \"port\" is required")),
            1..=websocket_channels::MAX_PORTS => {
                Ok((ForwardTransport::Channels(encoding), handshake.response))
            }
            _ => Err(errors::bad_request("too many ports")),
        }
    }

    async fn run(self, upgraded: Upgraded, connector: PodConnector, ports: Vec<u16>) {
        match self {
            ForwardTransport::Spdy => {
                let (read, write) = spdy_connection::split(upgraded);
                spdy::run(read, write, connector).await;
            }
            ForwardTransport::SpdyOverWebSocket => {
                let (write, read) = websocket::into_byte_streams(websocket::socket(upgraded).await);
                spdy::run(BufReader::new(StreamReader::new(read)), write, connector).await;
            }
            ForwardTransport::Channels(encoding) => {
                let socket = websocket::socket(upgraded).await;
                websocket_channels::run(socket, encoding, connector, ports).await;
            }
        }
    }
}

// === impl PodConnector ===

impl PodConnector {
    async fn dial(&self, port: u16) -> Result<TunnelSession, SessionOpenError> {
        let PodTarget {
            node,
            namespace,
            name,
            uid,
        } = &*self.pod;
        let request = session_request::Request::PortForward(PortForward {
            namespace: namespace.clone(),
            pod: name.clone(),
            uid: uid.clone(),
            port: port.into(),
        });
        self.tunnels.open(node, request).await
    }

    /// Formats an error like the kubelet does.
    fn failure_message(&self, port: u16, reason: &dyn std::fmt::Display) -> String {
        let PodTarget { name, uid, .. } = &*self.pod;
        format!("error forwarding port {port} to pod {name}, uid {uid}: {reason}")
    }

    /// Connects to a port and forwards data until both directions have ended, the client has reset
    /// the connection, or an error occurs.
    async fn forward(
        &self,
        port: u16,
        mut input: mpsc::Receiver<ForwardInput>,
        output: &(impl ForwardOutput + Sync),
    ) {
        let session = match self.dial(port).await {
            Ok(session) => session,
            Err(error) => return output.fail(&self.failure_message(port, &error)).await,
        };
        let (sender, mut receiver) = session.split();

        let client_to_pod = copy_to_pod(&mut input, &sender);
        let pod_to_client = self.copy_to_client(port, &mut receiver, output);
        tokio::pin!(client_to_pod, pod_to_client);
        tokio::select! {
            shutdown = &mut pod_to_client => {
                if shutdown == Shutdown::Half {
                    client_to_pod.await;
                }
            }
            shutdown = &mut client_to_pod => {
                if shutdown == Shutdown::Half {
                    pod_to_client.await;
                }
            }
        }
    }

    /// Passes the pod's data to the client, and reports a failure of the connection to it.
    async fn copy_to_client(
        &self,
        port: u16,
        receiver: &mut SessionReceiver,
        output: &(impl ForwardOutput + Sync),
    ) -> Shutdown {
        let reason = loop {
            match receiver.next().await {
                Ok(Some(frame::Frame::Data(bytes))) => {
                    if !output.send_data(&bytes).await {
                        return Shutdown::Full;
                    }
                }
                Ok(Some(frame::Frame::End(_))) => return output.end().await,
                Ok(Some(frame::Frame::Error(failure))) => break failure.message,
                Ok(Some(_)) => {}
                Ok(None) => break "connection closed by the node".to_owned(),
                Err(error) => break error.to_string(),
            }
        };

        output.fail(&self.failure_message(port, &reason)).await;
        Shutdown::Full
    }
}

/// Passes the client's data to the pod.
async fn copy_to_pod(input: &mut mpsc::Receiver<ForwardInput>, sender: &SessionSender) -> Shutdown {
    // Sending fails only if the agent has disconnected, which the other direction reports.
    while let Some(item) = input.recv().await {
        match item {
            ForwardInput::Bytes(bytes) => {
                if sender.send_all(bytes, frame::Frame::Data).await.is_err() {
                    return Shutdown::Half;
                }
            }
            ForwardInput::End => {
                let _ = sender.send(frame::Frame::End(true)).await;
                return Shutdown::Half;
            }
        }
    }

    // The client has reset the connection.
    Shutdown::Full
}
