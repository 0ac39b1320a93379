//! cgroup settings of pods and containers, computed from requests and limits like in the kubelet.
//!
//! Pod-level resources (`spec.resources`) replace the sum of the containers. A container without a
//! limit of its own is limited by the pod's limit.

use std::collections::BTreeMap;

use api::component::qos::QosClass;
use api::component::resources::ResourceKind;
use api::quantity::Quantity;
use api_typed::component;
use cri::{CgroupResources, MIN_CPU_SHARES};
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

use crate::pod;

const PERIOD_US: u64 = 100_000;
const MIN_QUOTA_US: i64 = 1_000;
const MAX_SHARES: u64 = 262_144;

/// `oom_score_adj` by QoS class. The kernel kills the processes with the highest score first.
const GUARANTEED_OOM_SCORE: i32 = -997;
const MIN_BURSTABLE_OOM_SCORE: i32 = 3;
const MAX_BURSTABLE_OOM_SCORE: i32 = 999;
const BEST_EFFORT_OOM_SCORE: i32 = 1000;

type ResourceList = Option<BTreeMap<String, ApiQuantity>>;

/// Returns the quantity of a resource in a list of requests or limits.
pub fn resource_quantity(list: &ResourceList, name: &str) -> Option<Quantity> {
    list.as_ref()?.get(name)?.0.parse().ok()
}

/// Returns an amount in millicores for `cpu`, otherwise in base units.
pub fn in_units(name: &str, quantity: Quantity) -> i64 {
    if name == "cpu" {
        quantity.milli_value()
    } else {
        quantity.value()
    }
}

/// Returns a request or limit, in the units of [`in_units`]. `None` if it is missing or zero.
fn amount(resources: &Option<ResourceRequirements>, kind: ResourceKind, name: &str) -> Option<i64> {
    let resources = resources.as_ref()?;
    let list = match kind {
        ResourceKind::Requests => &resources.requests,
        ResourceKind::Limits => &resources.limits,
    };
    resource_quantity(list, name)
        .filter(|quantity| !quantity.is_zero())
        .map(|quantity| in_units(name, quantity))
}

/// Returns the limit of a container, which defaults to the pod's limit.
fn container_limit(pod: &Pod, container: &Container, name: &str) -> Option<i64> {
    amount(&container.resources, ResourceKind::Limits, name)
        .or_else(|| amount(&pod::spec(pod).resources, ResourceKind::Limits, name))
}

/// Returns the requests or limits of a whole pod with its overhead, in the units of [`in_units`].
/// Zero if there are none.
pub(crate) fn pod_total(pod: &Pod, kind: ResourceKind, name: &str) -> i64 {
    let total = component::pod_resources(pod, kind).desired();
    total.get(name).map_or(0, |amount| in_units(name, *amount))
}

/// Returns whether the pod as a whole has a limit: a pod-level one, or one in each container.
fn is_limited(pod: &Pod, name: &str) -> bool {
    pod::all_containers(pod).all(|container| container_limit(pod, container, name).is_some())
}

/// Returns an amount as the API server stores it, which parses and prints it again: 500Mi and 100M
/// become 624288k. With another text, the status would differ from the stored one forever.
fn as_stored(amount: Quantity) -> ApiQuantity {
    // Error ignored: a printed quantity can be parsed.
    ApiQuantity(amount.to_string().parse().unwrap_or(amount).to_string())
}

/// Returns the requests or limits of a whole pod, or `None` if it has none.
fn pod_resource_list(pod: &Pod, kind: ResourceKind) -> ResourceList {
    let mut total = component::pod_resources(pod, kind).desired();
    if kind == ResourceKind::Limits {
        total.retain(|name, _| is_limited(pod, name));
    }
    if total.is_empty() {
        return None;
    }

    let amounts = total
        .iter()
        .map(|(name, amount)| ((*name).to_owned(), as_stored(*amount)));
    Some(amounts.collect())
}

/// Returns the limit of the pod's cgroup, in the units of [`in_units`].
fn pod_limit(pod: &Pod, name: &str) -> Option<i64> {
    let limit = pod_total(pod, ResourceKind::Limits, name);
    if limit > 0 && is_limited(pod, name) {
        Some(limit)
    } else {
        None
    }
}

/// Returns the requests and limits of a whole pod with its overhead, in the form of
/// `status.resources`.
pub(crate) fn pod_requirements(pod: &Pod) -> ResourceRequirements {
    ResourceRequirements {
        requests: pod_resource_list(pod, ResourceKind::Requests),
        limits: pod_resource_list(pod, ResourceKind::Limits),
        claims: None,
    }
}

/// Returns the QoS class of a pod: the one that the API server has stored, because it does not
/// change when the pod is resized.
pub fn qos_class(pod: &Pod) -> QosClass {
    let stored = pod::status(pod)
        .qos_class
        .as_deref()
        .and_then(QosClass::from_name);
    stored.unwrap_or_else(|| component::qos_class(pod::spec(pod)))
}

/// Converts a CPU request in millicores to cgroup CPU shares.
pub fn cpu_shares(milli: i64) -> u64 {
    let milli = u64::try_from(milli).unwrap_or(0);
    (milli.saturating_mul(1024) / 1000).clamp(MIN_CPU_SHARES, MAX_SHARES)
}

/// Converts a CPU limit in millicores to the CFS quota in microseconds per period of 100 ms.
pub fn cpu_quota_us(milli: i64) -> i64 {
    (milli.saturating_mul(100)).max(MIN_QUOTA_US)
}

/// Returns the cgroup settings of a container. Kubernetes limits processes only for the whole pod.
pub fn container_resources(
    pod: &Pod,
    container: &Container,
    memory_capacity: i64,
) -> CgroupResources {
    let cpu_limit = container_limit(pod, container, "cpu");
    let cpu_request = amount(&container.resources, ResourceKind::Requests, "cpu").or(cpu_limit);
    CgroupResources {
        cpu_shares: Some(cpu_shares(cpu_request.unwrap_or(0))),
        cpu_quota_us: cpu_limit.map(cpu_quota_us),
        cpu_period_us: cpu_limit.map(|_| PERIOD_US),
        memory_limit_bytes: container_limit(pod, container, "memory"),
        pids_limit: None,
        oom_score_adj: Some(oom_score_adj(pod, container, memory_capacity)),
    }
}

/// Returns the cgroup settings of the whole pod. Without pod-level limits, a limit is set only if
/// all containers have one. `pids_limit` is the maximum number of processes and threads, which is a
/// setting of the node.
pub fn pod_resources(pod: &Pod, pids_limit: Option<i64>) -> CgroupResources {
    if qos_class(pod) == QosClass::BestEffort {
        return CgroupResources {
            cpu_shares: Some(MIN_CPU_SHARES),
            pids_limit,
            ..CgroupResources::default()
        };
    }

    let cpu_limit = pod_limit(pod, "cpu");
    CgroupResources {
        cpu_shares: Some(cpu_shares(pod_total(pod, ResourceKind::Requests, "cpu"))),
        cpu_quota_us: cpu_limit.map(cpu_quota_us),
        cpu_period_us: cpu_limit.map(|_| PERIOD_US),
        memory_limit_bytes: pod_limit(pod, "memory"),
        pids_limit,
        oom_score_adj: None,
    }
}

/// Returns `oom_score_adj` of a container: the less memory it requests, the earlier it is killed
/// when the node runs out of memory.
pub fn oom_score_adj(pod: &Pod, container: &Container, memory_capacity: i64) -> i32 {
    if pod::spec(pod).priority_class_name.as_deref() == Some("system-node-critical") {
        return GUARANTEED_OOM_SCORE;
    }
    match qos_class(pod) {
        QosClass::Guaranteed => return GUARANTEED_OOM_SCORE,
        QosClass::BestEffort => return BEST_EFFORT_OOM_SCORE,
        QosClass::Burstable => {}
    }

    let request = |container: &Container| {
        amount(&container.resources, ResourceKind::Requests, "memory").unwrap_or(0)
    };
    let mut requested = request(container);
    if pod::is_sidecar(container) {
        // A sidecar is not killed before the containers that need it.
        let smallest_request = pod::spec(pod).containers.iter().map(request).min();
        requested = requested.max(smallest_request.unwrap_or(0));
    }

    // Memory that the pod requests beyond the sum of its containers is divided among them.
    let pod_request =
        amount(&pod::spec(pod).resources, ResourceKind::Requests, "memory").unwrap_or(0);
    let container_requests =
        component::pod_resources(pod, ResourceKind::Requests).desired_by_containers();
    let container_requests = container_requests
        .get("memory")
        .map_or(0, |amount| amount.value());
    let unassigned_request = pod_request.saturating_sub(container_requests).max(0);
    let containers = i64::try_from(pod::all_containers(pod).count())
        .unwrap_or(1)
        .max(1);

    // Each thousandth of the node's memory that is requested lowers the score by one.
    let share = i128::from(requested.saturating_add(unassigned_request / containers)) * 1000;
    let score = 1000 - share / i128::from(memory_capacity.max(1));
    let score = score.clamp(
        MIN_BURSTABLE_OOM_SCORE.into(),
        MAX_BURSTABLE_OOM_SCORE.into(),
    );
    i32::try_from(score).unwrap_or(MAX_BURSTABLE_OOM_SCORE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "d"}, "spec": spec}))
            .unwrap()
    }

    fn pod_of(resources: &str) -> Pod {
        let resources: Value = serde_json::from_str(resources).unwrap();
        pod(json!({"containers": [{"name": "c", "resources": resources}]}))
    }

    #[test]
    fn total_has_the_text_that_the_api_server_stores() {
        let container =
            |memory: &str| json!({"name": memory, "resources": {"requests": {"memory": memory}}});
        let total = pod_requirements(&pod(
            json!({"containers": [container("500Mi"), container("100M")]}),
        ));
        assert_eq!(json!(total), json!({"requests": {"memory": "624288k"}}));
    }

    #[test]
    fn qos_classes_and_cgroup_settings() {
        let check =
            |resources: &str, class: QosClass, shares: u64, quota: Option<i64>, oom: i32| {
                let pod = pod_of(resources);
                assert_eq!(qos_class(&pod), class, "{resources}");
                let settings =
                    container_resources(&pod, &pod::spec(&pod).containers[0], 1_000_000_000);
                assert_eq!(
                    (settings.cpu_shares, settings.cpu_quota_us),
                    (Some(shares), quota),
                    "{resources}"
                );
                assert_eq!(settings.oom_score_adj, Some(oom), "{resources}");
            };
        check("{}", QosClass::BestEffort, 2, None, 1000);
        check(
            r#"{"requests":{"cpu":"100m"}}"#,
            QosClass::Burstable,
            102,
            None,
            999,
        );
        check(
            r#"{"limits":{"cpu":"500m","memory":"100M"}}"#,
            QosClass::Guaranteed,
            512,
            Some(50_000),
            -997,
        );
        check(
            r#"{"limits":{"cpu":"1m","memory":"200M"},"requests":{"memory":"100M"}}"#,
            QosClass::Burstable,
            2,
            Some(1000),
            900,
        );
    }

    /// Checks CPU shares, CPU quota and memory limit of the pod's cgroup.
    fn check_pod(spec: Value, shares: u64, quota: Option<i64>, memory: Option<i64>) {
        let settings = pod_resources(&pod(spec.clone()), None);
        let found = (
            settings.cpu_shares,
            settings.cpu_quota_us,
            settings.memory_limit_bytes,
        );
        assert_eq!(found, (Some(shares), quota, memory), "{spec}");
    }

    #[test]
    fn pod_is_limited_only_if_all_containers_are() {
        let limited = json!({"name": "a", "resources": {"limits": {"cpu": "1", "memory": "1k"}}});
        let requests = json!({"name": "b", "resources": {"requests": {"cpu": "1"}, "limits": {"memory": "2k"}}});
        check_pod(
            json!({"containers": [limited, limited]}),
            2,
            Some(200_000),
            Some(2000),
        );
        check_pod(
            json!({"containers": [limited, requests]}),
            1024,
            None,
            Some(3000),
        );
        check_pod(json!({"containers": [{"name": "c"}]}), 2, None, None);
    }

    #[test]
    fn init_step_counts_with_the_sidecars_before_it() {
        let of = |cpu: &str| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
        let sidecar = json!({"name": "s", "restartPolicy": "Always", "resources": of("1")});
        let init = json!({"name": "i", "resources": of("3")});
        let main = json!({"name": "m", "resources": of("2")});
        check_pod(
            json!({"initContainers": [sidecar, init], "containers": [main]}),
            4096,
            Some(400_000),
            None,
        );
        check_pod(
            json!({"initContainers": [init, sidecar], "containers": [main]}),
            3072,
            Some(300_000),
            None,
        );
    }

    #[test]
    fn pod_level_resources_replace_those_of_containers() {
        let resources = json!({"requests": {"cpu": "1", "memory": "300M"}, "limits": {"cpu": "2", "memory": "500M"}});
        let containers = json!([
            {"name": "a", "resources": {"requests": {"cpu": "100m", "memory": "100M"}, "limits": {"cpu": "500m"}}},
            {"name": "b"},
        ]);
        let spec =
            json!({"resources": resources, "containers": containers, "overhead": {"memory": "1M"}});
        check_pod(spec.clone(), 1024, Some(200_000), Some(501_000_000));
        let pod = pod(spec);
        let settings = |index: usize| {
            let container = &pod::spec(&pod).containers[index];
            let resources = container_resources(&pod, container, 1_000_000_000);
            (
                resources.cpu_shares,
                resources.cpu_quota_us,
                resources.memory_limit_bytes,
                resources.oom_score_adj,
            )
        };
        assert_eq!(
            settings(0),
            (Some(102), Some(50_000), Some(500_000_000), Some(800))
        );
        assert_eq!(
            settings(1),
            (Some(2048), Some(200_000), Some(500_000_000), Some(900))
        );
        assert_eq!(qos_class(&pod), QosClass::Burstable);
    }

    #[test]
    fn stored_class_is_kept() {
        let mut pod = pod_of(r#"{"requests":{"cpu":"100m"}}"#);
        pod.status.get_or_insert_default().qos_class = Some("Guaranteed".to_owned());
        assert_eq!(qos_class(&pod), QosClass::Guaranteed);
    }
}
