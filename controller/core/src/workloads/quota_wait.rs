//! Retries the workloads of a namespace as soon as one of its quotas has more room.
//!
//! Kubernetes waits for the end of the backoff, which grows to many minutes.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::rbac::{READ, Rule};
use api_typed::component::amounts;
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::{Object as _, TypedObject};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{ReplicationController, ResourceQuota};
use parking_lot::Mutex;

use crate::framework::cache::{Key, keys_in_namespace};
use crate::framework::watches::{Change, Watches};

/// Permission that [`watch`] needs.
pub const RULE: Rule = Rule {
    group: "",
    resources: &["resourcequotas"],
    verbs: READ,
};

/// Workload whose controller creates objects that a quota can refuse.
pub trait QuotaUser: TypedObject {
    /// Returns whether the workload may be missing an object because a quota refused it.
    fn may_wait(&self) -> bool;
}

/// Reconciles the waiting workloads of kind `K` when a quota of their namespace has more room.
pub fn watch<C: 'static, K: QuotaUser>(w: &mut impl Watches<C>) {
    // Track the keys of waiting workloads, because searching the namespace would decode them all.
    let waiting: Arc<Mutex<BTreeSet<Key>>> = Arc::default();
    let tracked = Arc::clone(&waiting);
    w.maps::<K>(move |_, change| {
        change.track(&mut tracked.lock(), K::may_wait);
        Vec::new()
    })
    .maps::<ResourceQuota>(move |_, change| {
        keys_in_namespace(&waiting.lock(), change.object.namespace())
            .cloned()
            .collect()
    })
    .when(has_more_room);
}

fn has_more_room(change: &Change<ResourceQuota>) -> bool {
    match (change.old, change.new) {
        (Some(old), Some(new)) => allows_more(old, new),
        (Some(_), None) => true,
        (None, _) => false,
    }
}

fn allows_more(old: &ResourceQuota, new: &ResourceQuota) -> bool {
    let (Some(old), Some(new)) = (&old.status, &new.status) else {
        return false;
    };

    let old_usage = amounts(old.used.as_ref());
    let new_usage = amounts(new.used.as_ref());
    // A quota also refuses objects while its usage is unknown.
    old.hard != new.hard
        || new_usage
            .iter()
            .any(|(name, used)| old_usage.get(name).is_none_or(|previous| used < previous))
}

// === impl QuotaUser ===

impl QuotaUser for ReplicaSet {
    fn may_wait(&self) -> bool {
        self.condition("ReplicaFailure").is_some()
            || self.status.as_ref().map_or(0, |status| status.replicas)
                < self.spec.replicas.unwrap_or(1)
    }
}

impl QuotaUser for ReplicationController {
    fn may_wait(&self) -> bool {
        let wanted = self
            .spec
            .as_ref()
            .and_then(|spec| spec.replicas)
            .unwrap_or(1);
        self.status
            .as_ref()
            .is_none_or(|status| status.ready_replicas.unwrap_or(0) < wanted)
    }
}

impl QuotaUser for StatefulSet {
    fn may_wait(&self) -> bool {
        self.status.as_ref().map_or(0, |status| status.replicas) < self.spec.replicas.unwrap_or(1)
    }
}

impl QuotaUser for DaemonSet {
    fn may_wait(&self) -> bool {
        // This includes the additional pods of `maxSurge`.
        self.status.as_ref().is_none_or(|status| {
            status.updated_number_scheduled.unwrap_or(0) < status.desired_number_scheduled
        })
    }
}

impl QuotaUser for Deployment {
    fn may_wait(&self) -> bool {
        self.condition("Progressing")
            .is_none_or(|progressing| !progressing.is_true())
    }
}

impl QuotaUser for Job {
    fn may_wait(&self) -> bool {
        super::job::finished_condition(self).is_none()
    }
}

impl QuotaUser for CronJob {
    fn may_wait(&self) -> bool {
        self.spec.suspend != Some(true)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn more_room_queues_only_the_workloads_that_still_wait() {
        let name = "cronjob-controller";
        let mut cluster = FakeCluster::new(1, &[name]);
        for job in ["suspended", "waiting"] {
            let spec = json!({"schedule": "0 0 1 1 *", "jobTemplate": {"spec": {}}});
            cluster.put("cronjobs", json!({"metadata": {"name": job}, "spec": spec}));
        }
        cluster.patch("cronjobs", "suspended", json!({"spec": {"suspend": true}}));
        cluster.settle();
        for used in ["2", "1"] {
            let status = json!({"used": {"pods": used}});
            cluster.put(
                "resourcequotas",
                json!({"metadata": {"name": "q", "uid": "q"}, "status": status}),
            );
        }
        let index = cluster
            .manager
            .controllers()
            .iter()
            .position(|registered| registered.name == name)
            .unwrap();
        let next = || {
            cluster
                .manager
                .next_key(index, std::time::Duration::from_secs(10))
                .0
        };
        assert_eq!(
            [next(), next()],
            [Some(Key::new("default", "waiting")), None]
        );
    }

    #[test]
    fn only_a_quota_with_more_room_ends_the_wait() {
        let quota = |hard: &str, used: Value| -> ResourceQuota {
            from_value(json!({"metadata": {}, "status": {"hard": {"memory": hard}, "used": used}}))
                .unwrap()
        };
        let full = quota("1Gi", json!({"memory": "1Gi"}));
        assert!(allows_more(
            &full,
            &quota("1Gi", json!({"memory": "512Mi"}))
        ));
        assert!(allows_more(&full, &quota("2Gi", json!({"memory": "1Gi"}))));
        assert!(allows_more(&quota("1Gi", json!({})), &full));
        assert!(!allows_more(
            &quota("1Gi", json!({"memory": "512Mi"})),
            &full
        ));
        assert!(!allows_more(&full, &full));
    }
}
