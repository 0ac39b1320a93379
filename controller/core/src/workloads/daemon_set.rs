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

use std::sync::Arc;

use api::component::revision::CONTROLLER_REVISION_HASH;
use api::rbac::{READ, Rule};
use api_typed::app::has_exited;
use api_typed::node::taints;
use api_typed::object::Object as _;
use api_typed::pod::is_available;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec};

use self::node_eligibility::{NodeEligibility, NodeRequirements};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{EventInfo, Plan};
use crate::framework::pod::requeue_until_available;
use crate::framework::pod_backoff::PodBackoffs;
use crate::framework::selector;
use crate::framework::watches::{Change, Watches};
use crate::workloads::controller_ref::{affects_owner, claim};
use crate::workloads::quota_wait;

/// DaemonSet controller.
#[derive(Default)]
pub struct DaemonSetController {
    backoffs: PodBackoffs,
}

/// A DaemonSet with its nodes and pods.
struct SetState<'a> {
    set: &'a DaemonSet,
    /// Names of all nodes of the cluster, with their eligibility.
    nodes: Vec<(&'a str, NodeEligibility)>,
    by_node: nodes::ByNode,
    /// Hash of the current template.
    hash: &'a str,
    now: Timestamp,
}

impl Controller for DaemonSetController {
    const NAME: &'static str = "daemon-set-controller";
    const EVENT_SOURCE: &'static str = "daemonset-controller";
    const RULES: &'static [Rule] = &[
        rule("apps", &["daemonsets"], READ),
        rule("apps", &["daemonsets/status"], &["patch", "update"]),
        rule("apps", &["daemonsets/finalizers"], &["update"]),
        rule("", &["nodes"], READ),
        rule(
            "",
            &["pods"],
            &["create", "delete", "get", "list", "patch", "watch"],
        ),
        rule("", &["pods/binding"], &["create"]),
        rule(
            "apps",
            &["controllerrevisions"],
            &[
                "create", "delete", "get", "list", "patch", "update", "watch",
            ],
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
                change
                    .cache
                    .all::<DaemonSet>()
                    .map(|set| Key::of_meta(&set.metadata))
                    .collect()
            })
            .when(affects_eligibility);
        quota_wait::watch::<Self, DaemonSet>(w);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let Some(set) = cache.get::<DaemonSet>(key) else {
            return Plan::default();
        };
        let set: &DaemonSet = set;
        let mut plan = Plan::default();
        if selector::selects_all(&set.spec.selector) {
            let message =
                "This daemon set is selecting all pods. A non-empty selector is required.";
            plan.events
                .push(EventInfo::warning(set, "SelectingAll", message));
            return plan;
        }
        if set.is_terminating() {
            return plan;
        }

        let pods = claim(set, &set.spec.selector, cache.claimable::<Pod>(set));
        let revisions = claim(
            set,
            &set.spec.selector,
            cache.claimable::<ControllerRevision>(set),
        );
        plan.push_parallel(pods.patches);
        plan.push_parallel(revisions.patches);

        let Some(hash) = history::sync(set, &revisions.owned, &mut plan) else {
            // Another revision has this name: the increased collision count leads to another name.
            status::increment_collision_count(set, &mut plan);
            return plan;
        };

        let requirements = NodeRequirements::new(
            set.spec
                .template
                .spec
                .as_ref()
                .unwrap_or(&PodSpec::default()),
        );
        let state = SetState {
            set,
            nodes: cache
                .all::<Node>()
                .map(|node| (node.name(), requirements.eligibility(node)))
                .collect(),
            by_node: nodes::by_node(&pods.owned),
            hash: &hash,
            now: cx.now,
        };

        let mut changes = nodes::plan_pod_changes(&state, &self.backoffs, &mut plan);
        if state.is_rolling() {
            update::rolling_update(&state, &mut changes);
        }
        changes.write_into(set, &hash, cx.rng, &mut plan);

        history::delete_old_revisions(set, &revisions.owned, &pods.owned, &hash, &mut plan);
        status::write(&state, &mut plan);
        requeue_until_available(
            &pods.owned,
            set.spec.min_ready_seconds.unwrap_or(0),
            cx.now,
            &mut plan,
        );
        plan
    }
}

/// Returns whether a change of a node can affect which daemon pods belong on it.
fn affects_eligibility(change: &Change<Node>) -> bool {
    let taints = |node| {
        let taints = taints(node).iter();
        taints
            .map(|taint| (&taint.key, &taint.value, &taint.effect))
            .collect::<Vec<_>>()
    };
    change.differs(|node| (&node.metadata.labels, taints(node)))
}

// === impl SetState ===

impl SetState<'_> {
    fn pods_on(&self, node: &str) -> &[Arc<Pod>] {
        self.by_node
            .get(node)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// Returns whether the controller replaces the pods of other templates.
    fn is_rolling(&self) -> bool {
        self.set
            .spec
            .update_strategy
            .as_ref()
            .and_then(|strategy| strategy.type_.as_deref())
            != Some("OnDelete")
    }

    /// Returns whether a pod has the current template.
    fn is_updated(&self, pod: &Pod) -> bool {
        pod.label(CONTROLLER_REVISION_HASH) == Some(self.hash)
    }

    fn is_available(&self, pod: &Pod) -> bool {
        has_exited(pod) || is_available(pod, self.set.spec.min_ready_seconds.unwrap_or(0), self.now)
    }
}
