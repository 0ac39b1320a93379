//! Runs the full checks of one volume on its primary, step by step, and records what they find.
//!
//! A *pass* is the check in progress. It outlives connections and the threads that send cuts.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use api_typed::volume_integrity::{CheckProgress, Damage};
use jiff::Timestamp;
use nodeagent_core::replication::check_rate::Priority;
use nodeagent_core::replication::integrity::{DueCheck, History, is_same_kind};
use parking_lot::Mutex;
use volume_store::loop_volume::replication::{Check, CheckReport, CheckStep, Source, Stream};

use super::events;
use super::histories::Histories;
use crate::context::KubeletContext;

/// Time for which all attempts to advance a check must fail before the check fails. The other node
/// may be rebooting.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);
/// Like [`FAILURE_TIMEOUT`], while the replication is halted. A repair can still end the halt.
const HALTED_TIMEOUT: Duration = Duration::from_secs(15);
/// Time after which a check first reports its progress. Short checks write the Node only once.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

/// Full checks of a volume.
pub(super) struct Checker {
    name: String,
    source: Arc<Source>,
    histories: Arc<Histories>,
    /// Locked during a step.
    pass: Mutex<Option<Pass>>,
    /// Generation and progress of the pass, which can be read during a step.
    progress: Mutex<Option<(u64, CheckProgress)>>,
    /// Generation of the check that cannot advance, and the time of its first failure.
    stalled: Mutex<Option<(u64, Instant)>>,
    /// Thread that verifies a promoted replica.
    promoted_check: Mutex<Option<JoinHandle<()>>>,
}

struct Pass {
    generation: u64,
    started: Instant,
    check: Check,
    /// Findings that have had their event.
    announced: Vec<Damage>,
}

/// Returns the damage in the report of a check.
fn findings(report: CheckReport, primary: &str, replica: &str) -> Vec<Damage> {
    let mut findings = Vec::new();
    for (node, bytes, is_repaired) in [
        (Some(primary), report.repaired_primary_bytes, true),
        (Some(replica), report.repaired_replica_bytes, true),
        (Some(primary), report.damaged_primary_bytes, false),
        (None, report.unattributed_bytes, false),
    ] {
        if bytes > 0 {
            findings.push(Damage {
                node: node.map(str::to_owned),
                found_at: Timestamp::now(),
                bytes,
                is_repaired,
                is_inherited: false,
            });
        }
    }
    findings
}

impl Checker {
    pub(super) fn new(name: &str, source: Arc<Source>, histories: Arc<Histories>) -> Self {
        Self {
            name: name.to_owned(),
            source,
            histories,
            pass: Mutex::default(),
            progress: Mutex::default(),
            stalled: Mutex::default(),
            promoted_check: Mutex::default(),
        }
    }

    /// Runs `work` with the history of the volume. Other threads wait meanwhile.
    pub(super) fn history<T>(&self, work: impl FnOnce(&mut History) -> T) -> T {
        self.histories.with(&self.name, work)
    }

    /// Returns the check that should run now.
    pub(super) fn due(&self) -> Option<DueCheck> {
        self.history(|history| history.due_check(Timestamp::now()))
    }

    /// Returns the progress of the check that is due.
    pub(super) fn progress(&self) -> Option<CheckProgress> {
        let (generation, progress) = (*self.progress.lock())?;
        if generation == self.due()?.generation {
            Some(progress)
        } else {
            None
        }
    }

    /// Returns the time for which the rate limit delays the next step.
    pub(super) fn delay(&self, node: &KubeletContext, priority: Priority) -> Duration {
        let now = node.volumes.started.elapsed();
        self.histories.check_rate.lock().delay(priority, now)
    }

    /// Takes the next step of a check. Returns `false` if the check must wait for a cut. After an
    /// error, the caller must close the stream.
    pub(super) fn step(
        &self,
        node: &KubeletContext,
        due: DueCheck,
        peer: &str,
        stream: &mut dyn Stream,
    ) -> io::Result<bool> {
        // Both copies can have the damage of a promoted replica, so comparing them is not enough.
        if self.source.needs_promoted_check() {
            // These steps count as urgent, so nothing would limit the rate of a scheduled check.
            // Such a check waits for the thread of `start_promoted_check`.
            if due.priority == Priority::Scheduled {
                return Ok(false);
            }
            self.step_promoted_check(node)?;
            return Ok(true);
        }

        // A cancelled sender may still be in its last step.
        let Some(mut locked) = self.pass.try_lock() else {
            return Ok(false);
        };
        locked.take_if(|pass| pass.generation != due.generation);
        let pass = locked.get_or_insert_with(|| Pass {
            generation: due.generation,
            started: Instant::now(),
            check: Check::starting_at(due.offset),
            announced: Vec::new(),
        });

        let started = node.volumes.started.elapsed();
        let step = pass.check.step(&self.source, peer, stream, &node.freezer);
        let report = pass.check.report();
        let findings = findings(report, &node.config.node_name, peer);

        // A pass can take hours, so the first finding of each kind is reported at once.
        for damage in &findings {
            if !pass
                .announced
                .iter()
                .any(|other| is_same_kind(other, damage))
            {
                events::damage(node, &self.name, damage);
                self.history(|history| history.handle_finding(due, damage.clone()));
                pass.announced.push(damage.clone());
            }
        }

        match step? {
            CheckStep::NeedsCut => return Ok(false),
            CheckStep::Advanced { read_bytes } => {
                self.record_step(node, due.priority, read_bytes, started);
                if findings.is_empty() {
                    self.history(|history| history.handle_intact_prefix(due, report.checked_bytes));
                }
                if pass.started.elapsed() >= PROGRESS_DELAY {
                    let progress = CheckProgress {
                        checked_bytes: report.checked_bytes,
                        total_bytes: report.total_bytes,
                    };
                    *self.progress.lock() = Some((due.generation, progress));
                }
            }
            CheckStep::Unsupported => {
                self.fail(due, &format!("node {peer} has a release without checks"));
            }
            CheckStep::Finished => {
                *locked = None;
                self.observe_inherited_damage(node);
                self.history(|history| history.finish_check(due, findings, Timestamp::now()));
                node.volumes.replication_changed.notify_one();
            }
        }
        Ok(true)
    }

    /// Records that a check cannot advance, and fails the check if that lasts.
    pub(super) fn record_obstacle(&self, due: DueCheck, message: &str) {
        let is_halted = self.history(|history| history.halt_message().is_some());
        let timeout = if is_halted {
            HALTED_TIMEOUT
        } else {
            FAILURE_TIMEOUT
        };

        let mut stalled = self.stalled.lock();
        stalled.take_if(|(generation, _)| *generation != due.generation);
        let (_, since) = *stalled.get_or_insert((due.generation, Instant::now()));
        if since.elapsed() >= timeout {
            self.fail(due, message);
        }
    }

    /// Ends a check without a result.
    pub(super) fn fail(&self, due: DueCheck, message: &str) {
        tracing::warn!(volume = %self.name, error = message, "cannot check the volume, will retry");
        self.history(|history| history.fail_check(due, message, Timestamp::now()));
    }

    /// Reports the damage that the verification of a promoted replica has found.
    pub(super) fn observe_inherited_damage(&self, node: &KubeletContext) {
        let bytes = self.source.inherited_damage_bytes();
        let damage =
            self.history(|history| history.handle_inherited_damage(bytes, Timestamp::now()));
        if let Some(damage) = damage {
            events::damage(node, &self.name, &damage);
        }
    }

    /// Verifies a promoted replica on a thread, unless that is done or in progress. After a
    /// failover, there may be no other node with which to run a full check.
    pub(super) fn start_promoted_check(self: &Arc<Self>, node: &Arc<KubeletContext>) {
        let mut running = self.promoted_check.lock();
        running.take_if(|thread| thread.is_finished());
        if running.is_some() || !self.source.needs_promoted_check() {
            return;
        }

        // The thread must not keep the volume open after its assignment has ended.
        let weak_checker = Arc::downgrade(self);
        let weak_node = Arc::downgrade(node);
        let next_delay = move || {
            let node = weak_node.upgrade()?;
            weak_checker.upgrade()?.continue_promoted_check(&node)
        };
        let spawned = thread::Builder::new()
            .name("volume-check".into())
            .spawn(move || {
                while let Some(delay) = next_delay() {
                    thread::sleep(delay);
                }
            });
        match spawned {
            Ok(thread) => *running = Some(thread),
            Err(error) => tracing::warn!(%error, "cannot start a thread for a check, will retry"),
        }
    }

    /// Takes a step, and returns the time until the next step. `None` if the verification is done.
    fn continue_promoted_check(&self, node: &KubeletContext) -> Option<Duration> {
        if !self.source.needs_promoted_check() {
            return None;
        }
        if let Err(error) = self.step_promoted_check(node) {
            tracing::warn!(%error, volume = %self.name, "cannot verify the volume, will retry");
            return Some(FAILURE_TIMEOUT);
        }
        Some(self.delay(node, Priority::Urgent))
    }

    fn step_promoted_check(&self, node: &KubeletContext) -> io::Result<()> {
        let started = node.volumes.started.elapsed();
        if let Some(read_bytes) = self.source.check_promoted()? {
            self.record_step(node, Priority::Urgent, read_bytes, started);
        }
        Ok(())
    }

    fn record_step(
        &self,
        node: &KubeletContext,
        priority: Priority,
        bytes: u64,
        started: Duration,
    ) {
        *self.stalled.lock() = None;

        let now = node.volumes.started.elapsed();
        let mut rate = self.histories.check_rate.lock();
        rate.handle_step(priority, bytes, started, now);
    }
}
