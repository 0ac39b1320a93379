//! Devices that the ResourceSlices offer, and how much of them the allocations use.
//!
//! A *pool* is a set of slices that a driver publishes together. Two kinds of *limits* restrict
//! allocations: a *counter* is shared by several devices of a pool, and a *capacity* is divided
//! among the shares of one device. Devices and limits are addressed by their indexes in the
//! [`Inventory`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::devices::{DeviceId, qualify, results};
use api::component::node_affinity::NodeSelectorTerm;
use api::json::fields::{entries, items, text};
use api::quantity::Quantity;
use api_typed::component::node_selector_term;
use api_typed::object::ObjectKey;
use k8s_openapi::api::core::v1::NodeSelector;
use serde_json::Value;

use super::capacity::amount;
use crate::node::NodeInfo;

/// Amounts of counters or capacities, by their index in [`Inventory::limits`].
pub(super) type Amounts = Vec<(usize, Quantity)>;

/// Devices of the newest generation of each complete pool, in the order of driver, pool and slice.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    pub(super) devices: Vec<Device>,
    /// Total of each shared counter, and of each capacity of a device.
    pub(super) limits: Vec<Quantity>,
    /// Results of selectors by expression and device.
    pub(super) selector_results: BTreeMap<String, BTreeMap<usize, bool>>,
    /// Device index by driver, pool and device name.
    by_id: BTreeMap<[String; 3], usize>,
    by_node: BTreeMap<String, Vec<usize>>,
    /// Devices that are not local to one node.
    non_local_devices: Vec<usize>,
    /// For each slice of an incomplete or invalid pool: its nodes, and a message for the user.
    unusable_pools: Vec<(NodeSelection, String)>,
}

/// Device in a slice.
#[derive(Debug)]
pub(super) struct Device {
    slice: Arc<Value>,
    /// Index of the device in `spec.devices` of the slice.
    position: usize,
    nodes: NodeSelection,
    /// Taints of the slice and of rules that prevent scheduling.
    pub(super) taints: Vec<Value>,
    /// What the device consumes of the counters of its pool while it is allocated.
    pub(super) counters: Amounts,
    /// Index of the device's first capacity in [`Inventory::limits`]. Its other capacities follow.
    first_capacity: usize,
}

/// Nodes that can use a device or an allocation.
#[derive(Debug)]
pub(super) enum NodeSelection {
    Name(String),
    Terms(Vec<NodeSelectorTerm>),
    All,
}

/// What allocations use of an [`Inventory`].
#[derive(Debug)]
pub(super) struct Usage {
    /// Number of allocations by device.
    pub(super) allocations: Vec<usize>,
    /// Devices that were allocated as a whole.
    pub(super) exclusive: BTreeSet<usize>,
    /// Used part of each limit.
    pub(super) amounts: Vec<Quantity>,
}

// === impl Inventory ===

impl Inventory {
    pub(super) fn new(
        slices: &BTreeMap<ObjectKey, Arc<Value>>,
        rules: &BTreeMap<ObjectKey, Arc<Value>>,
    ) -> Self {
        let mut pools: BTreeMap<(&str, &str), Vec<&Arc<Value>>> = BTreeMap::new();
        for slice in slices.values() {
            let spec = &slice["spec"];
            pools
                .entry((text(&spec["driver"]), text(&spec["pool"]["name"])))
                .or_default()
                .push(slice);
        }

        let mut inventory = Self::default();
        for ((driver, pool), mut slices) in pools {
            let newest = slices
                .iter()
                .map(|slice| slice["spec"]["pool"]["generation"].as_i64())
                .max()
                .flatten();
            slices.retain(|slice| slice["spec"]["pool"]["generation"].as_i64() == newest);

            match pool_defect(&slices) {
                None => inventory.add_pool(&slices, rules),
                Some(defect) => {
                    for slice in slices {
                        let nodes = NodeSelection::read(&slice["spec"]);
                        let message = format!("{driver}/{pool} {defect}");
                        inventory.unusable_pools.push((nodes, message));
                    }
                }
            }
        }
        inventory
    }

    fn add_pool(&mut self, slices: &[&Arc<Value>], rules: &BTreeMap<ObjectKey, Arc<Value>>) {
        let mut limit_by_counter = BTreeMap::new();
        for (name, total) in shared_counters(slices) {
            limit_by_counter.insert(name, self.limits.len());
            self.limits.push(total);
        }

        for slice in slices {
            for (position, json) in items(&slice["spec"]["devices"]).iter().enumerate() {
                let counters = consumed_counters(json)
                    .filter_map(|(name, used)| Some((*limit_by_counter.get(&name)?, used)));
                let mut device = Device {
                    slice: Arc::clone(slice),
                    position,
                    nodes: NodeSelection::All,
                    taints: Vec::new(),
                    counters: counters.collect(),
                    first_capacity: self.limits.len(),
                };
                device.nodes = NodeSelection::read(device.node_fields());
                device.taints = scheduling_taints(&device, rules);

                for (_, capacity) in entries(&json["capacity"]) {
                    let total = amount(&capacity["value"]).unwrap_or_default();
                    self.limits.push(total);
                }
                self.add_device(device);
            }
        }
    }

    fn add_device(&mut self, device: Device) {
        let index = self.devices.len();
        match &device.nodes {
            NodeSelection::Name(node) => self.by_node.entry(node.clone()).or_default().push(index),
            _ => self.non_local_devices.push(index),
        }
        self.by_id.insert(device_key(device.id()), index);
        self.devices.push(device);
    }

    /// Returns the indexes of the devices that a node can use.
    pub(super) fn devices_of(&self, node: &NodeInfo) -> Vec<usize> {
        let mut devices = self.by_node.get(&*node.name).cloned().unwrap_or_default();
        for &index in &self.non_local_devices {
            if self.devices[index].nodes.contains(node) {
                devices.push(index);
            }
        }
        devices
    }

    /// Returns a pool of a node that is incomplete or invalid, with the reason.
    pub(super) fn unusable_pool(&self, node: &NodeInfo) -> Option<&str> {
        self.unusable_pools
            .iter()
            .find(|(nodes, _)| nodes.contains(node))
            .map(|(_, message)| message.as_str())
    }

    /// Returns what allocations use. Admin access uses nothing.
    pub(super) fn usage<'a>(&self, allocations: impl Iterator<Item = &'a Value>) -> Usage {
        let mut usage = Usage {
            allocations: vec![0; self.devices.len()],
            exclusive: BTreeSet::new(),
            amounts: vec![Quantity::default(); self.limits.len()],
        };

        for result in allocations.flat_map(results) {
            if result["adminAccess"] == true {
                continue;
            }
            let Some(&index) = self.by_id.get(&device_key(DeviceId::of(result))) else {
                continue;
            };

            let device = &self.devices[index];
            let mut consumed = Amounts::new();
            for (limit, name, _) in device.capacities() {
                if let Some(value) = device.qualified_entry(&result["consumedCapacity"], name)
                    && let Some(quantity) = amount(value)
                {
                    consumed.push((limit, quantity));
                }
            }

            usage.add(index, device, &consumed);
            if result["shareID"].is_null() {
                usage.exclusive.insert(index);
            }
        }
        usage
    }
}

/// Returns the taints that prevent scheduling, from the device's slice and from DeviceTaintRules.
fn scheduling_taints(device: &Device, rules: &BTreeMap<ObjectKey, Arc<Value>>) -> Vec<Value> {
    let mut taints = items(&device.json()["taints"]).to_vec();
    for rule in rules.values() {
        if device.id().is_selected_by(rule) {
            taints.push(rule["spec"]["taint"].clone());
        }
    }
    taints.retain(|taint| matches!(text(&taint["effect"]), "NoSchedule" | "NoExecute"));
    taints
}

fn device_key(id: DeviceId<'_>) -> [String; 3] {
    [id.driver, id.pool, id.device].map(str::to_owned)
}

/// Returns why the slices of a pool's generation cannot be used.
fn pool_defect(slices: &[&Arc<Value>]) -> Option<&'static str> {
    if slices
        .iter()
        .any(|slice| slice["spec"]["pool"]["resourceSliceCount"] != slices.len())
    {
        return Some("is incomplete");
    }

    let counters: BTreeSet<_> = shared_counters(slices)
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    let mut names = BTreeSet::new();
    for device in slices
        .iter()
        .flat_map(|slice| items(&slice["spec"]["devices"]))
    {
        if !names.insert(text(&device["name"])) {
            return Some("has two devices with the same name");
        }
        if consumed_counters(device).any(|(name, _)| !counters.contains(&name)) {
            return Some("lacks a counter that a device consumes");
        }
    }
    None
}

/// Name of a counter set and of a counter in it, and an amount.
type Counter<'a> = ((&'a str, &'a str), Quantity);

fn shared_counters<'a>(slices: &[&'a Arc<Value>]) -> Vec<Counter<'a>> {
    let sets = slices
        .iter()
        .copied()
        .flat_map(|slice| items(&slice["spec"]["sharedCounters"]));
    sets.flat_map(|set| counters_of(set, "name")).collect()
}

fn consumed_counters(device: &Value) -> impl Iterator<Item = Counter<'_>> {
    items(&device["consumesCounters"])
        .iter()
        .flat_map(|set| counters_of(set, "counterSet"))
}

fn counters_of<'a>(set: &'a Value, name_field: &'static str) -> impl Iterator<Item = Counter<'a>> {
    let set_name = text(&set[name_field]);
    entries(&set["counters"]).map(move |(name, counter)| {
        let quantity = amount(&counter["value"]).unwrap_or_default();
        ((set_name, name), quantity)
    })
}

// === impl Device ===

impl Device {
    /// Returns the device as its slice describes it.
    pub(super) fn json(&self) -> &Value {
        &self.slice["spec"]["devices"][self.position]
    }

    pub(super) fn id(&self) -> DeviceId<'_> {
        let spec = &self.slice["spec"];
        DeviceId {
            driver: text(&spec["driver"]),
            pool: text(&spec["pool"]["name"]),
            device: text(&self.json()["name"]),
        }
    }

    /// Returns the object that has `nodeName`, `nodeSelector` or `allNodes`.
    pub(super) fn node_fields(&self) -> &Value {
        let spec = &self.slice["spec"];
        if spec["perDeviceNodeSelection"] == true {
            self.json()
        } else {
            spec
        }
    }

    /// Whether several requests can get a share of the device.
    pub(super) fn is_shareable(&self) -> bool {
        self.json()["allowMultipleAllocations"] == true
    }

    /// Returns each capacity with its index in [`Inventory::limits`] and its name.
    pub(super) fn capacities(&self) -> impl Iterator<Item = (usize, &str, &Value)> {
        let indexes = self.first_capacity..;
        indexes
            .zip(entries(&self.json()["capacity"]))
            .map(|(index, (name, capacity))| (index, name, capacity))
    }

    /// Looks up an attribute or capacity in `map`. A name without a domain belongs to the device's
    /// driver, so `memory` equals `DRIVER/memory`.
    pub(super) fn qualified_entry<'a>(&self, map: &'a Value, name: &str) -> Option<&'a Value> {
        let driver = self.id().driver;
        let wanted = qualify(name, driver);
        entries(map)
            .find(|(key, _)| qualify(key, driver) == wanted)
            .map(|(_, value)| value)
    }
}

// === impl NodeSelection ===

impl NodeSelection {
    /// Reads `nodeName` or `nodeSelector` of a slice, a device or an allocation.
    pub(super) fn read(parent: &Value) -> Self {
        match (text(&parent["nodeName"]), &parent["nodeSelector"]) {
            ("", Value::Null) => Self::All,
            ("", selector) => {
                // Error ignored: a selector that cannot be read selects no node.
                let selector: NodeSelector =
                    serde_json::from_str(&selector.to_string()).unwrap_or_default();
                Self::Terms(
                    selector
                        .node_selector_terms
                        .iter()
                        .filter_map(node_selector_term)
                        .collect(),
                )
            }
            (name, _) => Self::Name(name.to_owned()),
        }
    }

    pub(super) fn contains(&self, node: &NodeInfo) -> bool {
        match self {
            Self::Name(name) => name.as_str() == &*node.name,
            Self::Terms(terms) => terms
                .iter()
                .any(|term| term.matches(&node.name, &node.labels)),
            Self::All => true,
        }
    }
}

// === impl Usage ===

impl Usage {
    /// Adds an allocation of the device with this index. Its counters are consumed once for all
    /// shares.
    pub(super) fn add(&mut self, index: usize, device: &Device, consumed: &[(usize, Quantity)]) {
        if self.allocations[index] == 0 {
            for &(limit, amount) in &device.counters {
                self.amounts[limit] += amount;
            }
        }
        for &(limit, amount) in consumed {
            self.amounts[limit] += amount;
        }
        self.allocations[index] += 1;
    }

    /// Reverts [`Usage::add`].
    pub(super) fn remove(&mut self, index: usize, device: &Device, consumed: &[(usize, Quantity)]) {
        self.allocations[index] -= 1;
        if self.allocations[index] == 0 {
            for &(limit, amount) in &device.counters {
                self.amounts[limit] -= amount;
            }
        }
        for &(limit, amount) in consumed {
            self.amounts[limit] -= amount;
        }
    }
}
