//! SubjectAccessReview: checks a permission of any user.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "authorization.k8s.io",
        version: "v1",
        kind: "SubjectAccessReview",
        plural: "subjectaccessreviews",
        short: &[],
        categories: &[],
    },
    computed_by: Some(Action::SubjectAccessReview),
    ..Kind::COMPUTED
};
