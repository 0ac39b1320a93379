//! Files of one replicated volume: their state, the steps that change them, and the failures of
//! their copy.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api_typed::observation::ReplicaProgress;
use api_typed::replication::{File, Problem, Reason, Report, Takeover};
use jiff::Timestamp;
use nodeagent_core::replication::copy_failure::CopyFailure;
use nodeagent_core::replication::{Files, ReplicatedVolume, Step};
use parking_lot::Mutex;
use tracing::{debug, info, warn};
use volume_store::loop_volume::LoopVolume;
use volume_store::loop_volume::balloon::MIN_FREE_BYTES;
use volume_store::loop_volume::replication::{Replica, Source, State, VolumeId};

use super::checker::Checker;
use super::histories::Histories;
use super::problem;
use crate::context::KubeletContext;

const STEP_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a promotion may be delayed by copies of the replica's earlier states.
const MAX_PROMOTION_DELAY: Duration = Duration::from_secs(3);
/// Time for which the deletion of a replica may be delayed by such copies.
const MAX_DELETION_DELAY: Duration = Duration::from_secs(600);

/// Replicated volume of which the node has, or gets, a file.
pub(super) struct Volume {
    /// File that pods mount.
    pub(super) file: LoopVolume,
    pub(super) source: Arc<Source>,
    pub(super) replica: Arc<Replica>,
    pub(super) checker: Arc<Checker>,
    /// Origin of the times in a [`CopyFailure`].
    opened: Instant,
    activity: Mutex<Activity>,
}

#[derive(Default)]
struct Activity {
    /// Whether a thread is executing a [`Step`].
    is_stepping: bool,
    /// When and why the last step has failed. `None` if it has succeeded, or no step is needed.
    step_failure: Option<(Instant, Problem)>,
    copy_failure: Option<CopyFailure>,
    /// Node that received the cuts at the last reconcile.
    target: Option<String>,
    /// Reason of the last warning about the copy. `None` if a copy has succeeded since.
    logged_reason: Option<Reason>,
    /// Epoch of the last promotion, and the time of its cut.
    promoted: Option<(u64, Timestamp)>,
}

impl Volume {
    pub(super) fn open(
        node_dir: &Path,
        id: VolumeId,
        histories: Arc<Histories>,
    ) -> io::Result<Self> {
        let source = Arc::new(Source::open(node_dir, id.clone())?);
        Ok(Self {
            file: LoopVolume::new(node_dir, &id.name, id.content)?,
            checker: Arc::new(Checker::new(&id.name, source.clone(), histories)),
            source,
            replica: Arc::new(Replica::new(node_dir, id)?),
            opened: Instant::now(),
            activity: Mutex::default(),
        })
    }

    /// Starts the next step, if it may. Returns the report, or `None` while a step changes the
    /// files.
    pub(super) fn advance(
        self: &Arc<Self>,
        node: &Arc<KubeletContext>,
        state: &ReplicatedVolume,
        may_step: bool,
    ) -> io::Result<Option<Report>> {
        if self.activity.lock().is_stepping {
            return Ok(None);
        }
        let files = self.files(state)?;
        let step = state.next_step(files, node.volumes.started.elapsed());
        let waits_for_pods = step == Some(Step::KeepVolume) && self.file.is_attached()?;
        let epoch = state.record().epoch;

        let mut activity = self.activity.lock();
        if step.is_none() {
            activity.step_failure = None;
        }
        let is_due = activity
            .step_failure
            .as_ref()
            .is_none_or(|(failed_at, _)| failed_at.elapsed() >= STEP_RETRY_INTERVAL);
        if let Some(step) = step
            && may_step
            && is_due
            && !waits_for_pods
        {
            activity.is_stepping = true;
            let volume = self.clone();
            let node = node.clone();
            tokio::task::spawn_blocking(move || volume.run_step(&node, step, epoch));
        }

        // A failure says nothing about the copy to another node.
        let target = state.record().target();
        if activity.target.as_deref() != target {
            activity.target = target.map(str::to_owned);
            activity.copy_failure = None;
        }
        let problem = match (&activity.step_failure, &activity.copy_failure) {
            (Some((_, problem)), _) => Some(problem.clone()),
            (None, Some(failure)) => failure.lasting_problem(self.opened.elapsed()).cloned(),
            (None, None) => None,
        };
        Ok(Some(Report {
            problem,
            promoted_cut: activity
                .promoted
                .filter(|(promoted_epoch, _)| *promoted_epoch == epoch)
                .map(|(_, time)| time),
            ..state.report(files)
        }))
    }

    /// Records the result of an attempt to copy the volume; `None` is a success. A lasting failure
    /// is logged once, and so is its end.
    pub(super) fn record_copy(&self, error: Option<&io::Error>) {
        let volume = self.file.id().name;
        let mut activity = self.activity.lock();
        let previous_failure = activity.copy_failure.take();
        let Some(error) = error else {
            if activity.logged_reason.take().is_some() {
                info!(target: "orlop::volumes", %volume, "the volume is replicated again");
            }
            return;
        };

        let now = self.opened.elapsed();
        let failure = CopyFailure::after(previous_failure, problem(error), now);
        if let Some(problem) = failure.lasting_problem(now)
            && activity.logged_reason != Some(problem.reason)
        {
            activity.logged_reason = Some(problem.reason);
            warn!(%error, %volume, "cannot replicate the volume, will retry");
        } else {
            debug!(%error, %volume, "a replication round failed, will retry");
        }
        activity.copy_failure = Some(failure);
    }

    /// Returns how far the replica is behind.
    pub(super) fn progress(&self, state: &ReplicatedVolume, now: Duration) -> ReplicaProgress {
        if state.is_target() {
            // Error ignored: the report of the volume includes the error, and the lag is unknown.
            let status = self.replica.status().ok();
            let lag = status.and_then(|status| match status.cut_at {
                Some(cut_at) => Some(cut_at.elapsed()),
                // The lag is also unknown if the clock was set back.
                None => status.cut_time?.elapsed().ok(),
            });
            return ReplicaProgress {
                lag_seconds: lag.map(|lag| lag.as_secs()),
                ..ReplicaProgress::default()
            };
        }

        let failing_for = self
            .activity
            .lock()
            .copy_failure
            .as_ref()
            .and_then(|failure| failure.duration(self.opened.elapsed()));
        ReplicaProgress {
            lag_seconds: state.lag(now).map(|lag| lag.as_secs()),
            remaining_bytes: self.source.remaining_bytes(),
            stalled_seconds: failing_for.map_or(0, |time| time.as_secs()),
            check: self.checker.progress(),
        }
    }

    fn files(&self, state: &ReplicatedVolume) -> io::Result<Files> {
        let has_volume = self.file.size()?.is_some();
        let is_switchover = state.record().takeover == Some(Takeover::Switchover);
        let is_copied = match state.sends_to() {
            Some(peer) if is_switchover => self.source.is_copied_to(peer)?,
            _ => false,
        };

        Ok(Files {
            has_volume,
            is_copied,
            replica: match self.replica.status()?.state {
                State::Missing => File::Missing,
                State::Partial => File::Partial,
                State::Complete => File::Replica,
            },
        })
    }

    /// Executes a step, records its result for the next report, and wakes the reconciler.
    fn run_step(&self, node: &KubeletContext, step: Step, epoch: u64) {
        let result = self.execute(node, step, epoch);

        let mut activity = self.activity.lock();
        activity.step_failure = match result {
            Ok(()) => None,
            Err(error) => Some((Instant::now(), problem(&error))),
        };
        activity.is_stepping = false;
        node.volumes.replication_changed.notify_one();
    }

    /// Changes the files. The replica is locked meanwhile, so it receives nothing.
    fn execute(&self, node: &KubeletContext, step: Step, epoch: u64) -> io::Result<()> {
        info!(
            target: "orlop::volumes",
            path = ?self.file.path(),
            ?step,
            "changing the file of a replicated volume"
        );

        let name = self.file.id().name;
        let require_space = |bytes| node.volumes.local_disk.check_unused_space(bytes);
        match step {
            Step::Promote => {
                // A failover may use a part of the disk's reserve.
                node.volumes.local_disk.require_copy_space(MIN_FREE_BYTES)?;
                self.replica
                    .set_aside_states(&require_space, MAX_PROMOTION_DELAY);

                // A pod can mount the file at once, and its writes must not look like damage.
                node.volumes
                    .sources
                    .lock()
                    .insert(name, self.source.clone());
                let time = Timestamp::try_from(self.replica.promote(&self.source)?)
                    .map_err(io::Error::other)?;
                self.activity.lock().promoted = Some((epoch, time));
                Ok(())
            }
            Step::Demote => self.replica.demote(&self.source),
            Step::KeepVolume => self.source.keep().map(drop),
            Step::KeepReplica => self.replica.keep().map(drop),
            Step::DeleteReplica => {
                // The next replica has no earlier states.
                let has_next_replica = node.volumes.with_assignments(|assignments, _, _| {
                    let state = assignments.volumes.get(&name);
                    state.is_some_and(|state| state.record().replica.is_some())
                });
                if has_next_replica {
                    self.replica
                        .set_aside_states(&require_space, MAX_DELETION_DELAY);
                }
                self.replica.delete()
            }
        }
    }
}
