//! Objects that several benchmarks create.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::retry;
use crate::target::Connection;

/// Path of the nodes.
pub const NODES: &str = "/api/v1/nodes";
/// Path of the namespaces.
pub const NAMESPACES: &str = "/api/v1/namespaces";
/// Maximum time until the controllers have filled a new namespace.
const NAMESPACE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the path of a namespaced resource of the core group.
pub fn core(namespace: &str, resource: &str) -> String {
    format!("{NAMESPACES}/{namespace}/{resource}")
}

/// Returns the path of the Deployments of a namespace.
pub fn deployments(namespace: &str) -> String {
    format!("/apis/apps/v1/namespaces/{namespace}/deployments")
}

/// Creates a namespace, and waits for the objects that the controllers add to it.
pub async fn create_namespace(connection: &mut Connection, name: &str) -> Result<()> {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    connection.create(NAMESPACES, &namespace).await?;
    for object in ["serviceaccounts/default", "configmaps/kube-root-ca.crt"] {
        let added = retry::within(NAMESPACE_TIMEOUT, async || {
            connection.get(&core(name, object)).await
        });
        added.await.context("the controllers do not run")?;
    }
    Ok(())
}

/// Creates the ConfigMap and the Secret to which the pods of a [`deployment`] refer.
pub async fn create_settings(connection: &mut Connection, namespace: &str) -> Result<()> {
    connection
        .create(&core(namespace, "configmaps"), &config_map("settings"))
        .await?;
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "database"}, "stringData": {"password": "bench"},
    });
    connection
        .create(&core(namespace, "secrets"), &secret)
        .await
}

/// Returns a ConfigMap with 1 KiB of data.
pub fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"payload": "x".repeat(1024)}})
}

/// Returns a Ready node, without an agent.
pub fn node(name: &str) -> Value {
    let resources = json!({"cpu": "32", "memory": "64Gi", "pods": "110"});
    let now = jiff::Timestamp::now()
        .strftime("%Y-%m-%dT%H:%M:%SZ")
        .to_string();
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}},
        "status": {"capacity": resources, "allocatable": resources, "conditions": [{
            "type": "Ready", "status": "True", "reason": "KubeletReady",
            "lastHeartbeatTime": now,
        }]},
    })
}

/// Returns a pod with one container that has only an image and requests.
pub fn small_pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [{
        "name": "main", "image": "orlop.dev/demo:v1", "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
    }]}})
}

/// Returns the spec of a typical pod of an application. It has no probes, which would only occupy the hollow nodes.
pub fn application_spec() -> Value {
    json!({
        "terminationGracePeriodSeconds": 1,
        "containers": [{
            "name": "main", "image": "registry.example.com/shop/server:1.4.2",
            "args": ["--listen=:8080", "--config=/etc/server/payload"],
            "ports": [{"name": "http", "containerPort": 8080}],
            "env": [
                {"name": "LOG_LEVEL", "value": "info"},
                {"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "database", "key": "password"}}},
            ],
            "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
            "volumeMounts": [{"name": "settings", "mountPath": "/etc/server"}],
        }],
        "volumes": [{"name": "settings", "configMap": {"name": "settings"}}],
    })
}

/// Returns a Deployment of an application.
pub fn deployment(name: &str, replicas: usize) -> Value {
    let labels = json!({"app": name, "group": "load"});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name, "labels": labels}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": labels}, "spec": application_spec()},
    }})
}

/// Returns the Service for the Deployment of the same name.
pub fn service(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {
        "selector": {"app": name}, "ports": [{"name": "http", "port": 80, "targetPort": "http"}],
    }})
}

/// Whether all replicas of a Deployment are updated and available.
pub fn is_rolled_out(deployment: &Value) -> bool {
    let status = &deployment["status"];
    let replicas = &deployment["spec"]["replicas"];
    status["observedGeneration"] == deployment["metadata"]["generation"]
        && ["replicas", "updatedReplicas", "availableReplicas"]
            .iter()
            .all(|field| status[field] == *replicas)
}
