//! Finds the other side of the binding between a claim and a volume.

use api_typed::storage;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};

use crate::framework::cache::Cache;

/// Returns the volume that a claim is bound to.
pub fn volume_of<'a>(
    cache: &Cache<'a>,
    claim: &PersistentVolumeClaim,
) -> Option<&'a PersistentVolume> {
    let volume = cache.named::<PersistentVolume>("", storage::volume_name(claim)?)?;
    if !storage::is_bound_to(volume, claim) {
        return None;
    }
    Some(volume)
}

/// Returns the claim that a volume is bound to.
pub fn claim_of<'a>(
    cache: &Cache<'a>,
    volume: &PersistentVolume,
) -> Option<&'a PersistentVolumeClaim> {
    let claim = cache.get::<PersistentVolumeClaim>(&storage::claim_key(volume)?)?;
    if !storage::is_bound_to(volume, claim) {
        return None;
    }
    Some(claim)
}
