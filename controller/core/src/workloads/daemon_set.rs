//! DaemonSet controller: runs one pod on every eligible node.
//!
//! Each pod has a node affinity for `metadata.name` of its node; the scheduler binds it.

mod history;
pub(crate) mod node_eligibility;
mod nodes;
mod status;
#[cfg(test)]
mod tests;
mod update;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::rbac::{READ, Rule};
use api_typed::node::taints;
use api_typed::object::Object as _;
use client_core::clock::ClockStep;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{Node, Pod};
use rand::RngCore;

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::plan::{EventInfo, InvolvedObject, Plan};
use crate::framework::pod::requeue_until_available;
use crate::framework::selector;
use crate::framework::watches::{Change, Watches};
use crate::workloads::controller_ref::{affects_owner, claim};
use crate::workloads::quota_wait;

/// First delay before a failed pod is replaced. It doubles with each failure on the same node.
const INITIAL_BACKOFF_SECONDS: i64 = 1;
/// Maximum delay before a failed pod is replaced.
const MAX_BACKOFF_SECONDS: i64 = 15 * 60;

/// DaemonSet controller.
#[derive(Default)]
pub struct DaemonSetController {
    backoffs: ControllerState<PodBackoffs>,
}

/// Input of [`reconcile`].
pub struct DaemonSetInput<'a> {
    /// DaemonSet.
    pub daemon_set: &'a DaemonSet,
    /// Its pods, and the pods without a controller in its namespace.
    pub pods: Vec<Arc<Pod>>,
    /// Its ControllerRevisions, and those without a controller in its namespace.
    pub revisions: Vec<Arc<ControllerRevision>>,
    /// All nodes of the cluster.
    pub nodes: Vec<Arc<Node>>,
}

/// Backoff for replacing failed pods, by DaemonSet and node. Each failure doubles the delay.
#[derive(Default)]
pub struct PodBackoffs {
    backoffs: BTreeMap<(String, String), PodBackoff>,
}

struct PodBackoff {
    seconds: i64,
    until: Timestamp,
    /// uid of the failed pod that this backoff belongs to.
    pod: String,
}

impl Controller for DaemonSetController {
    const NAME: &'static str = "daemon-set-controller";
    const EVENT_SOURCE: &'static str = "daemonset-controller";
    const RULES: &'static [Rule] = &[
        rule("apps", &["daemonsets"], READ),
        rule("apps", &["daemonsets/status"], &["patch", "update"]),
        rule("apps", &["daemonsets/finalizers"], &["update"]),
        rule("", &["nodes"], READ),
        rule("", &["pods"], &["create", "delete", "get", "list", "patch", "watch"]),
        rule("", &["pods/binding"], &["create"]),
        rule(
            "apps",
            &["controllerrevisions"],
            &["create", "delete", "get", "list", "patch", "update", "watch"],
        ),
        quota_wait::RULE,
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<DaemonSet>()
            .when(|change| !change.is_deleted())
            .adopts::<Pod>(|set, labels| selector::matches(&set.spec.selector, labels))
            .when(affects_owner)
            .owns::<ControllerRevision>()
            .maps::<Node>(|_, change| {
                change.cache.all::<DaemonSet>().map(|set| Key::of_meta(&set.metadata)).collect()
            })
            .when(affects_eligibility)
            .maps::<DaemonSet>(|this, change| {
                this.backoffs.lock().forget(change.object.uid());
                Vec::new()
            })
            .when(|change| change.is_deleted());
        quota_wait::watch::<Self, DaemonSet>(w);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(set) = cache.get::<DaemonSet>(key) else { return Plan::default() };
        let input = DaemonSetInput {
            daemon_set: set,
            pods: cache.claimable(&**set),
            revisions: cache.claimable(&**set),
            nodes: cache.all::<Node>().cloned().collect(),
        };
        reconcile(&input, &self.backoffs, cx.now, cx.rng)
    }

    fn clock_stepped(&self, step: ClockStep) {
        self.backoffs.lock().backoffs.values_mut().for_each(|backoff| step.shift(&mut backoff.until));
    }
}

/// Returns whether a change of a node can affect which daemon pods belong on it.
fn affects_eligibility(change: &Change<Node>) -> bool {
    let taints = |node| {
        let taints = taints(node).iter();
        taints.map(|taint| (&taint.key, &taint.value, &taint.effect)).collect::<Vec<_>>()
    };
    change.differs(|node| (&node.metadata.labels, taints(node)))
}

/// Reconciles a DaemonSet.
pub fn reconcile(
    input: &DaemonSetInput,
    backoffs: &ControllerState<PodBackoffs>,
    now: Timestamp,
    rng: &mut dyn RngCore,
) -> Plan {
    let set = input.daemon_set;
    let mut plan = Plan::default();
    if selector::selects_all(&set.spec.selector) {
        let message = "This daemon set is selecting all pods. A non-empty selector is required.";
        plan.events.push(EventInfo::warning(&InvolvedObject::of(set), "SelectingAll", message));
        return plan;
    }
    if set.is_terminating() {
        return plan;
    }
    let pods = claim(set, &set.spec.selector, input.pods.iter().cloned());
    let revisions = claim(set, &set.spec.selector, input.revisions.iter().cloned());
    plan.push_parallel(pods.patches);
    plan.push_parallel(revisions.patches);
    let Some(hash) = history::sync(set, &revisions.owned, &mut plan) else {
        // Another revision has this name: the increased collision count leads to another name.
        status::increment_collision_count(set, &mut plan);
        return plan;
    };

    let by_node = nodes::by_node(&pods.owned);
    let mut changes = nodes::PodChanges::default();
    nodes::plan_pod_changes(input, &by_node, &hash, backoffs, now, &mut changes);
    let on_delete =
        set.spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete");
    if !on_delete {
        update::rolling_update(input, &by_node, &hash, now, &mut changes);
    }
    plan.events.append(&mut changes.events);
    if let Some(at) = changes.requeue_at {
        plan.requeue_at(at);
    }
    changes.write_into(set, &hash, rng, &mut plan);
    history::delete_old_revisions(set, &revisions.owned, &pods.owned, &hash, &mut plan);
    status::write(input, &by_node, &hash, now, &mut plan);
    let min_ready = set.spec.min_ready_seconds.unwrap_or(0);
    requeue_until_available(&pods.owned, min_ready, now, &mut plan);
    plan
}

// === impl PodBackoff ===

impl PodBackoff {
    /// Whether no pod has failed for twice the maximum delay, which resets the backoff.
    fn is_expired(&self, now: Timestamp) -> bool {
        now > crate::framework::time::after(self.until, 2 * MAX_BACKOFF_SECONDS)
    }
}

// === impl PodBackoffs ===

impl PodBackoffs {
    /// Returns `Ok` if the failed `pod` may be replaced now, otherwise the time when it may.
    fn may_replace(&mut self, set: &str, node: &str, pod: &str, now: Timestamp) -> Result<(), Timestamp> {
        let key = (set.to_owned(), node.to_owned());
        match self.backoffs.get_mut(&key) {
            Some(backoff) if backoff.pod == pod => {}
            Some(backoff) => {
                let doubled = (backoff.seconds * 2).min(MAX_BACKOFF_SECONDS);
                backoff.seconds = if backoff.is_expired(now) { INITIAL_BACKOFF_SECONDS } else { doubled };
                backoff.until = crate::framework::time::after(now, backoff.seconds);
                pod.clone_into(&mut backoff.pod);
            }
            None => {
                // Otherwise the entries of deleted nodes would stay as long as their DaemonSet.
                self.backoffs.retain(|_, backoff| !backoff.is_expired(now));
                let backoff =
                    PodBackoff { seconds: INITIAL_BACKOFF_SECONDS, until: now, pod: pod.to_owned() };
                self.backoffs.insert(key, backoff);
                return Ok(());
            }
        }
        match self.backoffs.get(&key) {
            Some(backoff) if backoff.until > now => Err(backoff.until),
            _ => Ok(()),
        }
    }

    /// Removes the backoff of a deleted DaemonSet.
    pub fn forget(&mut self, set_uid: &str) {
        self.backoffs.retain(|(uid, _), _| uid != set_uid);
    }
}
