//! StatefulSet controller: runs pods with stable names and claims.
//!
//! A pod is only created again when the previous one is gone from the API, and pods are never
//! deleted by force. So a node that is cut off does not lead to two running pods with one name.
//!
//! A pod's *ordinal* is the number at the end of its name. The *update revision* is the revision of
//! `spec.template`. The *current revision* is the revision that all pods had before the update.

mod claims;
mod health;
mod pods;
mod rollout;
mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use api::component::revision::CONTROLLER_REVISION_HASH;
use api::rbac::{READ, Rule};
use api_typed::app::has_exited;
use api_typed::object::Object as _;
use api_typed::pod::{is_active, is_available};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{InvolvedObject, Plan};
use crate::framework::pod::requeue_until_available;
use crate::framework::pod_backoff::PodBackoffs;
use crate::framework::watches::{Change, Watches};
use crate::workloads::blocker::{Blocker, ReportedBlockers};
use crate::workloads::controller_ref::{ClaimOptions, claim, claim_with};
use crate::workloads::controller_revision::{History, truncate};
use crate::workloads::int_or_percent::{Round, scaled_value};
use crate::workloads::quota_wait;

/// StatefulSet controller.
#[derive(Default)]
pub struct StatefulSetController {
    blockers: ReportedBlockers,
    backoffs: PodBackoffs,
}

/// A StatefulSet with its pods and revisions.
struct SetState<'a> {
    cache: Cache<'a>,
    set: &'a StatefulSet,
    /// Its pods by ordinal.
    pods: BTreeMap<i64, &'a Pod>,
    /// Name of the revision that all pods had before the update.
    current_revision: &'a str,
    /// Name of the revision of `spec.template`.
    update_revision: &'a str,
    now: Timestamp,
}

impl Controller for StatefulSetController {
    const NAME: &'static str = "statefulset-controller";
    const RULES: &'static [Rule] = &[
        rule("apps", &["statefulsets"], READ),
        rule("apps", &["statefulsets/status"], &["patch", "update"]),
        rule("apps", &["statefulsets/finalizers"], &["update"]),
        rule(
            "apps",
            &["controllerrevisions"],
            &["create", "delete", "get", "list", "patch", "watch"],
        ),
        rule(
            "",
            &["pods"],
            &["create", "delete", "get", "list", "patch", "watch"],
        ),
        rule("", &["pods/finalizers"], &["update"]),
        rule(
            "",
            &["persistentvolumeclaims"],
            &["create", "get", "list", "patch", "watch"],
        ),
        quota_wait::RULE,
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<StatefulSet>()
            .owns::<ControllerRevision>()
            .maps::<Pod>(|_, change| {
                // By name and not by owner: a pod of another owner can occupy the name.
                let pod = change.object;
                let Some((set_name, _)) = split_ordinal(pod.name()) else {
                    return Vec::new();
                };
                let key = Key::new(pod.namespace(), set_name);
                if change.cache.get::<StatefulSet>(&key).is_none() {
                    return Vec::new();
                }
                vec![key]
            })
            .maps::<PersistentVolumeClaim>(|_, change| possible_owners(change));
        quota_wait::watch::<Self, StatefulSet>(w);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let Some(set) = cache.get::<StatefulSet>(key).map(AsRef::as_ref) else {
            self.blockers.forget(key);
            return plan;
        };

        let ordinal = |pod: &Pod| {
            split_ordinal(pod.name())
                .filter(|(parent, _)| *parent == set.name())
                .map(|(_, ordinal)| ordinal)
        };
        let options = ClaimOptions {
            is_member: &|pod| ordinal(pod).is_some(),
            finalizer: None,
        };
        let pods = claim_with(
            set,
            &set.spec.selector,
            cache.claimable::<Pod>(set),
            &options,
        );
        let revisions = claim(
            set,
            &set.spec.selector,
            cache.claimable::<ControllerRevision>(set),
        );
        plan.push_parallel(pods.patches.into_iter().chain(revisions.patches).collect());
        let pods = pods.owned;
        let revisions = revisions.owned;

        let stored = set.status.clone().unwrap_or_default();
        let update_revision = if set.is_terminating() {
            stored.update_revision
        } else {
            sync_update_revision(cache, set, &revisions, &mut plan)
        };

        // Pods and the status may only refer to stored revisions, so pending writes go first.
        let update_revision = match update_revision {
            Some(revision) if plan.is_empty() => revision,
            _ => {
                plan.has_next_stage = true;
                return plan;
            }
        };

        let current = stored
            .current_revision
            .filter(|current| revisions.iter().any(|revision| revision.name() == current));
        let state = SetState {
            cache: *cache,
            set,
            pods: pods
                .iter()
                .filter_map(|pod| Some((ordinal(pod)?, pod.as_ref())))
                .collect(),
            current_revision: current.as_deref().unwrap_or(&update_revision),
            update_revision: &update_revision,
            now: cx.now,
        };

        let blocker = if set.is_terminating() {
            None
        } else {
            rollout::plan(&state, &self.backoffs, &mut plan)
        };
        let failure = match cx.failure {
            Some(failure) if !plan.is_empty() => {
                Some(Blocker::warning(failure.reason, failure.message.clone()))
            }
            _ => None,
        };

        let used_revisions: BTreeSet<&str> = pods
            .iter()
            .map(|pod| revision_of(pod))
            .chain([state.current_revision, state.update_revision])
            .collect();
        truncate(
            revisions
                .iter()
                .filter(|revision| !used_revisions.contains(revision.name())),
            set.spec.revision_history_limit,
            &mut plan,
        );

        health::record_working_revisions(&state, &mut plan);
        status::write(&state, failure.as_ref().or(blocker.as_ref()), &mut plan);
        self.blockers
            .report(&InvolvedObject::new(set), blocker, &mut plan);
        requeue_until_available(&pods, state.min_ready_seconds(), cx.now, &mut plan);
        plan
    }
}

/// Finds or creates the revision of `spec.template`, and returns its name. If another revision has
/// that name, increments the collision count and returns `None`.
fn sync_update_revision(
    cache: &Cache,
    set: &StatefulSet,
    revisions: &[Arc<ControllerRevision>],
    plan: &mut Plan,
) -> Option<String> {
    let collision_count = set
        .status
        .as_ref()
        .and_then(|status| status.collision_count);
    let history = History {
        owner: set,
        revisions,
        hash_label: "controller.kubernetes.io/hash",
        collision_count: collision_count.or(Some(0)),
    };
    let is_taken = |name: &str| {
        cache
            .named::<ControllerRevision>(set.namespace(), name)
            .is_some()
    };

    let Some(revision) = history.sync(&set.spec.template, is_taken, plan) else {
        status::increment_collision_count(set, plan);
        return None;
    };
    Some(revision.name)
}

// === impl SetState ===

impl SetState<'_> {
    fn replicas(&self) -> i32 {
        self.set.spec.replicas.unwrap_or(1).max(0)
    }

    /// Returns the ordinals that should have a pod (KEP-3335).
    fn ordinals(&self) -> Range<i64> {
        let start = i64::from(
            self.set
                .spec
                .ordinals
                .as_ref()
                .and_then(|ordinals| ordinals.start)
                .unwrap_or(0),
        );
        start..start + i64::from(self.replicas())
    }

    /// Returns whether the pod of an ordinal keeps the current revision during an update.
    fn is_below_partition(&self, ordinal: i64) -> bool {
        let strategy = self.set.spec.update_strategy.as_ref();
        let partition = strategy.and_then(|strategy| strategy.rolling_update.as_ref()?.partition);
        ordinal < self.ordinals().start + i64::from(partition.unwrap_or(0))
    }

    /// Returns whether pods are created and deleted without waiting for each other.
    fn is_parallel(&self) -> bool {
        self.set.spec.pod_management_policy.as_deref() == Some("Parallel")
    }

    /// Returns whether the controller replaces the pods of other revisions.
    fn is_rolling(&self) -> bool {
        self.set
            .spec
            .update_strategy
            .as_ref()
            .and_then(|strategy| strategy.type_.as_deref())
            != Some("OnDelete")
    }

    /// Returns the number of pods that an update may make unavailable (KEP-961).
    fn max_unavailable(&self) -> i32 {
        let strategy = self.set.spec.update_strategy.as_ref();
        let max = strategy
            .and_then(|strategy| strategy.rolling_update.as_ref()?.max_unavailable.as_ref());
        max.map_or(1, |max| scaled_value(max, self.replicas(), Round::Down))
            .max(1)
    }

    fn min_ready_seconds(&self) -> i32 {
        self.set.spec.min_ready_seconds.unwrap_or(0)
    }

    fn is_available(&self, pod: &Pod) -> bool {
        has_exited(pod) || is_active(pod) && is_available(pod, self.min_ready_seconds(), self.now)
    }

    fn pod_name(&self, ordinal: i64) -> String {
        format!("{}-{ordinal}", self.set.name())
    }
}

fn revision_of(pod: &Pod) -> &str {
    pod.label(CONTROLLER_REVISION_HASH).unwrap_or_default()
}

/// Splits a name such as `web-2` into `web` and 2. An ordinal has no leading zeros.
fn split_ordinal(name: &str) -> Option<(&str, i64)> {
    let (parent, digits) = name.rsplit_once('-')?;
    if digits != "0" && digits.starts_with('0') {
        return None;
    }
    let ordinal = digits.parse().ok()?;
    Some((parent, ordinal))
}

/// Returns the StatefulSets that a claim can belong to. Its name is `TEMPLATE-SET-ORDINAL`.
fn possible_owners(change: &Change<PersistentVolumeClaim>) -> Vec<Key> {
    let claim = change.object;
    let Some((prefix, _)) = split_ordinal(claim.name()) else {
        return Vec::new();
    };
    let keys = prefix
        .match_indices('-')
        .map(|(at, _)| Key::new(claim.namespace(), &prefix[at + 1..]));
    keys.filter(|key| change.cache.get::<StatefulSet>(key).is_some())
        .collect()
}
