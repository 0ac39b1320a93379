//! ResourceQuota: limits for what the objects of a namespace use in total.

use std::collections::BTreeSet;

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names { short: &["quota"], ..Names::new("", "ResourceQuota", "resourcequotas") },
    subresources: &[STATUS],
    validate,
    validate_update,
    generation: Generation::Absent,
    columns,
    quota: QuotaUsage::Name,
    access: Access::VIEW,
    returns_deleted: true,
    ..Kind::NAMESPACED
};

const SCOPES: &[&str] = &[
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let mut requests = Vec::new();
    let mut limits = Vec::new();
    for (name, hard) in object["status"]["hard"].as_object().into_iter().flatten() {
        let used = object["status"]["used"][name].as_str().unwrap_or("0");
        let shown = format!("{name}: {used}/{}", text(hard));
        if name.starts_with("limits.") { limits.push(shown) } else { requests.push(shown) }
    }
    vec![
        Column::name(object),
        Column::text("Request", requests.join(", ").into()),
        Column::text("Limit", limits.join(", ").into()),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let hard = root.field("hard");
    for (resource, value) in entries(&object["spec"]["hard"]) {
        errors.reasons(&hard.entry(resource), resource, names::qualified_name(resource));
        if Quantity::from_json(value).is_some_and(|quantity| quantity.is_negative()) {
            errors.invalid(&hard.entry(resource), value.clone(), "must be greater than or equal to 0");
        }
        let counted = resource.starts_with("count/")
            || matches!(
                resource,
                "pods"
                    | "services"
                    | "replicationcontrollers"
                    | "resourcequotas"
                    | "secrets"
                    | "configmaps"
                    | "persistentvolumeclaims"
                    | "services.nodeports"
                    | "services.loadbalancers"
            );
        if counted && Quantity::from_json(value).is_some_and(|quantity| !quantity.is_whole()) {
            errors.invalid(&hard.entry(resource), value.clone(), "must be an integer");
        }
    }
    let scopes = root.field("scopes");
    for scope in items(&object["spec"]["scopes"]).iter().filter(|scope| !SCOPES.contains(&text(scope))) {
        let detail = "unsupported scope";
        errors.invalid(&scopes, scope.clone(), detail);
    }
    let has = |name: &str| items(&object["spec"]["scopes"]).iter().any(|scope| scope == name);
    for (one, other) in [("BestEffort", "NotBestEffort"), ("Terminating", "NotTerminating")] {
        if has(one) && has(other) {
            errors.invalid(&scopes, object["spec"]["scopes"].clone(), "conflicting scopes");
        }
    }
    let field_path = root.field("scopeSelector");
    let field_path = field_path.field("matchExpressions");
    for (at, expression) in items(&object["spec"]["scopeSelector"]["matchExpressions"]).iter().enumerate() {
        let field_path = field_path.index(at);
        let scope = text(&expression["scopeName"]);
        if !SCOPES.contains(&scope) {
            errors.invalid(&field_path.field("scopeName"), scope, "unsupported scope");
        }
        let accepted = ["DoesNotExist", "Exists", "In", "NotIn"];
        let operator = text(&expression["operator"]);
        if !accepted.contains(&operator) {
            errors.invalid(&field_path.field("operator"), operator, "not a valid selector operator");
        }
        let values = items(&expression["values"]);
        if matches!(operator, "In" | "NotIn") && values.is_empty() {
            let detail = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
            errors.required(&field_path.field("values"), detail);
        }
        if matches!(operator, "Exists" | "DoesNotExist") && !values.is_empty() {
            let detail = "must be no value when `operator` is 'Exists' or 'DoesNotExist' for scope selector";
            errors.invalid(&field_path.field("values"), expression["values"].clone(), detail);
        }
    }
}

/// Checks the immutable fields of a ResourceQuota.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let scopes = |object: &Value| -> BTreeSet<String> {
        items(&object["spec"]["scopes"]).iter().map(|scope| text(scope).to_owned()).collect()
    };
    if scopes(new) != scopes(old) {
        let value = new["spec"]["scopes"].clone();
        errors.add(FieldError::invalid("spec.scopes", value, "field is immutable"));
    }
    check_same(new, old, &["spec", "scopeSelector"], errors);
}
