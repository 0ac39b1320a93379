//! ResourceQuota: limits for what the objects of a namespace use in total.

use std::collections::BTreeSet;

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["quota"],
        ..Names::new("", "ResourceQuota", "resourcequotas")
    },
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
        if name.starts_with("limits.") {
            limits.push(shown)
        } else {
            requests.push(shown)
        }
    }
    vec![
        Column::name(object),
        Column::text("Request", requests.join(", ").into()),
        Column::text("Limit", limits.join(", ").into()),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    for (resource, limit) in spec.get("hard").entries() {
        errors.reasons(&limit, resource, names::qualified_name(resource));
        limit.quantity_not_negative(errors);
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
        if counted && Quantity::from_json(limit.value).is_some_and(|quantity| !quantity.is_whole())
        {
            limit.invalid("must be an integer", errors);
        }
    }
    let scopes = spec.get("scopes");
    for scope in scopes
        .items()
        .filter(|scope| !SCOPES.contains(&scope.text()))
    {
        scope.at(&scopes).invalid("unsupported scope", errors);
    }
    let has = |name: &str| scopes.items().any(|scope| scope.text() == name);
    for (one, other) in [
        ("BestEffort", "NotBestEffort"),
        ("Terminating", "NotTerminating"),
    ] {
        if has(one) && has(other) {
            scopes.invalid("conflicting scopes", errors);
        }
    }
    for expression in spec.get("scopeSelector").get("matchExpressions").items() {
        if !SCOPES.contains(&expression.text_of("scopeName")) {
            expression
                .get("scopeName")
                .or_empty()
                .invalid("unsupported scope", errors);
        }
        let values = expression.get("values");
        match (expression.text_of("operator"), is_set(values.value)) {
            ("In" | "NotIn", true) | ("Exists" | "DoesNotExist", false) => {}
            ("In" | "NotIn", false) => {
                let detail = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
                errors.required(&values, detail);
            }
            ("Exists" | "DoesNotExist", true) => {
                let detail = "must be no value when `operator` is 'Exists' or 'DoesNotExist' for scope selector";
                values.invalid(detail, errors);
            }
            _ => expression
                .get("operator")
                .or_empty()
                .invalid("not a valid selector operator", errors),
        }
    }
}

/// Checks the immutable fields of a ResourceQuota.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let scopes = |object: &Value| -> BTreeSet<String> {
        items(&object["spec"]["scopes"])
            .iter()
            .map(|scope| text(scope).to_owned())
            .collect()
    };
    if scopes(new) != scopes(old) {
        let value = new["spec"]["scopes"].clone();
        errors.add(FieldError::invalid(
            "spec.scopes",
            value,
            "field is immutable",
        ));
    }
    check_same(new, old, &["spec", "scopeSelector"], errors);
}
