//! Sends a heartbeat per second to each server (ADR 029).
//!
//! The heartbeats have their own thread, which neither logs nor touches a file, so that a stalled
//! disk cannot delay them. They also have their own connections, so that the flow control of a
//! tunnel session cannot delay them either.

use std::collections::BTreeSet;
use std::time::Duration;

use api_typed::heartbeat::NodeUsage;
use futures::{Stream, StreamExt as _};
use nodeagent_core::heartbeat::{ACK_TIMEOUT, Ack, Acks, HEARTBEAT_INTERVAL};
use proto::tunnel::NodeHeartbeat;
use proto::tunnel::tunnel_client::TunnelClient;
use tokio::sync::{oneshot, watch};
use tokio::time::{MissedTickBehavior, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::config::{KubeletConfig, TunnelConfig};
use crate::server_connector::{ServerConnector, for_each_server};
use crate::watchdog::Watchdog;

/// Maximum number of unreachable nodes in a heartbeat. Servers keep no more.
const MAX_UNREACHABLE_NODES: usize = 64;
/// Time after the last acknowledgement at which a connection is given up as half-open.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of attempts with a server that refuses heartbeats.
const REFUSED_INTERVAL: Duration = Duration::from_secs(10);

/// Inputs and output of the heartbeats to all servers.
#[derive(Clone)]
struct HeartbeatSender {
    usage: watch::Receiver<Option<NodeUsage>>,
    unreachable_nodes: watch::Receiver<BTreeSet<String>>,
    watchdog: Watchdog,
    acks: watch::Sender<Acks>,
}

/// Entry of one server in the [`Acks`]. Dropping it removes the entry.
struct AckEntry<'a> {
    acks: &'a watch::Sender<Acks>,
    address: &'a str,
}

/// Starts the thread, which publishes the acknowledgements to `acks`. It runs until the returned
/// guard is dropped.
pub(crate) async fn start(
    config: &KubeletConfig,
    watchdog: Watchdog,
    acks: watch::Sender<Acks>,
) -> std::io::Result<DropGuard> {
    let usage = config.usage.clone();
    let unreachable_nodes = config.unreachable_nodes.clone();
    let sender = HeartbeatSender {
        usage,
        unreachable_nodes,
        watchdog,
        acks,
    };
    let servers = config.tunnels.clone();

    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();

    let (started, has_started) = oneshot::channel();
    std::thread::Builder::new()
        .name("heartbeat".into())
        .spawn(move || {
            // Sending fails only if the agent has stopped meanwhile.
            match tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
            {
                Ok(runtime) => {
                    let _ = started.send(Ok(()));
                    let sending = for_each_server(servers, |server| sender.clone().run(server));
                    runtime.block_on(stop.run_until_cancelled(sending));
                }
                Err(error) => {
                    let _ = started.send(Err(error));
                }
            }
        })?;

    has_started.await.map_err(std::io::Error::other)??;
    Ok(guard)
}

// === impl HeartbeatSender ===

impl HeartbeatSender {
    /// Sends heartbeats to one server until the task is dropped.
    async fn run(self, server: TunnelConfig) {
        let address = server.address.clone();
        let mut connector = ServerConnector::new(server);

        loop {
            self.watchdog.healthy().await;

            // The tunnel to the same server logs why it cannot be reached.
            if let Ok(channel) = connector.connect().await
                && let Err(status) = self.send(channel, &address).await
                && matches!(status.code(), Code::Unimplemented | Code::PermissionDenied)
            {
                tokio::time::sleep(REFUSED_INTERVAL).await;
            }

            connector.back_off().await;
        }
    }

    /// Sends heartbeats until the server stops acknowledging them, or the agent is stuck.
    async fn send(&self, channel: Channel, address: &str) -> Result<(), Status> {
        let timed_out = |_| Status::deadline_exceeded("no acknowledgement");
        // End the stream of heartbeats when this function returns. The connection owns the stream,
        // and would otherwise keep sending.
        let closed = CancellationToken::new();
        let _close = closed.clone().drop_guard();
        let heartbeats = self
            .clone()
            .heartbeats()
            .take_until(closed.cancelled_owned());

        let mut client = TunnelClient::new(channel);
        let response = timeout(RECONNECT_TIMEOUT, client.heartbeats(heartbeats))
            .await
            .map_err(timed_out)?;
        let mut acks = response?.into_inner();

        let entry = AckEntry {
            acks: &self.acks,
            address,
        };
        loop {
            let mut message = timeout(ACK_TIMEOUT, acks.message()).await;
            // A late acknowledgement stops counting at once, but the connection gets more time.
            if message.is_err() {
                entry.set(None);
                message = timeout(RECONNECT_TIMEOUT - ACK_TIMEOUT, acks.message()).await;
            }

            let Some(ack) = message.map_err(timed_out)?? else {
                return Ok(());
            };
            entry.set(Some(Ack {
                server: ack.server,
                servers: ack.servers,
                needs_lease: ack.needs_lease,
            }));
        }
    }

    /// Returns a stream with one heartbeat per interval. It ends when the agent is stuck.
    fn heartbeats(self) -> impl Stream<Item = NodeHeartbeat> + Send + 'static {
        let mut interval = tokio::time::interval(HEARTBEAT_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
        futures::stream::unfold((self, interval), |(sender, mut interval)| async move {
            interval.tick().await;
            if !sender.watchdog.is_healthy() {
                return None;
            }
            Some((sender.heartbeat(), (sender, interval)))
        })
    }

    fn heartbeat(&self) -> NodeHeartbeat {
        let usage = self.usage.borrow().map(|usage| proto::tunnel::NodeUsage {
            cpu_millis: usage.cpu_millis,
            memory_bytes: usage.memory_bytes,
        });
        let unreachable_nodes = self
            .unreachable_nodes
            .borrow()
            .iter()
            .take(MAX_UNREACHABLE_NODES)
            .cloned()
            .collect();
        NodeHeartbeat {
            usage,
            unreachable_nodes,
        }
    }
}

// === impl AckEntry ===

impl AckEntry<'_> {
    fn set(&self, ack: Option<Ack>) {
        self.acks
            .send_if_modified(|acks| acks.set(self.address, ack));
    }
}

impl Drop for AckEntry<'_> {
    fn drop(&mut self) {
        self.set(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn heartbeats_carry_the_inputs_and_end_when_the_agent_is_stuck() {
        let sender = |watchdog| HeartbeatSender {
            usage: watch::channel(Some(NodeUsage {
                cpu_millis: 5,
                memory_bytes: 7,
            }))
            .1,
            unreachable_nodes: watch::channel(BTreeSet::from(["other".to_owned()])).1,
            watchdog,
            acks: watch::Sender::default(),
        };
        let first = |watchdog| sender(watchdog).heartbeats().take(1).collect::<Vec<_>>();
        let usage = Some(proto::tunnel::NodeUsage {
            cpu_millis: 5,
            memory_bytes: 7,
        });
        let expected = NodeHeartbeat {
            usage,
            unreachable_nodes: vec!["other".into()],
        };
        assert_eq!(first(Watchdog::new(Duration::MAX)).await, [expected]);
        assert!(first(Watchdog::new(Duration::ZERO)).await.is_empty());
    }
}
