//! Resource amounts: capacity of nodes, and requests of pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::component::resources::{ResourceKind, ResourceList};
use api::quantity::{Quantity, QuantityFormat};
use api_typed::component;
use k8s_openapi::api::core::v1::Pod;

/// CPU request for scoring if a container has none, in millicores.
const DEFAULT_MILLI_CPU: i64 = 100;
/// Memory request for scoring if a container has none, in bytes.
const DEFAULT_MEMORY_BYTES: i64 = 200 << 20;

/// Amounts by resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// CPU in millicores.
    pub cpu: i64,
    /// Memory in bytes.
    pub memory: i64,
    /// Ephemeral storage in bytes.
    pub storage: i64,
    /// Other resources, for example devices and huge pages.
    pub extended: BTreeMap<Arc<str>, i64>,
}

/// Resource requests of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodRequests {
    /// Requests as specified. They must fit on the node.
    pub exact: Resources,
    /// CPU for scoring, with a default for containers without a request.
    pub non_zero_cpu: i64,
    /// Memory for scoring, with a default for containers without a request.
    pub non_zero_memory: i64,
}

// === impl Resources ===

impl Resources {
    /// Converts a resource list. Ignores `pods`.
    pub fn read(list: &ResourceList<'_>) -> Self {
        let mut amounts = Self::default();
        for (name, quantity) in list {
            match *name {
                "cpu" => amounts.cpu = quantity.milli_value(),
                "memory" => amounts.memory = quantity.value(),
                "ephemeral-storage" => amounts.storage = quantity.value(),
                "pods" => {}
                _ => {
                    amounts.extended.insert(Arc::from(*name), quantity.value());
                }
            }
        }
        amounts
    }

    /// Adds other amounts.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, i64::saturating_add);
    }

    /// Subtracts other amounts.
    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, i64::saturating_sub);
        self.extended.retain(|_, amount| *amount != 0);
    }

    fn combine(&mut self, other: &Self, operation: fn(i64, i64) -> i64) {
        self.cpu = operation(self.cpu, other.cpu);
        self.memory = operation(self.memory, other.memory);
        self.storage = operation(self.storage, other.storage);
        for (name, amount) in &other.extended {
            let total = self.extended.entry(Arc::clone(name)).or_insert(0);
            *total = operation(*total, *amount);
        }
    }
}

// === impl PodRequests ===

impl PodRequests {
    /// Returns the requests of a pod.
    pub fn read(pod: &Pod) -> Self {
        let mut resources = component::pod_resources(pod, ResourceKind::Requests);
        let exact = resources.effective();

        // For scoring, containers without requests count with defaults, so that such pods spread
        // too.
        let cpu = Quantity::from_milli(DEFAULT_MILLI_CPU, QuantityFormat::DecimalSi);
        let memory = Quantity::from_value(DEFAULT_MEMORY_BYTES, QuantityFormat::BinarySi);
        let mut defaults = ResourceList::from([("cpu", cpu), ("memory", memory)]);
        // With pod-level resources, a default applies only to a resource that is not requested at
        // all.
        if !resources.pod_level.is_empty() {
            defaults.retain(|name, _| !exact.contains_key(name));
        }
        resources.set_defaults(&defaults);
        let scored = Resources::read(&resources.effective());

        Self {
            exact: Resources::read(&exact),
            non_zero_cpu: scored.cpu,
            non_zero_memory: scored.memory,
        }
    }
}
