//! Writes the reports about replicated volumes to the Node.

use std::collections::BTreeMap;
use std::time::Duration;

use api_typed::local_volume::encode;
use api_typed::object::Object as _;
use api_typed::replication::{Assignment, REPORT_PREFIX, Report};
use k8s_openapi::api::core::v1::Node;
use nodeagent_core::replication::must_report;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use crate::context::KubeletContext;
use crate::local_provisioner::patch_node;

/// Timeout of a patch. A primary needs several attempts to release its promise before its lease
/// ends.
const PATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which a patch is repeated if the Node has not changed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Reports by the names of their volumes.
pub(super) type Reports = BTreeMap<String, Report>;

/// Keeps the annotations of the Node equal to `reports`. It need not watch the Node, because the
/// reconciler sends the reports again after each change of the Node.
pub(super) async fn run(node: &KubeletContext, mut reports: watch::Receiver<Reports>) {
    loop {
        let body = node
            .own_node()
            .and_then(|own_node| patch(&own_node, &reports.borrow_and_update()));
        if let Some(body) = body {
            if let Err(error) = tokio::time::timeout(PATCH_TIMEOUT, patch_node(node, body)).await {
                tracing::debug!(%error, "cannot report the state of replicas, will retry");
            }
            // A timeout is no failure here: it only starts the next attempt.
            let _ = tokio::time::timeout(RETRY_INTERVAL, reports.changed()).await;
        } else if reports.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the merge patch that a Node needs, if any.
fn patch(node: &Node, reports: &Reports) -> Option<Value> {
    let assignments = Assignment::all(node);
    let mut annotations = Map::new();
    for (name, report) in reports
        .iter()
        .filter(|(name, _)| assignments.contains_key(*name))
    {
        if must_report(Report::of(node, name).as_ref(), report) {
            annotations.insert(format!("{REPORT_PREFIX}{name}"), encode(report));
        }
    }

    // Remove the reports about volumes in which this node no longer has a role.
    for name in Report::all(node).into_keys() {
        if !assignments.contains_key(&name) && !reports.contains_key(&name) {
            annotations.insert(format!("{REPORT_PREFIX}{name}"), Value::Null);
        }
    }
    if annotations.is_empty() {
        return None;
    }

    // With the resource version, a delayed patch cannot overwrite a later one.
    let version = node.resource_version();
    Some(json!({"metadata": {"resourceVersion": version, "annotations": annotations}}))
}

#[cfg(test)]
mod tests {
    use api_typed::replication::ASSIGNMENT_PREFIX;

    use super::*;

    #[test]
    fn patch_has_the_changes_and_the_version_of_the_node() {
        let report = Report {
            epoch: 2,
            ..Report::default()
        };
        let mut annotations = Map::new();
        for name in ["same", "changed", "pending"] {
            annotations.insert(format!("{ASSIGNMENT_PREFIX}{name}"), json!("{}"));
        }
        for name in ["changed", "pending", "ended"] {
            annotations.insert(format!("{REPORT_PREFIX}{name}"), json!("{}"));
        }
        annotations.insert(format!("{REPORT_PREFIX}same"), encode(&report));
        let metadata = json!({"resourceVersion": "7", "annotations": annotations});
        let node: Node = serde_json::from_value(json!({"metadata": metadata})).unwrap();

        let reports =
            ["same", "changed", "unassigned"].map(|name| (name.to_owned(), report.clone()));
        let changes = json!({
            "report.local.orlop.dev/changed": encode(&report),
            "report.local.orlop.dev/ended": null,
        });
        let expected = json!({"metadata": {"resourceVersion": "7", "annotations": changes}});
        assert_eq!(patch(&node, &Reports::from(reports)), Some(expected));
    }
}
