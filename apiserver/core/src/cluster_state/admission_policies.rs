//! Index of admission policies and their bindings.
//!
//! A policy takes effect only through its bindings. Both are indexed, so that a cluster without
//! policies only needs a lookup in an empty map. Expressions are compiled at first use.

use std::sync::{Arc, OnceLock};

use api::admission_policy::{self, CompiledPolicy, PolicyTypes};
use api::json::fields::items;
use bytes::Bytes;
use imbl::OrdMap;
use serde_json::Value;

use super::match_constraints::MatchConstraints;
use crate::object::{self, meta};
use crate::storage_keys;

/// Index of all admission policies and bindings. Cheap to clone.
#[derive(Clone, Default)]
pub struct AdmissionPolicies {
    pub(crate) validating: PolicySet,
    pub(crate) mutating: PolicySet,
}

/// Policies of one kind and their bindings, by storage key: sorted by name.
#[derive(Clone, Default)]
pub(crate) struct PolicySet {
    policies: OrdMap<Bytes, Arc<AdmissionPolicy>>,
    bindings: OrdMap<Bytes, Arc<PolicyBinding>>,
}

/// What a key of a [`PolicySet`] stores.
enum EntryKind {
    Policy,
    Binding,
}

/// A parsed policy.
#[derive(Debug)]
pub(crate) struct AdmissionPolicy {
    pub name: String,
    pub spec: Value,
    pub constraints: MatchConstraints,
    /// `failurePolicy: Ignore`: evaluation errors do not reject the request.
    pub ignore_failures: bool,
    /// `reinvocationPolicy: IfNeeded`: evaluated again if the object changes afterwards.
    pub reinvoke: bool,
    compiled: OnceLock<Result<CompiledPolicy, InvalidExpression>>,
}

/// A parsed binding.
#[derive(Debug)]
pub(crate) struct PolicyBinding {
    pub name: String,
    pub policy: String,
    pub spec: Value,
    pub constraints: MatchConstraints,
}

/// First expression of a policy that does not compile.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{path}: {detail}")]
pub struct InvalidExpression {
    path: String,
    detail: String,
}

// === impl AdmissionPolicies ===

impl AdmissionPolicies {
    /// Adds or replaces a policy or binding.
    pub fn put(&mut self, key: &Bytes, value: &[u8]) {
        let Some((set, kind)) = self.set_for_key(key) else {
            return;
        };
        let Some(object) = object::parse(value) else {
            return;
        };

        match kind {
            EntryKind::Policy => {
                let policy = AdmissionPolicy::read(&object);
                set.policies.insert(key.clone(), Arc::new(policy));
            }
            EntryKind::Binding => {
                let binding = PolicyBinding::read(&object);
                set.bindings.insert(key.clone(), Arc::new(binding));
            }
        }
    }

    /// Removes a policy or binding.
    pub fn remove(&mut self, key: &[u8]) {
        if let Some((set, _)) = self.set_for_key(key) {
            set.policies.remove(key);
            set.bindings.remove(key);
        }
    }

    /// Returns the set that a key belongs to, and what the key stores; `None` for other keys.
    fn set_for_key(&mut self, key: &[u8]) -> Option<(&mut PolicySet, EntryKind)> {
        let plural = key
            .strip_prefix(storage_keys::ADMISSION)?
            .split(|byte| *byte == b'/')
            .next()?;
        match plural {
            b"validatingadmissionpolicies" => Some((&mut self.validating, EntryKind::Policy)),
            b"validatingadmissionpolicybindings" => {
                Some((&mut self.validating, EntryKind::Binding))
            }
            b"mutatingadmissionpolicies" => Some((&mut self.mutating, EntryKind::Policy)),
            b"mutatingadmissionpolicybindings" => Some((&mut self.mutating, EntryKind::Binding)),
            _ => None,
        }
    }
}

// === impl PolicySet ===

impl PolicySet {
    /// Returns whether no policy can take effect, because there are no policies or no bindings.
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty() || self.bindings.is_empty()
    }

    /// Iterates over the policies, each with its bindings.
    pub fn with_bindings(&self) -> impl Iterator<Item = (&AdmissionPolicy, Vec<&PolicyBinding>)> {
        self.policies.values().map(|policy| {
            let bindings = self
                .bindings
                .values()
                .map(Arc::as_ref)
                .filter(|binding| binding.policy == policy.name)
                .collect();
            (policy.as_ref(), bindings)
        })
    }
}

// === impl AdmissionPolicy ===

impl AdmissionPolicy {
    fn read(object: &Value) -> AdmissionPolicy {
        let spec = object["spec"].clone();
        AdmissionPolicy {
            name: meta(object, "name").to_owned(),
            constraints: MatchConstraints::parse(&spec["matchConstraints"], "resourceRules"),
            ignore_failures: spec["failurePolicy"] == "Ignore",
            reinvoke: spec["reinvocationPolicy"] == "IfNeeded",
            spec,
            compiled: OnceLock::new(),
        }
    }

    /// Returns the compiled expressions.
    ///
    /// # Errors
    ///
    /// Fails if an expression is invalid. A server of another version may have accepted such a
    /// policy.
    pub fn compiled(&self) -> Result<&CompiledPolicy, InvalidExpression> {
        let compile = || {
            let (compiled, errors) = admission_policy::compile(&self.spec, &PolicyTypes::default());
            match errors.first() {
                None => Ok(compiled),
                Some(error) => Err(InvalidExpression {
                    path: error.path.clone(),
                    detail: error.detail.clone(),
                }),
            }
        };
        self.compiled
            .get_or_init(compile)
            .as_ref()
            .map_err(Clone::clone)
    }
}

// === impl PolicyBinding ===

impl PolicyBinding {
    fn read(object: &Value) -> PolicyBinding {
        let spec = object["spec"].clone();
        PolicyBinding {
            name: meta(object, "name").to_owned(),
            policy: spec["policyName"].as_str().unwrap_or_default().to_owned(),
            constraints: MatchConstraints::parse(&spec["matchResources"], "resourceRules"),
            spec,
        }
    }

    /// Whether the binding has a validation action, such as `Deny`.
    pub fn has_action(&self, action: &str) -> bool {
        items(&self.spec["validationActions"])
            .iter()
            .any(|validation_action| validation_action == action)
    }
}
