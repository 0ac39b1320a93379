//! Records the result of a backup in the condition `BackedUp` of each claim.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use backup_core::condition::{Outcome, after_backup};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use crate::cluster::Cluster;

/// Updates the conditions of all claims.
///
/// # Errors
/// When the API fails.
pub fn set_conditions(cluster: &Cluster, outcome: Outcome) -> Result<()> {
    let volumes = cluster.list::<PersistentVolume>(None)?;
    let local_volumes: BTreeSet<_> = volumes
        .iter()
        .filter(|volume| node_of(volume).is_some())
        .map(|volume| volume.name())
        .collect();
    let is_local = |name: &str| local_volumes.contains(name);

    for claim in cluster.list::<PersistentVolumeClaim>(None)? {
        let Some(condition) = after_backup(&claim, is_local, outcome, Timestamp::now()) else {
            continue;
        };

        let mut condition_patch = serde_json::to_value(&condition)?;
        // Serialization omits a missing time, but the patch needs a null to remove the previous
        // time.
        condition_patch["lastProbeTime"] = json!(condition.last_probe_time);
        let body =
            json!({"metadata": {"uid": claim.uid()}, "status": {"conditions": [condition_patch]}});
        cluster
            .patch_status(&claim, body)
            .with_context(|| format!("cannot update claim {}", claim.key()))?;
    }
    Ok(())
}
