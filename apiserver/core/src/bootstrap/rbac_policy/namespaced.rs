//! Default RBAC roles and bindings inside namespaces.

use serde_json::{Value, json};

use super::{KUBE_PROXY, alerts, binding, kube_system_role, user};

/// Returns the objects, each with its kind.
pub(in crate::bootstrap) fn all() -> Vec<(&'static str, Value)> {
    let mut synced_revision = binding("system:orlop:proxy-synced-revision", &[user(KUBE_PROXY)]);
    synced_revision["metadata"]["namespace"] = "kube-node-lease".into();

    let read = json!({
        "apiGroups": [""],
        "resources": ["configmaps"],
        "resourceNames": ["extension-apiserver-authentication"],
        "verbs": ["get", "list", "watch"],
    });
    let components = [
        user("system:kube-controller-manager"),
        user("system:kube-scheduler"),
    ];
    let readers = binding(
        "system::extension-apiserver-authentication-reader",
        &components,
    );

    let mut objects = vec![("RoleBinding", synced_revision)];
    objects.extend(kube_system_role(
        "extension-apiserver-authentication-reader",
        &[read],
        readers,
    ));
    objects.extend(alerts::namespaced());
    objects
}
