//! TokenReview: checks a token and returns its user.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("authentication.k8s.io", "TokenReview", "tokenreviews"),
    computed_by: Some(Action::TokenReview),
    ..Kind::COMPUTED
};
