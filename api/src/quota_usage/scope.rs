//! Scopes of ResourceQuotas: conditions for the objects that a quota counts.

use serde_json::Value;

use crate::component::json;
use crate::component::qos::QosClass;
use crate::json::fields::{items, text};
use crate::selector::SelectorOperator;

/// Scope of a quota: a condition for the objects that it counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaScope {
    /// Scope name, such as `Terminating` or `PriorityClass`.
    pub name: String,
    /// Comparison operator.
    pub operator: SelectorOperator,
    /// Values for `In` and `NotIn`.
    pub values: Vec<String>,
}

/// Returns the scopes of a quota: those in `scopes` and those in `scopeSelector`.
pub(crate) fn from_spec(spec: &Value) -> Vec<QuotaScope> {
    let named = items(&spec["scopes"])
        .iter()
        .map(|scope| QuotaScope::exists(text(scope)))
        .collect::<Vec<_>>();
    let selected = items(&spec["scopeSelector"]["matchExpressions"]);
    let selected = selected.iter().map(|expression| QuotaScope {
        name: text(&expression["scopeName"]).to_owned(),
        operator: SelectorOperator::from_name(text(&expression["operator"]))
            .unwrap_or(SelectorOperator::Exists),
        values: items(&expression["values"])
            .iter()
            .map(text)
            .map(str::to_owned)
            .collect(),
    });
    named.into_iter().chain(selected).collect()
}

// === impl QuotaScope ===

impl QuotaScope {
    fn exists(name: &str) -> QuotaScope {
        QuotaScope {
            name: name.to_owned(),
            operator: SelectorOperator::Exists,
            values: Vec::new(),
        }
    }

    /// Whether a pod is in this scope.
    pub(crate) fn matches_pod(&self, pod: &Value) -> bool {
        let spec = &pod["spec"];
        match self.name.as_str() {
            "Terminating" => is_terminating(spec),
            "NotTerminating" => !is_terminating(spec),
            "BestEffort" => is_best_effort(pod),
            "NotBestEffort" => !is_best_effort(pod),
            "CrossNamespacePodAffinity" => uses_cross_namespace_affinity(&spec["affinity"]),
            "PriorityClass" => {
                let class = spec["priorityClassName"]
                    .as_str()
                    .filter(|class| !class.is_empty());
                self.compare(class.as_slice())
            }
            _ => false,
        }
    }

    /// Compares the values of an object with the scope. For `In` and `NotIn`, one matching value is enough.
    pub(crate) fn compare(&self, found: &[&str]) -> bool {
        let listed = |value: &str| self.values.iter().any(|listed_value| listed_value == value);
        match self.operator {
            SelectorOperator::DoesNotExist => found.is_empty(),
            SelectorOperator::In => found.iter().any(|value| listed(value)),
            SelectorOperator::NotIn => found.is_empty() || found.iter().any(|value| !listed(value)),
            _ => !found.is_empty(),
        }
    }
}

fn is_terminating(spec: &Value) -> bool {
    spec["activeDeadlineSeconds"]
        .as_i64()
        .is_some_and(|seconds| seconds >= 0)
}

fn is_best_effort(pod: &Value) -> bool {
    json::qos_class(&pod["spec"]) == QosClass::BestEffort
}

/// Whether a pod has affinity or anti-affinity terms for pods of other namespaces.
fn uses_cross_namespace_affinity(affinity: &Value) -> bool {
    let is_cross_namespace = |term: &Value| {
        !items(&term["namespaces"]).is_empty()
            || term.get("namespaceSelector").is_some_and(Value::is_object)
    };
    ["podAffinity", "podAntiAffinity"].into_iter().any(|kind| {
        let terms = &affinity[kind];
        items(&terms["requiredDuringSchedulingIgnoredDuringExecution"])
            .iter()
            .any(is_cross_namespace)
            || items(&terms["preferredDuringSchedulingIgnoredDuringExecution"])
                .iter()
                .any(|term| is_cross_namespace(&term["podAffinityTerm"]))
    })
}
