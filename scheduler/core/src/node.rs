//! Node data for scheduling.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::component::taints::{NOT_READY, Taint, UNREACHABLE};
use api_typed::component;
use api_typed::local_volume::Space;
use api_typed::object::Object;
use k8s_openapi::api::core::v1::{ContainerImage, Node};

use crate::resources::Resources;
use crate::selector::Labels;

/// Node data that affects scheduling. Heartbeats do not change it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// Node name.
    pub name: Arc<str>,
    /// Labels.
    pub labels: Labels,
    /// Taints.
    pub taints: Vec<Taint<String>>,
    /// Whether the node is cordoned.
    pub unschedulable: bool,
    /// Allocatable resources.
    pub allocatable: Resources,
    /// CPU capacity in millicores. Measured usage includes system processes, so it is compared with
    /// this instead of the allocatable CPU.
    pub cpu_capacity: i64,
    /// Memory capacity in bytes.
    pub memory_capacity: i64,
    /// Maximum number of pods.
    pub max_pods: i64,
    /// Sizes of the images on the node, by name.
    pub images: BTreeMap<String, i64>,
    /// Disk space for local volumes; `None` if the node has not reported it.
    pub local_space: Option<Space>,
    /// Names of the handlers that the container runtime reports.
    pub runtime_handlers: Vec<String>,
}

// === impl NodeInfo ===

impl NodeInfo {
    /// Extracts the data of a node.
    pub fn read(node: &Node) -> Self {
        let spec = node.spec.as_ref();
        let status = node.status.as_ref();

        // If a node reports only its capacity or only its allocatable resources, that value stands
        // for both.
        let allocatable =
            status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()));
        let allocatable = component::amounts(allocatable);
        let capacity =
            status.and_then(|status| status.capacity.as_ref().or(status.allocatable.as_ref()));
        let capacity = Resources::read(&component::amounts(capacity));

        let taints = spec
            .and_then(|spec| spec.taints.as_deref())
            .unwrap_or_default();
        let images = status
            .and_then(|status| status.images.as_deref())
            .unwrap_or_default();
        let handlers = status
            .and_then(|status| status.runtime_handlers.as_deref())
            .unwrap_or_default();

        Self {
            name: Arc::from(Object::name(node)),
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints: taints
                .iter()
                .map(|taint| Taint {
                    key: taint.key.clone(),
                    value: taint.value.clone().unwrap_or_default(),
                    effect: taint.effect.clone(),
                })
                .collect(),
            unschedulable: spec.and_then(|spec| spec.unschedulable).unwrap_or(false),
            max_pods: allocatable
                .get("pods")
                .map_or(0, |quantity| quantity.value()),
            allocatable: Resources::read(&allocatable),
            local_space: Space::of(node),
            runtime_handlers: handlers
                .iter()
                .filter_map(|handler| handler.name.clone())
                .collect(),
            cpu_capacity: capacity.cpu,
            memory_capacity: capacity.memory,
            images: image_sizes(images),
        }
    }

    /// Returns whether the node is unreachable or not ready.
    pub(crate) fn is_lost(&self) -> bool {
        self.taints
            .iter()
            .any(|taint| taint.key == UNREACHABLE || taint.key == NOT_READY)
    }
}

/// Returns the size of each image in bytes, under each of its names.
fn image_sizes(images: &[ContainerImage]) -> BTreeMap<String, i64> {
    let mut sizes = BTreeMap::new();
    for image in images {
        for name in image.names.iter().flatten() {
            sizes.insert(name.clone(), image.size_bytes.unwrap_or(0));
        }
    }
    sizes
}
