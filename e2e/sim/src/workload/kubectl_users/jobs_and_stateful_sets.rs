//! Actions of users on Jobs and StatefulSets. Their pods request no CPU.

use client_core::error::ClientError;
use http::Method;
use serde_json::{Value, json};

use super::{KubectlUsers, MERGE};
use crate::api_client::ApiClient;

/// Name of the StatefulSet in each namespace.
pub(super) const STATEFUL_SET: &str = "db";

impl KubectlUsers {
    pub(super) async fn job(
        &self,
        client: &ApiClient,
        namespace: &str,
        name: &str,
    ) -> Result<(), ClientError> {
        let jobs = format!("/apis/batch/v1/namespaces/{namespace}/jobs");
        let document = json!({
            "apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": name},
            "spec": {
                "completions": self.sim.between(1, 12),
                "parallelism": self.sim.between(1, 4),
                "backoffLimit": self.sim.between(0, 5),
                "completionMode": self.pick(&["NonIndexed", "NonIndexed", "Indexed"]),
                "podReplacementPolicy": self.pick(&["Failed", "TerminatingOrFailed"]),
                "template": self.template("batch", "Never"),
            },
        });
        let change =
            json!({"suspend": self.sim.chance(0.4), "parallelism": self.sim.between(1, 4)});
        self.create_change_or_delete(client, &jobs, &document, change, 0.5)
            .await
    }

    pub(super) async fn stateful_set(
        &self,
        client: &ApiClient,
        namespace: &str,
    ) -> Result<(), ClientError> {
        let sets = format!("/apis/apps/v1/namespaces/{namespace}/statefulsets");
        let template = self.template(STATEFUL_SET, "Always");
        let document = json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet",
            "metadata": {"name": STATEFUL_SET},
            "spec": {
                "replicas": self.sim.between(1, 4),
                "podManagementPolicy": self.pick(&["OrderedReady", "Parallel"]),
                "selector": {"matchLabels": {"app": STATEFUL_SET}},
                "template": template,
            },
        });
        let change = if self.sim.chance(0.5) {
            json!({"replicas": self.sim.between(0, 4)})
        } else {
            json!({"template": template})
        };
        self.create_change_or_delete(client, &sets, &document, change, 0.15)
            .await
    }

    fn template(&self, app: &str, restart_policy: &str) -> Value {
        json!({
            "metadata": {"labels": {"app": app}},
            "spec": {"terminationGracePeriodSeconds": 3, "restartPolicy": restart_policy,
                "containers": [{"name": "app", "image": format!("{app}:v{}", self.sim.between(1, 5))}]},
        })
    }

    /// Creates an object. If it exists, deletes it with this probability, or else changes its specification.
    async fn create_change_or_delete(
        &self,
        client: &ApiClient,
        collection: &str,
        document: &Value,
        change: Value,
        deletion_probability: f64,
    ) -> Result<(), ClientError> {
        match client.send_object(Method::POST, collection, document).await {
            Err(failure) if failure.is_already_exists() => {}
            result => return result.map(drop),
        }
        let path = format!(
            "{collection}/{}",
            document["metadata"]["name"].as_str().unwrap_or_default()
        );
        if !self.sim.chance(deletion_probability) {
            return client
                .patch(&path, MERGE, &json!({"spec": change}))
                .await
                .map(drop);
        }
        let policy = self.pick(&["Background", "Foreground", "Orphan"]);
        let options =
            json!({"apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": policy});
        client
            .send_object(Method::DELETE, &path, &options)
            .await
            .map(drop)
    }
}
