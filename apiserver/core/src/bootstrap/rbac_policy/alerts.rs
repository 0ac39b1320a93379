//! Roles and bindings of the sender of alerts. It reads all objects, but changes only its own
//! ConfigMap and Secret.

use serde_json::{Value, json};

use super::{EVENTS, RoleRuleSpec, binding, cluster_role, kube_system_role, rule, rules_of, user};
use crate::user::ALERTS;

/// Permissions to explain a problem, whose cause can be in any object. Only `list` has a wildcard:
/// for `get` it would include subresources such as `nodes/proxy`.
const READS: &[RoleRuleSpec] = &[
    (&["*"], &["*"], &["list"]),
    (
        &[""],
        &[
            "endpoints",
            "pods",
            "pods/log",
            "secrets",
            "serviceaccounts",
            "services",
        ],
        &["get"],
    ),
    (&["orlop.dev"], &["explanations"], &["create"]),
];

/// Returns the ClusterRole and its binding, each with its kind.
pub(super) fn cluster_scoped() -> [(&'static str, Value); 2] {
    let role = cluster_role(ALERTS, rules_of(READS), json!({}));
    [
        ("ClusterRole", role),
        ("ClusterRoleBinding", binding(ALERTS, &[user(ALERTS)])),
    ]
}

/// Returns the Role in `kube-system` and its binding, each with its kind.
pub(super) fn namespaced() -> [(&'static str, Value); 2] {
    let manage_object = |resource: &str, name: &str| {
        let mut rule = rule(&(
            &[""],
            &[resource],
            &["create", "delete", "get", "patch", "update"],
        ));
        rule["resourceNames"] = json!([name]);
        rule
    };
    let rules = [
        manage_object("configmaps", "orlop-alerts"),
        manage_object("secrets", "orlop-alerts-state"),
        rule(&EVENTS),
    ];
    kube_system_role(ALERTS, &rules, binding(ALERTS, &[user(ALERTS)]))
}
