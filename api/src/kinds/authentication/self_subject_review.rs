//! SelfSubjectReview: returns the user of the request.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "authentication.k8s.io",
        "SelfSubjectReview",
        "selfsubjectreviews",
    ),
    computed_by: Some(Action::SelfSubjectReview),
    ..Kind::COMPUTED
};
