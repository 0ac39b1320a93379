//! Default RBAC roles and bindings inside namespaces.

use serde_json::{Value, json};

use super::{KUBE_PROXY, alerts, binding, kube_system_role, user};

/// Returns the objects, each with its kind.
pub(in crate::bootstrap) fn all() -> Vec<(&'static str, Value)> {
    // A standalone proxy publishes in its node's Lease the revision up to which it has applied
    // EndpointSlices, so that servers can tell when a terminating pod is drained. This binding lets
    // proxies patch Leases, but only in `kube-node-lease`. It refers to the ClusterRole of the same
    // name, whose rules are `SYNCED_REVISION` in the parent module.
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
    // The double colon is not a typo: upstream Kubernetes gives the binding this name.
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
