//! Actions of users that lead to preemptions. Their pods exceed the CPU budget, so they are deleted after the faults.

use client_core::error::ClientError;
use http::Method;
use serde_json::{Value, json};

use super::KubectlUsers;
use crate::api_client::ApiClient;
use crate::event_loop::SECOND;

const CLASSES_PATH: &str = "/apis/scheduling.k8s.io/v1/priorityclasses";
const PODS_PATH: &str = "/api/v1/namespaces/default/pods";

/// PriorityClasses with their values and preemption policies. All other pods have the priority 0, so they can be both
/// preemptors and victims.
const CLASSES: [(&str, i32, &str); 4] = [
    ("idle", -20, "PreemptLowerPriority"),
    ("batch", -10, "PreemptLowerPriority"),
    ("urgent", 100, "PreemptLowerPriority"),
    ("patient", 100, "Never"),
];

impl KubectlUsers {
    /// Fills a node with pods of low priority. Then creates a large pod, or deletes it if it exists.
    pub(super) async fn preempt(&self, client: &ApiClient) -> Result<(), ClientError> {
        for (name, value, policy) in CLASSES {
            let class = json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass",
                "metadata": {"name": name}, "value": value, "preemptionPolicy": policy});
            create_if_missing(client, CLASSES_PATH, &class).await?;
        }

        let node = self.nodes[self.sim.index(self.nodes.len())].as_str();
        for number in 0..3 {
            let name = format!("filler-{node}-{number}");
            let class = self.pick(&["idle", "batch"]);
            let pod = self.pod_with_priority(&name, class, self.sim.between(20, 34), Some(node));
            create_if_missing(client, PODS_PATH, &pod).await?;
        }
        // Sometimes the scheduler is still binding them when the large pod arrives.
        if self.sim.chance(0.7) {
            self.sim.sleep(self.sim.between(0, SECOND)).await;
        }

        let name = format!("large-{}", self.sim.between(0, 4));
        let class = self.pick(&["urgent", "urgent", "urgent", "batch", "patient"]);
        let node = self.sim.chance(0.8).then_some(node);
        let pod = self.pod_with_priority(&name, class, self.sim.between(35, 80), node);
        if !create_if_missing(client, PODS_PATH, &pod).await? {
            client
                .send_object(Method::DELETE, &format!("{PODS_PATH}/{name}"), &json!({}))
                .await?;
        }
        Ok(())
    }

    /// Deletes the pods that [`Self::preempt`] has created.
    pub(super) async fn delete_pods_with_priority(&self) -> Result<(), ClientError> {
        for pod in self.client.list(PODS_PATH).await? {
            if pod["spec"]["priorityClassName"].is_string()
                && let Some(name) = pod["metadata"]["name"].as_str()
            {
                self.client
                    .send_object(Method::DELETE, &format!("{PODS_PATH}/{name}"), &json!({}))
                    .await?;
            }
        }
        Ok(())
    }

    /// Returns a pod that requests `percent` of a node's CPU. With `node`, it can only run there.
    fn pod_with_priority(
        &self,
        name: &str,
        class: &str,
        percent: u64,
        node: Option<&str>,
    ) -> Value {
        let cpu = self.node_cpu * percent.cast_signed() / 100;
        json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name},
            "spec": {
                "priorityClassName": class,
                "nodeSelector": node.map(|node| json!({"kubernetes.io/hostname": node})),
                "terminationGracePeriodSeconds": self.sim.between(1, 5),
                "containers": [{"name": "app", "image": "compute:v1",
                    "resources": {"requests": {"cpu": format!("{cpu}m")}}}],
            },
        })
    }
}

/// Creates an object. Returns false if it already exists.
async fn create_if_missing(
    client: &ApiClient,
    path: &str,
    object: &Value,
) -> Result<bool, ClientError> {
    match client.send_object(Method::POST, path, object).await {
        Ok(_) => Ok(true),
        Err(failure) if failure.is_already_exists() => Ok(false),
        Err(failure) => Err(failure),
    }
}
