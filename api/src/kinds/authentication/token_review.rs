//! TokenReview: checks a token and returns its user.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "authentication.k8s.io",
        version: "v1",
        kind: "TokenReview",
        plural: "tokenreviews",
        short: &[],
        categories: &[],
    },
    computed_by: Some(Action::TokenReview),
    ..Kind::COMPUTED
};
