//! Checks changes of the node selection of a pod with scheduling gates: it can only become narrower (KEP-3838).

use crate::kinds::prelude::*;

/// Checks `nodeSelector` and node affinity. Then restores them in `spec`, so that the other fields can be compared.
pub fn check_and_restore(spec: &mut Value, old: &Value, errors: &mut ErrorList) {
    let new = Field::new(spec, &FieldPath::root("spec"));
    let selector = new.get("nodeSelector");
    if entries(&old["nodeSelector"]).any(|(key, value)| selector.value[key] != *value) {
        selector.invalid(
            "only additions to spec.nodeSelector are allowed (no mutations or deletions)",
            errors,
        );
    }
    check_terms(
        new.get("affinity")
            .get("nodeAffinity")
            .get(scheduling::REQUIRED)
            .get("nodeSelectorTerms"),
        items(&old["affinity"]["nodeAffinity"][scheduling::REQUIRED]["nodeSelectorTerms"]),
        errors,
    );
    let same_pod_affinity = ["podAffinity", "podAntiAffinity"]
        .iter()
        .all(|kind| spec["affinity"][kind] == old["affinity"][kind]);
    if let (Value::Object(spec), Value::Object(old), true) = (spec, old, same_pod_affinity) {
        restore_field(spec, old, "nodeSelector");
        restore_field(spec, old, "affinity");
    }
}

fn check_terms(terms: Field<'_, '_>, old: &[Value], errors: &mut ErrorList) {
    if !old.is_empty() && old.len() != items(terms.value).len() {
        return terms.invalid(
            "no additions/deletions to non-empty NodeSelectorTerms list are allowed",
            errors,
        );
    }
    for (term, old) in terms.items().zip(old) {
        let extends = |name: &&str| items(&term.value[name]).starts_with(items(&old[name]));
        // An empty term matches no node, so any addition would make it wider.
        if is_set(term.value) != is_set(old)
            || !["matchExpressions", "matchFields"].iter().all(extends)
        {
            term.invalid(
                "only additions are allowed (no mutations or deletions)",
                errors,
            );
        }
    }
}
