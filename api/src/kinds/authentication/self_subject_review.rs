//! SelfSubjectReview: returns the user of the request.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "authentication.k8s.io",
        version: "v1",
        kind: "SelfSubjectReview",
        plural: "selfsubjectreviews",
        short: &[],
        categories: &[],
    },
    computed_by: Some(Action::SelfSubjectReview),
    ..Kind::COMPUTED
};
