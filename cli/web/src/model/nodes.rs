//! Nodes with their resources and the workloads that run on them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use admin_commands::status::fields;
use admin_commands::status::observation::{Observation, Reading};
use admin_commands::status::report::Health;
use admin_commands::status::sections::nodes::pods_by_node;
use api::json::fields::items;
use api::quantity::Quantity;
use explain_types::ObjectId;
use kubectl::describe::node::{pod_totals, sum};
use serde::Serialize;
use serde_json::Value;

use super::pods::Pod;
use super::sources::{NODES, PODS};
use super::{Item, Marks, id_of};

/// Node. The detail of its item is its address.
#[derive(Serialize)]
pub struct Node {
    #[serde(flatten)]
    pub item: Item,
    /// In cores.
    cpu: Resource,
    /// In bytes.
    memory: Resource,
    /// Capacity in bytes.
    disk: Option<f64>,
    /// Each workload with the worst health and the number of its pods here; `None` if the pods could not be read.
    workloads: Option<Vec<(ObjectId, Health, usize)>>,
}

#[derive(Serialize)]
struct Resource {
    allocatable: Option<f64>,
    /// `None` unless the pods of all namespaces are known.
    requested: Option<f64>,
}

/// Returns a quantity as a number.
pub fn amount(quantity: &Value) -> Option<f64> {
    Some(quantity.as_str()?.parse::<Quantity>().ok()?.as_f64())
}

/// Returns all nodes, the least healthy first.
pub(super) fn all(
    observation: &Observation,
    marks: &Marks<'_>,
    pods: &[Arc<Pod>],
) -> Reading<Vec<Node>> {
    let mut workloads: BTreeMap<&str, BTreeMap<&ObjectId, (Health, usize)>> = BTreeMap::new();
    for pod in pods.iter().filter(|pod| !pod.is_terminal) {
        let entry = workloads
            .entry(&pod.node)
            .or_default()
            .entry(pod.workload())
            .or_insert((Health::Healthy, 0));
        *entry = (entry.0.max(pod.item.health), entry.1 + 1);
    }
    let by_node = pods_by_node(observation);
    let knows_pods = observation.objects(PODS).is_ok();
    let describe = |node: &Value| {
        let name = fields::name(node);
        let own = by_node
            .as_ref()
            .map(|all| all.get(name).map_or(&[][..], Vec::as_slice));
        let [cpu, memory] = ["cpu", "memory"].map(|resource| Resource {
            allocatable: amount(&node["status"]["allocatable"][resource]),
            requested: own.map(|pods| {
                sum(pods.iter().map(|pod| pod_totals(pod, resource)))
                    .requests
                    .as_f64()
            }),
        });
        let disk = amount(&node["status"]["capacity"]["ephemeral-storage"]);
        let address = items(&node["status"]["addresses"])
            .first()
            .and_then(|address| address["address"].as_str());
        let here = workloads.get(name).into_iter().flatten();
        let mut here: Vec<_> = here
            .map(|(id, (health, count))| ((*id).clone(), *health, *count))
            .collect();
        here.sort_by_key(|(_, health, _)| Reverse(*health));
        let item = marks.item(id_of(NODES, node), address.unwrap_or_default().to_owned());
        Node {
            item,
            cpu,
            memory,
            disk,
            workloads: knows_pods.then_some(here),
        }
    };
    let mut nodes: Vec<Node> = observation.objects(NODES)?.values().map(describe).collect();
    // The length puts node-2 before node-10.
    nodes.sort_by_key(|node| (Reverse(node.item.health), node.item.id.name.len()));
    Ok(nodes)
}
