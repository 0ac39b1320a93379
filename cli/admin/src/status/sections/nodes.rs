//! Section about the nodes: their states and requested resources.

use std::collections::{BTreeMap, BTreeSet};

use api::component::json;
use api::quantity::Quantity;
use api::time::human_duration;
use api_typed::heartbeat::NodeHeartbeat;
use api_typed::size::human_size;
use explain_types::review::Count;
use jiff::SignedDuration;
use kubectl::describe::node::{pod_totals, sum};
use serde_json::Value;

use crate::status::fields::text_at;
use crate::status::observation::{NODES, Observation, PODS, Reading};
use crate::status::report::Section;

/// Key of the section.
pub const KEY: &str = "nodes";
/// Maximum number of nodes in a shortened table.
const MAX_ROWS: usize = 20;
/// Reasons of the findings that a node is not ready.
const NOT_READY: [&str; 4] = ["Joining", "NeverReported", "NotReady", "Unreachable"];

/// Shows the nodes with their states and the resources that their pods request.
pub fn section(observation: &Observation) -> Reading<Section> {
    let (nodes, down) = match observation
        .objects(NODES)
        .and_then(|nodes| Ok((nodes, not_ready(observation)?)))
    {
        Ok(known) => known,
        Err(failure) => {
            return Ok(Section {
                table: heartbeat_table(observation),
                ..Section::unknown(failure)
            });
        }
    };
    let findings = super::findings(observation, KEY);
    let pods = pods_by_node(observation);

    let mut table = Vec::new();
    for ((_, name), node) in nodes {
        let ready = (!down.contains(name.as_str())).then_some("Ready");
        let reasons = findings
            .iter()
            .filter(|finding| finding.name == *name)
            .map(|finding| finding.reason.as_str());
        let mut row = vec![
            name.clone(),
            Vec::from_iter(ready.into_iter().chain(reasons)).join(","),
        ];
        if let Some(pods) = &pods {
            row.extend(requests(
                node,
                pods.get(name.as_str()).map_or(&[], Vec::as_slice),
            ));
        }
        table.push(row);
    }
    if let Some(columns) = table.first().map(Vec::len) {
        let header = ["NAME", "STATUS", "PODS", "CPU REQUESTS", "MEMORY REQUESTS"];
        table.insert(
            0,
            header
                .into_iter()
                .take(columns)
                .map(str::to_owned)
                .collect(),
        );
    }

    let count = Count {
        total: nodes.len(),
        ready: nodes.len().saturating_sub(down.len()),
    };
    Ok(Section {
        table,
        ..Section::counting(count, "ready", findings)
    })
}

/// Returns the names of the nodes that the server has found not to be ready.
pub(super) fn not_ready(observation: &Observation) -> Reading<BTreeSet<&str>> {
    let findings = super::found(observation, KEY)?.into_iter();
    Ok(findings
        .filter(|finding| NOT_READY.contains(&finding.reason.as_str()))
        .map(|finding| finding.object.name.as_str())
        .collect())
}

/// Reduces the table of a large cluster to the nodes with the worst findings, so that it does not hide the findings.
pub fn shorten(section: &mut Section) {
    let Some((header, rows)) = section
        .table
        .split_first()
        .filter(|(_, rows)| rows.len() > MAX_ROWS)
    else {
        return;
    };
    let mut rows: BTreeMap<&String, &Vec<String>> = rows
        .iter()
        .filter_map(|row| Some((row.first()?, row)))
        .collect();
    let worst = section
        .findings
        .iter()
        .filter_map(|finding| rows.remove(&finding.name));
    let mut table: Vec<Vec<String>> = worst.take(MAX_ROWS).cloned().collect();
    if !table.is_empty() {
        table.insert(0, header.clone());
    }
    let noun = if rows.len() == 1 {
        "node is"
    } else {
        "nodes are"
    };
    table.push(vec![format!(
        "{} {noun} not shown; --all-nodes lists all",
        rows.len()
    )]);
    section.table = table;
}

/// Returns the pods that use resources; `None` unless the pods of all namespaces are known.
pub fn pods_by_node(observation: &Observation) -> Option<BTreeMap<&str, Vec<&Value>>> {
    if observation.namespace.is_some() {
        return None;
    }

    let pods = observation.objects(PODS).ok()?;
    let mut by_node: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for pod in pods.values().filter(|pod| !json::is_terminal(pod)) {
        by_node
            .entry(text_at(pod, "/spec/nodeName"))
            .or_default()
            .push(pod);
    }
    Some(by_node)
}

/// Returns the cells for the pods, CPU and memory of a node.
fn requests(node: &Value, pods: &[&Value]) -> [String; 3] {
    let allocatable = |resource: &str| {
        let amount: Quantity = node["status"]["allocatable"][resource]
            .as_str()?
            .parse()
            .ok()?;
        (amount.as_f64() > 0.0).then_some(amount)
    };
    let cell = |resource: &str, text: fn(Quantity) -> String| {
        let requested = sum(pods.iter().map(|pod| pod_totals(pod, resource))).requests;
        let Some(total) = allocatable(resource) else {
            return text(requested);
        };
        let percent = (requested.as_f64() / total.as_f64() * 100.0).round();
        format!("{} of {} ({percent}%)", text(requested), text(total))
    };
    [
        format!(
            "{}{}",
            pods.len(),
            allocatable("pods")
                .map(|max| format!(" of {max}"))
                .unwrap_or_default()
        ),
        cell("cpu", |amount| amount.to_string()),
        cell("memory", |amount| {
            human_size(amount.value().try_into().unwrap_or(0))
        }),
    ]
}

/// Lists the heartbeats, which a server also knows without a quorum.
fn heartbeat_table(observation: &Observation) -> Vec<Vec<String>> {
    let row = |heartbeat: &NodeHeartbeat| {
        let age = SignedDuration::from_millis(heartbeat.age_millis.try_into().unwrap_or(i64::MAX));
        vec![
            heartbeat.node.clone(),
            format!("{} ago", human_duration(age)),
        ]
    };
    let mut rows: Vec<Vec<String>> = observation
        .server
        .heartbeats
        .iter()
        .flat_map(BTreeMap::values)
        .map(row)
        .collect();
    if !rows.is_empty() {
        rows.insert(0, vec!["NAME".to_owned(), "LAST HEARTBEAT".to_owned()]);
    }
    rows
}
