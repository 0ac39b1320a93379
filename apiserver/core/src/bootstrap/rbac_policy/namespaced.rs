//! Default RBAC roles and bindings inside namespaces.

use serde_json::{Value, json};

use super::{alerts, binding, kube_proxy, metadata};

/// Returns the objects, each with its kind.
pub(in crate::bootstrap) fn all() -> Vec<(&'static str, Value)> {
    const READER: &str = "extension-apiserver-authentication-reader";
    let mut synced_revision =
        binding("system:orlop:proxy-synced-revision", "system:orlop:proxy-synced-revision", kube_proxy());
    synced_revision["metadata"]["namespace"] = "kube-node-lease".into();
    let mut reader = json!({"metadata": metadata(READER, json!({})), "rules": [
        {"apiGroups": [""], "resources": ["configmaps"],
            "resourceNames": ["extension-apiserver-authentication"], "verbs": ["get", "list", "watch"]}]});
    reader["metadata"]["namespace"] = "kube-system".into();
    let user = |name: &str| json!({"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": name});
    let components = json!([user("system:kube-controller-manager"), user("system:kube-scheduler")]);
    let mut readers = binding("system::extension-apiserver-authentication-reader", READER, components);
    readers["metadata"]["namespace"] = "kube-system".into();
    readers["roleRef"]["kind"] = "Role".into();
    let mut all = vec![("RoleBinding", synced_revision), ("Role", reader), ("RoleBinding", readers)];
    all.extend(alerts::namespaced());
    all
}
