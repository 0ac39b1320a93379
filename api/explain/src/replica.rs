//! State of the replicas of local volumes, for `orlop status`, plans and the web page.

use api_typed::object::Object as _;
use api_typed::replication::Record;
use api_typed::size::human_size;
use api_typed::storage::claim_key;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde::{Deserialize, Serialize};

use crate::Finding;

/// Reason of a claim that has not been protected for some minutes.
pub const UNPROTECTED: &str = "ReplicaUnprotected";
/// Reason of a replica that lacks recent writes.
pub const BEHIND: &str = "ReplicaBehind";
/// Reason of a replica that no node can take.
pub const UNPLACED: &str = "ReplicaUnplaced";
/// Reason of a node that cannot replicate.
pub const UNSUPPORTED: &str = "ReplicaUnsupported";
/// Reason of a replica that cannot take over, or not automatically.
pub const BLOCKED: &str = "FailoverBlocked";
/// Reasons that all say that a claim lacks protection, although its data is intact. They share one
/// alert, and delay no automatic reboot.
pub const PROTECTION_REASONS: [&str; 5] = [UNPROTECTED, BEHIND, UNPLACED, UNSUPPORTED, BLOCKED];

/// Reason of a claim whose primary runs, but cannot use the volume.
pub const VOLUME_UNUSABLE: &str = "VolumeUnusable";
/// Reason of a claim with damage that is not repaired.
pub const DAMAGED: &str = "ReplicaDamaged";
/// Reason of a claim whose replication waits until a user chooses the good copy.
pub const RESYNC_STOPPED: &str = "ReplicaResyncStopped";
/// Reason of a claim with damage that was repaired.
pub const REPAIRED: &str = "ReplicaRepaired";
/// Reason of a claim whose state from before a resynchronisation is kept.
pub const MISMATCH: &str = "ReplicaMismatch";

/// Returns whether a finding says that the replica of a claim does not protect it. Its pods can still use it.
pub fn is_about_replica(finding: &Finding) -> bool {
    finding.object.kind == PersistentVolumeClaim::KIND
        && (finding.reason.starts_with("Replica") || finding.reason == BLOCKED)
}

/// Replicated volume of a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Replica {
    /// Namespace of the claim.
    pub namespace: String,
    /// Name of the claim.
    pub name: String,
    /// Node that has the volume.
    pub primary: String,
    /// Node of the replica, if there is one.
    pub replica: Option<String>,
    /// What the replica does.
    pub state: State,
    /// Age of the replica: a failover would lose the writes of this time. `None` if it is unknown.
    pub lag_seconds: Option<u64>,
    /// Bytes that the primary must still compare or send.
    pub remaining_bytes: u64,
    /// Whether automatic failover is in force now.
    pub is_automatic: bool,
    /// Why a failover would not work now, as a clause about the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exposure: Option<String>,
    /// End of the last full check of both copies, in the format of RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checked_at: Option<String>,
    /// Node that gets a copy, and then replaces the replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub successor: Option<String>,
}

/// State of a replica, from the worst to the best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// A switchover or failover is in progress.
    TakingOver,
    /// No node has a replica.
    Unplaced,
    /// Neither node has said how old it is, or it may be damaged.
    #[default]
    Unknown,
    /// It is at least [`api_typed::replication::MAX_LAG`] old.
    Behind,
    /// Its first copy is not complete.
    Copying,
    /// It is only a few seconds old.
    Current,
}

// === impl Replica ===

impl Replica {
    /// Returns the roles of a volume that has a claim, without the state of its replica.
    pub fn of(volume: &PersistentVolume, record: &Record) -> Option<Self> {
        if volume.is_terminating() {
            return None;
        }

        let claim = claim_key(volume)?;
        Some(Self {
            namespace: claim.namespace.to_string(),
            name: claim.name.to_string(),
            primary: record.source().to_owned(),
            replica: record.target().map(str::to_owned),
            is_automatic: record.is_standby,
            ..Self::default()
        })
    }

    /// Returns whether a failover would work now.
    pub fn is_protected(&self) -> bool {
        self.state == State::Current && self.exposure.is_none()
    }

    /// Returns one line: `shop/data: node-1 → node-2, 3 s behind, manual failover`.
    pub fn line(&self) -> String {
        let Self {
            namespace,
            name,
            primary,
            ..
        } = self;
        let Some(replica) = &self.replica else {
            return format!("{namespace}/{name}: {primary}, no replica");
        };

        let progress = match (self.state, self.lag_seconds) {
            (State::TakingOver, _) => "changing its primary".to_owned(),
            // Only a primary that answers knows what is left.
            (State::Copying, _) if self.remaining_bytes == 0 => {
                "first copy not complete".to_owned()
            }
            (State::Copying, _) => format!("first copy, {} left", human_size(self.remaining_bytes)),
            (_, Some(seconds)) => format!("{seconds} s behind"),
            (_, None) => "lag unknown".to_owned(),
        };
        let mode = if self.is_automatic {
            "automatic"
        } else {
            "manual"
        };
        let mut line =
            format!("{namespace}/{name}: {primary} → {replica}, {progress}, {mode} failover");

        if let Some(node) = &self.successor {
            line += &format!("; the replica moves to {node}");
        }
        if let Some(why) = &self.exposure
            && !matches!(self.state, State::TakingOver | State::Copying)
        {
            line += &format!("; not protected: {why}");
        }
        line
    }

    /// Returns what a failover does: `shop/data moves to node-2, and loses at most the writes of the last 3 s`.
    pub fn failover_line(&self) -> String {
        let lost = self
            .lag_seconds
            .map_or("the writes of an unknown time".to_owned(), |seconds| {
                format!("at most the writes of the last {seconds} s")
            });
        let node = self.replica.as_deref().unwrap_or("its replica");
        format!(
            "{}/{} moves to {node}, and loses {lost}",
            self.namespace, self.name
        )
    }
}
