//! Adapter from API objects as JSON to the rules in [`component`](crate::component).

use serde_json::Value;

use super::pod_status;
use super::qos::{self, COMPUTE, ComputeResources, QosClass, RequestAndLimit};
use super::resources::{ContainerResources, PodResources, ResourceKind, ResourceList};
use crate::json::fields::{entries, items};
use crate::quantity::Quantity;

/// Returns the owner reference of the object's controller.
pub fn controller_of(object: &Value) -> Option<&Value> {
    items(&object["metadata"]["ownerReferences"])
        .iter()
        .find(|owner| owner["controller"] == true)
}

/// Returns a condition of an object.
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    super::condition::find(items(&object["status"]["conditions"]), kind)
}

/// Returns whether a pod or node is ready.
pub fn is_ready(object: &Value) -> bool {
    condition(object, "Ready").is_some_and(|ready| ready["status"] == "True")
}

/// Returns whether a pod has finished.
pub fn is_terminal(pod: &Value) -> bool {
    pod["status"]["phase"]
        .as_str()
        .is_some_and(pod_status::is_terminal)
}

/// Returns whether an init container is a sidecar.
pub fn is_sidecar(container: &Value) -> bool {
    container["restartPolicy"] == "Always"
}

/// Returns the QoS class of a pod with this spec.
pub fn qos_class(spec: &Value) -> QosClass {
    let pod_level = spec
        .get("resources")
        .filter(|resources| resources.is_object());
    let containers = items(&spec["initContainers"])
        .iter()
        .chain(items(&spec["containers"]));
    qos::qos_class(
        pod_level.map(compute),
        containers.map(|container| compute(&container["resources"])),
    )
}

/// Returns the requests or limits of a pod.
pub fn pod_resources(pod: &Value, kind: ResourceKind) -> PodResources<'_> {
    let spec = &pod["spec"];
    let status = &pod["status"];
    let convert = |container| container_resources(container, status, kind);
    let pending = condition(pod, "PodResizePending");
    PodResources {
        kind,
        containers: items(&spec["containers"]).iter().map(convert).collect(),
        init_containers: items(&spec["initContainers"]).iter().map(convert).collect(),
        pod_level: amounts(&spec["resources"][kind.as_str()]),
        actuated: amounts(&status["resources"][kind.as_str()]),
        overhead: amounts(&spec["overhead"]),
        is_resize_infeasible: pending.is_some_and(|pending| pending["reason"] == "Infeasible"),
    }
}

fn container_resources<'a>(
    container: &'a Value,
    pod_status: &'a Value,
    kind: ResourceKind,
) -> ContainerResources<'a> {
    let statuses = ["containerStatuses", "initContainerStatuses"].into_iter();
    let mut statuses = statuses.flat_map(|field| items(&pod_status[field]));
    let status = statuses
        .find(|status| status["name"] == container["name"])
        .unwrap_or(&Value::Null);
    let reported = |list: &'a Value| list.is_object().then(|| amounts(list));
    ContainerResources {
        is_sidecar: is_sidecar(container),
        desired: amounts(&container["resources"][kind.as_str()]),
        allocated: match kind {
            ResourceKind::Requests => reported(&status["allocatedResources"]),
            ResourceKind::Limits => None,
        },
        actuated: reported(&status["resources"][kind.as_str()]),
    }
}

/// Parses a map of quantities. Skips invalid ones.
pub fn amounts(list: &Value) -> ResourceList<'_> {
    entries(list)
        .filter_map(|(name, value)| Some((name, Quantity::from_json(value)?)))
        .collect()
}

fn compute(resources: &Value) -> ComputeResources {
    COMPUTE.map(|name| RequestAndLimit {
        request: Quantity::from_json(&resources["requests"][name]),
        limit: Quantity::from_json(&resources["limits"][name]),
    })
}
