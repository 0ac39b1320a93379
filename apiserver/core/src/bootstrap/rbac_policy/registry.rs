//! Permissions for Apps, Images and Builds: the rules in the default roles, and the role of the
//! registry.

use api::rbac::READ;
use serde_json::{Value, json};

use super::{RoleRuleSpec, WRITE, binding, cluster_role, rules_of, user};
use crate::cluster_state::orlop_registry::{APPS, BUILDS, GROUP, IMAGES};
use crate::user::REGISTRY;

/// Permission of `view`. It includes pulling.
pub(super) const VIEW: RoleRuleSpec = (&[GROUP], &[APPS, BUILDS, IMAGES], READ);
/// Permission of `edit`. It includes pushing, building and deploying.
pub(super) const EDIT: RoleRuleSpec = (&[GROUP], &[APPS, BUILDS, IMAGES], WRITE);

const RULES: &[RoleRuleSpec] = &[
    (
        &[GROUP],
        &[IMAGES],
        &["create", "delete", "get", "list", "watch"],
    ),
    // A Build is created as the caller.
    (&[GROUP], &[BUILDS], &["delete", "get", "list", "watch"]),
    (
        &[GROUP],
        &["builds/status", "images/status"],
        &["patch", "update"],
    ),
    (
        &[""],
        &["pods"],
        &["create", "delete", "get", "list", "watch"],
    ),
    (&[""], &["nodes", "resourcequotas"], &["list"]),
    (&[""], &["events"], &["create"]),
    // Nodes bind their caches to the UID of a namespace.
    (&[""], &["namespaces"], &["get"]),
    // A Lease records since when nodes have blobs that are in no Image.
    (
        &["coordination.k8s.io"],
        &["leases"],
        &["create", "delete", "get"],
    ),
    // Garbage collection keeps the images of all pod templates.
    (
        &[""],
        &["podtemplates", "replicationcontrollers"],
        &["list"],
    ),
    (
        &["apps"],
        &[
            "controllerrevisions",
            "daemonsets",
            "deployments",
            "replicasets",
            "statefulsets",
        ],
        &["list"],
    ),
    (&[GROUP], &[APPS], &["list", "patch"]),
    // A followed tag is looked up with pull secrets, and admission authorizes the writes that its
    // revision leads to.
    (&[""], &["secrets", "serviceaccounts"], &["get"]),
    (
        &["apps"],
        &["daemonsets", "deployments", "statefulsets"],
        &["create", "patch"],
    ),
    (&["batch"], &["cronjobs"], &["create", "patch"]),
    (&["batch"], &["jobs"], &["create", "delete"]),
    (&["batch"], &["cronjobs", "jobs"], &["list"]),
];

/// Returns the ClusterRole of the registry and its binding, each with its kind.
pub(super) fn all() -> [(&'static str, Value); 2] {
    [
        (
            "ClusterRole",
            cluster_role(REGISTRY, rules_of(RULES), json!({})),
        ),
        ("ClusterRoleBinding", binding(REGISTRY, &[user(REGISTRY)])),
    ]
}
