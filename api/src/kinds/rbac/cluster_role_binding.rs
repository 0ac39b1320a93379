//! ClusterRoleBinding: grants a ClusterRole in the whole cluster.

use super::bindings;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "rbac.authorization.k8s.io",
        "ClusterRoleBinding",
        "clusterrolebindings",
    ),
    set_defaults: bindings::set_defaults,
    check_name: names::path_segment,
    validate: |object, errors| bindings::check_binding(object, false, errors),
    validate_update: bindings::validate_update,
    generation: Generation::Absent,
    create_on_update: true,
    columns: bindings::columns,
    ..Kind::CLUSTER
};
