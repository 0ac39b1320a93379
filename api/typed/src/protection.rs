//! Decides whether a replica protects its volume, and whether a planned switchover must wait.
//!
//! - A volume is *protected* if a failover would work now: its replica is complete, intact and
//!   recent, and its pods can run on the node of the replica. Otherwise it has an *exposure*.
//! - A *verification* is the full check before a planned switchover. The controller begins it when
//!   a move is requested or the primary is cordoned.
//! - A *hold* keeps the pods running on the primary until the verification has passed. The
//!   controller, the Eviction API and the commands all obey it. No failover does.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};

use crate::node::{is_node_ready, scheduling_obstacle};
use crate::object::Object as _;
use crate::replication::{File, Obstacle, Record, Report, Takeover, Unusable, Verification};
use crate::storage::claim_key;
use crate::volume_integrity::{Damage, EarlierState, Halt, Integrity, Requests, next_request};

/// Annotation of a PersistentVolume, with the value `true`: its planned switchover needs no
/// verification. The controller removes the annotation when no switchover is planned.
pub const SKIP_CHECK: &str = "local.orlop.dev/skip-check";

/// Reason why a volume is not protected. Its text is a clause about the volume.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exposure {
    /// A switchover or failover is in progress.
    #[error("it is changing its primary")]
    TakingOver,
    /// No node has a replica.
    #[error("it has no replica")]
    NoReplica,
    /// This node of the volume is not ready.
    #[error("node {0} is not ready")]
    NodeNotReady(String),
    /// The pods could not start on the node of the replica, for this reason.
    #[error("{0}")]
    PodsCannotFollow(String),
    /// The replica has damage, or a difference for which no checksum tells the right copy.
    #[error("its replica is not known to be intact")]
    Damaged,
    /// A node reports this failure.
    #[error("{0}")]
    Failing(String),
    /// A node has not reported on the present epoch.
    #[error("its nodes have not confirmed their roles")]
    Unconfirmed,
    /// The replica has no complete cut.
    #[error("its first copy is not complete")]
    Incomplete,
    /// The replica has no recent cut.
    #[error("its replica lacks recent writes")]
    Behind,
}

/// Reason why a planned switchover does not begin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Hold {
    /// The verification has reached this percentage.
    #[error("checking its replica while its pods keep running: {0}%")]
    Checking(u8),
    /// The verification has failed, or cannot succeed. The message says why, and what to do.
    #[error("{0}")]
    Failed(String),
}

/// Both copies of a volume, as its record and its nodes describe them.
#[derive(Clone, Debug)]
pub struct Copies<'a> {
    volume: &'a PersistentVolume,
    record: &'a Record,
    source: Option<&'a Node>,
    target: Option<&'a Node>,
    /// Last report of each node, whatever its epoch is: a new epoch repairs no damage.
    source_report: Report,
    target_report: Report,
}

/// Returns `NAME -n NAMESPACE` of the claim of a volume, for the commands that messages advise.
pub fn claim_arguments(volume: &PersistentVolume) -> String {
    match claim_key(volume) {
        Some(claim) => format!("{} -n {}", claim.name, claim.namespace),
        None => volume.name().to_owned(),
    }
}

// === impl Copies ===

impl<'a> Copies<'a> {
    /// Reads the reports about a volume. `find_node` returns the Node with a name.
    pub fn new(
        volume: &'a PersistentVolume,
        record: &'a Record,
        find_node: impl Fn(&str) -> Option<&'a Node>,
    ) -> Self {
        let source = find_node(record.source());
        let target = record.target().and_then(&find_node);
        // The default report has the epoch 0, which no record has, so it confirms nothing.
        let report = |node: Option<&Node>| {
            node.and_then(|node| Report::of(node, volume.name()))
                .unwrap_or_default()
        };
        Self {
            volume,
            record,
            source,
            target,
            source_report: report(source),
            target_report: report(target),
        }
    }

    /// Returns why a failover would not work now, or `None` if the volume is protected.
    pub fn exposure(&self) -> Option<Exposure> {
        if let Some(exposure) = self.missing_copy() {
            return Some(exposure);
        }
        if let Some(exposure) = self.failover_warning() {
            return Some(exposure);
        }

        // The receiver knows best why it takes no blocks, so it comes first.
        let reports = [&self.target_report, &self.source_report];
        if reports
            .iter()
            .any(|report| report.epoch != self.record.epoch)
        {
            return Some(Exposure::Unconfirmed);
        }
        if let Some(problem) = reports.into_iter().find_map(Report::failure) {
            return Some(Exposure::Failing(problem.message.clone()));
        }

        if self.target_report.file != File::Replica {
            Some(Exposure::Incomplete)
        } else if self.source_report.is_current {
            None
        } else {
            Some(Exposure::Behind)
        }
    }

    /// Returns why the volume does not have a primary and a replica on nodes that are ready.
    pub fn missing_copy(&self) -> Option<Exposure> {
        if self.record.takeover.is_some() {
            return Some(Exposure::TakingOver);
        }
        let Some(replica) = &self.record.replica else {
            return Some(Exposure::NoReplica);
        };

        for (name, node) in [(&self.record.primary, self.source), (replica, self.target)] {
            if !node.is_some_and(is_node_ready) {
                return Some(Exposure::NodeNotReady(name.clone()));
            }
        }
        None
    }

    /// Returns why the pods of the volume could not start on the node of its replica.
    pub fn pod_obstacle(&self) -> Option<String> {
        match &self.record.obstacle {
            Some(Obstacle::Immovable(why)) => Some(why.clone()),
            _ => scheduling_obstacle(self.target?),
        }
    }

    /// Returns why a failover to a complete replica would not give the pods their data.
    pub fn failover_warning(&self) -> Option<Exposure> {
        if self.is_replica_suspect() {
            return Some(Exposure::Damaged);
        }
        self.pod_obstacle().map(Exposure::PodsCannotFollow)
    }

    /// Returns why the new primary of a failover cannot turn its replica into the volume.
    pub fn promotion_failure(&self) -> Option<&str> {
        let report = &self.source_report;
        let is_failover = matches!(
            self.record.takeover,
            Some(Takeover::Failover | Takeover::Forced)
        );
        if !is_failover || report.epoch != self.record.epoch {
            return None;
        }
        match report.file {
            File::Volume => None,
            File::Replica => Some(&report.failure()?.message),
            File::Missing | File::Partial => Some("its replica is missing or incomplete"),
        }
    }

    /// Returns why a drain must leave the pods on the primary.
    ///
    /// A volume that cannot switch over anyway has no hold, so that its node can still be drained.
    pub fn drain_hold(&self) -> Option<Hold> {
        if self.pod_obstacle().is_some() {
            return None;
        }
        self.hold()
    }

    /// Returns why the pods must stay on the primary although a switchover is planned.
    pub fn hold(&self) -> Option<Hold> {
        let verification = self.record.verification?;
        if self.missing_copy().is_some() {
            return None;
        }

        let claim = claim_arguments(self.volume);
        let failed = |why: &str| {
            let advice = format!("`orlop why pvc/{claim}` shows how to recover");
            Some(Hold::Failed(format!("{why}; {advice}")))
        };
        if let Some(unusable) = self.unusable() {
            return failed(&format!("its primary cannot use it: {}", unusable.message));
        }
        if self.halt().is_some() {
            return failed("its replication has stopped, because its primary may be damaged");
        }

        let checking = Some(Hold::Checking(self.check_percent()));
        match verification {
            Verification::Due => match self.exposure() {
                None | Some(Exposure::Damaged | Exposure::Unconfirmed) => checking,
                Some(_) => None,
            },
            Verification::Running(_) => checking,
            Verification::Ended if Requests::of(self.volume).check.is_some() => checking,
            Verification::Ended => {
                if let Some(why) = self.check_failure() {
                    return Some(Hold::Failed(format!(
                        "its replica could not be checked: {why}; `orlop volume check {claim}` \
                         tries again"
                    )));
                }

                // Both copies have inherited damage, so a switchover makes nothing worse.
                if self.replica_damage().any(|damage| !damage.is_inherited) {
                    return failed("its replica has not passed the check");
                }
                None
            }
        }
    }

    /// Returns whether both nodes run a release that checks volumes.
    pub fn can_be_checked(&self) -> bool {
        self.source_report.integrity.is_some() && self.target_report.integrity.is_some()
    }

    /// Returns the last requests that the primary has carried out.
    pub fn answered(&self) -> Requests {
        match self.primary_integrity() {
            Some(integrity) => integrity.answered,
            None => Requests::default(),
        }
    }

    /// Returns a number for a request that only a check which begins from now on can answer.
    pub fn next_check(&self, now: Timestamp) -> u64 {
        let requested = Requests::of(self.volume).check;
        let pending = requested.max(self.record.running_check());
        next_request(pending, self.answered().check, now)
    }

    /// Returns the progress of a requested check.
    pub fn check_percent(&self) -> u8 {
        self.primary_integrity()
            .and_then(|integrity| integrity.check_percent)
            .unwrap_or(0)
    }

    /// Returns why the last full check could not be completed.
    pub fn check_failure(&self) -> Option<&str> {
        self.primary_integrity()?.check_failure.as_deref()
    }

    /// Returns the end of the last complete check.
    pub fn checked_at(&self) -> Option<Timestamp> {
        self.primary_integrity()?.checked_at
    }

    /// Returns why the primary cannot use the volume.
    pub fn unusable(&self) -> Option<&Unusable> {
        self.source_report.unusable.as_ref()
    }

    /// Returns why the primary sends nothing to the replica.
    pub fn halt(&self) -> Option<Halt> {
        self.primary_integrity()?.halt
    }

    /// Returns the states that the node of the replica keeps, oldest first.
    pub fn earlier_states(&self) -> &[EarlierState] {
        match &self.target_report.integrity {
            Some(integrity) => &integrity.earlier_states,
            None => &[],
        }
    }

    /// Returns the damage that either node has found, including repaired damage.
    pub fn damage(&self) -> impl Iterator<Item = &Damage> {
        let reported = self.source_report.integrity.iter();
        reported
            .chain(&self.target_report.integrity)
            .flat_map(|integrity| &integrity.damage)
    }

    /// Returns the damage that the primary or the replica still has.
    pub fn unrepaired_damage(&self) -> impl Iterator<Item = &Damage> {
        let has_copy =
            move |node: &str| node == self.record.source() || Some(node) == self.record.target();
        self.damage().filter(move |damage| {
            !damage.is_repaired
                && (damage.is_inherited || damage.node.as_deref().is_none_or(has_copy))
        })
    }

    /// Returns whether the replica is damaged, or may be.
    pub fn is_replica_suspect(&self) -> bool {
        self.replica_damage().next().is_some()
    }

    /// Returns whether the replica may have better data than the primary.
    pub fn is_primary_suspect(&self) -> bool {
        let may_be_on_primary = |damage: &Damage| {
            !damage.is_inherited && damage.node.as_deref() != self.record.target()
        };
        self.unusable().is_some()
            || self.halt().is_some()
            || self.unrepaired_damage().any(may_be_on_primary)
    }

    /// Returns the warning that the promotion of the replica can end its earlier states.
    pub fn earlier_state_warning(&self) -> Option<String> {
        let state = self.earlier_states().first()?;
        Some(format!(
            "its kept state of {:.0} may be lost when the replica takes over",
            state.time
        ))
    }

    fn replica_damage(&self) -> impl Iterator<Item = &Damage> {
        self.unrepaired_damage().filter(|damage| {
            damage.is_inherited || damage.node.as_deref() != Some(self.record.source())
        })
    }

    fn primary_integrity(&self) -> Option<&Integrity> {
        self.source_report.integrity.as_ref()
    }
}
