//! Annotations by which users, the controller and nodes coordinate the replicas of local volumes:
//! `docs/adr/076-replicated-volumes.md`.
//!
//! The controller writes a [`Record`] to a PersistentVolume, and copies it to the Nodes that it names as an
//! [`Assignment`]. Each of them answers with a [`Report`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::node::{is_node_ready, scheduling_obstacle};
use crate::object::Object;
use crate::volume_integrity::{Integrity, Requests};

/// Annotation of a claim: a [`Replicate`].
pub const REPLICATE: &str = "orlop.dev/replicate";
/// Annotation of a claim: [`FAILOVER_AUTOMATIC`] or [`FAILOVER_MANUAL`].
pub const FAILOVER: &str = "orlop.dev/failover";
/// Parameter of a StorageClass: the default of [`REPLICATE`].
pub const REPLICATE_PARAMETER: &str = "replicate";
/// Parameter of a StorageClass: the default of [`FAILOVER`].
pub const FAILOVER_PARAMETER: &str = "failover";
/// Value of [`FAILOVER`]: the replica takes over when the node of the volume is lost.
pub const FAILOVER_AUTOMATIC: &str = "automatic";
/// Default value of [`FAILOVER`]: the replica takes over when a user says so.
pub const FAILOVER_MANUAL: &str = "manual";

/// Annotation of a PersistentVolume. The value is a [`Record`].
pub const RECORD: &str = "local.orlop.dev/replication";
/// Annotation of a PersistentVolume. The value is a [`MoveRequest`].
pub const MOVE_REQUEST: &str = "local.orlop.dev/move-request";
/// Annotation of a Node: this prefix and the name of a volume. The value is an [`Assignment`].
pub const ASSIGNMENT_PREFIX: &str = "assignment.local.orlop.dev/";
/// Annotation of a Node: this prefix and the name of a volume. The value is a [`Report`].
pub const REPORT_PREFIX: &str = "report.local.orlop.dev/";
/// Annotation of a cordoned Node that is being removed, so that its replicas must move. The
/// controller deletes the annotation when the node is uncordoned.
pub const LEAVING: &str = "local.orlop.dev/leaving";

/// TCP port on the first address of a node at which it receives the blocks of its replicas.
pub const PORT: u16 = formats::cidr::REPLICATION_PORT;
/// Interval between two cuts of a volume.
pub const CUT_INTERVAL: Duration = Duration::from_secs(3);
/// Age of its last cut at which a replica is behind.
///
/// The primary then asks for the end of the standby, and has the rest of its [`LEASE`] to receive the
/// acknowledgement, a later epoch. If that is late, the pods are isolated until it arrives.
pub const MAX_LAG: Duration = Duration::from_secs(15);
/// Time after the last acknowledged cut at which a primary with a standby isolates its pods.
///
/// Across a partition, only a time can end the right to write. It exceeds the time in which a hung
/// agent is restarted, so a stalled agent isolates no pod.
pub const LEASE: Duration = Duration::from_secs(30);
/// Time for which a primary must have been lost before its standby is promoted.
///
/// A lost host confirms nothing, so this is a time. Safety rests on the [`LEASE`] alone. A hung agent
/// is restarted much earlier, and causes no failover.
pub const FAILOVER_DELAY: Duration = Duration::from_secs(50);
/// Minimum number of servers for automatic failover.
pub const MIN_SERVERS: u64 = 3;

/// Whether a volume gets a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replicate {
    /// `false`.
    #[default]
    No,
    /// `if-possible`: when another node can take it. A cluster of one node is not reported.
    IfPossible,
    /// `true`.
    Yes,
}

/// What a claim and its class ask for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Whether the volume gets a replica. Automatic failover implies [`Replicate::Yes`], unless a value is set.
    pub replicate: Replicate,
    /// Whether the failover is automatic.
    pub is_automatic: bool,
}

/// Value of an annotation or parameter that is not known.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSetting {
    /// Value of `replicate`.
    #[error("replicate is {0:?}, but must be \"true\", \"false\" or \"if-possible\"")]
    Replicate(String),
    /// Value of `failover`.
    #[error("failover is {0:?}, but must be \"{FAILOVER_AUTOMATIC}\" or \"{FAILOVER_MANUAL}\"")]
    Failover(String),
}

/// Roles of the nodes of a replicated volume. Only the controller writes it.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    /// Increases when a node changes its role, and when a promise of the primary ends. See [`Fence`].
    pub epoch: u64,
    /// Node of the PersistentVolume.
    pub primary: String,
    /// Node of the replica.
    pub replica: Option<String>,
    /// Node that gets a copy beside the replica, and takes its place when that copy is current. The
    /// assignment of this node already names it as the replica.
    pub successor: Option<String>,
    /// Nodes that had a role, and have not yet reported that they have cleaned up.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub former: BTreeSet<String>,
    /// Volumes with the same group and the same nodes are cut together, and move together.
    pub group: String,
    /// Whether the user has chosen automatic failover, and nothing prevents it.
    pub is_automatic: bool,
    /// Whether the primary has promised to fence itself in this epoch, so that the replica may be promoted.
    pub is_standby: bool,
    /// How the primary gets the volume. `None` once it has it.
    pub takeover: Option<Takeover>,
    /// Whether the new primary of a [`Takeover::Failover`] grants no further lease. The previous
    /// primary answers with [`Report::has_returned_lease`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_lease_revoked: bool,
    /// Why there is no replica, or why the pods could not follow a failover.
    pub obstacle: Option<Obstacle>,
    /// Whether the other volumes of a pod keep it on the primary, however much room there is.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_tied: bool,
    /// Claim without a replica on the primary that a pod of the volume also needs, so that a failover would not help.
    pub unreplicated_claim: Option<String>,
    /// Last takeover that may have lost writes.
    pub last_failover: Option<Failover>,
    /// State of the check before a planned switchover. `None` if a switchover waits for no check:
    /// the user skips it, or a node or the controller is of a release without checks.
    pub verification: Option<Verification>,
    /// Time since which the replica has not protected the volume, by the clock of the controller.
    /// `None` also while there is no replica, or the primary is not ready.
    pub unprotected_since: Option<Timestamp>,
}

/// State of the full check before a planned switchover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verification {
    /// The check begins when a switchover is planned.
    Due,
    /// The primary must answer the request for a check that has this number.
    Running(u64),
    /// The primary has answered, and its report has the result.
    Ended,
}

/// How a new primary gets its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Takeover {
    /// It waits. The previous primary, which the record names as the replica, still has the volume.
    Switchover,
    /// It uses its file at once, which has all writes.
    Released,
    /// It uses its replica when the last lease that it has granted has ended.
    Failover,
    /// It uses its replica at once. The previous primary had made no promise, or has returned its
    /// lease.
    Forced,
}

/// What keeps the controller from protecting a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// The cluster has no other node.
    SingleNode,
    /// No other node can take the replica. The message says why.
    Unplaced(String),
    /// There is a replica, but a pod of the volume could not run on its node. The message says why.
    Immovable(String),
    /// There is a replica, but it cannot take over automatically. The message says why.
    NotAutomatic(String),
    /// The [`Settings`] are not valid, so the previous ones stay. The message says why.
    InvalidSetting(String),
}

/// Takeover that may have lost writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failover {
    /// Previous primary. Its file has the writes that were lost.
    pub from: String,
    /// Time from which writes may be missing. `None` until the new primary has reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_since: Option<Timestamp>,
    /// Set if the previous primary has handed the volume over. Otherwise that node was lost, or a
    /// user has asked for the takeover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<Handover>,
}

/// Automatic failover away from a primary that could not use a volume of the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// What the primary has reported.
    pub cause: Unusable,
    /// Start of the failover, by the clock of the controller.
    pub time: Timestamp,
}

/// Reason why a primary cannot use its volume: `docs/adr/102-unusable-volumes.md`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unusable {
    /// Part that has failed.
    pub fault: Fault,
    /// Clause about the volume, such as "its file is missing".
    pub message: String,
}

/// Part whose failure makes a volume [`Unusable`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// The host's disk returns errors or is read-only, or the file is missing or truncated.
    Disk,
    /// The file system inside the volume has stopped, or does not mount. The replica can have the
    /// same fault.
    #[serde(other)]
    FileSystem,
}

/// Request of a user to move a replicated volume. The controller removes it when it is done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveRequest {
    /// Node that becomes the primary. If it does not have the replica, it gets it first.
    pub to: String,
    /// Primary whose last writes the user has agreed to lose: the node uses the file that it has. The request is void if
    /// another node has become the primary since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abandon: Option<String>,
}

/// What a node must know about a volume whose [`Record`] names it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Assignment {
    /// Record, without `obstacle` and `last_failover`.
    pub record: Record,
    /// First address of the other one of primary and replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_address: Option<IpAddr>,
    /// First address of the successor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub successor_address: Option<IpAddr>,
    /// Images of the pods of the volume. The node of the replica pulls them in advance, if it can.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub images: BTreeSet<String>,
    /// Maximum size of the volume's file. The node of the replica refuses a larger one.
    pub max_bytes: u64,
    /// Requests of users that are not answered yet.
    #[serde(skip_serializing_if = "Requests::is_empty")]
    pub requests: Requests,
    /// Claim that gets the events about damage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<ClaimReference>,
}

/// Identity of the claim of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClaimReference {
    /// Namespace of the claim.
    pub namespace: String,
    /// Name of the claim.
    pub name: String,
    /// UID of the claim.
    pub uid: String,
}

/// State of a volume on a node. The node writes it only when it changes.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// Epoch of the assignment that the node has saved.
    pub epoch: u64,
    /// File that the node has.
    pub file: File,
    /// Whether the replica has acknowledged a recent cut. Only the node that sends the cuts sets it.
    pub is_current: bool,
    /// State of the copy to [`Record::successor`]. Only the primary sets it, and only if its
    /// release can send to two nodes.
    pub successor: Option<SuccessorState>,
    /// Promise of the primary.
    pub fence: Fence,
    /// Whether the node has seen [`Record::is_lease_revoked`], and has isolated its pods.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_returned_lease: bool,
    /// Why the node that should send the cuts cannot use the volume.
    pub unusable: Option<Unusable>,
    /// Why the node cannot do its part.
    pub problem: Option<Problem>,
    /// Time of the last cut of the replica that the node has promoted in this epoch, by its own clock.
    pub promoted_cut: Option<Timestamp>,
    /// What the node knows about damage. `None` if its release does not check volumes.
    pub integrity: Option<Integrity>,
}

/// State of the copy to the successor of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SuccessorState {
    /// The successor has no recent cut yet.
    Copying,
    /// The successor has acknowledged a recent cut.
    Current,
    /// The last attempt to copy failed. The log of the primary says why.
    Failing,
}

/// File of a volume on a node. Files that are kept for the user do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum File {
    /// There is none.
    #[default]
    Missing,
    /// Replica whose first copy is not complete.
    Partial,
    /// Replica with a complete cut.
    Replica,
    /// File that pods can mount.
    Volume,
}

/// Promise of a primary to isolate its pods whenever it has no [`LEASE`]. It holds until the epoch ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fence {
    /// There is no promise.
    #[default]
    Off,
    /// The controller may make the replica a standby.
    On,
    /// The promise still holds, but the controller must begin a new epoch without a standby.
    Releasing,
}

/// Failure of a node's part in a replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Kind of the failure.
    pub reason: Reason,
    /// What failed, and why.
    pub message: String,
}

/// Kind of a [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// The kernel lacks something.
    Unsupported,
    /// The other node does not answer.
    Unreachable,
    /// The disk of the replica is full.
    NoSpace,
    /// The replica works, but the primary cannot promise to fence itself.
    Unfenced,
    /// Anything else.
    Failed,
}

/// Reads the annotations of a node that have a prefix, by the names of their volumes.
fn by_volume<T: DeserializeOwned>(
    node: &Node,
    prefix: &str,
) -> BTreeMap<String, serde_json::Result<T>> {
    let annotations = node.metadata.annotations.iter().flatten();
    let decoded = annotations.filter_map(|(key, value)| {
        Some((
            key.strip_prefix(prefix)?.to_owned(),
            serde_json::from_str(value),
        ))
    });
    decoded.collect()
}

// === impl Replicate ===

impl Replicate {
    /// Returns the value of [`REPLICATE`].
    pub fn as_str(self) -> &'static str {
        match self {
            Self::No => "false",
            Self::IfPossible => "if-possible",
            Self::Yes => "true",
        }
    }
}

// === impl Settings ===

impl Settings {
    /// Reads the annotations of a claim. The parameters of its class are their defaults, and also replace `if-possible`.
    ///
    /// # Errors
    /// If a value is not known.
    pub fn of(
        claim: &PersistentVolumeClaim,
        class: Option<&StorageClass>,
    ) -> Result<Self, InvalidSetting> {
        let parameter = |key: &str| Some(class?.parameters.as_ref()?.get(key)?.as_str());
        // `orlop deploy` gives that value to every claim, which must not undo the choice of a class.
        let own = claim.annotation(REPLICATE);
        let chosen = own.filter(|value| *value != Replicate::IfPossible.as_str());
        Self::parse(
            chosen.or_else(|| parameter(REPLICATE_PARAMETER)).or(own),
            claim
                .annotation(FAILOVER)
                .or_else(|| parameter(FAILOVER_PARAMETER)),
        )
    }

    /// Parses the values of [`REPLICATE`] and [`FAILOVER`].
    ///
    /// # Errors
    /// If one is not known.
    pub fn parse(replicate: Option<&str>, failover: Option<&str>) -> Result<Self, InvalidSetting> {
        let is_automatic = match failover {
            None | Some(FAILOVER_MANUAL) => false,
            Some(FAILOVER_AUTOMATIC) => true,
            Some(other) => return Err(InvalidSetting::Failover(other.to_owned())),
        };
        let replicate = match replicate {
            None if is_automatic => Replicate::Yes,
            None => Replicate::No,
            Some(value) => [Replicate::No, Replicate::IfPossible, Replicate::Yes]
                .into_iter()
                .find(|mode| mode.as_str() == value)
                .ok_or_else(|| InvalidSetting::Replicate(value.to_owned()))?,
        };
        Ok(Self {
            replicate,
            is_automatic: is_automatic && replicate != Replicate::No,
        })
    }
}

// === impl Record ===

impl Record {
    /// Reads the annotation of a volume. `None` if it is not replicated.
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        // Error ignored: the controller replaces an invalid record, and nothing is promoted without one.
        serde_json::from_str(volume.annotation(RECORD)?).ok()
    }

    /// Returns the node that has the volume, and sends the cuts.
    pub fn source(&self) -> &str {
        match (&self.replica, self.takeover) {
            (Some(previous), Some(Takeover::Switchover)) => previous,
            _ => &self.primary,
        }
    }

    /// Returns the node that receives the cuts.
    pub fn target(&self) -> Option<&str> {
        if self.takeover == Some(Takeover::Switchover) {
            Some(&self.primary)
        } else {
            self.replica.as_deref()
        }
    }

    /// Returns the report of a node about a volume, if it is about the epoch of this record.
    pub fn report(&self, node: &Node, volume: &str) -> Option<Report> {
        Report::of(node, volume).filter(|report| report.epoch == self.epoch)
    }

    /// Returns whether a node is ready and the target, and has a complete replica of a volume, however old that is.
    pub fn has_usable_replica(&self, node: &Node, volume: &str) -> bool {
        self.target() == Some(node.name())
            && is_node_ready(node)
            && self
                .report(node, volume)
                .is_some_and(|report| report.file == File::Replica)
    }

    /// Returns whether a volume can move from its source to its target at once, without losing a write.
    pub fn can_switch_over(&self, source: &Node, target: &Node, volume: &str) -> bool {
        let is_target_damaged = [source, target]
            .into_iter()
            .filter_map(|node| self.report(node, volume)?.integrity)
            .any(|integrity| integrity.is_damaged(target.name()));

        is_node_ready(source)
            && !is_target_damaged
            && self
                .report(source, volume)
                .is_some_and(|report| report.file == File::Volume && report.is_current)
            && self.has_usable_replica(target, volume)
            && self
                .report(target, volume)
                .is_some_and(|report| report.failure().is_none())
            && scheduling_obstacle(target).is_none()
    }

    /// Returns the number of the check for which a planned switchover waits.
    pub fn running_check(&self) -> Option<u64> {
        match self.verification {
            Some(Verification::Running(number)) => Some(number),
            _ => None,
        }
    }

    /// Returns whether the nodes get an [`Assignment`]. They get none until the volume has its first replica.
    pub fn is_assigned(&self) -> bool {
        self.epoch > 1 || self.replica.is_some()
    }

    /// Returns the nodes that have a role, or must clean up.
    pub fn nodes(&self) -> impl Iterator<Item = &str> {
        [&self.primary]
            .into_iter()
            .chain(&self.replica)
            .chain(&self.successor)
            .chain(&self.former)
            .map(String::as_str)
    }
}

// === impl MoveRequest ===

impl MoveRequest {
    /// Returns the request that moves a volume from the node `lost` to `replica`, without its last writes. `None` unless
    /// `lost` has the volume, and `replica` is ready and has a complete replica of it, and its pods need no
    /// unreplicated claim of `lost`.
    pub fn failover(volume: &PersistentVolume, lost: &str, replica: &Node) -> Option<Self> {
        let record = Record::of(volume)
            .filter(|record| record.source() == lost && record.unreplicated_claim.is_none())?;
        record
            .has_usable_replica(replica, volume.name())
            .then(|| Self {
                to: replica.name().to_owned(),
                abandon: Some(lost.to_owned()),
            })
    }

    /// Reads the annotation of a volume.
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        // Error ignored: nothing moves, and the controller removes the annotation.
        serde_json::from_str(volume.annotation(MOVE_REQUEST)?).ok()
    }
}

// === impl Assignment ===

impl Assignment {
    /// Reads the assignments of a node, by the names of their volumes. An invalid one must not be taken for a missing one.
    pub fn all(node: &Node) -> BTreeMap<String, serde_json::Result<Self>> {
        by_volume(node, ASSIGNMENT_PREFIX)
    }

    /// Reads the assignment of a node for a volume, for the controller.
    pub fn of(node: &Node, volume: &str) -> Option<Self> {
        // Error ignored: the controller replaces or removes an invalid assignment.
        serde_json::from_str(node.annotation(&format!("{ASSIGNMENT_PREFIX}{volume}"))?).ok()
    }
}

// === impl Report ===

impl Report {
    /// Reads the reports of a node, by the names of their volumes.
    pub fn all(node: &Node) -> BTreeMap<String, serde_json::Result<Self>> {
        by_volume(node, REPORT_PREFIX)
    }

    /// Reads the report of a node about a volume, whatever its epoch is.
    pub fn of(node: &Node, volume: &str) -> Option<Self> {
        // Error ignored: an invalid report confirms nothing, like a missing one.
        serde_json::from_str(node.annotation(&format!("{REPORT_PREFIX}{volume}"))?).ok()
    }

    /// Returns whether the node has the file that pods mount, and knows of no fault that keeps them
    /// from using it.
    pub fn has_usable_volume(&self) -> bool {
        self.file == File::Volume && self.unusable.is_none()
    }

    /// Returns the problem, if it keeps the volume from being copied.
    pub fn failure(&self) -> Option<&Problem> {
        self.problem
            .as_ref()
            .filter(|problem| problem.reason != Reason::Unfenced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn automatic_failover_implies_a_replica_unless_that_is_turned_off() {
        let parse = |replicate, failover| {
            Settings::parse(replicate, failover).map(|it| (it.replicate, it.is_automatic))
        };
        assert_eq!(parse(None, None), Ok((Replicate::No, false)));
        assert_eq!(parse(None, Some("automatic")), Ok((Replicate::Yes, true)));
        assert_eq!(
            parse(Some("if-possible"), Some("automatic")),
            Ok((Replicate::IfPossible, true))
        );
        assert_eq!(
            parse(Some("false"), Some("automatic")),
            Ok((Replicate::No, false))
        );
        assert_eq!(
            parse(Some("yes"), None),
            Err(InvalidSetting::Replicate("yes".into()))
        );
        assert_eq!(
            parse(None, Some("auto")),
            Err(InvalidSetting::Failover("auto".into()))
        );
    }
}
