//! Builds the status of the Node object: capacity, allocatable resources and conditions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::component::nvidia;
use api_typed::condition::{self, Condition as _, HasConditions as _};
use api_typed::time::to_api_time;
use cri::Image;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints,
    NodeFeatures, NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeStatus, NodeSystemInfo,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};

use crate::devices::DeviceCount;
use crate::eviction::NodePressure;
use crate::qos::resource_quantity;

/// Handlers of RuntimeClasses that a node has, besides the default. The container runtime behaves
/// like runc.
pub const RUNTIME_HANDLERS: &[&str] = &["runc", nvidia::HANDLERS[0], nvidia::HANDLERS[1]];

/// Features that the API server requires of a node before it accepts a resize that needs them
/// (KEP-5328), and features that controllers ask for. Sorted.
const DECLARED_FEATURES: [&str; 3] = [
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    api_typed::next_images::NODE_FEATURE,
];

/// Maximum number of images in the status, and of names for each image.
const MAX_IMAGES: usize = 50;
const MAX_IMAGE_NAMES: usize = 5;

/// Properties of the host and settings of the agent.
#[derive(Clone, Debug, Default)]
pub struct MachineInfo {
    /// Name of the node.
    pub name: String,
    /// CPU capacity in millicores.
    pub cpu_milli: i64,
    /// Memory capacity in bytes.
    pub memory_bytes: i64,
    /// Disk capacity for pods in bytes.
    pub disk_bytes: i64,
    /// Maximum number of pods.
    pub max_pods: i64,
    /// CPU reserved for the system, in millicores.
    pub reserved_cpu_milli: i64,
    /// Memory reserved for the system, including the eviction threshold, in bytes.
    pub reserved_memory_bytes: i64,
    /// Disk space reserved for the system, in bytes.
    pub reserved_disk_bytes: i64,
    /// IP addresses of the node.
    pub addresses: Vec<IpAddr>,
    /// Addresses at which clients outside the cluster reach the node.
    pub external_addresses: Vec<IpAddr>,
    /// Kubelet port, if the node has one.
    pub port: Option<u16>,
    /// Kernel, operating system and other information.
    pub info: NodeSystemInfo,
}

/// Current health of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// Resources that are almost exhausted.
    pub pressure: BTreeSet<NodePressure>,
    /// Reason why the node is not ready; `None` if it is ready.
    pub not_ready: Option<String>,
}

impl MachineInfo {
    /// Returns what pods can request together: CPU in millicores, memory and disk space in bytes.
    pub fn allocatable(&self) -> (i64, i64, i64) {
        (
            (self.cpu_milli - self.reserved_cpu_milli).max(0),
            (self.memory_bytes - self.reserved_memory_bytes).max(0),
            // A tenth of the disk is never allocatable.
            (self.disk_bytes / 10 * 9 - self.reserved_disk_bytes).max(0),
        )
    }
}

/// Returns the labels that every node has.
pub fn labels(name: &str, arch: &str) -> BTreeMap<String, String> {
    [
        ("kubernetes.io/hostname", name),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", arch),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", arch),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
    .into()
}

fn resource_list(cpu_milli: i64, memory: i64, disk: i64, pods: i64) -> BTreeMap<String, Quantity> {
    let cpu = if cpu_milli % 1000 == 0 {
        (cpu_milli / 1000).to_string()
    } else {
        format!("{cpu_milli}m")
    };
    [
        ("cpu", cpu),
        ("memory", format!("{}Ki", memory / 1024)),
        ("ephemeral-storage", format!("{}Ki", disk / 1024)),
        ("pods", pods.to_string()),
        ("hugepages-1Gi", "0".to_owned()),
        ("hugepages-2Mi", "0".to_owned()),
    ]
    .map(|(name, amount)| (name.to_owned(), Quantity(amount)))
    .into()
}

/// Returns `status.capacity`.
pub fn capacity(machine: &MachineInfo) -> BTreeMap<String, Quantity> {
    resource_list(
        machine.cpu_milli,
        machine.memory_bytes,
        machine.disk_bytes,
        machine.max_pods,
    )
}

/// Returns `status.allocatable`.
pub fn allocatable(machine: &MachineInfo) -> BTreeMap<String, Quantity> {
    let (cpu, memory, disk) = machine.allocatable();
    resource_list(cpu, memory, disk, machine.max_pods)
}

/// Returns the complete status. Unchanged conditions keep their transition time from `old`.
pub fn status(
    machine: &MachineInfo,
    health: &NodeHealth,
    images: &[Image],
    old: Option<&NodeStatus>,
    now: Timestamp,
) -> NodeStatus {
    let conditions = conditions(
        health,
        old.and_then(|status| status.conditions.as_deref())
            .unwrap_or_default(),
        now,
    );

    let mut addresses = Vec::new();
    for ip in &machine.addresses {
        addresses.push(NodeAddress {
            address: ip.to_string(),
            type_: "InternalIP".into(),
        });
    }
    for ip in &machine.external_addresses {
        addresses.push(NodeAddress {
            address: ip.to_string(),
            type_: "ExternalIP".into(),
        });
    }
    addresses.push(NodeAddress {
        address: machine.name.clone(),
        type_: "Hostname".into(),
    });

    NodeStatus {
        addresses: Some(addresses),
        allocatable: Some(allocatable(machine)),
        capacity: Some(capacity(machine)),
        conditions: Some(conditions),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint {
                port: machine.port.map_or(0, i32::from),
            }),
        }),
        declared_features: Some(DECLARED_FEATURES.map(String::from).into()),
        images: Some(image_list(images)),
        features: Some(NodeFeatures {
            supplemental_groups_policy: Some(true),
        }),
        node_info: Some(machine.info.clone()),
        runtime_handlers: Some(runtime_handlers()),
        ..NodeStatus::default()
    }
}

fn runtime_handlers() -> Vec<NodeRuntimeHandler> {
    let features = NodeRuntimeHandlerFeatures {
        recursive_read_only_mounts: Some(true),
        user_namespaces: Some(true),
    };
    // The default handler has an empty name.
    let handlers = std::iter::once(&"").chain(RUNTIME_HANDLERS);
    handlers
        .map(|name| NodeRuntimeHandler {
            features: Some(features.clone()),
            name: Some((*name).to_owned()),
        })
        .collect()
}

/// Returns the largest images, for `status.images`.
fn image_list(images: &[Image]) -> Vec<ContainerImage> {
    let mut sorted: Vec<_> = images.iter().collect();
    sorted.sort_by_key(|image| (std::cmp::Reverse(image.size_bytes), &image.id));
    sorted
        .into_iter()
        .take(MAX_IMAGES)
        .map(|image| ContainerImage {
            names: Some(
                image
                    .digests
                    .iter()
                    .chain(&image.tags)
                    .take(MAX_IMAGE_NAMES)
                    .cloned()
                    .collect(),
            ),
            size_bytes: i64::try_from(image.size_bytes).ok(),
        })
        .collect()
}

/// Returns a strategic merge patch that sets a condition of `node`, or `None` if its status and
/// message are current.
pub(crate) fn condition_patch(
    node: &Node,
    condition: NodeCondition,
    now: Timestamp,
) -> Option<Value> {
    let previous = node.condition(&condition.type_);
    if previous
        .is_some_and(|old| old.status == condition.status && old.message == condition.message)
    {
        return None;
    }
    Some(json!({"status": {"conditions": [condition.replacing(previous, now)]}}))
}

/// Returns a condition with the heartbeat time `now`, and without a transition time.
pub(crate) fn new_condition(
    kind: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> NodeCondition {
    NodeCondition {
        last_heartbeat_time: Some(to_api_time(now)),
        message: Some(message.to_owned()),
        reason: Some(reason.to_owned()),
        status: status.to_owned(),
        type_: kind.to_owned(),
        ..NodeCondition::default()
    }
}

fn conditions(health: &NodeHealth, old: &[NodeCondition], now: Timestamp) -> Vec<NodeCondition> {
    let condition = |kind: &str, is_true: bool, reason: &str, message: &str| {
        let status = if is_true { "True" } else { "False" };
        new_condition(kind, status, reason, message, now).replacing(condition::find(old, kind), now)
    };
    let pressure = |kind: NodePressure, if_true: (&str, &str), if_false: (&str, &str)| {
        let is_true = health.pressure.contains(&kind);
        let (reason, message) = if is_true { if_true } else { if_false };
        condition(kind.condition_type(), is_true, reason, message)
    };

    vec![
        pressure(
            NodePressure::Memory,
            (
                "KubeletHasInsufficientMemory",
                "kubelet has insufficient memory available",
            ),
            (
                "KubeletHasSufficientMemory",
                "kubelet has sufficient memory available",
            ),
        ),
        pressure(
            NodePressure::Disk,
            ("KubeletHasDiskPressure", "kubelet has disk pressure"),
            ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        ),
        pressure(
            NodePressure::Pid,
            (
                "KubeletHasInsufficientPID",
                "kubelet has insufficient PID available",
            ),
            (
                "KubeletHasSufficientPID",
                "kubelet has sufficient PID available",
            ),
        ),
        match &health.not_ready {
            None => condition(
                "Ready",
                true,
                "KubeletReady",
                "kubelet is posting ready status",
            ),
            Some(reason) => condition("Ready", false, "KubeletNotReady", reason),
        },
    ]
}

/// Returns the status as a merge patch for the extended resources, or `None` if they are up to
/// date.
///
/// The resources of device plugins are set to the number of `devices`. Other resources are
/// allocatable as far as someone has put them into `capacity`, as with the kubelet.
pub fn extended_resources_patch(
    status: &NodeStatus,
    devices: &BTreeMap<String, DeviceCount>,
) -> Option<Value> {
    let names = status
        .capacity
        .iter()
        .chain(&status.allocatable)
        .flat_map(BTreeMap::keys)
        .chain(devices.keys());

    let mut patch = Value::Null;
    for name in names.filter(|name| has_domain(name)) {
        let [capacity, allocatable] = match devices.get(name) {
            Some(count) => [count.all, count.healthy].map(|count| count.to_string().parse().ok()),
            None => [resource_quantity(&status.capacity, name); 2],
        };
        for (field, list, wanted) in [
            ("capacity", &status.capacity, capacity),
            ("allocatable", &status.allocatable, allocatable),
        ] {
            if resource_quantity(list, name) != wanted {
                patch[field][name] = wanted.map(|quantity| quantity.to_string()).into();
            }
        }
    }
    if patch.is_null() { None } else { Some(patch) }
}

/// Returns whether a resource name has a domain prefix. The agent's own resources have none.
fn has_domain(resource: &str) -> bool {
    resource.contains('/')
}

/// Returns whether the `desired` status differs from the `stored` status in more than heartbeat
/// times, extended resources, and conditions that other components write.
pub fn status_changed(stored: &NodeStatus, desired: &NodeStatus) -> bool {
    comparable_part(stored, desired) != comparable_part(desired, desired)
}

/// Returns `status` without the parts that [`status_changed`] ignores.
fn comparable_part(status: &NodeStatus, desired: &NodeStatus) -> NodeStatus {
    let mut status = status.clone();
    if let Some(conditions) = &mut status.conditions {
        let agent_conditions = desired.conditions.as_deref().unwrap_or_default();
        conditions.retain(|entry| condition::find(agent_conditions, &entry.type_).is_some());
        conditions.sort_by(|left, right| left.type_.cmp(&right.type_));
        for condition in conditions {
            condition.last_heartbeat_time = None;
        }
    }

    if desired.addresses.is_none() {
        status.addresses = None;
    }
    // The API server omits an empty list.
    if status.images.as_ref().is_some_and(Vec::is_empty) {
        status.images = None;
    }
    for list in status.capacity.iter_mut().chain(&mut status.allocatable) {
        list.retain(|name, _| !has_domain(name));
    }
    status
}

/// Returns whether the `stored` status contains all addresses of the `desired` status. It may
/// contain further addresses.
pub fn has_addresses(stored: &NodeStatus, desired: &NodeStatus) -> bool {
    desired.addresses.iter().flatten().all(|address| {
        stored
            .addresses
            .iter()
            .flatten()
            .any(|listed| listed == address)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn allocatable_follows_extended_resources() {
        let own = status(
            &MachineInfo::default(),
            &NodeHealth::default(),
            &[],
            None,
            Timestamp::UNIX_EPOCH,
        );
        let mut stored = own.clone();
        let name = "example.com/a".to_owned();
        let one = Quantity("1".to_owned());
        stored
            .capacity
            .as_mut()
            .unwrap()
            .insert(name.clone(), one.clone());
        let patch = |status: &NodeStatus| extended_resources_patch(status, &BTreeMap::new());
        assert_eq!(patch(&stored), Some(json!({"allocatable": {&name: "1"}})));
        stored
            .allocatable
            .as_mut()
            .unwrap()
            .insert(name.clone(), one);
        assert_eq!(patch(&stored), None);
        let devices = BTreeMap::from([(name.clone(), DeviceCount { all: 1, healthy: 0 })]);
        assert_eq!(
            extended_resources_patch(&stored, &devices),
            Some(json!({"allocatable": {&name: "0"}}))
        );
        assert!(!status_changed(&stored, &own));
        stored.capacity = own.capacity;
        assert_eq!(patch(&stored), Some(json!({"allocatable": {name: null}})));
    }

    #[test]
    fn omitted_list_of_images_is_no_change() {
        let own = status(
            &MachineInfo::default(),
            &NodeHealth::default(),
            &[],
            None,
            Timestamp::UNIX_EPOCH,
        );
        assert!(!status_changed(
            &NodeStatus {
                images: None,
                ..own.clone()
            },
            &own
        ));
    }

    #[test]
    fn conditions_of_others_are_no_change() {
        let own = status(
            &MachineInfo::default(),
            &NodeHealth::default(),
            &[],
            None,
            Timestamp::UNIX_EPOCH,
        );
        let mut stored = own.clone();
        let conditions = stored.conditions.as_mut().unwrap();
        conditions.push(NodeCondition {
            type_: "KernelDeadlock".into(),
            ..NodeCondition::default()
        });
        conditions.reverse();
        assert!(!status_changed(&stored, &own));
        stored.conditions.as_mut().unwrap().pop();
        assert!(status_changed(&stored, &own));
    }

    #[test]
    fn addresses_of_others_can_stay() {
        let own = status(
            &MachineInfo::default(),
            &NodeHealth::default(),
            &[],
            None,
            Timestamp::UNIX_EPOCH,
        );
        let mut stored = own.clone();
        let external = NodeAddress {
            address: "203.0.113.1".into(),
            type_: "ExternalIP".into(),
        };
        stored.addresses.as_mut().unwrap().push(external);
        assert!(has_addresses(&stored, &own) && !has_addresses(&own, &stored));
        assert!(status_changed(&stored, &own));
        assert!(!status_changed(
            &stored,
            &NodeStatus {
                addresses: None,
                ..own
            }
        ));
    }
}
