//! Taints of a node, derived from its conditions.

use api::component::taints::{NOT_READY, UNREACHABLE};
use api_typed::condition::HasConditions as _;
use api_typed::node::{STALLED_TAINT, taints};
use api_typed::time::to_api_time;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Taint};
use serde_json::json;

use crate::framework::merge_patch::to_json;
use crate::framework::plan::{Plan, merge_patch_at_revision};

const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
const PRESSURES: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    (
        "NetworkUnavailable",
        "node.kubernetes.io/network-unavailable",
    ),
];

/// Desired taints of a node, of those that this controller manages.
pub struct DesiredTaints {
    no_schedule: Vec<&'static str>,
    /// Key of the taint that evicts pods.
    pub no_execute: Option<&'static str>,
}

/// Returns the desired taints. A node that has never reported its status keeps the not-ready taints
/// from its registration. `is_avoided` says whether the node needs the taint for a stall; with
/// `None`, that taint stays as it is.
pub fn desired_taints(
    node: &Node,
    ready: &str,
    never_reported: bool,
    is_unresponsive: bool,
    is_avoided: Option<bool>,
) -> DesiredTaints {
    let not_ready_taint = match ready {
        "True" => None,
        _ if never_reported => Some(NOT_READY),
        "False" => Some(NOT_READY),
        _ => Some(UNREACHABLE),
    };

    let mut no_schedule: Vec<&'static str> = not_ready_taint.into_iter().collect();
    for (kind, key) in PRESSURES {
        let is_current = !is_unresponsive || kind == "NetworkUnavailable";
        if is_current
            && node
                .condition(kind)
                .is_some_and(|condition| condition.status == "True")
        {
            no_schedule.push(key);
        }
    }
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) {
        no_schedule.push(UNSCHEDULABLE);
    }
    let was_avoided = taints(node).iter().any(|taint| taint.key == STALLED_TAINT);
    if is_avoided.unwrap_or(was_avoided) {
        no_schedule.push(STALLED_TAINT);
    }

    DesiredTaints {
        no_schedule,
        no_execute: if never_reported {
            None
        } else {
            not_ready_taint
        },
    }
}

/// Returns the key of the NoExecute taint that this controller has set on a node.
pub fn eviction_taint(node: &Node) -> Option<&'static str> {
    let has_taint = |key: &&str| {
        taints(node)
            .iter()
            .any(|taint| taint.key == *key && taint.effect == "NoExecute")
    };
    [UNREACHABLE, NOT_READY].into_iter().find(has_taint)
}

/// Updates the node's taints.
pub fn sync(node: &Node, desired: &DesiredTaints, now: Timestamp, plan: &mut Plan) {
    let current = taints(node);
    let no_execute = desired.no_execute;
    let has_taint = |key: &str, effect: &str| {
        current
            .iter()
            .any(|taint| taint.key == key && taint.effect == effect)
    };
    let should_keep = |taint: &&Taint| match taint.effect.as_str() {
        "NoExecute" if taint.key == NOT_READY || taint.key == UNREACHABLE => {
            no_execute == Some(taint.key.as_str())
        }
        "NoSchedule" if is_managed(&taint.key) => desired.no_schedule.contains(&taint.key.as_str()),
        _ => true,
    };
    let mut next: Vec<Taint> = current.iter().filter(should_keep).cloned().collect();

    let missing = desired.no_schedule.iter().map(|key| (*key, "NoSchedule"));
    for (key, effect) in missing.chain(no_execute.map(|key| (key, "NoExecute"))) {
        if !has_taint(key, effect) {
            next.push(Taint {
                key: key.into(),
                effect: effect.into(),
                value: None,
                time_added: Some(to_api_time(now)),
            });
        }
    }

    if next != current {
        plan.push_sequential(merge_patch_at_revision::<Node>(
            &node.metadata,
            None,
            json!({"spec": {"taints": to_json(&next)}}),
        ));
    }
}

fn is_managed(key: &str) -> bool {
    [NOT_READY, UNREACHABLE, UNSCHEDULABLE, STALLED_TAINT].contains(&key)
        || PRESSURES.iter().any(|(_, managed)| *managed == key)
}
