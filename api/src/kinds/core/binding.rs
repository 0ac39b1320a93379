//! Binding of a pod to a node. Creating one is the same as creating `binding` of the pod.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("", "Binding", "bindings"),
    scope: ResourceScope::Namespaced,
    computed_by: Some(Action::Binding),
    ..Kind::COMPUTED
};
