//! Section about the nodes: heartbeats, conditions and requested resources.

use std::collections::BTreeMap;

use api::component::json;
use api::quantity::Quantity;
use api::time::human_duration;
use api_typed::size::human_size;
use kubectl::describe::node::{pod_totals, sum};
use serde_json::Value;

use crate::status::fields::{self, condition_text, condition_with, text_at};
use crate::status::node_liveness::{self, MAX_HEARTBEAT_AGE, heartbeat_age};
use crate::status::observation::{NODES, Observation, PODS, Reading};
use crate::status::report::{Finding, Health, Section};

/// Key of the section.
pub const KEY: &str = "nodes";
/// Maximum number of nodes in a shortened table.
const MAX_ROWS: usize = 20;
/// Condition of a node that cannot reach the pods of other nodes.
const POD_NETWORK: &str = "PodNetworkUnreachable";
/// Conditions that are a problem if they are true.
const BAD_CONDITIONS: [&str; 6] = [
    "MemoryPressure",
    "DiskPressure",
    "PIDPressure",
    "NetworkUnavailable",
    "GatewayUnavailable",
    POD_NETWORK,
];

/// Checks that all nodes are ready, send heartbeats and reach each other.
pub fn check(observation: &Observation) -> Reading<Section> {
    let nodes = match observation.objects(NODES) {
        Ok(nodes) => nodes,
        Err(failure) => {
            return Ok(Section { table: heartbeat_table(observation), ..Section::unknown(failure) });
        }
    };
    if nodes.is_empty() {
        let finding = Health::Problem.finding("NoNodes", "none, so no pod can run");
        return Ok(Section {
            summary: finding.message.clone(),
            findings: vec![finding],
            ..Section::counting(Vec::new(), "")
        });
    }
    let pods = pods_by_node(observation);
    let mut header = vec!["NAME", "STATUS"];
    header.extend(pods.iter().flat_map(|_| ["PODS", "CPU REQUESTS", "MEMORY REQUESTS"]));
    let mut table = vec![header.into_iter().map(str::to_owned).collect()];
    let mut liveness = Vec::new();
    let mut others = Vec::new();
    for node in nodes.values() {
        let down = node_liveness::check(observation, node);
        let conditions = check_conditions(observation, node, down.is_none());
        let mut status = vec![
            down.as_ref()
                .map_or("Ready", |it| if it.health == Health::Unknown { "Unknown" } else { &it.reason }),
        ];
        status.extend(conditions.iter().map(|finding| finding.reason.as_str()));
        let mut row = vec![fields::name(node).to_owned(), status.join(",")];
        if let Some(pods) = &pods {
            row.extend(requests(node, pods.get(fields::name(node)).map_or(&[], Vec::as_slice)));
        }
        table.push(row);
        liveness.push(down.map(|finding| finding.about("Node", node)));
        others.extend(conditions.into_iter().map(|finding| finding.about("Node", node)));
    }
    let mut section = Section { table, ..Section::counting(liveness, "ready") };
    section.findings.extend(others);
    Ok(section)
}

/// Reduces the table of a large cluster to the nodes with the worst findings, so that it does not hide the findings.
pub fn shorten(section: &mut Section) {
    let Some((header, rows)) = section.table.split_first().filter(|(_, rows)| rows.len() > MAX_ROWS) else {
        return;
    };
    let mut rows: BTreeMap<&String, &Vec<String>> =
        rows.iter().filter_map(|row| Some((row.first()?, row))).collect();
    let worst = section.findings.iter().filter_map(|finding| rows.remove(&finding.name));
    let mut table: Vec<Vec<String>> = worst.take(MAX_ROWS).cloned().collect();
    if !table.is_empty() {
        table.insert(0, header.clone());
    }
    let noun = if rows.len() == 1 { "node is" } else { "nodes are" };
    table.push(vec![format!("{} {noun} not shown; --all-nodes lists all", rows.len())]);
    section.table = table;
}

fn check_conditions(observation: &Observation, node: &Value, is_alive: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    if node["spec"]["unschedulable"] == true {
        findings.push(Health::Warning.finding("SchedulingDisabled", "cordoned"));
    }
    for kind in BAD_CONDITIONS {
        if let Some(condition) = condition_with(node, kind, "True") {
            findings.push(Health::Problem.finding(kind, format!("{kind}: {}", condition_text(condition))));
        }
    }
    if let Some(condition) = condition_with(node, POD_NETWORK, "Unknown").filter(|_| is_alive) {
        findings.push(Health::Warning.finding("PodNetworkNotProbed", condition_text(condition)));
    }
    // The heartbeat has the result of the probes before the condition has.
    let heartbeat = observation.server.heartbeats.as_ref().ok().and_then(|all| all.get(fields::name(node)));
    let peers = heartbeat.iter().flat_map(|it| &it.unreachable_nodes).map(String::as_str);
    let is_up = |peer: &&str| heartbeat_age(observation, peer).is_some_and(|age| age <= MAX_HEARTBEAT_AGE);
    let peers: Vec<&str> = peers.filter(is_up).collect();
    if is_alive && !peers.is_empty() && condition_with(node, POD_NETWORK, "True").is_none() {
        let message = format!("{POD_NETWORK}: cannot reach {}", peers.join(", "));
        findings.push(Health::Problem.finding(POD_NETWORK, message));
    }
    findings
}

/// Returns the pods that use resources; `None` unless those of all namespaces are known.
pub fn pods_by_node(observation: &Observation) -> Option<BTreeMap<&str, Vec<&Value>>> {
    let pods = observation.objects(PODS).ok().filter(|_| observation.namespace.is_none())?;
    let mut by_node: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for pod in pods.values().filter(|pod| !json::is_terminal(pod)) {
        by_node.entry(text_at(pod, "/spec/nodeName")).or_default().push(pod);
    }
    Some(by_node)
}

/// Returns the cells for the pods, CPU and memory of a node.
fn requests(node: &Value, pods: &[&Value]) -> [String; 3] {
    let allocatable = |resource: &str| {
        let amount: Quantity = node["status"]["allocatable"][resource].as_str()?.parse().ok()?;
        (amount.as_f64() > 0.0).then_some(amount)
    };
    let cell = |resource: &str, text: fn(Quantity) -> String| {
        let requested = sum(pods.iter().map(|pod| pod_totals(pod, resource))).requests;
        let Some(total) = allocatable(resource) else { return text(requested) };
        let percent = (requested.as_f64() / total.as_f64() * 100.0).round();
        format!("{} of {} ({percent}%)", text(requested), text(total))
    };
    [
        format!("{}{}", pods.len(), allocatable("pods").map(|max| format!(" of {max}")).unwrap_or_default()),
        cell("cpu", |amount| amount.to_string()),
        cell("memory", |amount| human_size(amount.value().try_into().unwrap_or(0))),
    ]
}

/// Lists the heartbeats, which a server also knows without a quorum.
fn heartbeat_table(observation: &Observation) -> Vec<Vec<String>> {
    let names = observation.server.heartbeats.iter().flat_map(BTreeMap::keys);
    let row = |name: &String| {
        Some(vec![name.clone(), format!("{} ago", human_duration(heartbeat_age(observation, name)?))])
    };
    let mut rows: Vec<Vec<String>> = names.filter_map(row).collect();
    if !rows.is_empty() {
        rows.insert(0, vec!["NAME".to_owned(), "LAST HEARTBEAT".to_owned()]);
    }
    rows
}
