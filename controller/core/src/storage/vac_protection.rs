//! Protection of VolumeAttributesClasses: a finalizer keeps a deleted class as long as a claim or
//! volume names it.

use api::component::storage::VAC_PROTECTION;
use api::rbac::{READ, Rule};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::Plan;
use crate::framework::watches::Watches;
use crate::storage::in_use_protection::protect;

/// Controller of the finalizer `kubernetes.io/vac-protection`.
pub struct VacProtection;

impl Controller for VacProtection {
    const NAME: &'static str = "volumeattributesclass-protection-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "storage.k8s.io",
            &["volumeattributesclasses"],
            &["get", "list", "patch", "watch"],
        ),
        rule("", &["persistentvolumeclaims", "persistentvolumes"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<VolumeAttributesClass>()
            .maps::<PersistentVolume>(|_, change| {
                match change.old.and_then(|old| volume_class(old)) {
                    Some(class) => vec![Key::cluster(class)],
                    None => Vec::new(),
                }
            })
            .maps::<PersistentVolumeClaim>(|_, change| {
                let Some(claim) = change.old else {
                    return Vec::new();
                };
                claim_classes(claim).map(Key::cluster).collect()
            });
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let Some(class) = cache.get::<VolumeAttributesClass>(key) else {
            return Plan::default();
        };

        protect(class.as_ref(), VAC_PROTECTION, || {
            let volume_references = cache
                .all::<PersistentVolume>()
                .filter_map(|volume| volume_class(volume));
            let claim_references = cache
                .all::<PersistentVolumeClaim>()
                .flat_map(|claim| claim_classes(claim));
            Ok(volume_references
                .chain(claim_references)
                .any(|name| *name == *key.name))
        })
    }
}

fn volume_class(volume: &PersistentVolume) -> Option<&str> {
    volume
        .spec
        .as_ref()?
        .volume_attributes_class_name
        .as_deref()
}

/// Returns the requested class of a claim, the current one, and the target of a modification.
fn claim_classes(claim: &PersistentVolumeClaim) -> impl Iterator<Item = &str> {
    let status = claim.status.as_ref();
    let requested = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_attributes_class_name.as_deref());
    let current = status.and_then(|status| status.current_volume_attributes_class_name.as_deref());
    let target = status
        .and_then(|status| status.modify_volume_status.as_ref())
        .and_then(|modification| modification.target_volume_attributes_class_name.as_deref());

    [requested, current, target].into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn keeps_a_deleted_class_while_a_volume_or_claim_names_it() {
        const CLASSES: &str = "volumeattributesclasses";
        let mut cluster = FakeCluster::new(1, &[VacProtection::NAME]);
        for name in ["of-claim", "of-volume", "unused"] {
            cluster.put(
                CLASSES,
                json!({"metadata": {"name": name}, "driverName": "d"}),
            );
            cluster.settle();
            cluster.delete(CLASSES, name);
            let status = json!({"currentVolumeAttributesClassName": "of-claim"});
            cluster.put(
                "persistentvolumeclaims",
                json!({"metadata": {"name": "c"}, "status": status}),
            );
            let spec = json!({"volumeAttributesClassName": "of-volume"});
            cluster.put(
                "persistentvolumes",
                json!({"metadata": {"name": "v"}, "spec": spec}),
            );
        }
        cluster.settle();
        assert_eq!(cluster.names(CLASSES), "of-claim of-volume");
        cluster.delete("persistentvolumeclaims", "c");
        cluster.delete("persistentvolumes", "v");
        cluster.settle();
        assert_eq!(cluster.names(CLASSES), "");
    }
}
