//! Queries for the resource usage of nodes and pods (`metrics.k8s.io`). A plan lists the nodes
//! whose agents must be queried, and builds the response from their statistics.

use std::collections::{BTreeMap, BTreeSet};

use http::StatusCode;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::object::meta;
use crate::response::Response;

/// Interval at which the kubelet of Kubernetes measures by default.
const KUBELET_WINDOW_SECONDS: f64 = 10.0;

/// Query for the resource usage of nodes or pods.
#[derive(Debug)]
pub struct MetricsPlan {
    pub(crate) api_version: String,
    pub(crate) kind: MetricsKind,
    pub(crate) targets: Vec<MetricsTarget>,
    /// The 404 response for a GET of one object without metrics; `None` for a list.
    pub(crate) not_found: Option<Box<Response>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetricsKind {
    Nodes,
    Pods,
}

/// A node or pod whose usage is requested.
#[derive(Debug)]
pub(crate) struct MetricsTarget {
    pub node: String,
    pub uid: String,
    pub metadata: Value,
}

/// Statistics of an agent: the used part of `/stats/summary` in its HTTP API.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StatsSummary {
    /// Usage of the whole node.
    node: ResourceStats,
    /// Usage of its pods.
    pods: Vec<PodStats>,
    /// Seconds over which rates were measured. An external kubelet does not report it.
    window_seconds: Option<f64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct ResourceStats {
    name: String,
    cpu: Cpu,
    memory: Memory,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cpu {
    time: Option<Timestamp>,
    usage_nano_cores: Option<u64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Memory {
    working_set_bytes: Option<u64>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodStats {
    pod_ref: PodRef,
    #[serde(default)]
    containers: Vec<ResourceStats>,
}

#[derive(Clone, Debug, Deserialize)]
struct PodRef {
    #[serde(default)]
    uid: String,
}

// === impl MetricsTarget ===

impl MetricsTarget {
    /// Returns the target for a node or pod; `None` for a pod that is not running.
    pub fn from_object(kind: MetricsKind, object: &Value) -> Option<MetricsTarget> {
        let node = match kind {
            MetricsKind::Nodes => meta(object, "name"),
            MetricsKind::Pods if object["status"]["phase"] != "Running" => return None,
            MetricsKind::Pods => object["spec"]["nodeName"]
                .as_str()
                .filter(|node| !node.is_empty())?,
        };

        let mut metadata = json!({"name": meta(object, "name")});
        if kind == MetricsKind::Pods {
            metadata["namespace"] = meta(object, "namespace").into();
        }
        if let Some(labels) = object["metadata"]["labels"].as_object() {
            metadata["labels"] = json!(labels);
        }

        Some(MetricsTarget {
            node: node.to_owned(),
            uid: meta(object, "uid").to_owned(),
            metadata,
        })
    }
}

// === impl StatsSummary ===

impl StatsSummary {
    /// Parses the response of an agent.
    ///
    /// # Errors
    /// The response is not such a document.
    pub fn read(bytes: &[u8]) -> Result<StatsSummary, serde_json::Error> {
        serde_json::from_slice(bytes)
    }
}

// === impl MetricsPlan ===

impl MetricsPlan {
    /// Returns the nodes whose agents must be queried.
    pub fn nodes(&self) -> BTreeSet<&str> {
        self.targets.iter().map(|target| &*target.node).collect()
    }

    /// Builds the response from the statistics of the nodes. Nodes and pods without statistics are
    /// left out.
    pub fn render(self, summaries: &BTreeMap<String, StatsSummary>) -> Response {
        let (kind_name, to_metrics): (_, fn(&MetricsTarget, &StatsSummary) -> Option<Value>) =
            match self.kind {
                MetricsKind::Nodes => ("NodeMetrics", node_metrics),
                MetricsKind::Pods => ("PodMetrics", pod_metrics),
            };

        let mut items = self
            .targets
            .iter()
            .filter_map(|target| to_metrics(target, summaries.get(&target.node)?));

        // A request for one object gets its metrics, or the prepared error.
        if let Some(missing) = self.not_found {
            let Some(mut item) = items.next() else {
                return *missing;
            };
            item["kind"] = kind_name.into();
            item["apiVersion"] = self.api_version.into();
            return Response::document(StatusCode::OK, &item);
        }

        let items: Vec<Value> = items.collect();
        let kind = format!("{kind_name}List");
        let list =
            json!({"kind": kind, "apiVersion": self.api_version, "metadata": {}, "items": items});
        Response::document(StatusCode::OK, &list)
    }
}

fn node_metrics(target: &MetricsTarget, summary: &StatsSummary) -> Option<Value> {
    let mut item = metrics_item(target, summary, summary.node.cpu.time?);
    item["usage"] = usage_json(&summary.node)?;
    Some(item)
}

/// Returns the metrics of a pod; `None` if a container lacks statistics, because a sum of only some
/// containers would be wrong.
fn pod_metrics(target: &MetricsTarget, summary: &StatsSummary) -> Option<Value> {
    let pod = summary
        .pods
        .iter()
        .find(|pod| pod.pod_ref.uid == target.uid)?;
    let measured_at = pod
        .containers
        .iter()
        .filter_map(|container| container.cpu.time)
        .min()?;

    let containers: Option<Vec<Value>> = pod
        .containers
        .iter()
        .map(|container| Some(json!({"name": container.name, "usage": usage_json(container)?})))
        .collect();

    let mut item = metrics_item(target, summary, measured_at);
    item["containers"] = Value::Array(containers?);
    Some(item)
}

fn metrics_item(target: &MetricsTarget, summary: &StatsSummary, measured_at: Timestamp) -> Value {
    let mut metadata = target.metadata.clone();
    let measured_at = api::time::format(measured_at);
    metadata["creationTimestamp"] = measured_at.clone().into();
    let window = summary.window_seconds.unwrap_or(KUBELET_WINDOW_SECONDS);
    json!({"metadata": metadata, "timestamp": measured_at, "window": format!("{window:.3}s")})
}

fn usage_json(stats: &ResourceStats) -> Option<Value> {
    let cpu = stats.cpu.usage_nano_cores?;
    let memory = stats.memory.working_set_bytes?;
    Some(json!({"cpu": format!("{cpu}n"), "memory": format!("{}Ki", memory / 1024)}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary() -> BTreeMap<String, StatsSummary> {
        let summary = json!({"windowSeconds": 10.0,
            "node": {"nodeName": "n", "cpu": {"time": "2026-01-01T00:00:10.5Z", "usageNanoCores": 250_000_000},
                "memory": {"workingSetBytes": 2_097_152}},
            "pods": [
                {"podRef": {"name": "a", "uid": "1"}, "containers": [
                    {"name": "x", "cpu": {"time": "2026-01-01T00:00:10Z", "usageNanoCores": 7}, "memory": {"workingSetBytes": 4096}}]},
                {"podRef": {"name": "b", "uid": "2"}, "containers": [
                    {"name": "x", "cpu": {"time": "2026-01-01T00:00:10Z", "usageNanoCores": 7}, "memory": {"workingSetBytes": 4096}},
                    {"name": "new", "cpu": {"time": "2026-01-01T00:00:10Z"}, "memory": {"workingSetBytes": 4096}}]}]});
        let summary = StatsSummary::read(summary.to_string().as_bytes()).expect("a summary");
        BTreeMap::from([("n".to_owned(), summary)])
    }

    fn pod(uid: &str, phase: &str) -> Option<MetricsTarget> {
        let object = json!({"metadata": {"name": format!("pod-{uid}"), "namespace": "d", "uid": uid, "labels": {"a": "b"}},
            "spec": {"nodeName": "n"}, "status": {"phase": phase}});
        MetricsTarget::from_object(MetricsKind::Pods, &object)
    }

    fn render(plan: MetricsPlan) -> (u16, Value) {
        let response = plan.render(&summary());
        (
            response.status.as_u16(),
            serde_json::from_slice(&response.body.to_bytes()).expect("JSON"),
        )
    }

    #[test]
    fn lists_pods_whose_containers_all_have_metrics() {
        assert!(pod("1", "Succeeded").is_none());
        let targets = ["1", "2", "3"]
            .into_iter()
            .filter_map(|uid| pod(uid, "Running"))
            .collect();
        let plan = MetricsPlan {
            api_version: String::new(),
            kind: MetricsKind::Pods,
            targets,
            not_found: None,
        };
        assert_eq!(plan.nodes(), BTreeSet::from(["n"]));
        let (_, list) = render(plan);
        let expected = json!([{"metadata": {"name": "pod-1", "namespace": "d", "labels": {"a": "b"},
                "creationTimestamp": "2026-01-01T00:00:10Z"},
            "timestamp": "2026-01-01T00:00:10Z", "window": "10.000s",
            "containers": [{"name": "x", "usage": {"cpu": "7n", "memory": "4Ki"}}]}]);
        assert_eq!(
            (&list["kind"], &list["items"]),
            (&json!("PodMetricsList"), &expected)
        );
    }

    #[test]
    fn object_without_metrics_returns_404() {
        let plan = |uid: &str| MetricsPlan {
            api_version: String::new(),
            kind: MetricsKind::Pods,
            targets: pod(uid, "Running").into_iter().collect(),
            not_found: Some(Box::new(Response::text(StatusCode::NOT_FOUND, "{}"))),
        };
        assert_eq!(render(plan("1")).1["kind"], "PodMetrics");
        assert_eq!(render(plan("3")).0, 404);
    }

    #[test]
    fn lists_usage_of_whole_nodes() {
        let node = |name: &str| {
            MetricsTarget::from_object(MetricsKind::Nodes, &json!({"metadata": {"name": name}}))
        };
        let targets = ["n", "away"].into_iter().filter_map(node).collect();
        let (_, list) = render(MetricsPlan {
            api_version: String::new(),
            kind: MetricsKind::Nodes,
            targets,
            not_found: None,
        });
        assert_eq!(list["items"].as_array().map(Vec::len), Some(1));
        assert_eq!(
            list["items"][0]["usage"],
            json!({"cpu": "250000000n", "memory": "2048Ki"})
        );
        assert_eq!(list["items"][0]["timestamp"], "2026-01-01T00:00:10Z");
    }
}
