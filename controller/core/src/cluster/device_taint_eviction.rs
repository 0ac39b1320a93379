//! Device taint eviction controller: deletes pods whose devices have a NoExecute taint, from a
//! ResourceSlice or a DeviceTaintRule, that their claim does not tolerate, or no longer (KEP-5055).

use std::collections::BTreeMap;
use std::time::Duration;

use api::component::devices::{DeviceId, matching_tolerations, results};
use api::component::taints::NO_EXECUTE;
use api::json::fields::text;
use api::rbac::{READ, Rule};
use api_typed::devices::{consumers, is_pod, pod_claim_names};
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use client_core::clock::MonotonicTime;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceTaintRule, ResourceClaim, ResourceSlice};
use serde_json::Value;

use super::taint_eviction::add_disruption_target;
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::merge_patch::to_json;
use crate::framework::plan::{EventInfo, Plan, delete};
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;

/// Maximum time until a claim whose toleration will end is reconciled again.
const MAX_WAIT_SECONDS: i64 = 60;

/// Device taint eviction controller. Its keys are claims.
///
/// As for the taints of nodes, a toleration time starts when the controller first sees the taint,
/// not at `timeAdded`.
#[derive(Default)]
pub struct DeviceTaintEvictionController {
    /// When each taint was first seen, by claim and by the key of the taint.
    first_seen: ControllerState<BTreeMap<Key, BTreeMap<String, MonotonicTime>>>,
}

impl Controller for DeviceTaintEvictionController {
    const NAME: &'static str = "device-taint-eviction-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["pods"], &["delete", "get", "list", "watch"]),
        rule("", &["pods/status"], &["patch"]),
        rule(
            "resource.k8s.io",
            &["devicetaintrules", "resourceclaims", "resourceslices"],
            READ,
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<ResourceClaim>()
            .maps::<ResourceSlice>(|_, change| reserved_claims(&change.cache))
            .when(|change| change.states().any(|slice| has_no_execute_taint(slice)))
            .maps::<DeviceTaintRule>(|_, change| reserved_claims(&change.cache))
            .maps::<Pod>(|_, change| {
                let names = pod_claim_names(change.object);
                names
                    .map(|name| Key::new(change.object.namespace(), name))
                    .collect()
            })
            .when(|change| change.has_become(|pod| node_name(pod).is_some()));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let previous = self.first_seen.lock().remove(key).unwrap_or_default();
        let Some(claim) = cache
            .get::<ResourceClaim>(key)
            .filter(|claim| !consumers(claim).is_empty())
        else {
            return plan;
        };

        // Find out how much longer the claim tolerates each taint of its devices.
        let status = to_json(&claim.status);
        let mut first_seen = BTreeMap::new();
        let mut remaining = Vec::new();
        for result in results(&status["allocation"]) {
            for taint in no_execute_taints(cache, DeviceId::of(result)) {
                let name = text(&taint["key"]);
                let since = previous.get(name).copied().unwrap_or(cx.moment);
                first_seen.insert(name.to_owned(), since);
                let elapsed = cx.moment.saturating_sub(since);
                if let Some(time) = toleration_time(result, &taint) {
                    remaining.push(time.saturating_sub(elapsed));
                }
            }
        }
        if !first_seen.is_empty() {
            self.first_seen.lock().insert(key.clone(), first_seen);
        }

        match remaining.into_iter().min() {
            None => {}
            Some(time) if time.is_zero() => evict(cache, claim, cx, &mut plan),
            Some(time) => {
                let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
                plan.requeue_at(add_seconds(cx.now, seconds.clamp(1, MAX_WAIT_SECONDS)));
            }
        }
        plan
    }
}

fn reserved_claims(cache: &Cache) -> Vec<Key> {
    cache
        .all::<ResourceClaim>()
        .filter(|claim| !consumers(claim).is_empty())
        .map(|claim| claim.key())
        .collect()
}

fn has_no_execute_taint(slice: &ResourceSlice) -> bool {
    let mut taints = slice
        .spec
        .devices
        .iter()
        .flatten()
        .flat_map(|device| device.taints.iter().flatten());
    taints.any(|taint| taint.effect == NO_EXECUTE)
}

/// Returns the NoExecute taints of a device, from the newest generation of its pool and from rules.
fn no_execute_taints(cache: &Cache, id: DeviceId<'_>) -> Vec<Value> {
    let pool = cache
        .all::<ResourceSlice>()
        .filter(|slice| slice.spec.driver == id.driver && slice.spec.pool.name == id.pool);
    let pool: Vec<_> = pool.collect();
    let newest = pool.iter().map(|slice| slice.spec.pool.generation).max();
    let slices = pool
        .iter()
        .filter(|slice| Some(slice.spec.pool.generation) == newest);

    let devices = slices
        .flat_map(|slice| slice.spec.devices.iter().flatten())
        .filter(|device| device.name == id.device);
    let device_taints = devices.flat_map(|device| device.taints.iter().flatten());
    let mut taints: Vec<Value> = device_taints
        .filter(|taint| taint.effect == NO_EXECUTE)
        .map(to_json)
        .collect();

    for rule in cache
        .all::<DeviceTaintRule>()
        .filter(|rule| rule.spec.taint.effect == NO_EXECUTE)
    {
        let rule = to_json(rule.as_ref());
        if id.is_selected_by(&rule) {
            taints.push(rule["spec"]["taint"].clone());
        }
    }
    taints
}

/// Returns for how long an allocated device may have a taint; `None` for ever.
fn toleration_time(result: &Value, taint: &Value) -> Option<Duration> {
    let mut matching = matching_tolerations(&result["tolerations"], taint).peekable();
    if matching.peek().is_none() {
        return Some(Duration::ZERO);
    }

    let seconds = matching
        .filter_map(|toleration| toleration["tolerationSeconds"].as_i64())
        .min()?;
    Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

/// Adds the deletion of the bound pods that use a claim.
fn evict(cache: &Cache, claim: &ResourceClaim, cx: &Context, plan: &mut Plan) {
    let mut conditions = Vec::new();
    let mut deletions = Vec::new();
    for consumer in consumers(claim).iter().filter(|consumer| is_pod(consumer)) {
        let Some(pod) = cache
            .named::<Pod>(claim.namespace(), &consumer.name)
            .map(AsRef::as_ref)
        else {
            continue;
        };
        if pod.uid() != consumer.uid
            || node_name(pod).is_none()
            || pod.is_terminating()
            || is_terminal(pod)
        {
            continue;
        }

        let message = "Device Taint manager: deleting due to NoExecute taint";
        conditions.push(add_disruption_target(
            pod,
            "DeletionByDeviceTaintManager",
            message,
            cx.now,
        ));
        let message = format!(
            "Marking for deletion: a device of ResourceClaim {} has a NoExecute taint",
            claim.name()
        );
        let event = EventInfo::normal(pod, "DeviceTaintManagerEviction", message);
        deletions.push(delete::<Pod>(&pod.metadata).on_success(event));
    }

    plan.push_parallel(conditions);
    plan.push_parallel(deletions);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_cluster::FakeCluster;

    #[test]
    fn pod_is_deleted_when_its_toleration_of_a_rule_ends() {
        let mut cluster = FakeCluster::new(1, &[DeviceTaintEvictionController::NAME]);
        cluster.put(
            "pods",
            json!({"metadata": {"name": "p", "uid": "u"}, "spec": {"nodeName": "n"}}),
        );
        let tolerations = json!([{"operator": "Exists", "tolerationSeconds": 30}]);
        let result = json!({
            "request": "r",
            "driver": "d",
            "pool": "n",
            "device": "a",
            "tolerations": tolerations,
        });
        let consumer = json!({"resource": "pods", "name": "p", "uid": "u"});
        let status =
            json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": [consumer]});
        cluster.put(
            "resourceclaims",
            json!({"metadata": {"name": "c"}, "status": status}),
        );
        let spec = json!({
            "deviceSelector": {"driver": "d"},
            "taint": {"key": "k", "effect": "NoExecute"},
        });
        cluster.put(
            "devicetaintrules",
            json!({"metadata": {"name": "r"}, "spec": spec}),
        );
        cluster.settle();
        assert!(cluster.get("pods", "p")["metadata"]["deletionTimestamp"].is_null());
        cluster.advance(30);
        cluster.settle();
        assert!(cluster.get("pods", "p")["metadata"]["deletionTimestamp"].is_string());
    }
}
