//! Checks scheduling constraints of pods (affinity, tolerations, topology spread), and taints of nodes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{ErrorList, Field, labels};
use crate::json::fields::{entries, items, text};
use crate::names;

/// Field of an affinity with its required terms.
pub const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
/// Field of an affinity with its weighted terms.
pub const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
const INVALID_OPERATOR: &str = "not a valid selector operator";

/// Checks the scheduling constraints of a pod spec.
pub fn check(spec: Field<'_, '_>, errors: &mut ErrorList) {
    labels::check(
        &spec.value["nodeSelector"],
        &spec.field("nodeSelector"),
        errors,
    );
    let affinity = spec.get("affinity");
    for kind in ["nodeAffinity", "podAffinity", "podAntiAffinity"] {
        for weighted in affinity.get(kind).get(PREFERRED).items() {
            weighted
                .get("weight")
                .in_range(1..=100, "must be in the range 1-100", errors);
        }
    }
    check_node_affinity(affinity.get("nodeAffinity"), errors);
    each_pod_term(affinity, |term| check_pod_term(term, errors));
    let constraints = spec.get("topologySpreadConstraints");
    let mut seen = BTreeMap::new();
    for constraint in constraints.items() {
        check_spread(constraint, errors);
        let key = constraint.text_of("topologyKey");
        let action = constraint.text_of("whenUnsatisfiable");
        if let Some(earlier) = seen.insert((key, action), constraint) {
            errors.duplicate(
                &earlier.field("{topologyKey, whenUnsatisfiable}"),
                format!("{{{key}, {action}}}"),
            );
        }
    }
    check_tolerations(spec.get("tolerations"), errors);
}

/// Visits all terms of pod affinity and anti-affinity.
pub fn each_pod_term(affinity: Field<'_, '_>, mut visit: impl FnMut(Field<'_, '_>)) {
    for kind in ["podAffinity", "podAntiAffinity"] {
        affinity
            .get(kind)
            .get(REQUIRED)
            .items()
            .for_each(&mut visit);
        affinity
            .get(kind)
            .get(PREFERRED)
            .items()
            .for_each(|weighted| visit(weighted.get("podAffinityTerm")));
    }
}

fn check_node_affinity(affinity: Field<'_, '_>, errors: &mut ErrorList) {
    if let Some(required) = affinity.find(REQUIRED) {
        check_node_selector(required, errors);
    }
    for weighted in affinity.get(PREFERRED).items() {
        // An invalid value only causes a warning.
        check_node_term(weighted.get("preference"), |_| Vec::new(), errors);
    }
}

/// Checks the required node affinity of a pod or volume.
pub fn check_node_selector(selector: Field<'_, '_>, errors: &mut ErrorList) {
    let terms = selector.get("nodeSelectorTerms");
    terms.require_with("must have at least one node selector term", errors);
    terms
        .items()
        .for_each(|term| check_node_term(term, names::label_value, errors));
}

fn check_node_term(
    term: Field<'_, '_>,
    check_value: fn(&str) -> Vec<String>,
    errors: &mut ErrorList,
) {
    for requirement in term.get("matchExpressions").items() {
        let values = requirement.get("values");
        match (requirement.text_of("operator"), items(values.value).len()) {
            ("Gt" | "Lt", 1) => {}
            ("Gt" | "Lt", _) => errors.required(
                &values,
                "must be specified single value when `operator` is 'Lt' or 'Gt'",
            ),
            _ => labels::check_operator(requirement, errors),
        }
        requirement.get("key").check(names::qualified_name, errors);
        values
            .items()
            .for_each(|value| value.check(check_value, errors));
    }
    for requirement in term.get("matchFields").items() {
        let values = requirement.get("values");
        match (requirement.text_of("operator"), items(values.value).len()) {
            ("In" | "NotIn", 1) => {}
            ("In" | "NotIn", _) => errors.required(
                &values,
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
            ),
            _ => requirement
                .get("operator")
                .invalid(INVALID_OPERATOR, errors),
        }
        match requirement.text_of("key") {
            "metadata.name" => values
                .items()
                .for_each(|value| value.check(names::dns1123_subdomain, errors)),
            _ => requirement
                .get("key")
                .invalid("not a valid field selector key", errors),
        }
    }
}

fn check_pod_term(term: Field<'_, '_>, errors: &mut ErrorList) {
    check_pod_selection(term, errors);
    labels::check_selector(
        &term.value["namespaceSelector"],
        &term.field("namespaceSelector"),
        errors,
    );
    for namespace in term.get("namespaces").items() {
        namespace
            .at(&term.field("namespace"))
            .check(names::dns1123_label, errors);
    }
    term.get("topologyKey").check(names::qualified_name, errors);
}

/// Checks the fields that affinity terms and spread constraints share.
fn check_pod_selection(term: Field<'_, '_>, errors: &mut ErrorList) {
    let selector = term.get("labelSelector");
    labels::check_selector(selector.value, &selector, errors);
    for keys in ["matchLabelKeys", "mismatchLabelKeys"]
        .iter()
        .filter_map(|name| term.find(name))
    {
        match selector.value {
            Value::Null => {
                errors.forbidden(&keys, "must not be specified when labelSelector is not set")
            }
            _ => keys
                .items()
                .for_each(|key| key.check(names::qualified_name, errors)),
        }
    }
    // The selector of a pod already has one expression for each of its `matchLabelKeys`.
    let mut selected: BTreeSet<&str> = entries(&selector.value["matchLabels"])
        .map(|(key, _)| key)
        .collect();
    let repeated: BTreeSet<&str> = selector
        .get("matchExpressions")
        .items()
        .map(|expression| expression.text_of("key"))
        .filter(|key| !selected.insert(*key))
        .collect();
    let mismatched: BTreeSet<&str> = items(&term.value["mismatchLabelKeys"])
        .iter()
        .map(text)
        .collect();
    for (index, key) in term.get("matchLabelKeys").items().enumerate() {
        if repeated.contains(key.text()) {
            key.at(&term.index(index))
                .invalid("exists in both matchLabelKeys and labelSelector", errors);
        }
        if mismatched.contains(key.text()) {
            key.invalid(
                "exists in both matchLabelKeys and mismatchLabelKeys",
                errors,
            );
        }
    }
    term.get("topologyKey")
        .require_with("can not be empty", errors);
}

/// Checks a list of tolerations.
pub fn check_tolerations(tolerations: Field<'_, '_>, errors: &mut ErrorList) {
    const EMPTY_KEY: &str = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
    for toleration in tolerations.items() {
        let operator = toleration.get("operator").or_empty();
        let effect = toleration.get("effect");
        toleration.get("key").check(names::qualified_name, errors);
        if !toleration.has("key") && operator.text() != "Exists" {
            operator.invalid(EMPTY_KEY, errors);
        }
        if toleration.has("tolerationSeconds") && effect.text() != "NoExecute" {
            effect.or_empty().invalid(
                "effect must be 'NoExecute' when `tolerationSeconds` is set",
                errors,
            );
        }
        let value = toleration.get("value").at(&operator);
        match operator.text() {
            "" | "Equal" => value.check(names::label_value, errors),
            "Exists" if !value.text().is_empty() => {
                value.invalid("value must be empty when `operator` is 'Exists'", errors)
            }
            _ => operator.one_of(&["Equal", "Exists"], errors),
        }
        effect.one_of(&EFFECTS, errors);
    }
}

fn check_spread(constraint: Field<'_, '_>, errors: &mut ErrorList) {
    for name in ["maxSkew", "minDomains"] {
        constraint
            .get(name)
            .in_range(1..=i64::MAX, "must be greater than zero", errors);
    }
    let action = constraint.get("whenUnsatisfiable");
    action.one_of(&["DoNotSchedule", "ScheduleAnyway"], errors);
    if let Some(domains) = constraint.find("minDomains")
        && action.text() != "DoNotSchedule"
    {
        domains.invalid(
            format!(
                "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {}",
                action.text()
            ),
            errors,
        );
    }
    for name in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
        constraint.get(name).one_of(&["Honor", "Ignore"], errors);
    }
    check_pod_selection(constraint, errors);
}

/// Checks the taints of a node.
pub fn check_taints(taints: Field<'_, '_>, errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    for taint in taints.items() {
        taint
            .get("key")
            .or_empty()
            .check(names::qualified_name, errors);
        taint
            .get("value")
            .or_empty()
            .check(names::label_value, errors);
        errors.one_of(&taint.field("effect"), &taint.value["effect"], &EFFECTS);
        if !seen.insert((taint.text_of("key"), taint.text_of("effect"))) {
            errors.duplicate(&taint, taint.value.clone());
        }
    }
}
