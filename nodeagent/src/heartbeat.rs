//! Sends a heartbeat per second to each server (ADR 029).
//!
//! The heartbeats have their own thread, which neither logs nor touches a file, so that a stalled
//! disk cannot delay them. They also have their own connections, so that the flow control of a
//! tunnel session cannot delay them either.
//!
//! An additional heartbeat is sent when the proxy or the gateway has made progress, and when a
//! terminating pod asks for the progress of the other nodes (ADR 095).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use api_typed::heartbeat::{GatewayProgress, NodeUsage};
use futures::{Stream, StreamExt as _};
use nodeagent_core::heartbeat::{ACK_TIMEOUT, Ack, Acks, HEARTBEAT_INTERVAL};
use proto::tunnel::tunnel_client::TunnelClient;
use proto::tunnel::{ClusterRouting, NodeHeartbeat, NodeRouting};
use tokio::sync::{oneshot, watch};
use tokio::time::{Interval, MissedTickBehavior, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::config::TunnelConfig;
use crate::confirmations::{Answers, Confirmations};
use crate::context::KubeletContext;
use crate::server_connector::{ServerConnector, for_each_server};
use crate::watchdog::Watchdog;

/// Maximum number of unreachable nodes in a heartbeat. Servers keep no more.
const MAX_UNREACHABLE_NODES: usize = 64;
/// Time after the last acknowledgement at which a connection is given up as half-open.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same time in durations of the handshake, if that is longer. Otherwise an overloaded server
/// would spend its time on handshakes.
const RECONNECT_HANDSHAKES: u32 = 4;
/// Interval of attempts with a server that refuses heartbeats.
const REFUSED_INTERVAL: Duration = Duration::from_secs(10);

/// Inputs and output of the heartbeats to all servers.
#[derive(Clone)]
struct HeartbeatSender {
    usage: watch::Receiver<Option<NodeUsage>>,
    unreachable_nodes: watch::Receiver<BTreeSet<String>>,
    gateway_progress: watch::Receiver<GatewayProgress>,
    proxy_revision: Option<watch::Receiver<u64>>,
    disk_check_started: watch::Receiver<Option<Instant>>,
    confirmations: Confirmations,
    watchdog: Watchdog,
    acks: watch::Sender<Acks>,
}

/// Schedule of the heartbeats on one connection.
struct HeartbeatSchedule {
    sender: HeartbeatSender,
    regular: Interval,
    questions: watch::Receiver<()>,
    /// Minimum time before an additional heartbeat, as the server has requested it.
    min_interval: watch::Receiver<Duration>,
}

/// Entry of one server in the [`Acks`] and the [`Answers`]. Dropping it removes the entry.
struct AckEntry<'a> {
    acks: &'a watch::Sender<Acks>,
    answers: &'a watch::Sender<Answers>,
    address: &'a str,
}

/// Starts the thread, which publishes the acknowledgements to [`KubeletContext::acks`]. It runs
/// until the returned guard is dropped.
pub(crate) async fn start(node: &KubeletContext) -> std::io::Result<DropGuard> {
    let config = &node.config;
    let sender = HeartbeatSender {
        usage: config.usage.clone(),
        unreachable_nodes: config.unreachable_nodes.clone(),
        gateway_progress: config.gateway_progress.clone(),
        proxy_revision: config.proxy_revision.clone(),
        disk_check_started: node.disk_check_started.subscribe(),
        confirmations: node.confirmations.clone(),
        watchdog: node.watchdog.clone(),
        acks: node.acks.clone(),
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

            let start = Instant::now();
            // The tunnel to the same server logs why it cannot be reached.
            if let Ok(channel) = connector.connect().await
                && let Err(status) = self.send(channel, &address, start.elapsed()).await
                && matches!(status.code(), Code::Unimplemented | Code::PermissionDenied)
            {
                tokio::time::sleep(REFUSED_INTERVAL).await;
            }

            connector.back_off().await;
        }
    }

    /// Sends heartbeats until the server stops acknowledging them, or the agent is stuck.
    async fn send(
        &self,
        channel: Channel,
        address: &str,
        handshake: Duration,
    ) -> Result<(), Status> {
        let mut patience = RECONNECT_TIMEOUT.max(handshake * RECONNECT_HANDSHAKES);
        let timed_out = |_| Status::deadline_exceeded("no acknowledgement");
        // End the stream of heartbeats when this function returns. The connection owns the stream,
        // and would otherwise keep sending.
        let closed = CancellationToken::new();
        let _close = closed.clone().drop_guard();
        let min_interval = watch::Sender::new(HEARTBEAT_INTERVAL);
        let heartbeats = self
            .clone()
            .heartbeats(min_interval.subscribe())
            .take_until(closed.cancelled_owned());

        let mut client = TunnelClient::new(channel);
        let response = timeout(patience, client.heartbeats(heartbeats))
            .await
            .map_err(timed_out)?;
        let mut acks = response?.into_inner();

        let entry = AckEntry {
            acks: &self.acks,
            answers: &self.confirmations.answers,
            address,
        };
        loop {
            let mut message = timeout(ACK_TIMEOUT, acks.message()).await;
            // A late acknowledgement stops counting at once, but the connection gets more time.
            if message.is_err() {
                entry.clear();
                message = timeout(patience - ACK_TIMEOUT, acks.message()).await;
            } else {
                // The timeout shrinks again while the server answers in time.
                patience = RECONNECT_TIMEOUT.max(patience - HEARTBEAT_INTERVAL / 4);
            }

            let Some(ack) = message.map_err(timed_out)?? else {
                return Ok(());
            };
            entry.set(Some(Ack {
                server: ack.server,
                servers: ack.servers,
                needs_lease: ack.needs_lease,
            }));
            entry.set_answer(ack.routing);
            if ack.min_interval_millis > 0 {
                min_interval.send_replace(Duration::from_millis(ack.min_interval_millis));
            }
        }
    }

    /// Returns a stream with at least one heartbeat per interval. It ends when the agent is stuck.
    fn heartbeats(
        self,
        min_interval: watch::Receiver<Duration>,
    ) -> impl Stream<Item = NodeHeartbeat> + Send + 'static {
        let mut regular = tokio::time::interval(HEARTBEAT_INTERVAL);
        regular.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let schedule = HeartbeatSchedule {
            questions: self.confirmations.questions.subscribe(),
            sender: self,
            regular,
            min_interval,
        };

        futures::stream::unfold(schedule, |mut schedule| async move {
            schedule.due().await;
            if !schedule.sender.watchdog.is_healthy() {
                return None;
            }
            Some((schedule.sender.heartbeat(), schedule))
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
        let disk_wait = self
            .disk_check_started
            .borrow()
            .map_or(Duration::ZERO, |started| started.elapsed());
        NodeHeartbeat {
            usage,
            unreachable_nodes,
            routing: Some(self.routing()),
            is_draining: self.confirmations.answers.receiver_count() > 0,
            disk_wait_millis: disk_wait.as_millis().try_into().unwrap_or(u64::MAX),
        }
    }

    fn routing(&self) -> NodeRouting {
        let gateway = self.gateway_progress.borrow();
        let revision = match &self.proxy_revision {
            Some(proxy) => gateway.revision.min(*proxy.borrow()),
            None => gateway.revision,
        };
        NodeRouting {
            revision,
            includes_proxy: self.proxy_revision.is_some(),
            busy_addresses: gateway
                .busy_addresses
                .iter()
                .map(ToString::to_string)
                .collect(),
        }
    }
}

// === impl HeartbeatSchedule ===

impl HeartbeatSchedule {
    /// Returns when the next heartbeat is due.
    async fn due(&mut self) {
        let earliest = tokio::time::Instant::now() + *self.min_interval.borrow();
        let proxy_revision = self.sender.proxy_revision.as_mut();
        let proxy_changed = async move {
            match proxy_revision {
                Some(revision) => revision.changed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.regular.tick() => return,
            Ok(()) = proxy_changed => {}
            Ok(()) = self.sender.gateway_progress.changed() => {}
            Ok(()) = self.questions.changed() => {}
        }

        // There is news, but the server limits the rate of additional heartbeats.
        tokio::select! {
            _ = self.regular.tick() => {}
            () = tokio::time::sleep_until(earliest) => {}
        }
    }
}

// === impl AckEntry ===

impl AckEntry<'_> {
    fn set(&self, ack: Option<Ack>) {
        self.acks
            .send_if_modified(|acks| acks.set(self.address, ack));
    }

    fn set_answer(&self, answer: Option<ClusterRouting>) {
        self.answers
            .send_if_modified(|answers| answers.set(self.address, answer));
    }

    fn clear(&self) {
        self.set(None);
        self.set_answer(None);
    }
}

impl Drop for AckEntry<'_> {
    fn drop(&mut self) {
        self.clear();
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
            gateway_progress: watch::channel(GatewayProgress {
                revision: 9,
                busy_addresses: BTreeSet::from([[10, 0, 0, 1].into()]),
            })
            .1,
            proxy_revision: Some(watch::channel(8).1),
            disk_check_started: watch::channel(None).1,
            confirmations: Confirmations::default(),
            watchdog,
            acks: watch::Sender::default(),
        };
        let first = |watchdog| {
            sender(watchdog)
                .heartbeats(watch::channel(HEARTBEAT_INTERVAL).1)
                .take(1)
                .collect::<Vec<_>>()
        };
        let usage = Some(proto::tunnel::NodeUsage {
            cpu_millis: 5,
            memory_bytes: 7,
        });
        let expected = NodeHeartbeat {
            usage,
            unreachable_nodes: vec!["other".into()],
            routing: Some(NodeRouting {
                revision: 8,
                includes_proxy: true,
                busy_addresses: vec!["10.0.0.1".into()],
            }),
            ..NodeHeartbeat::default()
        };
        assert_eq!(first(Watchdog::new(Duration::MAX)).await, [expected]);
        assert!(first(Watchdog::new(Duration::ZERO)).await.is_empty());
    }
}
