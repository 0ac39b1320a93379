//! LocalSubjectAccessReview: checks a permission of any user in one namespace.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "authorization.k8s.io",
        "LocalSubjectAccessReview",
        "localsubjectaccessreviews",
    ),
    scope: ResourceScope::Namespaced,
    computed_by: Some(Action::LocalSubjectAccessReview),
    access: Access::ADMIN,
    ..Kind::COMPUTED
};
