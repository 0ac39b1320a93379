//! LocalSubjectAccessReview: checks a permission of any user in one namespace.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "authorization.k8s.io",
        version: "v1",
        kind: "LocalSubjectAccessReview",
        plural: "localsubjectaccessreviews",
        short: &[],
        categories: &[],
    },
    scope: ResourceScope::Namespaced,
    computed_by: Some(Action::LocalSubjectAccessReview),
    access: Access::ADMIN,
    ..Kind::COMPUTED
};
