//! Protection of PersistentVolumes: a finalizer keeps a deleted volume as long as it is bound.

use api::component::storage::PV_PROTECTION;
use api::rbac::Rule;
use api_typed::storage::volume_phase;
use k8s_openapi::api::core::v1::PersistentVolume;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::Plan;
use crate::framework::watches::Watches;
use crate::storage::in_use_protection::protect;

/// Controller of the finalizer `kubernetes.io/pv-protection`.
pub struct PvProtection;

impl Controller for PvProtection {
    const NAME: &'static str = "pv-protection-controller";
    const RULES: &'static [Rule] = &[rule(
        "",
        &["persistentvolumes"],
        &["get", "list", "patch", "watch"],
    )];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<PersistentVolume>();
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let Some(volume) = cache.get::<PersistentVolume>(key) else {
            return Plan::default();
        };
        protect(volume.as_ref(), PV_PROTECTION, || {
            Ok(volume_phase(volume) == "Bound")
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn keeps_a_deleted_volume_while_it_is_bound() {
        let mut cluster = FakeCluster::new(1, &[PvProtection::NAME]);
        cluster.put(
            "persistentvolumes",
            json!({"metadata": {"name": "v"}, "status": {"phase": "Bound"}}),
        );
        cluster.settle();
        cluster.delete("persistentvolumes", "v");
        cluster.settle();
        cluster.patch(
            "persistentvolumes",
            "v",
            json!({"status": {"phase": "Released"}}),
        );
        cluster.settle();
        assert_eq!(cluster.names("persistentvolumes"), "");
    }
}
