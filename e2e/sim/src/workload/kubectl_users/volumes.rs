//! Actions of users on volumes, claims, and pods that use them. The pods request no CPU.

use std::collections::BTreeMap;

use client_core::error::ClientError;
use futures::future::join;
use http::Method;
use serde_json::{Value, json};

use super::KubectlUsers;
use crate::api_client::ApiClient;
use crate::csi_driver::{self, DRIVER, VOLUMES};
use crate::event_loop::MS;

/// Names of the claims in each namespace.
const CLAIMS: [&str; 2] = ["data", "logs"];

impl KubectlUsers {
    pub(super) async fn volume(
        &self,
        client: &ApiClient,
        namespace: &str,
    ) -> Result<(), ClientError> {
        let claims = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims");
        let pods = format!("/api/v1/namespaces/{namespace}/pods");
        let claim = self.pick(&CLAIMS);
        let pod = format!("store-{}", self.sim.between(0, 3));
        if client.list(&claims).await?.len() < CLAIMS.len() {
            self.create_claims(client, &claims).await?;
        } else if self.sim.chance(0.15) {
            return client
                .send_object(Method::DELETE, &format!("{claims}/{claim}"), &json!({}))
                .await
                .map(drop);
        }
        let document = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": pod},
            "spec": {"terminationGracePeriodSeconds": 3, "containers": [{"name": "app", "image": "store:v1"}],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]},
        });
        match client.send_object(Method::POST, &pods, &document).await {
            Err(failure) if failure.is_already_exists() => {
                let options = json!({"gracePeriodSeconds": self.sim.chance(0.5).then_some(0)});
                client
                    .send_object(Method::DELETE, &format!("{pods}/{pod}"), &options)
                    .await
                    .map(drop)
            }
            result => result.map(drop),
        }
    }

    /// Creates two claims at the same time. Often they compete for one existing volume; the rest is provisioned.
    async fn create_claims(&self, client: &ApiClient, path: &str) -> Result<(), ClientError> {
        let mode = self.pick(&["Immediate", "WaitForFirstConsumer"]);
        let name = json!(mode.to_lowercase());
        let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
            "provisioner": DRIVER, "volumeBindingMode": mode});
        match client
            .send_object(
                Method::POST,
                "/apis/storage.k8s.io/v1/storageclasses",
                &class,
            )
            .await
        {
            Err(failure) if !failure.is_already_exists() => return Err(failure),
            _ => {}
        }
        if self.sim.chance(0.6) {
            let volume = csi_driver::volume(&format!("disk-{}", self.sim.now()), &name);
            client.send_object(Method::POST, VOLUMES, &volume).await?;
            self.sim.sleep(self.sim.between(0, 500 * MS)).await;
        }
        let [first, second] = CLAIMS.map(|claim| {
            json!({
                "apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "metadata": {"name": claim},
                "spec": {"storageClassName": name, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
            })
        });
        let (first, second) = join(
            client.send_object(Method::POST, path, &first),
            client.send_object(Method::POST, path, &second),
        )
        .await;
        first.or(second).map(drop)
    }

    /// Deletes the pods that may never start: those of missing or deleted claims, all but one of each claim, and those
    /// that got their node for an earlier claim with the same name.
    pub(super) async fn delete_blocked_pods(&self) -> Result<(), ClientError> {
        let key = |object: &Value, name: &Value| {
            (
                object["metadata"]["namespace"].to_string(),
                name.to_string(),
            )
        };
        let claims = self.client.list("/api/v1/persistentvolumeclaims").await?;
        let claims = claims
            .iter()
            .filter(|claim| claim["metadata"]["deletionTimestamp"].is_null());
        let mut free: BTreeMap<_, _> = claims
            .map(|claim| (key(claim, &claim["metadata"]["name"]), claim))
            .collect();
        for pod in self.client.list("/api/v1/pods").await? {
            let claim = &pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"];
            let can_use = |claim: &Value| {
                pod["spec"]["nodeName"].is_null() || claim["spec"]["volumeName"].is_string()
            };
            if claim.is_string() && !free.remove(&key(&pod, claim)).is_some_and(can_use) {
                let field = |name: &str| pod["metadata"][name].as_str().unwrap_or_default();
                let path = format!(
                    "/api/v1/namespaces/{}/pods/{}",
                    field("namespace"),
                    field("name")
                );
                self.client
                    .send_object(Method::DELETE, &path, &json!({}))
                    .await?;
            }
        }
        Ok(())
    }
}
