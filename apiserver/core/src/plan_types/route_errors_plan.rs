//! Query for the errors of routes (`routeerrors`, `routeprobes`, `routefailures`): the nodes to
//! ask, and the sum of their answers.

use std::collections::{BTreeMap, BTreeSet};

use api::history::{GROUP, VERSION};
use gateway_core::error_counts::{Query, Report, Summary, failed_requests};
use http::StatusCode;
use serde_json::json;

use crate::response::Response;

/// Authorized query for the errors of routes, with the answers so far.
#[derive(Debug, Default)]
pub struct RouteErrorsPlan {
    /// Nodes to ask.
    pub nodes: BTreeSet<String>,
    /// Whether the caller may see the paths of requests.
    pub(crate) shows_paths: bool,
    query: Query,
    list_kind: String,
    /// Whether the routes are probed.
    probes: bool,
    /// Nodes whose names the caller may see; `None` if the caller may see all nodes.
    visible_nodes: Option<BTreeSet<String>>,
    /// Nodes that have answered for the whole time.
    fully_reported_nodes: BTreeSet<String>,
    summary: Summary,
    /// For each route, the highest number of errors on one node, and that node.
    worst_node_by_route: BTreeMap<String, (u64, String)>,
}

impl RouteErrorsPlan {
    pub(crate) fn new(
        query: Query,
        list_kind: String,
        nodes: BTreeSet<String>,
        visible_nodes: Option<BTreeSet<String>>,
    ) -> Self {
        // The first query only collects errors. `probe_queries` then picks one node to probe each
        // route.
        let probes = query.probe;
        let query = Query {
            probe: false,
            ..query
        };
        Self {
            nodes,
            query,
            list_kind,
            probes,
            visible_nodes,
            ..Self::default()
        }
    }

    /// Whether every viewer may send the query.
    pub fn is_for_viewers(&self) -> bool {
        self.query.failed_requests
    }

    /// Returns the query for each node, as JSON.
    pub fn query(&self) -> String {
        json!(self.query).to_string()
    }

    /// Adds the answer of a node. An invalid answer is treated like a missing answer.
    pub fn add(&mut self, node: &str, answer: &[u8]) {
        let Ok(report) = serde_json::from_slice::<Report>(answer) else {
            return;
        };
        if !report.restarted {
            self.fully_reported_nodes.insert(node.to_owned());
        }

        for (route, counts) in report.routes {
            if !self.query.routes.contains(&route) {
                continue;
            }
            let candidate = (counts.during.errors.total(), node.to_owned());
            let maximum = self.worst_node_by_route.entry(route.clone()).or_default();
            if candidate > *maximum {
                *maximum = candidate;
            }
            self.summary.routes.entry(route).or_default().add(&counts);
        }

        let mut failed = report.failed_requests;
        if !self.shows_paths {
            for request in &mut failed {
                request.path.clear();
            }
        }
        failed.append(&mut self.summary.failed_requests);
        self.summary.failed_requests = failed_requests::merge(failed);
    }

    /// Returns the queries that start probes, by node. Each route is probed by the one node that
    /// has seen most errors.
    pub fn probe_queries(&self) -> Vec<(String, String)> {
        if !self.probes {
            return Vec::new();
        }

        let mut routes: BTreeMap<&String, Vec<String>> = BTreeMap::new();
        for (route, (_, node)) in &self.worst_node_by_route {
            routes.entry(node).or_default().push(route.clone());
        }

        let query = |routes| {
            json!(Query {
                routes,
                probe: true,
                ..self.query.clone()
            })
            .to_string()
        };
        routes
            .into_iter()
            .map(|(node, routes)| (node.clone(), query(routes)))
            .collect()
    }

    /// Builds the response.
    pub fn render(mut self) -> Response {
        let silent = self.nodes.difference(&self.fully_reported_nodes);
        let is_visible = |node: &&String| {
            self.visible_nodes
                .as_ref()
                .is_none_or(|visible| visible.contains(*node))
        };
        self.summary.incomplete = silent.clone().next().is_some();
        self.summary.silent_nodes = silent.filter(is_visible).cloned().collect();
        self.summary.hide_addresses();

        let mut list = json!(self.summary);
        list["kind"] = self.list_kind.into();
        list["apiVersion"] = format!("{GROUP}/{VERSION}").into();
        list["metadata"] = json!({});
        list["items"] = json!([]);
        Response::json(StatusCode::OK, list.to_string().into_bytes())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn failed_requests_are_added_up_and_have_paths_only_with_the_permission() {
        for (shows_paths, path) in [(true, "/cart"), (false, "")] {
            let mut plan = RouteErrorsPlan {
                shows_paths,
                ..RouteErrorsPlan::default()
            };
            let answer = json!({"failed_requests": [{"status": 500, "path": "/cart", "count": 2}]})
                .to_string();
            plan.add("n1", answer.as_bytes());
            plan.add("n2", answer.as_bytes());

            let list: Value = serde_json::from_slice(&plan.render().body.to_bytes()).unwrap();
            assert_eq!(
                list["failedRequests"],
                json!([{"status": 500, "path": path, "count": 4}])
            );
        }
    }

    #[test]
    fn client_is_added_up_over_nodes_without_its_address() {
        let query = Query {
            routes: vec!["Ingress/web".into()],
            probe: true,
            ..Query::default()
        };
        let nodes = ["n1", "n2", "n3", "n4"].map(String::from);
        let visible = Some(nodes[..3].iter().cloned().collect());
        let mut plan = RouteErrorsPlan::new(query, "List".into(), nodes.into(), visible);
        assert!(plan.query().contains("\"probe\":false"));
        for (node, errors, restarted) in [("n1", 3, false), ("n2", 7, false), ("n3", 1, true)] {
            let counts =
                json!({"during": {"errors": {"total": errors, "clients": [[123_456, errors]]}}});
            let routes = json!({"Ingress/web": counts, "Ingress/other": counts});
            plan.add(
                node,
                json!({"restarted": restarted, "routes": routes})
                    .to_string()
                    .as_bytes(),
            );
        }
        plan.add("n4", b"404 page not found");
        let probes = plan.probe_queries();
        assert!(
            matches!(&probes[..], [(node, query)] if node == "n2" && query.contains("\"probe\":true"))
        );
        let list: Value = serde_json::from_slice(&plan.render().body.to_bytes()).unwrap();
        assert_eq!(
            (&list["incomplete"], &list["silentNodes"]),
            (&json!(true), &json!(["n3"]))
        );
        assert_eq!(list["routes"].as_object().unwrap().len(), 1);
        assert_eq!(
            list["routes"]["Ingress/web"]["during"]["errors"]["clients"],
            json!([[0, 11]])
        );
    }
}
