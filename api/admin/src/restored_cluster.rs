//! Identity of a cluster that was restored from a backup, and what it may do: `docs/adr/072-restored-clusters.md`.

use serde::{Deserialize, Serialize};

/// Name of the ConfigMap with the [`RestoredCluster`], in the format of the [`leader_records`](crate::leader_records).
pub const RECORD: &str = "orlop-restore";
/// Name of a ConfigMap in `kube-system` that exists until `orlop backup restore-cluster` has restored all data. A backup would
/// lack some and yet be the newest, so none is made.
pub const UNFINISHED: &str = "orlop-restore-unfinished";
/// Command that changes [`RestoreMode::Separate`] to [`RestoreMode::TakeOver`].
pub const TAKE_OVER: &str = "orlop node take-over";
/// Reason of the condition `Ready` of a Node that has not reported since the restore.
pub const NOT_REPORTED: &str = "ClusterRestored";
/// Reason of the `Status` with which a server refuses a host of another cluster with the same CA.
pub const OTHER_CLUSTER: &str = "OtherCluster";

/// Cluster that was restored from a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredCluster {
    /// Unique ID, in the form of a UID. A later restore has a greater ID, and `None` for an
    /// original is less than all.
    pub id: String,
    /// What the cluster may do. Only the [`RECORD`] has changes since the restore.
    pub mode: RestoreMode,
}

/// What a restored cluster may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreMode {
    /// It refuses the nodes of other clusters.
    Separate,
    /// It takes over the nodes that are in its backup.
    TakeOver,
    /// It is a test: it never takes over nodes, and sends nothing to the outside.
    Test,
    /// Like `Test`, but its pods can connect to the outside.
    TestWithEgress,
}

/// Returns the name that the hosts of the cluster with this ID expect in the certificate of a server.
///
/// Only the servers of restored clusters have `server_name(Some("*"))`. So the hosts of a restored cluster also stay
/// away from an original of an earlier release, which does not check their cluster.
pub fn server_name(cluster: Option<&str>) -> String {
    cluster.map_or_else(
        || crate::SERVER_NAME.to_owned(),
        |id| format!("{id}.restored.orlop.invalid"),
    )
}

/// Returns the name of the ConfigMap whose UID is the ID in backups, for a store whose revision was raised so many times.
pub fn id_config_map(restores: u64) -> String {
    format!("orlop-cluster-id-{restores}")
}

// === impl RestoreMode ===

impl RestoreMode {
    /// Whether the cluster is a test restore.
    pub fn is_test(self) -> bool {
        matches!(self, Self::Test | Self::TestWithEgress)
    }
}
