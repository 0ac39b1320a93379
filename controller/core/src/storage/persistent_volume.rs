//! PersistentVolume binder: binds claims to volumes, passes other claims to their provisioner, and
//! releases the volumes of deleted claims.
//! <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#lifecycle-of-a-volume-and-claim>
//!
//! A binding has four writes, each with a resourceVersion. After a restart, the objects tell which
//! one is next:
//!
//! 1. `claimRef` of the volume, which reserves it for one claim. Schedulers and provisioners write
//!    it too.
//! 2. `volumeName` of the claim, which cannot change afterwards. Other reservations for the claim
//!    are then undone.
//! 3. The phase of the volume.
//! 4. The status of the claim.

mod claims;
#[cfg(test)]
mod tests;
mod volumes;

use api::rbac::{READ, Rule};
use api_typed::object::Object;
use api_typed::storage::{
    bound_volume_name, claim_key, claim_ref, is_available, pod_claim_keys, volume_name,
};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::Plan;
use crate::framework::watches::{Change, Watches};

/// Controller of claims and volumes. A key with a namespace names a claim.
pub struct PersistentVolumeBinder;

impl Controller for PersistentVolumeBinder {
    const NAME: &'static str = "persistent-volume-binder";
    const EVENT_SOURCE: &'static str = "persistentvolume-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "",
            &["persistentvolumeclaims", "persistentvolumes"],
            &["get", "list", "patch", "watch"],
        ),
        rule(
            "",
            &["persistentvolumeclaims/status", "persistentvolumes/status"],
            &["patch"],
        ),
        rule("", &["pods"], READ),
        rule("storage.k8s.io", &["storageclasses"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.maps::<PersistentVolumeClaim>(|_, change| {
            let reserved = change.cache.referring_to::<PersistentVolume>(&change.key());
            reserved
                .map(|volume| Key::of_meta(&volume.metadata))
                .chain([change.key()])
                .collect()
        })
        .maps::<PersistentVolume>(|_, change| keys_for_volume(change))
        .maps::<StorageClass>(|_, change| {
            claims_where(&change.cache, |claim| bound_volume_name(claim).is_none())
        })
        .maps::<Pod>(|_, change| pod_claim_keys(change.object).collect())
        .when(|change| change.differs(Object::uid));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        // Claims have a namespace, and volumes have none.
        let plan = match key.namespace_opt() {
            Some(_) => cache
                .get::<PersistentVolumeClaim>(key)
                .map(|claim| claims::reconcile(cache, claim, cx.now)),
            None => cache
                .get::<PersistentVolume>(key)
                .map(|volume| volumes::reconcile(cache, volume, cx)),
        };
        Plan {
            has_next_stage: true,
            ..plan.unwrap_or_default()
        }
    }
}

/// Returns the keys of a changed volume and of the claims that are or may become bound to it.
fn keys_for_volume(change: &Change<PersistentVolume>) -> Vec<Key> {
    let mut keys = vec![change.key()];
    for volume in change.states() {
        keys.extend(claim_key(volume));
    }

    let is_free = change.new.is_some_and(|volume| is_available(volume));
    if is_free || change.differs(claim_ref) {
        keys.extend(claims_where(&change.cache, |claim| {
            match volume_name(claim) {
                Some(name) => name == change.object.name(),
                None => is_free,
            }
        }));
    }
    keys
}

fn claims_where(cache: &Cache, condition: impl Fn(&PersistentVolumeClaim) -> bool) -> Vec<Key> {
    let claims = cache
        .all::<PersistentVolumeClaim>()
        .filter(|claim| condition(claim));
    claims.map(|claim| Key::of_meta(&claim.metadata)).collect()
}
