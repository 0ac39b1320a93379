//! Determines which nodes run pods of a DaemonSet.

use api::component::node_affinity::RequiredNodeAffinity;
use api::component::taints::{NO_EXECUTE, NO_SCHEDULE};
use api_typed::component::{required_node_affinity, untolerated_taint};
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod,
    PodSpec, Toleration,
};

/// Eligibility of a node for a DaemonSet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeEligibility {
    /// Whether the node should have a pod.
    pub should_run: bool,
    /// Whether an existing pod may stay.
    pub should_continue_running: bool,
}

/// Requirements of a DaemonSet's pods on their node.
pub struct NodeRequirements {
    /// Empty if the template names no node.
    node_name: String,
    affinity: RequiredNodeAffinity,
    tolerations: Vec<Toleration>,
}

// === impl NodeRequirements ===

impl NodeRequirements {
    /// Returns the requirements of a pod template.
    pub fn new(spec: &PodSpec) -> Self {
        Self {
            node_name: spec.node_name.clone().unwrap_or_default(),
            affinity: required_node_affinity(spec),
            tolerations: tolerations(spec),
        }
    }

    /// Returns the eligibility of a node.
    pub fn eligibility(&self, node: &Node) -> NodeEligibility {
        let has_other_node_name = !self.node_name.is_empty() && self.node_name != node.name();
        if has_other_node_name || !self.affinity.matches(node.name(), &node.metadata.labels) {
            return NodeEligibility {
                should_run: false,
                should_continue_running: false,
            };
        }

        let tolerates =
            |effects: &[&str]| untolerated_taint(node, &self.tolerations, effects).is_none();
        NodeEligibility {
            should_run: tolerates(&[NO_SCHEDULE, NO_EXECUTE]),
            should_continue_running: tolerates(&[NO_EXECUTE]),
        }
    }
}

/// Returns the template's tolerations, plus the defaults that let a daemon pod survive node
/// problems.
pub fn tolerations(spec: &PodSpec) -> Vec<Toleration> {
    let mut tolerations = spec.tolerations.clone().unwrap_or_default();
    let mut defaults = vec![
        ("node.kubernetes.io/not-ready", "NoExecute"),
        ("node.kubernetes.io/unreachable", "NoExecute"),
        ("node.kubernetes.io/disk-pressure", "NoSchedule"),
        ("node.kubernetes.io/memory-pressure", "NoSchedule"),
        ("node.kubernetes.io/pid-pressure", "NoSchedule"),
        ("node.kubernetes.io/unschedulable", "NoSchedule"),
    ];
    if spec.host_network == Some(true) {
        defaults.push(("node.kubernetes.io/network-unavailable", "NoSchedule"));
    }

    for (key, effect) in defaults {
        let toleration = Toleration {
            key: Some(key.into()),
            operator: Some("Exists".into()),
            effect: Some(effect.into()),
            ..Toleration::default()
        };
        if !tolerations.contains(&toleration) {
            tolerations.push(toleration);
        }
    }
    tolerations
}

/// Sets the required node affinity of a pod to one node. Everything else of the affinity is
/// unchanged.
pub fn set_node_affinity(spec: &mut PodSpec, node: &str) {
    let affinity = spec.affinity.get_or_insert_with(Affinity::default);
    let node_affinity = affinity
        .node_affinity
        .get_or_insert_with(NodeAffinity::default);
    let requirement = NodeSelectorRequirement {
        key: "metadata.name".into(),
        operator: "In".into(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm {
        match_fields: Some(vec![requirement]),
        match_expressions: None,
    };
    node_affinity.required_during_scheduling_ignored_during_execution = Some(NodeSelector {
        node_selector_terms: vec![term],
    });
}

/// Returns the node that a daemon pod is bound to, or else the node that its affinity names.
pub fn target_node(pod: &Pod) -> Option<&str> {
    if let Some(bound) = node_name(pod) {
        return Some(bound);
    }

    let affinity = pod
        .spec
        .as_ref()?
        .affinity
        .as_ref()?
        .node_affinity
        .as_ref()?;
    let terms = &affinity
        .required_during_scheduling_ignored_during_execution
        .as_ref()?
        .node_selector_terms;

    terms
        .iter()
        .flat_map(|term| term.match_fields.iter().flatten())
        .find_map(|field| {
            let is_node_name = field.key == "metadata.name" && field.operator == "In";
            match field.values.as_deref() {
                Some([name]) if is_node_name => Some(name.as_str()),
                _ => None,
            }
        })
}
