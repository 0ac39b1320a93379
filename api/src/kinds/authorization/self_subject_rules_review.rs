//! SelfSubjectRulesReview: returns the permissions of the user of the request in a namespace.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "authorization.k8s.io",
        "SelfSubjectRulesReview",
        "selfsubjectrulesreviews",
    ),
    computed_by: Some(Action::SelfSubjectRulesReview),
    ..Kind::COMPUTED
};
