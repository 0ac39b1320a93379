//! Creates the StorageClass `local`, once per cluster, and the CSIDriver of its volumes.
//!
//! The CSIDriver is created last, and so records that the class was created: users may change or delete the class.

use api::component::storage::IS_DEFAULT_CLASS;
use api::rbac::{READ, Rule};
use api_typed::local_volume::DRIVER;
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use serde_json::json;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller};
use crate::framework::plan::{Plan, create};
use crate::framework::watches::Watches;

const CLASS: &str = "local";

/// Controller that creates the default StorageClass. Its only key is the name of the driver.
pub struct LocalStorageClassController;

impl Controller for LocalStorageClassController {
    const NAME: &'static str = "local-storage-class-controller";
    const RULES: &'static [Rule] = &[
        Rule {
            group: "storage.k8s.io",
            resources: &["csidrivers", "storageclasses"],
            verbs: &["create", "get", "list", "watch"],
        },
        Rule { group: "", resources: &["namespaces"], verbs: READ },
    ];

    fn watches(w: &mut impl Watches<Self>) {
        // Every cluster has this namespace, so the controller runs at each start.
        w.maps::<Namespace>(|_, _| vec![Key::cluster(DRIVER)])
            .when(|change| change.is_created() && change.object.name() == "kube-system")
            .maps::<CSIDriver>(|_, _| vec![Key::cluster(DRIVER)])
            .reads::<StorageClass>();
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let mut plan = Plan::default();
        if cache.get::<CSIDriver>(key).is_some() {
            return plan;
        }
        if cache.get::<StorageClass>(&Key::cluster(CLASS)).is_none() {
            let has_default = cache
                .all::<StorageClass>()
                .any(|class| IS_DEFAULT_CLASS.iter().any(|key| class.annotation(key) == Some("true")));
            let class = json!({
                "metadata": {"name": CLASS, "annotations": {IS_DEFAULT_CLASS[0]: (!has_default).to_string()}},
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
        assert_eq!(cluster.get(CLASSES, CLASS)["metadata"]["annotations"][IS_DEFAULT_CLASS[0]], "true");
        cluster.delete(CLASSES, CLASS);
        cluster.restart();
        cluster.settle();
        assert_eq!(cluster.names(CLASSES), "");
    }

    #[test]
    fn existing_default_class_stays_the_default() {
        let mut cluster = cluster();
        let metadata = json!({"name": "nfs", "annotations": {IS_DEFAULT_CLASS[0]: "true"}});
        cluster.put(CLASSES, json!({"metadata": metadata, "provisioner": "nfs.csi.k8s.io"}));
        cluster.settle();
        assert_eq!(cluster.get(CLASSES, CLASS)["metadata"]["annotations"][IS_DEFAULT_CLASS[0]], "false");
    }
}
