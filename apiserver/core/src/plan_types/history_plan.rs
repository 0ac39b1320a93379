//! Query for the history of usage (`history.orlop.dev`): the nodes to ask, and the response from
//! their answers.

use std::collections::{BTreeMap, BTreeSet};

use api::history::{self, Metric, Point, Points, Query, Scope, Subject, Totals};
use http::StatusCode;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};

use crate::response::Response;

/// Authorized query for histories.
#[derive(Debug)]
pub struct HistoryPlan {
    /// The query that is sent to each node.
    pub query: Query,
    /// Nodes to ask.
    pub nodes: BTreeSet<String>,
    pub(crate) scope: Scope,
    /// Number of points of each series.
    pub(crate) points: usize,
    /// Nodes whose names the caller may see; `None` if the caller may see all nodes.
    pub(crate) visible_nodes: Option<BTreeSet<String>>,
    pub(crate) now: Timestamp,
}

/// Body of the response. It is a struct, because a [`Value`] would need 32 bytes for each point.
#[derive(Serialize)]
struct List {
    #[serde(flatten)]
    head: Value,
    items: Vec<Item>,
}

#[derive(Serialize)]
struct Item {
    #[serde(flatten)]
    head: Value,
    series: BTreeMap<Metric, Series>,
}

#[derive(Serialize)]
struct Series {
    values: Vec<Option<f32>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    peaks: Vec<Option<f32>>,
}

impl HistoryPlan {
    /// Builds the response. `silent` are the nodes that have not answered.
    pub fn render(&self, totals: &Totals, silent: &BTreeSet<String>) -> Response {
        let mut subjects: BTreeMap<&Subject, BTreeMap<Metric, &Points>> = BTreeMap::new();
        for ((subject, metric), points) in &totals.series {
            subjects.entry(subject).or_default().insert(*metric, points);
        }

        let is_visible = |node: &&String| {
            self.visible_nodes
                .as_ref()
                .is_none_or(|visible| visible.contains(*node))
        };
        let (kind, _) = self.scope.names();
        let head = json!({
            "kind": format!("{kind}List"),
            "apiVersion": format!("{}/{}", history::GROUP, history::VERSION),
            "metadata": {},
            "end": api::time::format(self.now),
            "stepSeconds": self.query.step(),
            "incomplete": !silent.is_empty(),
            "silentNodes": silent.iter().filter(is_visible).collect::<Vec<_>>(),
            "truncated": totals.truncated,
            "evicted": totals.evicted,
        });
        let items = subjects
            .into_iter()
            .map(|(subject, series)| self.item(subject, &series))
            .collect();

        match serde_json::to_vec(&List { head, items }) {
            Ok(body) => Response::json(StatusCode::OK, body),
            Err(error) => Response::failure(
                StatusCode::INTERNAL_SERVER_ERROR,
                "InternalError",
                &error.to_string(),
            ),
        }
    }

    fn item(&self, subject: &Subject, metrics: &BTreeMap<Metric, &Points>) -> Item {
        let mut head = json!({"metadata": {"name": subject.name}});
        if !subject.namespace.is_empty() {
            head["metadata"]["namespace"] = subject.namespace.as_str().into();
        }
        for (field, text) in [("owner", &subject.owner), ("container", &subject.container)] {
            if !text.is_empty() {
                head[field] = text.as_str().into();
            }
        }

        let series = metrics
            .keys()
            .map(|&metric| (metric, self.series(metric, metrics)))
            .collect();
        Item { head, series }
    }

    /// Returns the points of one metric, the oldest first.
    fn series(&self, metric: Metric, metrics: &BTreeMap<Metric, &Points>) -> Series {
        let point_at =
            |metric: Metric, age: usize| -> Option<Point> { *metrics.get(&metric)?.get(age)? };

        let mut values = Vec::with_capacity(self.points);
        let mut peaks = Vec::new();
        for age in (0..self.points).rev() {
            let mut point = point_at(metric, age);
            // Some metrics omit zeros. A point of a related metric shows that they were measured.
            if point.is_none()
                && let Some(related) = metric.zero_with()
                && point_at(related, age).is_some()
            {
                point = Some((0.0, 0.0));
            }

            values.push(point.map(|(value, _)| value));
            if !metric.is_count() {
                peaks.push(point.map(|(_, peak)| peak));
            }
        }
        Series { values, peaks }
    }
}

#[cfg(test)]
mod tests {
    use api::history::Report;

    use super::*;

    #[test]
    fn nodes_are_added_up_and_cannot_answer_for_other_namespaces() {
        let query = Query {
            scope: Some(Scope::Workload),
            namespace: "a".into(),
            seconds: 30,
            ..Query::default()
        };
        let subject = |namespace: &str| json!({"scope": "Workload", "namespace": namespace, "name": "web", "owner": "Job/web", "container": ""});
        let answer = json!({"series": [
            [subject("a"), "memoryBytes", [[1, 2], null, [3, 4]]],
            [subject("a"), "restarts", [[1, 1]]],
            [subject("b"), "memoryBytes", [[9, 9]]]]});
        let mut totals = Totals::default();
        for node in ["n1", "n2"] {
            totals.add_node(vec![
                Report::read(answer.to_string().as_bytes(), node, &query).unwrap(),
            ]);
        }
        let plan = HistoryPlan {
            query,
            nodes: BTreeSet::new(),
            scope: Scope::Workload,
            points: 3,
            visible_nodes: Some(["n3".to_owned()].into()),
            now: Timestamp::UNIX_EPOCH,
        };
        let response = plan.render(&totals, &["n3".to_owned(), "n4".to_owned()].into());
        let list: Value = serde_json::from_slice(&response.body.to_bytes()).unwrap();
        let expected = json!([{"metadata": {"name": "web", "namespace": "a"}, "owner": "Job/web", "series": {
            "memoryBytes": {"values": [6.0, null, 2.0], "peaks": [8.0, null, 4.0]},
            "restarts": {"values": [0.0, null, 2.0]}}}]);
        assert_eq!(
            (&list["items"], &list["silentNodes"]),
            (&expected, &json!(["n3"]))
        );
    }
}
