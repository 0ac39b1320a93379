//! Creates the StorageClass `local`, once per cluster, and the CSIDriver of its volumes.
//!
//! The CSIDriver is created last, and so records that the class was created: users may change or
//! delete the class.
//!
//! The class names `local-path` and `standard` are *aliases* of the default class. If the default
//! class has another provisioner, it is copied to an alias when a claim waits for that name.

use api::component::storage::{COPY_OF_CLASS, DEFAULT_CLASS_ALIASES, IS_DEFAULT_CLASS};
use api::rbac::{READ, Rule};
use api_typed::local_volume::DRIVER;
use api_typed::object::Object as _;
use api_typed::storage::{claim_class, default_class, volume_name};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::to_json;
use crate::framework::plan::{Plan, create};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;

const CLASS: &str = "local";
/// Time for which a new claim waits for a class of its own, which may come later in the same
/// manifest.
const COPY_DELAY_SECONDS: i64 = 10;
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Controller that creates the default StorageClass. A key is the name of the driver, or an alias
/// of the default class.
pub struct LocalStorageClassController;

impl Controller for LocalStorageClassController {
    const NAME: &'static str = "local-storage-class-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "storage.k8s.io",
            &["csidrivers", "storageclasses"],
            &["create", "get", "list", "watch"],
        ),
        rule("", &["namespaces", "persistentvolumeclaims"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        // Every cluster has this namespace, so the controller runs at each start.
        w.maps::<Namespace>(|_, _| vec![Key::cluster(DRIVER)])
            .when(|change| change.is_created() && change.object.name() == "kube-system")
            .maps::<CSIDriver>(|_, _| vec![Key::cluster(DRIVER)])
            .maps::<StorageClass>(|_, _| DEFAULT_CLASS_ALIASES.map(Key::cluster).into())
            // A user who deletes a copy is about to define that class.
            .when(|change| !change.is_deleted())
            .maps::<PersistentVolumeClaim>(|_, change| match claim_class(change.object) {
                Some(name) if DEFAULT_CLASS_ALIASES.contains(&name) => vec![Key::cluster(name)],
                _ => Vec::new(),
            })
            .when(|change| change.is_created());
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        if &*key.name != DRIVER {
            return copy_default_class(cache, &key.name, cx.now);
        }

        let mut plan = Plan::default();
        if cache.get::<CSIDriver>(key).is_some() {
            return plan;
        }

        if cache.get::<StorageClass>(&Key::cluster(CLASS)).is_none() {
            let has_default =
                default_class(cache.all::<StorageClass>().map(AsRef::as_ref)).is_some();
            let class = json!({
                "metadata": {
                    "name": CLASS,
                    "annotations": {IS_DEFAULT_CLASS[0]: (!has_default).to_string()},
                },
                "provisioner": DRIVER,
                "reclaimPolicy": "Delete",
                "volumeBindingMode": "WaitForFirstConsumer",
                "allowVolumeExpansion": true,
            });
            plan.push_sequential(create::<StorageClass>(None, class).ignore_missing_or_existing());
        }

        let driver = json!({"metadata": {"name": DRIVER}, "spec": {"attachRequired": false}});
        plan.push_sequential(create::<CSIDriver>(None, driver).ignore_missing_or_existing());
        plan
    }
}

/// Creates the class `alias` if a claim waits for it, and the provisioner of the default class
/// needs such an object.
fn copy_default_class(cache: &Cache, alias: &str, now: Timestamp) -> Plan {
    let mut plan = Plan::default();
    let Some(default) = default_class(cache.all::<StorageClass>().map(AsRef::as_ref)) else {
        return plan;
    };
    let is_built_in =
        default.provisioner == DRIVER || default.provisioner.starts_with("kubernetes.io/");
    if is_built_in || cache.named::<StorageClass>("", alias).is_some() {
        return plan;
    }

    let claims = cache.all::<PersistentVolumeClaim>();
    let waiting =
        claims.filter(|claim| claim_class(claim) == Some(alias) && volume_name(claim).is_none());
    let Some(created) = waiting.map(|claim| claim.creation_timestamp()).min() else {
        return plan;
    };
    let due = add_seconds(created, COPY_DELAY_SECONDS);
    // A creation time far in the future is from a wrong clock, so do not wait for it.
    if now < due && created <= add_seconds(now, COPY_DELAY_SECONDS) {
        return Plan::with_requeue(due);
    }

    let mut class = to_json(default);
    class["metadata"] = json!({"name": alias, "annotations": {COPY_OF_CLASS: default.name()}});
    // With this, `kubectl apply` of a class with that name removes all that was copied, including
    // the annotation.
    class["metadata"]["annotations"][LAST_APPLIED] = class.to_string().into();
    plan.push_sequential(create::<StorageClass>(None, class).ignore_missing_or_existing());
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    const CLASSES: &str = "storageclasses";

    fn cluster() -> FakeCluster {
        let mut cluster = FakeCluster::new(1, &[LocalStorageClassController::NAME]);
        cluster.put("namespaces", json!({"metadata": {"name": "kube-system"}}));
        cluster
    }

    #[test]
    fn creates_the_default_class_only_once() {
        let mut cluster = cluster();
        cluster.restart_after::<LocalStorageClassController>(&Key::cluster(DRIVER), 1);
        cluster.settle();
        assert_eq!(
            cluster.get(CLASSES, CLASS)["metadata"]["annotations"][IS_DEFAULT_CLASS[0]],
            "true"
        );
        cluster.delete(CLASSES, CLASS);
        cluster.restart();
        cluster.settle();
        assert_eq!(cluster.names(CLASSES), "");
    }

    #[test]
    fn existing_default_class_stays_the_default() {
        let mut cluster = cluster();
        let metadata = json!({"name": "nfs", "annotations": {IS_DEFAULT_CLASS[0]: "true"}});
        cluster.put(
            CLASSES,
            json!({"metadata": metadata, "provisioner": "nfs.csi.k8s.io"}),
        );
        cluster.settle();
        assert_eq!(
            cluster.get(CLASSES, CLASS)["metadata"]["annotations"][IS_DEFAULT_CLASS[0]],
            "false"
        );
        let claim = json!({"metadata": {"name": "data"}, "spec": {"storageClassName": "standard"}});
        cluster.put("persistentvolumeclaims", claim);
        cluster.settle();
        assert_eq!(cluster.names(CLASSES), "local nfs");
        cluster.advance(COPY_DELAY_SECONDS);
        cluster.settle();
        let copy = cluster.get(CLASSES, "standard");
        assert_eq!(copy["provisioner"], "nfs.csi.k8s.io");
        let applied = copy["metadata"]["annotations"][LAST_APPLIED]
            .as_str()
            .unwrap();
        assert!(
            applied.contains(COPY_OF_CLASS) && applied.contains("nfs.csi.k8s.io"),
            "{applied}"
        );
    }
}
