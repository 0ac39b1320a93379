//! SelfSubjectAccessReview: checks a permission of the user of the request.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "authorization.k8s.io",
        "SelfSubjectAccessReview",
        "selfsubjectaccessreviews",
    ),
    computed_by: Some(Action::SelfSubjectAccessReview),
    ..Kind::COMPUTED
};
