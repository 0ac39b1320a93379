//! Node admission: checks whether the node can run a pod that was bound to it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::component::qos::QosClass;
use api::component::resources::{ResourceKind, ResourceList};
use api_typed::component;
use api_typed::condition::{Condition as _, HasConditions as _};
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::{pod, qos};

/// Condition of a pod whose resize the node has not admitted.
pub(crate) const RESIZE_PENDING: &str = "PodResizePending";

/// Rejection of a pod. The pod becomes Failed with this reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdmitRejection {
    /// For example `OutOfcpu`.
    pub reason: String,
    /// Human-readable message.
    pub message: String,
}

/// Reason why a container was not resized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResizeError {
    /// The node can never provide these resources.
    Infeasible(String),
    /// The node does not have enough free resources now.
    Deferred(String),
    /// The runtime failed.
    Failed(String),
}

/// Checks whether a new pod is made for Linux.
///
/// # Errors
/// If it is made for another operating system.
pub fn check_os(pod: &Pod) -> Result<(), AdmitRejection> {
    match &pod::spec(pod).os {
        Some(os) if os.name != "linux" => Err(AdmitRejection {
            reason: "PodOSNotSupported".into(),
            message: "Failed to admit pod as the OS field doesn't match node OS".into(),
        }),
        _ => Ok(()),
    }
}

/// Checks a new pod against the node and its other active pods.
///
/// # Errors
/// If the node has no room for the pod, does not match its node affinity, forbids one of its
/// sysctls, or already uses one of its host ports.
pub fn admit<'a>(
    pod: &Pod,
    node: &Node,
    allocatable: &BTreeMap<String, Quantity>,
    others: impl Iterator<Item = &'a Pod> + Clone,
) -> Result<(), AdmitRejection> {
    let pod_count = i64::try_from(others.clone().count()).unwrap_or(i64::MAX);
    let allocatable = component::amounts(Some(allocatable));
    if let Some(max_pods) = allocatable.get("pods").map(|quantity| quantity.value())
        && pod_count >= max_pods
    {
        return Err(Shortage {
            name: "pods",
            request: 1,
            used: pod_count,
            capacity: max_pods,
        }
        .rejection());
    }

    let reserved: Vec<_> = others.clone().map(held_requests).collect();
    if let Some(shortage) = find_shortage(pod, &allocatable, &reserved) {
        return Err(shortage.rejection());
    }

    let name = node.name();
    if !component::required_node_affinity(pod::spec(pod)).matches(name, &node.metadata.labels) {
        let message =
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        return Err(AdmitRejection {
            reason: "NodeAffinity".into(),
            message: message.into(),
        });
    }

    let spec = pod::spec(pod);
    let sysctls = spec
        .security_context
        .iter()
        .flat_map(|context| context.sysctls.iter().flatten());
    for sysctl in sysctls {
        if cri::sysctls::safe_sysctl_path(&sysctl.name, spec.host_network == Some(true)).is_none() {
            let message = format!("forbidden sysctl: \"{}\" not allowlisted", sysctl.name);
            return Err(AdmitRejection {
                reason: "SysctlForbidden".into(),
                message,
            });
        }
    }

    let used_ports: Vec<_> = others
        .flat_map(|other_pod| component::host_ports(pod::spec(other_pod)))
        .collect();
    if component::host_ports(spec).any(|port| used_ports.iter().any(|used| used.conflicts(&port))) {
        let message = "Predicate NodePorts failed: node(s) didn't have free ports for the \
             requested pod ports";
        return Err(AdmitRejection {
            reason: "NodePorts".into(),
            message: message.into(),
        });
    }
    Ok(())
}

/// Checks whether the node has enough resources for the new requests of a running pod. `others` are
/// the other active pods.
///
/// # Errors
/// [`ResizeError::Infeasible`] if a request exceeds what the node can allocate at all, and
/// [`ResizeError::Deferred`] if other pods use the room.
pub fn can_resize<'a>(
    pod: &Pod,
    allocatable: &BTreeMap<String, Quantity>,
    others: impl Iterator<Item = &'a Pod>,
) -> Result<(), ResizeError> {
    let allocatable = component::amounts(Some(allocatable));
    let mut others: Vec<_> = others.collect();
    others.sort_by_cached_key(|other_pod| resize_order(other_pod));
    // The last entry is what this pod holds now. It counts for the resizes of other pods, but is
    // left out of the final check, where the new requests replace it.
    let mut used: Vec<_> = others
        .iter()
        .copied()
        .chain([pod])
        .map(held_requests)
        .collect();

    // Pods retry independently of each other. To keep their order, count each pending resize that
    // comes before this pod, and that fits, as if it had happened.
    for (index, other_pod) in others.iter().enumerate() {
        if resize_order(other_pod) >= resize_order(pod) {
            break;
        }
        if other_pod.condition(RESIZE_PENDING).is_none() {
            continue;
        }

        let without_resize = std::mem::take(&mut used[index]);
        let fits = find_shortage(other_pod, &allocatable, &used).is_none();
        let with_resize = component::pod_resources(other_pod, ResourceKind::Requests).effective();
        used[index] = if fits { with_resize } else { without_resize };
    }

    match find_shortage(pod, &allocatable, &used[..others.len()]) {
        None => Ok(()),
        Some(Shortage {
            name,
            request,
            capacity,
            ..
        }) if request > capacity => Err(ResizeError::Infeasible(format!(
            "Node didn't have enough capacity: {name}, requested: {request}, capacity: {capacity}"
        ))),
        Some(shortage) => Err(ResizeError::Deferred(shortage.rejection().message)),
    }
}

/// Returns the position of a pod among pending resizes. As in the kubelet, the higher priority
/// comes first, then the QoS class Guaranteed, then the longer wait.
fn resize_order(pod: &Pod) -> impl Ord {
    let priority = pod::spec(pod).priority.unwrap_or(0);
    let since = pod
        .condition(RESIZE_PENDING)
        .and_then(|pending| pending.transition_time());
    (
        Reverse(priority),
        qos::qos_class(pod) != QosClass::Guaranteed,
        since,
        pod.name(),
        pod.uid(),
    )
}

/// Returns the requests that a pod holds on the node. A pending resize does not count, or two
/// pending resizes would block each other.
fn held_requests(pod: &Pod) -> ResourceList<'_> {
    match &pod::status(pod).allocated_resources {
        Some(allocated) if pod.condition(RESIZE_PENDING).is_some() => {
            component::amounts(Some(allocated))
        }
        _ => component::pod_resources(pod, ResourceKind::Requests).effective(),
    }
}

/// Resource of which the node has too little: millicores for `cpu`, otherwise base units.
struct Shortage {
    name: &'static str,
    /// Request of the pod to check.
    request: i64,
    /// Requests of the other pods.
    used: i64,
    /// Allocatable amount of the node.
    capacity: i64,
}

/// Returns the first resource with a known capacity of which the pod requests more than the
/// `others` leave.
fn find_shortage(
    pod: &Pod,
    allocatable: &ResourceList<'_>,
    others: &[ResourceList<'_>],
) -> Option<Shortage> {
    let requests = component::pod_resources(pod, ResourceKind::Requests).desired();
    for name in ["cpu", "memory", "ephemeral-storage"] {
        let amount = |list: &ResourceList<'_>| {
            list.get(name)
                .map(|quantity| qos::in_units(name, *quantity))
        };
        let (Some(request), Some(capacity)) = (amount(&requests), amount(allocatable)) else {
            continue;
        };

        let used = others
            .iter()
            .filter_map(amount)
            .fold(0, i64::saturating_add);
        if request > 0 && used.saturating_add(request) > capacity {
            return Some(Shortage {
                name,
                request,
                used,
                capacity,
            });
        }
    }
    None
}

// === impl Shortage ===

impl Shortage {
    fn rejection(self) -> AdmitRejection {
        let Self {
            name,
            request,
            used,
            capacity,
        } = self;
        AdmitRejection {
            reason: format!("OutOf{name}"),
            message: format!(
                "Node didn't have enough resource: {name}, requested: {request}, used: {used}, \
                 capacity: {capacity}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a pod that has one CPU, and has been waiting for `cpu` since `second`.
    fn deferred(name: &str, cpu: &str, priority: i32, class: &str, second: u8) -> Pod {
        let pending = json!({"type": RESIZE_PENDING, "status": "True", "reason": "Deferred",
            "lastTransitionTime": format!("2026-01-01T00:00:{second:02}Z")});
        let pod = json!({
            "metadata": {"name": name},
            "spec": {"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]},
            "status": {"qosClass": class, "allocatedResources": {"cpu": "1"}, "conditions": [pending]}});
        serde_json::from_value(pod).unwrap()
    }

    /// Checks which of the pods may be resized on a node with 10 CPUs.
    #[track_caller]
    fn check(pods: &[Pod], expected: &str) {
        let allocatable = serde_json::from_value(json!({"cpu": "10"})).unwrap();
        let fits = |pod: &&Pod| {
            can_resize(
                pod,
                &allocatable,
                pods.iter().filter(|other_pod| other_pod != pod),
            )
            .is_ok()
        };
        assert_eq!(
            pods.iter()
                .filter(fits)
                .map(|pod| pod.name())
                .collect::<String>(),
            expected
        );
    }

    #[test]
    fn deferred_resizes_get_room_by_priority_class_and_age() {
        let oldest = || deferred("c", "6", 0, "Burstable", 1);
        check(&[oldest(), deferred("a", "6", 0, "Burstable", 2)], "c");
        check(&[oldest(), deferred("a", "6", 0, "Guaranteed", 2)], "a");
        check(
            &[
                deferred("a", "6", 0, "Guaranteed", 1),
                deferred("b", "6", 1, "Burstable", 2),
            ],
            "b",
        );
        check(&[oldest(), deferred("a", "4", 0, "Burstable", 2)], "ca");
    }

    #[test]
    fn resize_that_does_not_fit_blocks_no_other() {
        check(
            &[
                deferred("a", "10", 1, "Burstable", 1),
                deferred("b", "9", 0, "Burstable", 2),
            ],
            "b",
        );
    }
}
