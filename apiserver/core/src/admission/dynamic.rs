//! Dynamic admission: the code that the plugins for policies and webhooks share.
//!
//! A policy or webhook may match another version of a resource than the client has requested.
//! [`Matcher`] finds that version, and [`versions`] converts the object to it and back.

use api::registry::Resource;

use super::plugin::prelude::*;
use crate::cluster_state::match_constraints::{AdmissionAttributes, MatchConstraints, is_excluded};
use crate::served_resource::ServedResource;

pub(super) mod admission_request;
pub(super) mod evaluate;
pub(super) mod params;
pub(super) mod reinvocation;
mod self_healing;
pub(super) mod versions;
pub(super) mod webhook;

/// Matches one request against policies and webhooks.
pub(super) struct Matcher<'a> {
    pub call: &'a RequestContext<'a>,
    pub attributes: AdmissionAttributes<'a>,
    /// Namespace of the object; null for cluster-scoped objects.
    namespace: Value,
    /// Other resources that serve the same objects.
    equivalents: Vec<ServedResource>,
}

/// Whether a mutating policy or webhook could apply to a request.
fn has_mutators(call: &RequestContext<'_>) -> bool {
    let indexes = call.state.derived;
    !indexes.policies().mutating.is_empty() || !indexes.webhooks().mutating.is_empty()
}

/// Whether any policy or webhook could apply to a request.
pub(crate) fn has_policies_or_webhooks(call: &RequestContext<'_>) -> bool {
    let indexes = call.state.derived;
    has_mutators(call)
        || !indexes.policies().validating.is_empty()
        || !indexes.webhooks().validating.is_empty()
}

// === impl Matcher ===

impl<'a> Matcher<'a> {
    pub fn new(admission: &Admission<'a>) -> Matcher<'a> {
        let call = admission.call;
        let namespace = admission.stored(kinds::NAMESPACE, call.namespace());
        Matcher {
            call,
            attributes: admission.attributes,
            namespace: namespace
                .and_then(|namespace| object::parse(&namespace))
                .unwrap_or_default(),
            equivalents: call.state.equivalent_resources(call.served),
        }
    }

    /// Returns the version of the resource that a policy or webhook matches; `None` if it does not
    /// match.
    pub fn matching_version(
        &self,
        constraints: &MatchConstraints,
        object: &Value,
    ) -> Option<&Resource> {
        if is_excluded(self.call.resource)
            || self.is_component_lease()
            || !constraints.selects(&self.attributes, object, &self.namespace)
        {
            return None;
        }
        constraints.matching_version(&self.attributes, &self.equivalents())
    }

    /// Whether the `matchResources` of a binding match.
    pub fn matches_binding(&self, constraints: &MatchConstraints, object: &Value) -> bool {
        constraints.selects(&self.attributes, object, &self.namespace)
            && constraints.matches_binding_rules(&self.attributes, &self.equivalents())
    }

    fn equivalents(&self) -> Vec<&Resource> {
        self.equivalents
            .iter()
            .map(std::ops::Deref::deref)
            .collect()
    }
}
