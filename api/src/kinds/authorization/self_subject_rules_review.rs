//! SelfSubjectRulesReview: returns the permissions of the user of the request in a namespace.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        group: "authorization.k8s.io",
        version: "v1",
        kind: "SelfSubjectRulesReview",
        plural: "selfsubjectrulesreviews",
        short: &[],
        categories: &[],
    },
    computed_by: Some(Action::SelfSubjectRulesReview),
    ..Kind::COMPUTED
};
