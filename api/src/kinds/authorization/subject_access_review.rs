//! SubjectAccessReview: checks a permission of any user.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "authorization.k8s.io",
        "SubjectAccessReview",
        "subjectaccessreviews",
    ),
    computed_by: Some(Action::SubjectAccessReview),
    ..Kind::COMPUTED
};
