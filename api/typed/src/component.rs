//! Adapter from the types of `k8s-openapi` to the rules in [`api::component`].

use api::component::host_ports::HostPort;
use api::component::node_affinity::{
    NodeSelectorRequirement, NodeSelectorTerm, RequiredNodeAffinity,
};
use api::component::qos::{self, COMPUTE, ComputeResources, QosClass, RequestAndLimit};
use api::component::resources::{ContainerResources, PodResources, ResourceKind, ResourceList};
use api::component::taints;
use api::selector::LabelSelector;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;

use crate::condition::HasConditions as _;
use crate::pod::is_sidecar;

type ApiResourceList = std::collections::BTreeMap<String, ApiQuantity>;

/// Compiles a label selector. `None` and a selector that the API server would reject match nothing.
pub fn label_selector(selector: Option<&meta::LabelSelector>) -> LabelSelector {
    let Some(selector) = selector else {
        return LabelSelector::nothing();
    };
    let labels = selector.match_labels.iter().flatten();
    let expressions = selector.match_expressions.iter().flatten();
    let compiled = LabelSelector::new(
        labels.map(|(key, value)| (key.as_str(), value.as_str())),
        expressions.map(|one| {
            (
                one.key.as_str(),
                one.operator.as_str(),
                one.values.clone().unwrap_or_default(),
            )
        }),
    );
    compiled.unwrap_or_else(|_| LabelSelector::nothing())
}

/// Compiles a term of a node selector. Returns `None` if it matches no node.
pub fn node_selector_term(term: &core::NodeSelectorTerm) -> Option<NodeSelectorTerm> {
    fn requirements(
        list: Option<&Vec<core::NodeSelectorRequirement>>,
    ) -> impl Iterator<Item = NodeSelectorRequirement<'_>> {
        list.into_iter()
            .flatten()
            .map(|one| NodeSelectorRequirement {
                key: &one.key,
                operator: &one.operator,
                values: one.values.as_deref().unwrap_or_default(),
            })
    }
    NodeSelectorTerm::new(
        requirements(term.match_expressions.as_ref()),
        requirements(term.match_fields.as_ref()),
    )
}

/// Compiles the node selector and the required node affinity of a pod.
pub fn required_node_affinity(spec: &core::PodSpec) -> RequiredNodeAffinity {
    let affinity = spec
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| {
        affinity
            .required_during_scheduling_ignored_during_execution
            .as_ref()
    });
    RequiredNodeAffinity {
        node_selector: spec.node_selector.clone().unwrap_or_default(),
        terms: required.map(|selector| {
            selector
                .node_selector_terms
                .iter()
                .filter_map(node_selector_term)
                .collect()
        }),
    }
}

/// Converts a taint.
pub fn taint(taint: &core::Taint) -> taints::Taint<&str> {
    taints::Taint {
        key: &taint.key,
        value: taint.value.as_deref().unwrap_or_default(),
        effect: &taint.effect,
    }
}

/// Converts a toleration.
pub fn toleration(toleration: &core::Toleration) -> taints::Toleration<&str> {
    taints::Toleration {
        key: toleration.key.as_deref().unwrap_or_default(),
        operator: toleration.operator.as_deref().unwrap_or_default(),
        value: toleration.value.as_deref().unwrap_or_default(),
        effect: toleration.effect.as_deref().unwrap_or_default(),
    }
}

/// Returns the first taint of a node with one of `effects` that is not tolerated.
pub fn untolerated_taint<'a>(
    node: &'a core::Node,
    tolerations: &[core::Toleration],
    effects: &[&str],
) -> Option<&'a core::Taint> {
    let mut relevant = crate::node::taints(node)
        .iter()
        .filter(|taint| effects.contains(&taint.effect.as_str()));
    relevant.find(|one| {
        !tolerations
            .iter()
            .any(|other| toleration(other).tolerates(&taint(one)))
    })
}

/// Returns the host ports of a pod's containers and sidecars.
pub fn host_ports(spec: &core::PodSpec) -> impl Iterator<Item = HostPort> {
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|container| is_sidecar(container));
    let ports = spec
        .containers
        .iter()
        .chain(sidecars)
        .flat_map(|container| container.ports.iter().flatten());
    ports.filter_map(|port| {
        HostPort::new(
            port.host_port,
            port.protocol.as_deref(),
            port.host_ip.as_deref(),
        )
    })
}

/// Returns the QoS class of a pod with this spec.
pub fn qos_class(spec: &core::PodSpec) -> QosClass {
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    qos::qos_class(
        spec.resources
            .as_ref()
            .map(|resources| compute(Some(resources))),
        containers.map(|container| compute(container.resources.as_ref())),
    )
}

fn compute(resources: Option<&core::ResourceRequirements>) -> ComputeResources {
    COMPUTE.map(|name| {
        let amount = |kind| resource_list(resources, kind)?.get(name)?.0.parse().ok();
        RequestAndLimit {
            request: amount(ResourceKind::Requests),
            limit: amount(ResourceKind::Limits),
        }
    })
}

/// Returns the requests or limits of a pod.
pub fn pod_resources(pod: &core::Pod, kind: ResourceKind) -> PodResources<'_> {
    let status = pod.status.as_ref();
    let resize = pod.condition("PodResizePending");
    let mut resources = PodResources {
        kind,
        containers: Vec::new(),
        init_containers: Vec::new(),
        pod_level: ResourceList::new(),
        actuated: amounts(status.and_then(|status| resource_list(status.resources.as_ref(), kind))),
        overhead: ResourceList::new(),
        is_resize_infeasible: resize
            .is_some_and(|condition| condition.reason.as_deref() == Some("Infeasible")),
    };

    if let Some(spec) = &pod.spec {
        let convert = |container| container_resources(container, status, kind);
        resources.containers = spec.containers.iter().map(convert).collect();
        resources.init_containers = spec.init_containers.iter().flatten().map(convert).collect();
        resources.pod_level = amounts(resource_list(spec.resources.as_ref(), kind));
        resources.overhead = amounts(spec.overhead.as_ref());
    }

    resources
}

fn container_resources<'a>(
    container: &'a core::Container,
    pod_status: Option<&'a core::PodStatus>,
    kind: ResourceKind,
) -> ContainerResources<'a> {
    let lists =
        |status: &'a core::PodStatus| [&status.container_statuses, &status.init_container_statuses];
    let mut statuses = pod_status.into_iter().flat_map(lists).flatten().flatten();
    let status = statuses.find(|status| status.name == container.name);
    let allocated = match status {
        Some(status) if kind == ResourceKind::Requests => status.allocated_resources.as_ref(),
        _ => None,
    };
    let actuated = status.and_then(|status| resource_list(status.resources.as_ref(), kind));

    ContainerResources {
        is_sidecar: is_sidecar(container),
        desired: amounts(resource_list(container.resources.as_ref(), kind)),
        allocated: allocated.map(|list| amounts(Some(list))),
        actuated: actuated.map(|list| amounts(Some(list))),
    }
}

fn resource_list(
    resources: Option<&core::ResourceRequirements>,
    kind: ResourceKind,
) -> Option<&ApiResourceList> {
    match kind {
        ResourceKind::Requests => resources?.requests.as_ref(),
        ResourceKind::Limits => resources?.limits.as_ref(),
    }
}

/// Parses a resource list. Skips invalid quantities.
pub fn amounts(list: Option<&ApiResourceList>) -> ResourceList<'_> {
    let entries = list.into_iter().flatten();
    entries
        .filter_map(|(name, amount)| Some((name.as_str(), amount.0.parse().ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use api::component::json;
    use serde_json::{Value, json};

    use super::*;
    use crate::pod::{is_terminal, ready_condition};

    /// Pod with a value in each field that a rule uses.
    fn pod() -> Value {
        let resources =
            |cpu: &str| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu, "memory": "1Gi"}});
        json!({
            "spec": {
                "initContainers": [
                    {"name": "s", "restartPolicy": "Always", "resources": resources("100m")},
                    {"name": "i", "resources": resources("3")}],
                "containers": [{"name": "a", "resources": resources("1")}, {"name": "b", "resources": {}}],
                "resources": {"requests": {"memory": "4Gi"}, "limits": {"memory": "5Gi"}},
                "overhead": {"cpu": "10m"}},
            "status": {
                "phase": "Failed",
                "resources": resources("4"),
                "conditions": [
                    {"type": "Ready", "status": "True"},
                    {"type": "PodResizePending", "status": "True", "reason": "Infeasible"}],
                "initContainerStatuses": [
                    {"name": "s", "image": "", "imageID": "", "ready": true, "restartCount": 0, "resources": resources("200m")}],
                "containerStatuses": [
                    {"name": "a", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                        "allocatedResources": {"cpu": "2"}, "resources": resources("3")}]}})
    }

    #[test]
    fn typed_and_json_objects_convert_to_the_same() {
        let document = pod();
        let typed: core::Pod = serde_json::from_value(document.clone()).expect("a pod");
        for kind in [ResourceKind::Requests, ResourceKind::Limits] {
            assert_eq!(
                pod_resources(&typed, kind),
                json::pod_resources(&document, kind)
            );
        }
        let spec = typed.spec.as_ref().expect("a spec");
        assert_eq!(qos_class(spec), json::qos_class(&document["spec"]));
        assert_eq!(ready_condition(&typed).is_ready, json::is_ready(&document));
        assert_eq!(is_terminal(&typed), json::is_terminal(&document));
    }

    #[test]
    fn untolerated_taint_has_one_of_the_effects() {
        let taint = |key: &str, effect: &str| json!({"key": key, "effect": effect});
        let taints = [
            taint("a", "PreferNoSchedule"),
            taint("b", "NoSchedule"),
            taint("c", "NoExecute"),
        ];
        let node = serde_json::from_value(json!({"metadata": {}, "spec": {"taints": taints}}))
            .expect("a node");
        let tolerations = [core::Toleration {
            key: Some("b".into()),
            operator: Some("Exists".into()),
            ..Default::default()
        }];
        let find = |tolerations: &[core::Toleration]| {
            let taint = untolerated_taint(&node, tolerations, &["NoSchedule", "NoExecute"]);
            taint.map(|taint| taint.key.as_str())
        };
        assert_eq!(find(&[]), Some("b"));
        assert_eq!(find(&tolerations), Some("c"));
    }
}
