//! Decides what a node does with a replicated volume: which file it keeps, whose blocks it accepts,
//! and whether the pods of the volume may use the network. See
//! `docs/adr/076-replicated-volumes.md`.
//!
//! - The *primary* runs the pods. It sends *cuts*, states of the volume at one point in time, to
//!   the node of the *replica*.
//! - Each acknowledged cut grants the primary a *lease*.
//! - A primary can *promise* to *fence* itself: to cut its pods off the network when the lease
//!   ends.
//! - A replica whose primary has made that promise is a *standby*. It may be promoted once the
//!   last lease that it granted has ended.
//!
//! Times are monotonic. After each call that takes `&mut self`, the caller writes
//! [`ReplicatedVolume::saved`] to the disk if it has changed, and enforces
//! [`ReplicatedVolume::access`]. Only then does it report, or take a step.

pub mod assignments;
pub mod check_rate;
pub mod copy_failure;
pub mod integrity;
mod successor;
pub mod usability;

use std::time::Duration;

use api_typed::replication::{Assignment, Fence, File, LEASE, MAX_LAG, Record, Report, Takeover};
use serde::{Deserialize, Serialize};

use self::successor::SuccessorCopy;

use self::usability::Usability;

/// Time after its last acknowledgement at which a standby may be mounted. It exceeds [`LEASE`],
/// because clocks run at different rates. A primary that is cut off cannot confirm that it is
/// fenced, so only the end of its lease shows that.
const PROMOTION_DELAY: Duration = Duration::from_secs(40);
/// Maximum age of a cut, when it is acknowledged, that makes a replica current again. A slow link
/// would otherwise begin and end a standby with each cut.
const CURRENT_LAG: Duration = Duration::from_secs(5);
/// Time that a restarted agent has for its first cut before it releases its promise.
const FIRST_CUT_TIMEOUT: Duration = Duration::from_secs(8);
/// Time for which the file of a volume may be missing. A restore in place needs two renames to
/// replace it.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time in which a restore makes a node the primary, after it has written the file there.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);

/// What a node must know about a volume after a reboot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Saved {
    /// Last assignment that a server has listed.
    pub assignment: Assignment,
    /// State of this node's promise. It only applies to the epoch of `assignment`.
    pub fence: Fence,
    /// UID of the Node that had the assignment.
    pub node_uid: String,
}

/// Files that a node has of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// Whether there is a file that pods can mount.
    pub has_volume: bool,
    /// Whether the mountable file is detached, and unchanged since the last acknowledged cut.
    pub is_copied: bool,
    /// [`File::Missing`], [`File::Partial`] or [`File::Replica`].
    pub replica: File,
}

/// Change of the files of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Makes the replica the file that pods mount.
    Promote,
    /// Makes the mountable file a replica. Fails if the file has changed since the last cut.
    Demote,
    /// Keeps the mountable file for the user, under another name. Fails while pods use it.
    KeepVolume,
    /// Keeps the replica for the user, under another name.
    KeepReplica,
    /// Deletes the replica.
    DeleteReplica,
}

/// Whether the pods of a volume may send and receive packets. The most restrictive value is the
/// least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// The pods are cut off the network.
    Denied,
    /// The pods may use the network until this time, which can be in the past. With `None`, the
    /// lease that an earlier agent gave to the kernel still applies, if there is one.
    Leased(Option<Duration>),
    /// The pods may use the network without a lease.
    Unlimited,
}

/// Replicated volume on one node.
#[derive(Clone, Debug)]
pub struct ReplicatedVolume {
    node: String,
    saved: Saved,
    started: Duration,
    /// Time of the last cut that the other node has acknowledged.
    cut_at: Option<Duration>,
    /// Time at which this node has last acknowledged a cut, or may have.
    acknowledged_at: Duration,
    /// Whether the replica has acknowledged a recent cut.
    is_current: bool,
    /// Time since which this node should send cuts, but has no file.
    missing_since: Option<Duration>,
    /// Last time at which this node had no file for pods. `None` if it has been the primary since.
    empty_at: Option<Duration>,
    successor_copy: SuccessorCopy,
    usability: Usability,
}

/// Returns whether the report on the Node is outdated. The message of a problem changes with the
/// free space and with each attempt, so only its reason is compared.
pub fn must_report(reported: Option<&Report>, current: &Report) -> bool {
    let Some(reported) = reported else {
        return true;
    };

    let reason = |report: &Report| report.problem.as_ref().map(|problem| problem.reason);
    let without_problem = |report: &Report| Report {
        problem: None,
        ..report.clone()
    };
    reason(reported) != reason(current) || without_problem(reported) != without_problem(current)
}

// === impl ReplicatedVolume ===

impl ReplicatedVolume {
    /// Returns the volume as `node` has saved it, or with a new assignment.
    pub fn new(node: &str, saved: Saved, now: Duration) -> Self {
        Self {
            node: node.to_owned(),
            usability: Usability::new(saved.fence),
            saved,
            started: now,
            cut_at: None,
            acknowledged_at: now,
            is_current: false,
            missing_since: None,
            empty_at: None,
            successor_copy: SuccessorCopy::default(),
        }
    }

    /// Returns what must be on the disk.
    pub fn saved(&self) -> &Saved {
        &self.saved
    }

    /// Returns the record of the assignment.
    pub fn record(&self) -> &Record {
        &self.saved.assignment.record
    }

    /// Processes the assignment that a server has listed. Do not pass an assignment from the disk
    /// cache, which may be older than the saved assignment.
    pub fn handle_assignment(&mut self, assignment: Assignment) {
        let record = &assignment.record;
        if record.epoch != self.record().epoch {
            self.saved.fence = Fence::Off;
        }
        if record.successor != self.record().successor {
            self.successor_copy = SuccessorCopy::default();
        }
        if (record.source(), record.target()) != (self.record().source(), self.record().target()) {
            self.cut_at = None;
            self.is_current = false;
            self.usability
                .handle_new_nodes(record.source() == self.node);
        }

        // The node has lost its promise, with a damaged or restored disk, but the replica still
        // relies on it.
        let has_standby =
            record.is_standby && record.takeover.is_none() && record.primary == self.node;
        if has_standby && self.saved.fence == Fence::Off {
            self.saved.fence = Fence::Releasing;
        }
        self.saved.assignment = assignment;
    }

    /// Returns the node to which this node should send cuts, or `None` if it should send none.
    pub fn sends_to(&self) -> Option<&str> {
        if self.record().source() != self.node {
            return None;
        }
        self.record().target()
    }

    /// Returns the node to which this node should send cuts beside those for the replica.
    pub fn successor(&self) -> Option<&str> {
        self.sends_to().and(self.record().successor.as_deref())
    }

    /// Records that a cut for the successor has failed.
    pub fn handle_successor_failure(&mut self, now: Duration) {
        self.successor_copy.handle_failure(now);
    }

    /// Returns whether this node receives the cuts.
    pub fn is_target(&self) -> bool {
        self.record().target() == Some(self.node.as_str())
    }

    /// Returns whether this node should promise to fence itself.
    pub fn wants_fence(&self) -> bool {
        let may_be_promoted = if self.usability.has_failed() {
            self.usability.is_offered
        } else {
            self.is_current
        };
        self.record().is_automatic && self.record().takeover.is_none() && may_be_promoted
    }

    /// Processes the acknowledgement of the cut that began at `cut_at`, by `peer`.
    pub fn handle_acknowledgement(&mut self, peer: &str, cut_at: Duration, now: Duration) {
        if self.sends_to() == Some(peer) {
            self.cut_at = self.cut_at.max(Some(cut_at));
            self.is_current |= now.saturating_sub(cut_at) <= CURRENT_LAG;
        } else if self.successor() == Some(peer) {
            self.successor_copy.handle_acknowledgement(cut_at);
        }
    }

    /// Records which file this node has. Returns `true` if the node has lost the volume. The
    /// replica is then ahead of any file that takes the volume's place.
    pub fn handle_file(&mut self, file: File, now: Duration) -> bool {
        if self.record().source() == self.node {
            self.empty_at = None;
        } else if file != File::Volume {
            self.empty_at = Some(now);
        }

        let is_missing = file == File::Missing && self.sends_to().is_some();
        if !is_missing {
            self.missing_since = None;
            return false;
        }
        let missing_since = *self.missing_since.get_or_insert(now);
        now >= missing_since + REPLACEMENT_TIMEOUT
    }

    /// Returns whether the replica may be changed by the blocks of `peer`.
    pub fn accepts(&self, peer: &str, files: Files) -> bool {
        self.record().source() == peer && self.is_target() && !files.has_volume
    }

    /// Returns whether a cut of `peer`, which is on the disk, may be acknowledged now. That grants
    /// a lease.
    pub fn acknowledge(&mut self, peer: &str, files: Files, now: Duration) -> bool {
        let is_accepted = self.accepts(peer, files);
        if is_accepted {
            self.acknowledged_at = now;
        }
        is_accepted
    }

    /// Makes the primary's promise to fence itself, or asks to be released from it. Call this about
    /// once a second. `can_fence` means that the cluster has enough servers, and that the kernel
    /// can isolate all pods of the volume.
    pub fn handle_tick(&mut self, can_fence: bool, now: Duration) {
        self.successor_copy.handle_tick(now);
        self.is_current &= self.lag(now).is_some_and(|lag| lag < MAX_LAG);

        let is_wanted = self.wants_fence() && can_fence;
        let is_starting = self.cut_at.is_none()
            && !self.usability.has_failed()
            && now < self.started + FIRST_CUT_TIMEOUT;
        self.saved.fence = match self.saved.fence {
            Fence::Off if is_wanted => Fence::On,
            Fence::On if !is_wanted && !is_starting => Fence::Releasing,
            unchanged => unchanged,
        };
    }

    /// Returns the age of the last cut that the other node has acknowledged to this agent.
    pub fn lag(&self, now: Duration) -> Option<Duration> {
        self.cut_at.map(|cut_at| now.saturating_sub(cut_at))
    }

    /// Returns whether the pods on this node that have the volume may use the network.
    pub fn access(&self) -> Access {
        if self.record().source() != self.node {
            Access::Denied
        } else if self.saved.fence == Fence::Off {
            Access::Unlimited
        } else if self.usability.has_failed() {
            // The failover would lose whatever the pods acknowledged from now on.
            Access::Denied
        } else {
            Access::Leased(self.cut_at.map(|cut_at| cut_at + LEASE))
        }
    }

    /// Returns whether another pod may get the volume.
    pub fn may_mount(&self, now: Duration) -> bool {
        let has_access = match self.access() {
            Access::Denied => false,
            Access::Leased(until) => until.is_some_and(|until| now < until),
            Access::Unlimited => true,
        };
        has_access && self.record().takeover != Some(Takeover::Switchover)
    }

    /// Returns the next change of the files.
    pub fn next_step(&self, files: Files, now: Duration) -> Option<Step> {
        let record = self.record();
        if record.source() != self.node {
            return self.next_cleanup_step(files, now);
        }

        if files.has_volume {
            return match files.replica {
                // A restore has written the volume. The replica may have later writes.
                File::Replica => Some(Step::KeepReplica),
                File::Partial => Some(Step::DeleteReplica),
                _ if record.takeover == Some(Takeover::Switchover) && files.is_copied => {
                    Some(Step::Demote)
                }
                _ => None,
            };
        }

        let is_due = match record.takeover {
            None | Some(Takeover::Switchover) => false,
            Some(Takeover::Released | Takeover::Forced) => true,
            Some(Takeover::Failover) => now >= self.acknowledged_at + PROMOTION_DELAY,
        };
        if is_due && files.replica == File::Replica {
            return Some(Step::Promote);
        }
        None
    }

    /// Returns the next change of the files on a node that is not the source of the volume.
    fn next_cleanup_step(&self, files: Files, now: Duration) -> Option<Step> {
        if files.has_volume {
            // Only a restore writes a file on such a node, and it changes the assignment next.
            let is_restored = self
                .empty_at
                .is_some_and(|time| now < time + RESTORE_TIMEOUT);
            if is_restored {
                return None;
            }
            return Some(Step::KeepVolume);
        }

        if !self.is_target() && files.replica != File::Missing {
            return Some(Step::DeleteReplica);
        }
        None
    }

    /// Returns the report for the controller, without `problem` and `promoted_cut`.
    pub fn report(&self, files: Files) -> Report {
        Report {
            epoch: self.record().epoch,
            file: if files.has_volume {
                File::Volume
            } else {
                files.replica
            },
            is_current: self.is_current && !self.usability.has_failed(),
            successor: self
                .successor()
                .map(|_| self.successor_copy.state(self.cut_at)),
            fence: self.saved.fence,
            has_returned_lease: self.record().is_lease_revoked
                && self.record().source() != self.node,
            unusable: self.unusable().cloned(),
            ..Report::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use api_typed::replication::{Problem, Reason};

    use super::*;

    const VOLUME: Files = Files {
        has_volume: true,
        is_copied: false,
        replica: File::Missing,
    };
    const REPLICA: Files = Files {
        has_volume: false,
        is_copied: false,
        replica: File::Replica,
    };

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn assignment(
        epoch: u64,
        [primary, replica]: [&str; 2],
        takeover: Option<Takeover>,
    ) -> Assignment {
        let record = Record {
            epoch,
            primary: primary.into(),
            replica: Some(replica.into()),
            is_automatic: true,
            takeover,
            ..Record::default()
        };
        Assignment {
            record,
            ..Assignment::default()
        }
    }

    /// Returns a node of a volume with the primary `a` and the replica `b`.
    fn node(name: &str) -> ReplicatedVolume {
        let saved = Saved {
            assignment: assignment(1, ["a", "b"], None),
            ..Saved::default()
        };
        ReplicatedVolume::new(name, saved, at(0))
    }

    #[test]
    fn promise_holds_after_a_reboot_and_until_the_next_epoch() {
        let mut primary = node("a");
        primary.handle_tick(true, at(1));
        assert_eq!(primary.access(), Access::Unlimited);

        primary.handle_acknowledgement("b", at(10), at(11));
        primary.handle_tick(true, at(11));
        assert_eq!(primary.access(), Access::Leased(Some(at(40))));
        assert!(!ReplicatedVolume::new("a", primary.saved().clone(), at(0)).may_mount(at(1)));

        primary.handle_tick(true, at(25));
        assert_eq!(primary.report(VOLUME).fence, Fence::Releasing);
        assert_eq!(
            [39, 40].map(|second| primary.may_mount(at(second))),
            [true, false]
        );

        primary.handle_assignment(assignment(2, ["a", "b"], None));
        primary.handle_tick(true, at(41));
        assert_eq!(primary.access(), Access::Unlimited);
    }

    #[test]
    fn primary_that_has_lost_its_promise_keeps_it_for_the_standby() {
        let mut with_standby = assignment(1, ["a", "b"], None);
        with_standby.record.is_standby = true;
        let mut primary = ReplicatedVolume::new("a", Saved::default(), at(0));
        primary.handle_assignment(with_standby);
        assert_eq!(
            (primary.access(), primary.report(VOLUME).fence),
            (Access::Leased(None), Fence::Releasing)
        );
    }

    #[test]
    fn restored_file_waits_for_its_assignment_but_that_of_a_former_primary_does_not() {
        let mut replica = node("b");
        replica.handle_file(File::Missing, at(10));
        replica.handle_file(File::Volume, at(11));
        assert_eq!(
            [11, 70].map(|seconds| replica.next_step(VOLUME, at(seconds))),
            [None, Some(Step::KeepVolume)]
        );

        replica.handle_assignment(assignment(2, ["b", "c"], None));
        replica.handle_file(File::Volume, at(12));
        replica.handle_assignment(assignment(3, ["c", "b"], None));
        assert_eq!(replica.next_step(VOLUME, at(13)), Some(Step::KeepVolume));
    }

    #[test]
    fn file_is_lost_unless_it_is_replaced_at_once_or_becomes_a_replica() {
        let mut primary = node("a");
        let files = [
            File::Missing,
            File::Volume,
            File::Missing,
            File::Replica,
            File::Replica,
        ];
        assert!(
            files
                .into_iter()
                .zip(0..)
                .all(|(file, step)| !primary.handle_file(file, at(step * 9)))
        );
        assert_eq!(
            [50, 52, 53].map(|seconds| primary.handle_file(File::Missing, at(seconds))),
            [false, false, true]
        );
    }

    #[test]
    fn successor_grants_no_lease_and_only_lasting_failures_are_reported() {
        use api_typed::replication::SuccessorState::{Copying, Current, Failing};

        let mut primary = node("a");
        let mut moving = assignment(2, ["a", "b"], None);
        moving.record.successor = Some("c".into());
        primary.handle_assignment(moving);
        primary.handle_acknowledgement("b", at(20), at(20));
        primary.handle_tick(true, at(20));

        primary.handle_acknowledgement("c", at(1), at(21));
        primary.handle_successor_failure(at(22));
        assert_eq!(primary.report(VOLUME).successor, Some(Copying));
        primary.handle_successor_failure(at(37));
        assert_eq!(primary.report(VOLUME).successor, Some(Failing));

        primary.handle_acknowledgement("c", at(40), at(40));
        assert_eq!(primary.report(VOLUME).successor, Some(Current));
        assert_eq!(primary.access(), Access::Leased(Some(at(50))));
    }

    #[test]
    fn least_access_is_the_most_restrictive() {
        let leases = [None, Some(at(1)), Some(at(2))].map(Access::Leased);
        assert!(
            [&[Access::Denied][..], &leases[..], &[Access::Unlimited][..]]
                .concat()
                .is_sorted()
        );
    }

    #[test]
    fn other_message_of_a_problem_is_not_reported() {
        let report = |reason, message: &str| Report {
            problem: Some(Problem {
                reason,
                message: message.into(),
            }),
            ..Report::default()
        };
        let reported = report(Reason::NoSpace, "5Mi");
        assert!(!must_report(
            Some(&reported),
            &report(Reason::NoSpace, "4Mi")
        ));
        assert!(must_report(Some(&reported), &report(Reason::Failed, "5Mi")));
        assert!(must_report(
            Some(&reported),
            &Report {
                epoch: 1,
                ..reported.clone()
            }
        ));
        assert!(must_report(None, &Report::default()));
    }

    #[test]
    fn standby_waits_for_the_last_lease_that_it_has_granted() {
        let mut replica = node("b");
        assert!(!replica.acknowledge("c", REPLICA, at(5)));
        assert!(replica.acknowledge("a", REPLICA, at(10)));

        replica.handle_assignment(assignment(2, ["b", "a"], Some(Takeover::Failover)));
        assert!(!replica.acknowledge("a", REPLICA, at(13)));
        assert_eq!(
            [49, 50].map(|seconds| replica.next_step(REPLICA, at(seconds))),
            [None, Some(Step::Promote)]
        );
        assert_eq!(
            replica.next_step(
                Files {
                    replica: File::Partial,
                    ..REPLICA
                },
                at(50)
            ),
            None
        );
    }

    #[test]
    fn previous_primary_is_isolated_and_keeps_its_file() {
        let mut previous = node("a");
        previous.handle_assignment(assignment(2, ["b", "a"], Some(Takeover::Forced)));
        assert_eq!(previous.access(), Access::Denied);
        assert_eq!(previous.next_step(VOLUME, at(1)), Some(Step::KeepVolume));
        assert!(!previous.accepts("b", VOLUME));
    }

    #[test]
    fn switchover_waits_for_the_last_cut() {
        let [mut previous, mut next] = ["a", "b"].map(node);
        let switchover = assignment(2, ["b", "a"], Some(Takeover::Switchover));
        previous.handle_assignment(switchover.clone());
        next.handle_assignment(switchover);

        assert!(previous.access() == Access::Unlimited && !previous.may_mount(at(1)));
        assert!(previous.sends_to() == Some("b") && next.accepts("a", REPLICA));
        assert_eq!(
            [
                previous.next_step(VOLUME, at(99)),
                next.next_step(REPLICA, at(99))
            ],
            [None, None]
        );
        assert_eq!(
            previous.next_step(
                Files {
                    is_copied: true,
                    ..VOLUME
                },
                at(1)
            ),
            Some(Step::Demote)
        );
    }
}
