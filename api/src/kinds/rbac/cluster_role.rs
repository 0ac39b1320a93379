//! ClusterRole: permissions in the whole cluster, or in each namespace with a binding.

use super::roles;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "rbac.authorization.k8s.io",
        version: "v1",
        kind: "ClusterRole",
        plural: "clusterroles",
        short: &[],
        categories: &[],
    },
    check_name: names::path_segment,
    validate: |object, errors| roles::check_role(object, false, errors),
    generation: Generation::Absent,
    create_on_update: true,
    ..Kind::CLUSTER
};
