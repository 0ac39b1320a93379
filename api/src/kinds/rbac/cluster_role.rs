//! ClusterRole: permissions in the whole cluster, or in each namespace with a binding.

use super::roles;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("rbac.authorization.k8s.io", "ClusterRole", "clusterroles"),
    check_name: names::path_segment,
    validate: |object, errors| roles::check_role(object, false, errors),
    generation: Generation::Absent,
    create_on_update: true,
    ..Kind::CLUSTER
};
