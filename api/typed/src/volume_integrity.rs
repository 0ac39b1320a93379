//! What nodes report about damage to the two copies of a replicated volume, and what users can ask
//! them to do about it.
//!
//! - A *full check* reads both copies, and repairs a damaged block from the other copy if the
//!   stored checksums tell which copy is right. The primary runs it.
//! - A *resynchronisation* makes the replica equal to a primary whose writes are unknown, as after
//!   a crash. It cannot tell a write from damage, so the node of the replica keeps what it
//!   overwrites: an *earlier state*.
//! - A replication is *halted* while going on could destroy the last good copy. A user ends that by
//!   choosing a copy: the replica with a move request, or the primary with [`RESUME_REQUEST`].
//!
//! A request is a number in an annotation of the PersistentVolume. The controller copies it to the
//! assignments, and removes it when the primary has reported a number that is at least as high, or
//! when the primary changes.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use crate::object::Object as _;

/// Annotation of a PersistentVolume that asks for a full check now, without the usual rate limit.
pub const CHECK_REQUEST: &str = "local.orlop.dev/check-request";
/// Annotation of a PersistentVolume by which a user declares the primary's data good, so that it
/// may overwrite the replica.
pub const RESUME_REQUEST: &str = "local.orlop.dev/resume-request";

/// Time from the end of a full check to the start of the next check.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// Time for which repaired damage stays in a report.
pub const REPAIRED_DAMAGE_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Numbers of requests about a volume.
#[serde_with::skip_serializing_none]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Requests {
    /// Value of [`CHECK_REQUEST`].
    pub check: Option<u64>,
    /// Value of [`RESUME_REQUEST`].
    pub resume: Option<u64>,
}

/// What one node knows about the integrity of a volume. Times are by the clock of that node.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Integrity {
    /// Last requests that the node has carried out. A check that failed also counts.
    #[serde(skip_serializing_if = "Requests::is_empty")]
    pub answered: Requests,
    /// End of the last complete check with the present replica. Only the primary sets it.
    pub checked_at: Option<Timestamp>,
    /// Progress of a requested check, in steps of 10 so that the report rarely changes.
    pub check_percent: Option<u8>,
    /// Why the last full check could not be completed. Only the primary sets it.
    pub check_failure: Option<String>,
    /// Damage that the node has found, with at most one entry for each copy and outcome.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub damage: Vec<Damage>,
    /// States to which the volume can return, oldest first. Only the node of the replica sets them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier_states: Vec<EarlierState>,
    /// Why the replication is halted. Only the primary sets it, together with a problem whose
    /// message has the details.
    pub halt: Option<Halt>,
}

/// Data that has changed without a write, or cannot be read.
#[serde_with::skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Damage {
    /// Node whose copy was damaged. `None` if the copies differed, and either may be right.
    pub node: Option<String>,
    /// Last time at which such damage was found.
    pub found_at: Timestamp,
    /// Size of the affected blocks. Zero if it is unknown.
    pub bytes: u64,
    /// Whether the blocks were replaced with the blocks of the other copy.
    pub is_repaired: bool,
    /// Whether the copy already had the damage when it was promoted, so that its next replica has
    /// the damage too. Only the file of the previous primary or a backup can help.
    pub is_inherited: bool,
}

/// State that a replica had before a resynchronisation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EarlierState {
    /// Number by which `orlop volume recover` knows the state.
    pub number: u64,
    /// Time at which the node deletes the state at the latest.
    pub expires: Timestamp,
    /// Time of its cut. A return to the state loses the writes since then.
    pub time: Timestamp,
    /// Disk space that it takes, rounded up to a power of two so that the report rarely changes.
    pub bytes: u64,
}

/// Reason why a primary sends nothing to its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Halt {
    /// A resynchronisation would overwrite more than the node of the replica can keep.
    TooManyDifferences,
    /// The primary's file system had errors during an earlier mount, or its file has shrunk.
    PrimarySuspect,
    /// The primary's copy does not mount, is truncated, or has file system errors now.
    /// [`RESUME_REQUEST`] does not end this halt.
    PrimaryDamaged,
    /// A reason that only a later release knows.
    #[serde(other)]
    Unknown,
}

/// Progress of a full check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CheckProgress {
    /// Offset up to which the volume has been checked.
    pub checked_bytes: u64,
    /// Size of the volume.
    pub total_bytes: u64,
}

/// Returns the number for a new request, given the numbers of the same kind that are `pending` on
/// the volume and that its primary has `answered`. The time keeps the numbers rising when a report
/// is missing.
pub fn next_request(pending: Option<u64>, answered: Option<u64>, now: Timestamp) -> u64 {
    let highest = pending.max(answered).unwrap_or(0);
    highest
        .saturating_add(1)
        .max(now.as_second().unsigned_abs())
}

// === impl Requests ===

impl Requests {
    /// Reads the annotations of a volume.
    pub fn of(volume: &PersistentVolume) -> Self {
        // Error ignored: an invalid number asks for nothing, and the controller removes it.
        let number = |key: &str| volume.annotation(key)?.parse::<u64>().ok();
        Self {
            check: number(CHECK_REQUEST),
            resume: number(RESUME_REQUEST),
        }
    }

    /// Returns whether there is no request.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

// === impl Integrity ===

impl Integrity {
    /// Returns whether the copy on `node` is known to have damage that is not repaired.
    pub fn is_damaged(&self, node: &str) -> bool {
        self.damage
            .iter()
            .any(|damage| !damage.is_repaired && damage.node.as_deref() == Some(node))
    }

    /// Returns whether the replica may have the only good copy of some blocks, according to this
    /// report of the node `primary`.
    pub fn depends_on_replica(&self, primary: &str) -> bool {
        self.halt.is_some()
            || self.damage.iter().any(|damage| {
                let may_be_on_primary = damage.node.as_deref().is_none_or(|node| node == primary);
                may_be_on_primary && !damage.is_repaired && !damage.is_inherited
            })
    }
}
