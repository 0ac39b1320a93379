//! ServiceAccount: identity of the processes in a pod.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["sa"],
        ..Names::new("", "ServiceAccount", "serviceaccounts")
    },
    subresources: &[Subresource::operation(
        "token",
        ("authentication.k8s.io", "TokenRequest"),
        &[ResourceVerb::Create],
        Action::Token,
    )],
    generation: Generation::Absent,
    returns_deleted: true,
    columns: Column::name_and_age,
    access: Access::EDIT,
    ..Kind::NAMESPACED
};
