//! Compares pods, Services and claims before and after a scenario.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_typed::object::{Object as _, ObjectKey};
use api_typed::pod::{is_active, is_ready, phase};
use api_typed::storage;
use apiserver_core::storage_keys;
use explain_types::ObjectId;
use explain_types::plan::{Report, ServiceEffect, WorkloadEffect};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Service};

use crate::simulation::Cluster;

/// State without the scenario.
pub(super) struct Baseline {
    pods: BTreeMap<ObjectKey, Arc<Pod>>,
    /// Owners that could not create their pods anyway.
    failures: BTreeSet<(usize, ObjectKey)>,
    claims: BTreeMap<String, PersistentVolumeClaim>,
}

// === impl Baseline ===

impl Baseline {
    pub fn of(cluster: &Cluster<'_>) -> Self {
        Self {
            pods: cluster.nodes.pods.clone(),
            failures: cluster.failures.keys().cloned().collect(),
            claims: lasting_claims(cluster),
        }
    }

    /// Whether the scenario has created a pod.
    pub fn is_new(&self, pod: &Pod) -> bool {
        self.pods
            .get(&pod.key())
            .is_none_or(|before| before.uid() != pod.uid())
    }

    /// Adds the differences to a report. In an outage, nobody has asked for fewer pods.
    pub fn compare(&self, cluster: &Cluster<'_>, is_outage: bool, report: &mut Report) {
        report.workloads = self.workloads(cluster);
        for effect in &report.workloads {
            let WorkloadEffect {
                workload,
                ready_before,
                ready_after,
                preempted,
                pending,
                ..
            } = effect;
            let name = workload.arguments();
            if *preempted > 0 {
                report.problems.push(format!(
                    "{name} loses {} to preemption",
                    count_pods(*preempted)
                ));
            }
            let is_expected =
                !is_outage || ["DaemonSet", "Job", "Node"].contains(&workload.kind.as_str());
            if *pending > 0 {
                let pods = count_pods(*pending);
                let reason = &effect.pending_reason;
                report
                    .problems
                    .push(format!("{name} is left with {pods} Pending: {reason}"));
            } else if ready_after < ready_before && !is_expected {
                let pods = count_pods(ready_before - ready_after);
                report
                    .problems
                    .push(format!("{name} loses {pods} without a replacement"));
            }
        }
        let remaining = lasting_claims(cluster);
        for (uid, claim) in &self.claims {
            if !remaining.contains_key(uid)
                && reclaim_policy(cluster, claim).as_deref() != Some("Retain")
            {
                report.problems.push(format!(
                    "{} is deleted with its data",
                    ObjectId::of(claim).arguments()
                ));
            }
        }
        for (id, message) in cluster
            .failures
            .iter()
            .filter(|(id, _)| !self.failures.contains(*id))
        {
            report
                .problems
                .push(format!("{} cannot create its pods: {message}", id.1));
        }
        for (key, [before, fewest, after]) in cluster.endpoints.changes() {
            let exists = cluster
                .api
                .stored("", "services", &key.namespace, &key.name)
                .is_some();
            if !exists || (before == fewest && before == after) {
                continue;
            }
            let service = ObjectId::named::<Service>(&key.namespace, &key.name);
            if before > 0 && fewest == 0 {
                let when = if after == 0 {
                    "afterwards"
                } else {
                    "for a while"
                };
                report.problems.push(format!(
                    "{} has no ready endpoints {when}",
                    service.arguments()
                ));
            }
            report.services.push(ServiceEffect {
                service,
                before,
                fewest,
                after,
            });
        }
    }

    fn workloads(&self, cluster: &Cluster<'_>) -> Vec<WorkloadEffect> {
        let mut effects: BTreeMap<ObjectId, WorkloadEffect> = BTreeMap::new();
        for (key, pod) in self.pods.iter().filter(|(_, pod)| is_active(pod)) {
            let effect = effects.entry(workload_of(pod)).or_default();
            effect.ready_before += usize::from(is_ready(pod));
            let after = cluster
                .nodes
                .pods
                .get(key)
                .filter(|after| after.uid() == pod.uid());
            if phase(pod) != "Pending" && after.is_none_or(|after| !is_active(after)) {
                effect.stopped += 1;
                effect.preempted += usize::from(cluster.is_preempted(pod));
            }
        }
        for (key, pod) in cluster
            .nodes
            .pods
            .iter()
            .filter(|(_, pod)| !pod.is_terminating())
        {
            let effect = effects.entry(workload_of(pod)).or_default();
            effect.ready_after += usize::from(is_active(pod) && is_ready(pod));
            let before = self
                .pods
                .get(key)
                .filter(|before| before.uid() == pod.uid());
            if phase(pod) != "Pending" {
                effect.started +=
                    usize::from(before.is_none_or(|before| phase(before) == "Pending"));
            } else if before.is_none() {
                effect.pending += 1;
                effect.pending_reason = cluster.pending_reason(pod);
            }
        }
        let changed = effects.into_iter().filter(|(_, effect)| {
            effect.stopped + effect.started + effect.pending > 0
                || effect.ready_before != effect.ready_after
        });
        changed
            .map(|(workload, effect)| WorkloadEffect { workload, ..effect })
            .collect()
    }
}

/// Returns the claims that are bound and are not being deleted, by UID. Those that a pod owns are temporary.
fn lasting_claims(cluster: &Cluster<'_>) -> BTreeMap<String, PersistentVolumeClaim> {
    let claims = cluster
        .api
        .state()
        .snapshot
        .prefix(storage_keys::prefix("", "persistentvolumeclaims").as_bytes());
    let claims = claims.filter_map(|(_, entry)| {
        // Error ignored: the API server has validated the claim.
        api_typed::json::decode::<PersistentVolumeClaim>(&entry.value()).ok()
    });
    claims
        .filter(|claim| {
            !claim.is_terminating() && claim.controller().is_none_or(|owner| owner.kind != "Pod")
        })
        .filter(|claim| {
            claim
                .status
                .as_ref()
                .is_some_and(|status| status.phase.as_deref() == Some("Bound"))
        })
        .map(|claim| (claim.uid().to_owned(), claim))
        .collect()
}

/// Returns the reclaim policy of a claim's volume; `None` if there is no volume.
fn reclaim_policy(cluster: &Cluster<'_>, claim: &PersistentVolumeClaim) -> Option<String> {
    let json = cluster
        .api
        .stored("", "persistentvolumes", "", storage::volume_name(claim)?)?;
    // Error ignored: with an unknown policy, the plan warns that the data is deleted.
    api_typed::json::decode::<PersistentVolume>(&json)
        .ok()?
        .spec?
        .persistent_volume_reclaim_policy
}

/// Returns the object that users manage a pod with.
fn workload_of(pod: &Pod) -> ObjectId {
    let Some(owner) = pod.controller() else {
        return ObjectId::of(pod);
    };
    // A Deployment names its ReplicaSets after itself and this label.
    if owner.kind == "ReplicaSet"
        && let Some(hash) = pod.label("pod-template-hash")
        && let Some(prefix) = owner.name.strip_suffix(hash)
        && let Some(name) = prefix.strip_suffix('-')
    {
        return ObjectId::new("apps", "Deployment", pod.namespace(), name);
    }
    ObjectId::of_owner(pod.namespace(), owner)
}

fn count_pods(count: usize) -> String {
    if count == 1 {
        "1 pod".to_owned()
    } else {
        format!("{count} pods")
    }
}
