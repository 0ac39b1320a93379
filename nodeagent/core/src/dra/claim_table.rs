//! ResourceClaims that drivers may have prepared on this node, and the pods that use them.
//!
//! A claim is in the saved table before its drivers are called, and until all have unprepared it.
//! So no crash leaves a device prepared that nobody unprepares.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::ClaimError;

/// Claims of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimTable {
    claims: Vec<ClaimRecord>,
}

/// ResourceClaim on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRecord {
    /// Namespace of the claim.
    pub namespace: String,
    /// Name of the claim.
    pub name: String,
    /// Uid of the claim.
    pub uid: String,
    /// Drivers of its devices.
    pub drivers: BTreeSet<String>,
    /// Devices of its allocation, as `driver/pool/device`.
    pub allocated: BTreeSet<String>,
    /// Uids of the pods that use it.
    pub pods: BTreeSet<String>,
    /// Devices, once all drivers have prepared it.
    pub devices: Option<Vec<PreparedDevice>>,
    /// Whether the drivers have prepared the claim since this agent started. The flag is not saved,
    /// because a reboot undoes what drivers have done.
    #[serde(skip)]
    pub is_prepared: bool,
}

/// Device that a driver has prepared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedDevice {
    /// Requests of the claim that the device belongs to, as `request` or `request/subrequest`. If
    /// the list is empty, it belongs to all requests.
    pub requests: Vec<String>,
    /// Fully qualified names of its CDI devices.
    pub cdi_devices: Vec<String>,
}

impl PreparedDevice {
    /// Returns whether the device belongs to a request, or to one of its subrequests.
    pub(super) fn serves(&self, request: &str) -> bool {
        self.requests.is_empty()
            || self
                .requests
                .iter()
                .any(|name| name.split('/').next() == Some(request))
    }
}

// === impl ClaimTable ===

impl ClaimTable {
    /// Returns a claim by its name.
    pub fn get(&self, namespace: &str, name: &str) -> Option<&ClaimRecord> {
        self.claims
            .iter()
            .find(|record| record.namespace == namespace && record.name == name)
    }

    /// Returns all claims.
    pub fn records(&self) -> &[ClaimRecord] {
        &self.claims
    }

    /// Records that a pod uses a claim.
    ///
    /// # Errors
    /// If an earlier claim with this name is still there, or an earlier allocation of this claim.
    /// Its pod was force-deleted, and may still use the devices.
    pub fn add_pod(&mut self, claim: &ClaimRecord, pod_uid: &str) -> Result<(), ClaimError> {
        match self.get(&claim.namespace, &claim.name) {
            Some(record) if record.uid != claim.uid => {
                return Err(ClaimError::Replaced {
                    name: record.name.clone(),
                    uid: record.uid.clone(),
                });
            }
            Some(record) if record.allocated != claim.allocated => {
                return Err(ClaimError::Reallocated(record.name.clone()));
            }
            Some(_) => {}
            None => self.claims.push(claim.clone()),
        }

        if let Some(record) = self.by_uid(&claim.uid) {
            record.pods.insert(pod_uid.to_owned());
        }
        Ok(())
    }

    /// Records that all drivers have prepared a claim.
    pub fn set_prepared(&mut self, claim_uid: &str, devices: Vec<PreparedDevice>) {
        if let Some(record) = self.by_uid(claim_uid) {
            record.devices = Some(devices);
            record.is_prepared = true;
        }
    }

    /// Ends a pod's use of a claim. For its last pod, returns the claim: it must be unprepared,
    /// then [removed](Self::remove).
    pub fn release(&mut self, claim_uid: &str, pod_uid: &str) -> Option<ClaimRecord> {
        let record = self
            .by_uid(claim_uid)
            .filter(|record| record.pods.contains(pod_uid))?;
        if record.pods.len() > 1 {
            record.pods.remove(pod_uid);
            return None;
        }

        // If only some of its drivers unprepare it, the next pod must have it prepared again.
        record.devices = None;
        record.is_prepared = false;
        Some(record.clone())
    }

    /// Removes a claim that all drivers have unprepared.
    pub fn remove(&mut self, claim_uid: &str) {
        self.claims.retain(|record| record.uid != claim_uid);
    }

    fn by_uid(&mut self, claim_uid: &str) -> Option<&mut ClaimRecord> {
        self.claims
            .iter_mut()
            .find(|record| record.uid == claim_uid)
    }
}
