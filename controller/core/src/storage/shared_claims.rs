//! Records an event for each Deployment and DaemonSet that runs several pods on one ReadWriteOnce
//! claim. Unlike the API server's warning, the event also reaches users who deploy through a tool.

use std::collections::BTreeSet;

use api::component::shared_claims::warning;
use api::component::storage::is_read_write_once;
use api::rbac::{READ, Rule};
use api_typed::object::{Object as _, TypedObject};
use api_typed::storage::claim_access_modes;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PodTemplateSpec};
use parking_lot::Mutex;
use serde::Serialize;

use crate::framework::cache::{Cache, Key, keys_in_namespace};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::to_json;
use crate::framework::plan::{EventInfo, Plan};
use crate::framework::watches::Watches;

/// Controller that warns of several writers. A key stands for the Deployment and the DaemonSet with
/// this name.
#[derive(Default)]
pub struct SharedClaimController {
    /// Deployments that have claims. The others are not decoded when a claim is created.
    with_claims: Mutex<BTreeSet<Key>>,
}

impl Controller for SharedClaimController {
    const NAME: &'static str = "shared-claim-controller";
    const RULES: &'static [Rule] = &[
        rule("apps", &["daemonsets", "deployments"], READ),
        rule("", &["persistentvolumeclaims"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.maps::<Deployment>(|this, change| {
            change.track(&mut this.with_claims.lock(), |deployment| {
                claim_names(&deployment.spec.template).next().is_some()
            });
            Vec::new()
        });
        w.maps::<Deployment>(|_, change| vec![change.key()])
            .when(|change| {
                change.differs(|deployment| deployment.metadata.generation)
                    && claim_names(&change.object.spec.template).next().is_some()
            })
            .maps::<DaemonSet>(|_, change| vec![change.key()])
            .when(|change| {
                change.differs(|set| set.metadata.generation)
                    && claim_names(&change.object.spec.template).next().is_some()
            })
            .maps::<PersistentVolumeClaim>(|this, change| {
                let cache = &change.cache;
                let namespace = change.object.namespace();
                let uses_claim =
                    |template| claim_names(template).any(|name| name == change.object.name());

                let mut keys = Vec::new();
                for key in keys_in_namespace(&this.with_claims.lock(), namespace) {
                    if let Some(deployment) = cache.get::<Deployment>(key)
                        && uses_claim(&deployment.spec.template)
                    {
                        keys.push(deployment.key());
                    }
                }
                for set in cache.in_namespace::<DaemonSet>(namespace) {
                    if uses_claim(&set.spec.template) {
                        keys.push(set.key());
                    }
                }
                keys
            })
            .when(|change| change.is_created());
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let mut plan = Plan::default();
        plan.events
            .extend(multiple_writers_event::<Deployment>(cache, key));
        plan.events
            .extend(multiple_writers_event::<DaemonSet>(cache, key));
        plan
    }
}

fn claim_names(template: &PodTemplateSpec) -> impl Iterator<Item = &str> {
    let volumes = template
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| Some(volume.persistent_volume_claim.as_ref()?.claim_name.as_str()))
}

fn multiple_writers_event<K: TypedObject + Serialize>(
    cache: &Cache,
    key: &Key,
) -> Option<EventInfo> {
    let workload: &K = cache.get::<K>(key)?;
    let message = warning(&to_json(workload), |claim| {
        let claim = cache.named::<PersistentVolumeClaim>(&key.namespace, claim);
        claim.is_some_and(|claim| is_read_write_once(claim_access_modes(claim)))
    })?;
    Some(EventInfo::warning(workload, "MultipleWriters", message))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn warns_when_the_claim_appears_and_at_each_change_of_the_spec() {
        let mut cluster = FakeCluster::new(1, &[SharedClaimController::NAME]);
        let mut events_after = |change: &dyn Fn(&mut FakeCluster)| {
            change(&mut cluster);
            cluster.settle();
            std::mem::take(&mut cluster.events).concat()
        };
        let pod = json!({
            "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "db"}}],
        });
        let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%"}});
        let deployment = json!({
            "metadata": {"name": "db"},
            "spec": {"strategy": strategy, "template": {"spec": pod}},
        });
        assert_eq!(
            events_after(&|cluster| cluster.put("deployments", deployment.clone())),
            ""
        );
        let claim = json!({"metadata": {"name": "db"}, "spec": {"accessModes": ["ReadWriteOnce"]}});
        assert!(
            events_after(&|cluster| cluster.put("persistentvolumeclaims", claim.clone()))
                .contains("strategy: Recreate")
        );
        let recreate = json!({"spec": {"strategy": {"type": "Recreate"}}});
        assert_eq!(
            events_after(&|cluster| cluster.patch("deployments", "db", recreate.clone())),
            ""
        );
        let scaled = events_after(&|cluster| {
            cluster.patch("deployments", "db", json!({"spec": {"replicas": 2}}))
        });
        assert!(
            scaled.starts_with("MultipleWriters: its replicas"),
            "{scaled}"
        );
    }
}
