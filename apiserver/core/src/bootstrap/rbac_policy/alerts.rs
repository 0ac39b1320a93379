//! Roles and bindings of the sender of alerts: it reads all objects, and changes only its own two.

use serde_json::{Value, json};

use super::{EVENTS, RoleRuleSpec, binding, cluster_role, metadata, rule};
use crate::user::ALERTS;

/// A root cause can be in any object. `get` has no wildcard, which would include subresources such as `nodes/proxy`.
const READS: &[RoleRuleSpec] = &[
    (&["*"], &["*"], &["list"]),
    (&[""], &["endpoints", "pods", "pods/log", "secrets", "serviceaccounts", "services"], &["get"]),
    (&["orlop.dev"], &["explanations"], &["create"]),
];

/// Returns the ClusterRole and its binding, each with its kind.
pub(super) fn cluster_scoped() -> [(&'static str, Value); 2] {
    let role = cluster_role(ALERTS, READS.iter().map(rule).collect(), json!({}));
    [("ClusterRole", role), ("ClusterRoleBinding", user_binding())]
}

/// Returns the Role in `kube-system` and its binding, each with its kind.
pub(super) fn namespaced() -> [(&'static str, Value); 2] {
    let own = |resource: &str, name: &str| {
        let mut rule = rule(&(&[""], &[resource], &["create", "delete", "get", "patch", "update"]));
        rule["resourceNames"] = json!([name]);
        rule
    };
    let rules = [own("configmaps", "orlop-alerts"), own("secrets", "orlop-alerts-state"), rule(&EVENTS)];
    let mut role = json!({"metadata": metadata(ALERTS, json!({})), "rules": rules});
    role["metadata"]["namespace"] = "kube-system".into();
    let mut binding = user_binding();
    binding["metadata"]["namespace"] = "kube-system".into();
    binding["roleRef"]["kind"] = "Role".into();
    [("Role", role), ("RoleBinding", binding)]
}

fn user_binding() -> Value {
    binding(
        ALERTS,
        ALERTS,
        json!([{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": ALERTS}]),
    )
}
