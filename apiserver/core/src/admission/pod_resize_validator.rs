//! PodResizeValidator: rejects a resize that the node of the pod can never carry out.

use api::component::json::{amounts, pod_resources};
use api::component::resources::ResourceKind;
use api::quantity::Quantity;
use api::status::Status;

use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.updates_subresource(kinds::POD, "resize"),
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, pod: &Value) -> PlanResult<()> {
    let Some(node) = resized_pod_node(admission, pod)? else {
        return Ok(());
    };
    let reject = |cause: &str, why: String| {
        Err(
            Status::forbidden(admission.call.resource, meta(pod, "name"), why)
                .with_cause(cause, "", "")
                .into(),
        )
    };

    if let Some(os) = node["metadata"]["labels"]["kubernetes.io/os"]
        .as_str()
        .filter(|os| *os != "linux")
    {
        let name = meta(&node, "name");
        let why = format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}");
        return reject("UnsupportedPlatform", why);
    }

    let requests = pod_resources(pod, ResourceKind::Requests).desired();
    let allocatable = amounts(&node["status"]["allocatable"]);
    let mut exceeded = Vec::new();
    for name in ["cpu", "memory"] {
        let Some(request) = requests.get(name) else {
            continue;
        };
        let to_number = if name == "cpu" {
            Quantity::milli_value
        } else {
            Quantity::value
        };
        let requested = to_number(request);
        let allocatable = allocatable.get(name).map_or(0, to_number);
        if requested > allocatable {
            exceeded.push(format!(
                "{name}, requested: {requested}, allocatable: {allocatable}"
            ));
        }
    }
    if exceeded.is_empty() {
        return Ok(());
    }
    reject(
        "NodeCapacity",
        format!(
            "node didn't have enough allocatable resources: {}",
            exceeded.join("; ")
        ),
    )
}

/// Returns the node of a resized pod; `None` if the pod is not scheduled, or its spec has not
/// changed.
pub(super) fn resized_pod_node(
    admission: &Admission<'_>,
    pod: &Value,
) -> PlanResult<Option<Value>> {
    let name = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if name.is_empty() || pod["spec"] == admission.attributes.old["spec"] {
        return Ok(None);
    }
    match admission.stored(kinds::NODE, name) {
        Some(node) => Ok(object::parse(&node)),
        None => Err(admission.forbidden(pod, format!("node {name:?} not found"))),
    }
}
