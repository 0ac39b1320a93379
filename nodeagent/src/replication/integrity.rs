//! Connects the files of a volume with its history: passes on the requests of users, and collects
//! damage and halts for the report. [`api_typed::volume_integrity`] defines the terms.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use api_typed::replication::{File, Problem, Reason, Report};
use api_typed::volume_integrity::{Damage, EarlierState, Halt};
use jiff::Timestamp;
use nodeagent_core::replication::ReplicatedVolume;
use nodeagent_core::replication::integrity::History;
use volume_store::loop_volume::replication::Refusal;

use super::volume::Volume;
use super::{Replication, events};
use crate::context::KubeletContext;

/// Smallest size that is reported for an earlier state.
const MIN_REPORTED_BYTES: u64 = 1 << 20;

fn timestamp(time: SystemTime) -> Timestamp {
    // Only a damaged file has a time beyond the year 9999.
    Timestamp::try_from(time).unwrap_or(Timestamp::MAX)
}

// === impl Replication ===

impl Replication {
    /// Acts on the requests and the signs of damage of a volume, and completes its report.
    pub(super) fn update_integrity(
        &self,
        name: &str,
        state: &ReplicatedVolume,
        report: &mut Report,
    ) {
        let volume = self.volumes.lock().get(name).cloned();
        let record = state.record();
        if record.primary == self.node.config.node_name && record.takeover.is_none() {
            match &volume {
                Some(volume) if report.file == File::Volume => {
                    volume.observe_primary(&self.node, state)
                }
                _ => self.refuse_check(name, state),
            }
        }
        if let Some(volume) = &volume {
            volume.observe_replica(&self.node);
        }

        let history = self.histories.with(name, |history| history.clone());
        let mut integrity = history.report();
        if let Some(volume) = &volume {
            integrity.check_percent = volume.check_percent();
            integrity.earlier_states = volume.earlier_states();
        }
        report.integrity = Some(integrity);

        // Servers of the previous release only understand these fields.
        if let Some(message) = history.halt_message() {
            report.is_current = false;
            report.problem = Some(Problem {
                reason: Reason::Failed,
                message: message.to_owned(),
            });
        }
    }

    /// Answers a request for a check on a primary that has no file.
    fn refuse_check(&self, name: &str, state: &ReplicatedVolume) {
        let now = Timestamp::now();
        self.histories.with(name, |history| {
            // A request to resume is void, because it is not about the next file.
            history.handle_requests(state.saved().assignment.requests);
            if let Some(due) = history.due_check(now)
                && due.is_requested
            {
                history.fail_check(due, "the primary's file is missing or unreadable", now);
            }
        });
    }
}

// === impl Volume ===

impl Volume {
    /// Records the result of a cut that this node has sent; `None` is a success.
    pub(super) fn record_sent_cut(&self, node: &KubeletContext, error: Option<&io::Error>) {
        let name = self.file.id().name;
        let Some(error) = error else {
            self.checker.history(History::handle_sent_cut);
            if let Some(bytes) = self.source.take_resynchronized_bytes() {
                events::resynchronized(node, &name, bytes);
            }
            return;
        };

        let halt = match Refusal::of(error) {
            None => return,
            Some(Refusal::TooManyDifferences) => Halt::TooManyDifferences,
            Some(refusal) if refusal.is_unusable() => Halt::PrimaryDamaged,
            Some(_) => Halt::PrimarySuspect,
        };
        if self
            .checker
            .history(|history| history.handle_halt(halt, error.to_string()))
        {
            let message = format!("Nothing is copied to the replica: {error}");
            events::warning(node, &name, "ReplicationHalted", &message);
        }
    }

    /// Records that the replica has a complete cut, which repairs the damage that it has noticed.
    pub(super) fn record_received_cut(&self, node: &KubeletContext) {
        self.observe_replica(node);

        let own_name = &node.config.node_name;
        let repaired = self
            .checker
            .history(|history| history.handle_received_cut(own_name));
        if let Some(damage) = repaired {
            events::damage(node, &self.file.id().name, &damage);
            node.volumes.replication_changed.notify_one();
        }
    }

    fn observe_primary(&self, node: &Arc<KubeletContext>, state: &ReplicatedVolume) {
        // The probes report a file that cannot be inspected.
        if let Ok(metadata) = fs::metadata(self.file.path()) {
            self.checker
                .history(|history| history.handle_inode(metadata.ino(), Timestamp::now()));
        }

        let requests = state.saved().assignment.requests;
        let is_suspect = self.source.take_check_request();
        self.checker.history(|history| {
            // This happens under the lock, so that the check of the request cannot begin earlier.
            if history.handle_requests(requests) {
                self.source.accept();
            }
            if is_suspect {
                history.handle_suspicion();
            }
        });

        if self.source.take_abandoned_check() {
            let message = "The verification of the promoted replica was interrupted, and cannot \
                           continue. Check the data of the application before you delete a kept file";
            events::warning(node, &self.file.id().name, "VolumeUnverified", message);
        }
        self.checker.start_promoted_check(node);
        self.checker.observe_inherited_damage(node);
    }

    fn observe_replica(&self, node: &KubeletContext) {
        let Some(cause) = self.replica.take_damage() else {
            return;
        };

        let own_name = &node.config.node_name;
        let damage = Damage {
            node: Some(own_name.clone()),
            found_at: Timestamp::now(),
            ..Damage::default()
        };
        self.checker
            .history(|history| history.record_damage(damage));
        let message = format!("On node {own_name}, {cause}");
        events::warning(node, &self.file.id().name, "VolumeDamaged", &message);
    }

    fn check_percent(&self) -> Option<u8> {
        if !self.checker.due()?.is_requested {
            return None;
        }
        let progress = self.checker.progress()?;
        let tenths = progress.checked_bytes.saturating_mul(10) / progress.total_bytes.max(1);
        Some(tenths.min(9) as u8 * 10)
    }

    fn earlier_states(&self) -> Vec<EarlierState> {
        let mut states = Vec::new();
        for state in self.replica.earlier_states() {
            states.push(EarlierState {
                number: state.number,
                time: timestamp(state.time),
                expires: timestamp(state.expires),
                bytes: state.bytes.max(MIN_REPORTED_BYTES).next_power_of_two(),
            });
        }
        states
    }
}
