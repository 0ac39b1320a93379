//! Messages and snapshots between simulated servers. Messages may be lost; the sender of a snapshot learns whether it
//! was received.

use std::rc::Rc;

use raft::eraftpb::{Message, MessageType};
use store_core::checkpoint::{self, CheckpointData, ChunkEncoder};
use store_core::raft_node::RaftEvent;

use super::{CrashTrigger, SimServer};
use crate::event_loop::{MS, SECOND, Time};
use crate::network::Network;

/// Share of lost messages for which the sender gets an error, as if the connection had failed.
const NOTICED_LOSS: f64 = 0.2;
/// Share of snapshot transfers that fail.
const FAILED_TRANSFERS: f64 = 0.1;
/// Maximum duration of a snapshot transfer.
const MAX_TRANSFER_TIME: Time = SECOND;

impl SimServer {
    pub(super) fn send(self: &Rc<Self>, messages: Vec<Message>) {
        let Some(cluster) = self.cluster.upgrade() else {
            return;
        };
        for message in messages {
            let Some(to) = cluster.peer(message.to) else {
                continue;
            };
            let delays = cluster.network().delays(self.host_id(), to.host_id());
            if delays.is_empty() && self.sim.chance(NOTICED_LOSS) {
                self.handle_event_later(
                    self.sim.between(MS, SECOND / 2),
                    RaftEvent::Unreachable { member: message.to },
                );
            }
            let kind = message.get_msg_type();
            for delay in delays {
                let from = self.clone();
                let to = to.clone();
                let message = message.clone();
                self.sim.after(delay, move || from.deliver(&to, message));
            }
            if let Some((_, trigger)) = self
                .crash_trigger
                .get()
                .filter(|(expected, _)| *expected == kind)
            {
                self.crash_trigger.set(None);
                self.crash(trigger, kind);
            }
        }
    }

    /// Triggers a fault shortly after sending a message. The message itself still arrives.
    fn crash(self: &Rc<Self>, trigger: CrashTrigger, kind: MessageType) {
        let server = self.clone();
        let process_id = self.process_id();
        self.sim.after(self.sim.between(1, MS), move || {
            if server.process_id() != process_id {
                return;
            }
            server.sim.trace(format_args!(
                "server {}: {trigger:?} after {kind:?}",
                server.member
            ));
            let restarted = server.clone();
            match (trigger, server.cluster.upgrade()) {
                (CrashTrigger::PowerCut, _) => {
                    server.cut_power();
                    server
                        .sim
                        .after(server.sim.between(MS, SECOND / 4), move || {
                            restarted.start()
                        });
                }
                (CrashTrigger::CutOff, Some(cluster)) => cluster.isolate(&server, 10 * SECOND),
                (CrashTrigger::CutOff, None) => {}
            }
        });
    }

    fn deliver(self: &Rc<Self>, to: &Rc<SimServer>, message: Message) {
        if to.process_id().is_none() {
            return self.handle_event_later(MS, RaftEvent::Unreachable { member: message.to });
        }
        if self.is_rejected_by(to) {
            return;
        }
        to.sim.trace(format_args!(
            "{} -> {} {:?} term {} index {} commit {} entries {}{}",
            message.from,
            message.to,
            message.get_msg_type(),
            message.term,
            message.index,
            message.commit,
            message.entries.len(),
            if message.reject { " rejected" } else { "" }
        ));
        to.handle_event(RaftEvent::Message(Box::new(message)));
    }

    /// Whether a peer rejects messages of this member because it was removed. The peer then sends an error.
    fn is_rejected_by(self: &Rc<Self>, peer: &Rc<SimServer>) -> bool {
        let was_removed = |server: &SimServer| {
            let running = server.running.borrow();
            running
                .as_ref()
                .is_some_and(|it| it.replica.node().state().members().was_removed(self.member))
        };
        let rejected = was_removed(peer);
        let cluster = self.cluster.upgrade();
        let delay = cluster
            .filter(|_| rejected)
            .and_then(|it| it.network().delay_in_order(peer.host_id(), self.host_id()));
        if let Some(delay) = delay {
            self.handle_event_later(delay, RaftEvent::Removed);
        }
        rejected
    }

    pub(super) fn send_snapshot(
        self: &Rc<Self>,
        message: Box<Message>,
        checkpoint: CheckpointData,
    ) {
        let Some(cluster) = self.cluster.upgrade() else {
            return;
        };
        let duration = self.sim.between(MS, MAX_TRANSFER_TIME);
        let to = cluster.peer(message.to);
        let delay = to.as_ref().and_then(|to| {
            cluster
                .network()
                .delay_in_order(self.host_id(), to.host_id())
        });
        let (Some(to), Some(delay)) = (to, delay) else {
            return self.handle_event_later(
                duration,
                RaftEvent::SnapshotSent {
                    member: message.to,
                    ok: false,
                },
            );
        };
        self.sim.trace(format_args!(
            "{} -> {} snapshot at index {}",
            self.member, to.member, checkpoint.applied.index
        ));
        let from = self.clone();
        let process_id = self.process_id();
        self.sim.after(delay + duration, move || {
            // The transfer fails if the sender has exited.
            let ok = from.process_id() == process_id
                && from.transfer(cluster.network(), &to, message, checkpoint);
            from.handle_event_later(
                MS,
                RaftEvent::SnapshotSent {
                    member: to.member,
                    ok,
                },
            );
        });
    }

    /// Transfers a snapshot to a peer. Returns whether the sender gets a success response.
    fn transfer(
        self: &Rc<Self>,
        network: &Network,
        to: &Rc<SimServer>,
        message: Box<Message>,
        checkpoint: CheckpointData,
    ) -> bool {
        if to.is_paused() || network.is_cut(self.host_id(), to.host_id()) || self.is_rejected_by(to)
        {
            return false;
        }
        let receiver = {
            let mut running = to.running.borrow_mut();
            let Some(running) = running.as_mut() else {
                return false;
            };
            running.replica.receiver(checkpoint::VERSION)
        };
        let mut source = ChunkEncoder::new(checkpoint);
        let mut chunks = std::iter::from_fn(|| source.next_chunk(Vec::new())).map(Into::into);
        let fails = self.sim.chance(FAILED_TRANSFERS);
        let received = receiver.and_then(|mut receiver| {
            if fails {
                // The incomplete file remains on the disk. Recovery must ignore it.
                return chunks
                    .next()
                    .map_or(Ok(()), |chunk| receiver.push(&chunk))
                    .map(|()| None);
            }
            chunks.try_for_each(|chunk| receiver.push(&chunk))?;
            receiver.finish().map(Some)
        });
        match received {
            Ok(Some(received)) => {
                to.handle_event(RaftEvent::InstallSnapshot { message, received });
                true
            }
            Ok(None) => false,
            Err(error) => {
                self.sim.trace(format_args!(
                    "server {} cannot receive a snapshot: {error}",
                    to.member
                ));
                false
            }
        }
    }

    /// Passes an event to this server after a delay, unless its process has changed.
    fn handle_event_later(self: &Rc<Self>, delay: Time, event: RaftEvent) {
        let server = self.clone();
        let process_id = self.process_id();
        self.sim.after(delay, move || {
            if server.process_id() == process_id {
                server.handle_event(event);
            }
        });
    }
}
