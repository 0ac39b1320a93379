//! Manifests that several tests use.

use serde_json::json;

/// A workload `web` of the given kind, which runs the demo web server, and a Service for it. `replicas` is `None` for a
/// DaemonSet.
pub fn web(kind: &str, replicas: Option<u32>) -> String {
    let replicas = replicas
        .map(|count| format!("\n  replicas: {count}"))
        .unwrap_or_default();
    format!(
        r#"
apiVersion: apps/v1
kind: {kind}
metadata: {{name: web}}
spec:{replicas}
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 2
      containers:
        - name: web
          image: orlop.dev/demo:v1
          readinessProbe: {{httpGet: {{path: /readyz, port: 8080}}, periodSeconds: 1}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{selector: {{app: web}}, ports: [{{port: 80, targetPort: 8080}}]}}
"#
    )
}

/// A CRD with the names of a kind of Gateway API, but without its schema.
pub fn gateway_api_crd(kind: &str, plural: &str, scope: &str) -> String {
    schemaless_crd("gateway.networking.k8s.io", kind, plural, scope)
}

/// A CRD with the version `v1` and a status, whose objects can have any fields.
pub fn schemaless_crd(group: &str, kind: &str, plural: &str, scope: &str) -> String {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}});
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]},
    });
    crd.to_string()
}
