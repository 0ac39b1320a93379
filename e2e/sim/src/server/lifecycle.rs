//! Start, kill, pause, power failure and disk faults of a simulated server.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use apiserver_core::StateIndexes;
use apiserver_core::heartbeats::HeartbeatTable;
use raft::eraftpb::MessageType;
use store_core::crypt::{EncryptionKey, EncryptionKeys};
use store_core::disk::DiskError;
use store_core::history::EventHistory;
use store_core::raft_node::RaftSettings;
use store_core::recovery::RecoveryError;
use store_core::replica::{
    Replica, ReplicaFailure, ReplicaOpenError, ReplicaOutput, ReplicaSettings,
};
use store_core::wal::WalError;

use super::{CrashTrigger, HISTORY, ServerProcess, SimServer, View};
use crate::sim_disk::DiskFaults;
use crate::watch_hub::Watchers;

/// Size of a WAL segment. The minimum is twice the space that a leader reserves for a batch of expired keys.
const SEGMENT_BYTES: u64 = 512 << 10;

impl SimServer {
    /// Starts the process, unless it is running or the server was stopped permanently.
    pub fn start(self: &Rc<Self>) {
        if self.running.borrow().is_some() || self.retired.get() {
            return;
        }
        self.starts.set(self.starts.get() + 1);
        let now_ms = self.clock.wall_ms();
        let Some(cluster) = self.cluster.upgrade() else {
            return;
        };
        let node = RaftSettings {
            member: self.member,
            ..cluster.settings()
        };
        let seed = self.sim.rng(rand::Rng::random);
        let incarnation = now_ms.max(1).cast_unsigned();
        let settings = ReplicaSettings {
            node,
            start: self.start.clone(),
            segment_bytes: SEGMENT_BYTES,
            incarnation,
            seed,
        };
        let opened = Replica::open(Arc::new(self.disk.clone()), keys(), &settings, now_ms);
        let (mut replica, notes) = match opened {
            Ok(opened) => opened,
            Err(error) => return self.handle_start_error(&error),
        };
        for note in notes {
            self.sim
                .trace(format_args!("server {} recovery: {note}", self.member));
        }
        let outputs = replica.take_outputs();
        let first = outputs.iter().find_map(|output| match output {
            ReplicaOutput::Publish(batch) => Some(batch.events.first()?.revision - 1),
            _ => None,
        });
        let compacted_revision = first.unwrap_or(replica.snapshot().revision());
        let history = EventHistory::new(compacted_revision, HISTORY);
        let snapshot = replica
            .snapshot()
            .clone()
            .with_compacted_revision(compacted_revision);
        let process_id = self.sim.new_process();
        self.sim.trace(format_args!(
            "server {} starts: applied index {}, revision {}",
            self.member,
            replica.node().state().applied().index,
            snapshot.revision()
        ));
        let published = View {
            derived: StateIndexes::build(&snapshot),
            snapshot,
        };
        *self.running.borrow_mut() = Some(ServerProcess {
            process_id,
            replica,
            published,
            history,
            writers: BTreeMap::new(),
            readers: BTreeMap::new(),
            changes: BTreeMap::new(),
            waiters: Vec::new(),
            queued_txns: Vec::new(),
            watchers: Watchers::default(),
            heartbeats: HeartbeatTable::default(),
            next_tick: None,
        });
        self.perform(outputs);
        if let Some(view) = self.view() {
            cluster
                .checkers()
                .replicas
                .state(self.member, &view.snapshot);
        }
        self.schedule_tick();
        self.run_watchers(process_id);
        cluster.started(self, process_id);
    }

    fn handle_start_error(self: &Rc<Self>, error: &ReplicaOpenError) {
        self.sim.trace(format_args!(
            "server {} does not start: {error}",
            self.member
        ));
        if let ReplicaOpenError::Recovery(RecoveryError::Disk(disk))
        | ReplicaOpenError::Stopped(ReplicaFailure::Log(WalError::Disk(disk))) = error
        {
            // The server is restarted when the disk has space again. Other disk errors count as a power failure.
            if *disk != DiskError::Full
                && let Some(cluster) = self.cluster.upgrade()
            {
                cluster.restart_after_failure(self);
            }
            return;
        }
        if let Some((name, bit)) = self.flipped.borrow_mut().take() {
            // The server has detected the flipped bit, as it should. The administrator repairs the disk.
            self.disk.flip_bit(&name, bit);
            return;
        }
        self.sim.report_violation(
            "member-recovers",
            format!("member {} does not recover: {error}", self.member),
        );
    }

    /// Kills the process with SIGKILL. Its unsynced writes remain in the page cache.
    pub fn kill(&self) {
        let process = self.running.borrow_mut().take();
        *self.backlog.borrow_mut() = None;
        if let Some(running) = process {
            self.sim
                .trace(format_args!("server {} is killed", self.member));
            self.sim.kill(running.process_id);
        }
    }

    /// Kills the process and prevents further starts.
    pub fn retire(&self) {
        self.kill();
        self.retired.set(true);
    }

    /// Kills the process and discards unsynced writes.
    pub fn cut_power(&self) {
        self.kill();
        self.sim.rng(|rng| self.disk.power_cut(rng));
    }

    /// Triggers a fault after the server has sent the next message of this type.
    pub fn crash_on_send(&self, kind: MessageType, trigger: CrashTrigger) {
        self.crash_trigger.set(Some((kind, trigger)));
    }

    /// Cancels [`SimServer::crash_on_send`].
    pub fn cancel_crash(&self) {
        self.crash_trigger.set(None);
    }

    /// Pauses the process, like SIGSTOP.
    pub fn pause(&self) {
        if let Some(process_id) = self.process_id() {
            self.backlog.borrow_mut().get_or_insert_default();
            self.sim.pause(process_id);
        }
    }

    /// Blocks the store in a write to its disk until [`SimServer::resume`]. The rest of the process keeps running.
    pub fn stall_disk(&self) {
        if self.process_id().is_some() {
            self.sim
                .trace(format_args!("the disk of server {} stalls", self.member));
            self.backlog.borrow_mut().get_or_insert_default();
        }
    }

    /// Resumes a paused process, like SIGCONT.
    pub fn resume(self: &Rc<Self>) {
        let Some(events) = self.backlog.borrow_mut().take() else {
            return;
        };
        if let Some(process_id) = self.process_id() {
            self.sim.resume(process_id);
        }
        let txns = self
            .running
            .borrow_mut()
            .as_mut()
            .map(|running| std::mem::take(&mut running.queued_txns));
        self.drive(|replica, now_ms| replica.process(txns.unwrap_or_default(), events, now_ms));
        self.schedule_tick();
    }

    /// Whether the process is paused.
    pub fn is_paused(&self) -> bool {
        self.backlog.borrow().is_some()
    }

    /// Flips a bit on the disk. Avoids the end of the WAL, where the server could not distinguish it from a torn write.
    pub fn flip_bit(&self) -> bool {
        let names: Vec<String> = store_core::disk::Disk::list(&self.disk).unwrap_or_default();
        if names.is_empty() || self.flipped.borrow().is_some() {
            return false;
        }
        let name = names[self.sim.index(names.len())].clone();
        let content = self.disk.content(&name).unwrap_or_default();
        let used = content.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        let newest_log = names.iter().rfind(|name| name.starts_with("log-"));
        if used < 128 || (newest_log == Some(&name) && used < 48 << 10) {
            return false;
        }
        let bit = self.sim.between(0, used as u64 / 2 * 8);
        self.sim.trace(format_args!(
            "server {}: bit {bit} of {name} is flipped",
            self.member
        ));
        self.disk.flip_bit(&name, bit);
        *self.flipped.borrow_mut() = Some((name, bit));
        true
    }

    /// Restores a flipped bit that the server has not detected.
    pub fn restore_flipped_bit(&self) {
        if let Some((name, bit)) = self.flipped.borrow_mut().take() {
            self.disk.flip_bit(&name, bit);
        }
    }

    /// Sets the faults of the disk.
    pub fn set_disk_faults(&self, faults: DiskFaults) {
        self.disk.set_faults(faults);
    }
}

fn keys() -> EncryptionKeys {
    EncryptionKeys::new(EncryptionKey::new(1, [7; 32]), Vec::new())
}
