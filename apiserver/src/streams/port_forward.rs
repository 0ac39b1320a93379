//! Port forwarding to pods, over SPDY, over SPDY inside a WebSocket, or over WebSocket channels. A failed connection is
//! reported on its own error stream; the other connections continue.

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
use crate::tunnel::{SessionOpenError, TunnelRegistry, TunnelSession};

mod spdy;
mod websocket_channels;

/// Protocol name for plain SPDY and for WebSocket channels.
const PROTOCOL: &str = "portforward.k8s.io";
/// Protocol name for SPDY inside WebSocket messages.
const TUNNEL_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
/// Maximum number of chunks per connection that wait to be sent to the agent. When the queue is full because the pod
/// does not read, the client's other connections have to wait too.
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
    Spdy,
    Tunnel,
    Channels(ChannelEncoding),
}

/// Opens connections to the ports of a pod.
#[derive(Clone)]
struct PodConnector {
    tunnels: Arc<TunnelRegistry>,
    pod: Arc<PodTarget>,
}

/// Input of one connection, from the client. If the channel is closed without [`ForwardInput::End`], the client has
/// reset the connection.
enum ForwardInput {
    Bytes(Bytes),
    End,
}

/// Output of one connection, to the client.
trait ForwardOutput {
    /// Sends data of the connection. Returns `false` if the client has disconnected.
    fn bytes(&self, bytes: &[u8]) -> impl Future<Output = bool> + Send;
    /// Reports that the pod has closed its direction without an error. Returns `true` if the client may still send
    /// data.
    fn end(&self) -> impl Future<Output = bool> + Send;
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
            return Ok((
                ForwardTransport::Spdy,
                spdy_connection::accept(headers, PROTOCOL)?,
            ));
        }
        let protocols = [
            &[TUNNEL_PROTOCOL],
            &websocket_channels::PROTOCOLS[..],
            &[PROTOCOL],
        ]
        .concat();
        let accepted = websocket::accept(headers, &protocols)?;
        if accepted.protocol == TUNNEL_PROTOCOL {
            return Ok((ForwardTransport::Tunnel, accepted.response));
        }
        let encoding = ChannelEncoding::from_protocol(accepted.protocol);
        match ports.len() {
            0 => Err(errors::bad_request("query parameter \"port\" is required")),
            1..=websocket_channels::MAX_PORTS => {
                Ok((ForwardTransport::Channels(encoding), accepted.response))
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
            ForwardTransport::Tunnel => {
                let (write, read) = websocket::bytes(websocket::socket(upgraded).await);
                spdy::run(BufReader::new(StreamReader::new(read)), write, connector).await;
            }
            ForwardTransport::Channels(encoding) => {
                websocket_channels::run(
                    websocket::socket(upgraded).await,
                    encoding,
                    connector,
                    ports,
                )
                .await;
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
    fn failure(&self, port: u16, reason: &dyn std::fmt::Display) -> String {
        let PodTarget { name, uid, .. } = &*self.pod;
        format!("error forwarding port {port} to pod {name}, uid {uid}: {reason}")
    }

    /// Connects to a port and forwards data until both directions have ended, the client has reset the connection, or
    /// an error occurs.
    async fn forward(
        &self,
        port: u16,
        mut input: mpsc::Receiver<ForwardInput>,
        output: &(impl ForwardOutput + Sync),
    ) {
        let session = match self.dial(port).await {
            Ok(session) => session,
            Err(error) => return output.fail(&self.failure(port, &error)).await,
        };
        let (sender, mut receiver) = session.split();
        // Completes when the client's direction has ended. Returns `false` if the client has reset the connection.
        let client_to_pod = async {
            while let Some(item) = input.recv().await {
                let sent = match item {
                    ForwardInput::Bytes(bytes) => sender.send_all(bytes, frame::Frame::Data).await,
                    ForwardInput::End => {
                        // If the agent has disconnected, the other direction reports it.
                        let _ = sender.send(frame::Frame::End(true)).await;
                        return true;
                    }
                };
                if sent.is_err() {
                    return true;
                }
            }
            false
        };
        // Completes when the pod's direction has ended. Returns `false` if the whole connection has ended.
        let pod_to_client = async {
            let reason = loop {
                match receiver.next().await {
                    Ok(Some(frame::Frame::Data(bytes))) => {
                        if !output.bytes(&bytes).await {
                            return false;
                        }
                    }
                    Ok(Some(frame::Frame::End(_))) => return output.end().await,
                    Ok(Some(frame::Frame::Error(failure))) => break failure.message,
                    Ok(Some(_)) => {}
                    Ok(None) => break "connection closed by the node".to_owned(),
                    Err(error) => break error.to_string(),
                }
            };
            output.fail(&self.failure(port, &reason)).await;
            false
        };
        tokio::pin!(client_to_pod, pod_to_client);
        tokio::select! {
            continues = &mut pod_to_client => if continues { client_to_pod.await; },
            continues = &mut client_to_pod => if continues { pod_to_client.await; },
        }
    }
}
