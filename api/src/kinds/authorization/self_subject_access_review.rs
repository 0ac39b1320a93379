//! SelfSubjectAccessReview: checks a permission of the user of the request.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "authorization.k8s.io",
        version: "v1",
        kind: "SelfSubjectAccessReview",
        plural: "selfsubjectaccessreviews",
        short: &[],
        categories: &[],
    },
    computed_by: Some(Action::SelfSubjectAccessReview),
    ..Kind::COMPUTED
};
