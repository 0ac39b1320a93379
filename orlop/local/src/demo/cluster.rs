//! Cluster of the demo, with informers and helper functions for its steps.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use api::registry::ResourceRegistry;
use api_typed::object::{Object, ObjectKey};
use api_typed::pod::is_ready;
use client::params::{DeleteOptions, Patch, WriteParams};
use client::{Client, InformerFactory, ListScope, SharedInformer};
use client_core::object::RestMapping;
use client_core::writes::PatchType;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use serde_json::{Value, json};

use super::load::LoadGenerator;
use crate::timeouts;
use crate::up::LocalCluster;

/// Namespace of the demo's objects.
pub const NAMESPACE: &str = "default";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Cluster of the demo, with informers for its objects.
pub struct DemoCluster {
    /// Local cluster.
    pub cluster: LocalCluster,
    /// Client with administrator rights.
    pub client: Client,
    /// Pods of the namespace.
    pub pods: SharedInformer<Pod>,
    /// Deployments of the namespace.
    pub deployments: SharedInformer<Deployment>,
    /// ReplicaSets of the namespace.
    pub replica_sets: SharedInformer<ReplicaSet>,
    /// DaemonSets of the namespace.
    pub daemon_sets: SharedInformer<DaemonSet>,
    /// Nodes.
    pub nodes: SharedInformer<Node>,
    /// Generation of the Deployment `web` after the last patch: the informer may still have an older one.
    web_generation: AtomicI64,
    _informers: InformerFactory,
}

impl DemoCluster {
    /// Starts informers for the objects of `cluster`.
    pub fn new(cluster: LocalCluster) -> Result<DemoCluster> {
        let client = cluster.administrator()?;
        let informers = InformerFactory::new(client.clone());
        let namespace = || ListScope::namespace(NAMESPACE);
        Ok(DemoCluster {
            cluster,
            client,
            pods: informers.get(namespace()),
            deployments: informers.get(namespace()),
            replica_sets: informers.get(namespace()),
            daemon_sets: informers.get(namespace()),
            nodes: informers.get(ListScope::all()),
            web_generation: AtomicI64::new(0),
            _informers: informers,
        })
    }

    /// Creates all objects of a manifest.
    pub async fn create(&self, manifest: &str) -> Result<()> {
        let documents = formats::yaml::parse_documents(manifest, formats::yaml::Options::default())
            .map_err(|error| anyhow!("invalid manifest: {error}"))?;
        for document in documents.iter().filter(|document| !document.is_null()) {
            let text = |field: &str| document[field].as_str().unwrap_or_default();
            let resource = ResourceRegistry::builtin()
                .by_type(text("apiVersion"), text("kind"))
                .with_context(|| format!("unknown kind {}", text("kind")))?;
            let resource = RestMapping::new(
                resource.group.to_string(),
                resource.version.to_string(),
                resource.kind.to_string(),
                resource.plural.to_string(),
                resource.namespaced(),
            );
            self.client
                .create_object(
                    &resource,
                    Some(NAMESPACE),
                    document,
                    &WriteParams::default(),
                )
                .await?;
        }
        Ok(())
    }

    /// Patches the Deployment `web`.
    pub async fn patch_web(&self, body: Value) -> Result<()> {
        let patch = Patch::new(PatchType::Strategic, body);
        let web: Deployment = self.client.patch(Some(NAMESPACE), "web", &patch).await?;
        self.web_generation
            .store(web.metadata.generation.unwrap_or(0), Ordering::Relaxed);
        Ok(())
    }

    /// Updates the container of `web`, for example its image or environment, which starts a rollout.
    pub async fn update_container(&self, container: Value) -> Result<()> {
        self.patch_web(json!({"spec": {"template": {"spec": {"containers": [container]}}}}))
            .await
    }

    /// Deletes a pod.
    pub async fn delete_pod(&self, name: &str) -> Result<()> {
        Ok(self
            .client
            .delete::<Pod>(Some(NAMESPACE), name, &DeleteOptions::default())
            .await?)
    }

    /// Returns the pods with the label `app`, by name, without those that are being deleted.
    pub fn pods_of(&self, app: &str) -> BTreeMap<String, std::sync::Arc<Pod>> {
        let store = self.pods.store();
        let pods = store
            .iter_shared()
            .filter(|pod| pod.label("app") == Some(app) && !pod.is_terminating());
        pods.map(|pod| (pod.name().to_owned(), pod)).collect()
    }

    /// Waits until `condition` returns a value. Checks it whenever a pod, workload or node changes.
    pub async fn wait_for<T>(&self, what: &str, condition: impl FnMut() -> Option<T>) -> Result<T> {
        self.wait_for_within(timeouts::scaled(DEFAULT_TIMEOUT), what, condition)
            .await
    }

    /// Like [`DemoCluster::wait_for`], for a condition that yields no value.
    pub async fn wait_until(&self, what: &str, condition: impl FnMut() -> bool) -> Result<()> {
        self.wait_until_within(timeouts::scaled(DEFAULT_TIMEOUT), what, condition)
            .await
    }

    /// Like [`DemoCluster::wait_until`], with another timeout.
    pub async fn wait_until_within(
        &self,
        timeout: Duration,
        what: &str,
        mut condition: impl FnMut() -> bool,
    ) -> Result<()> {
        let poll = || if condition() { Some(()) } else { None };
        self.wait_for_within(timeout, what, poll).await
    }

    /// Like [`DemoCluster::wait_for`], with another timeout.
    pub async fn wait_for_within<T>(
        &self,
        timeout: Duration,
        what: &str,
        mut condition: impl FnMut() -> Option<T>,
    ) -> Result<T> {
        let mut pods = self.pods.subscribe();
        let mut deployments = self.deployments.subscribe();
        let mut daemon_sets = self.daemon_sets.subscribe();
        let mut nodes = self.nodes.subscribe();
        let watching = async {
            loop {
                if let Some(value) = condition() {
                    return value;
                }
                // Conditions on other values, such as numbers of requests, need the timer.
                tokio::select! {
                    _ = pods.next() => {}
                    _ = deployments.next() => {}
                    _ = daemon_sets.next() => {}
                    _ = nodes.next() => {}
                    () = tokio::time::sleep(Duration::from_millis(200)) => {}
                }
            }
        };
        match tokio::time::timeout(timeout, watching).await {
            Ok(value) => Ok(value),
            Err(_) => {
                bail!(
                    "timed out after {} s waiting for {what}; {}",
                    timeout.as_secs(),
                    self.pod_summary()
                )
            }
        }
    }

    /// Waits until `web` has exactly `count` pods, all are ready, and the Deployment's status agrees.
    pub async fn wait_for_web_pods(&self, count: usize) -> Result<()> {
        self.wait_for(&format!("{count} ready pods"), || {
            let web = self.deployments.find(&ObjectKey::new(NAMESPACE, "web"))?;
            let status = web.status.as_ref()?;
            let counts = [
                status.replicas,
                status.updated_replicas,
                status.ready_replicas,
                status.available_replicas,
            ];
            let expected = i32::try_from(count).ok()?;
            let patched = self.web_generation.load(Ordering::Relaxed);
            let settled = status.observed_generation >= Some(patched)
                && status.observed_generation == web.metadata.generation
                && counts.iter().all(|count| count.unwrap_or(0) == expected);
            let pods = self.pods_of("web");
            let all_ready = pods.len() == count && pods.values().all(|pod| is_ready(pod));
            if settled && all_ready { Some(()) } else { None }
        })
        .await
    }

    /// Starts sending requests to the service `web` from the first node.
    pub async fn load(&self) -> Result<LoadGenerator> {
        let service: Service = self.client.get(Some(NAMESPACE), "web").await?;
        let address = service
            .spec
            .and_then(|spec| spec.cluster_ip)
            .context("the service has no cluster IP")?;
        let address: Ipv4Addr = address.parse()?;
        let node = self
            .cluster
            .local_network
            .as_ref()
            .and_then(|network| network.nodes.first());
        let node = node.context("the cluster has no nodes")?;
        Ok(LoadGenerator::start(
            node.netns.clone(),
            SocketAddr::from((address, 80)),
        ))
    }

    /// Stops the informers and returns the cluster.
    pub fn into_cluster(self) -> LocalCluster {
        self.cluster
    }

    /// Returns name, phase and readiness of all pods, for error messages.
    fn pod_summary(&self) -> String {
        let store = self.pods.store();
        let pods = store.iter().map(|pod| {
            let phase = pod
                .status
                .as_ref()
                .and_then(|status| status.phase.clone())
                .unwrap_or_default();
            let ready = if is_ready(pod) { "ready" } else { "not ready" };
            let terminating = if pod.is_terminating() {
                ", terminating"
            } else {
                ""
            };
            format!("{} {phase}, {ready}{terminating}", pod.name())
        });
        format!("pods: {}", pods.collect::<Vec<_>>().join("; "))
    }
}

/// Returns the name of the pod's node; empty if the pod is not scheduled.
pub fn node_of(pod: &Pod) -> &str {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.node_name.as_deref())
        .unwrap_or_default()
}

/// Returns the restart count of the pod's first container.
pub fn restarts(pod: &Pod) -> i32 {
    let statuses = pod
        .status
        .as_ref()
        .and_then(|status| status.container_statuses.as_ref());
    statuses
        .and_then(|all| all.first())
        .map_or(0, |container| container.restart_count)
}
