//! LimitRange: default and allowed resource requests in a namespace.

use std::collections::BTreeSet;

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names { short: &["limits"], ..Names::new("", "LimitRange", "limitranges") },
    create_on_update: true,
    set_defaults,
    validate,
    generation: Generation::Absent,
    access: Access::VIEW,
    ..Kind::NAMESPACED
};

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else { return };
    each(spec, "limits", |limit| {
        if text_in(limit, "type") != "Container" {
            return;
        }
        for (name, from) in [("default", "max"), ("defaultRequest", "default"), ("defaultRequest", "min")] {
            let Some(values) = limit.get(from).and_then(Value::as_object).cloned() else { continue };
            if let Some(into) = child(limit, name) {
                values.into_iter().for_each(|(resource, value)| set_default(into, &resource, value));
            }
        }
    });
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec.limits");
    let mut seen = BTreeSet::new();
    for (at, limit) in items(&object["spec"]["limits"]).iter().enumerate() {
        let field_path = root.index(at);
        let kind = text(&limit["type"]);
        if !seen.insert(kind) {
            errors.duplicate(&field_path.field("type"), kind);
        }
        match kind {
            "Container" | "PersistentVolumeClaim" | "Pod" => {}
            other => errors.reasons(&field_path.field("type"), other, names::qualified_name(other)),
        }
        for field in ["default", "defaultRequest"] {
            if kind == "Pod" && limit[field].as_object().is_some_and(|map| !map.is_empty()) {
                let detail = "may not be specified when `type` is 'Pod'";
                errors.forbidden(&field_path.field(field), detail);
            }
        }
        if kind == "PersistentVolumeClaim"
            && limit["min"]["storage"].is_null()
            && limit["max"]["storage"].is_null()
        {
            let detail = "either minimum or maximum storage value is required, but neither was provided";
            errors.required(&field_path, detail);
        }
        for (lower, upper) in [
            ("min", "max"),
            ("min", "defaultRequest"),
            ("defaultRequest", "max"),
            ("min", "default"),
            ("default", "max"),
            ("defaultRequest", "default"),
        ] {
            check_order(limit, (lower, upper), &field_path, errors);
        }
        check_ratio(limit, &field_path, errors);
    }
}

/// Returns the name of a field in Kubernetes' error messages.
fn field_label(field: &str) -> &str {
    match field {
        "min" | "max" | "default" => field,
        _ => "default request",
    }
}

fn check_order(limit: &Value, (lower, upper): (&str, &str), path: &FieldPath<'_>, errors: &mut ErrorList) {
    for (resource, low) in entries(&limit[lower]) {
        let high = &limit[upper][resource];
        if let (Some(small), Some(large)) = (Quantity::from_json(low), Quantity::from_json(high))
            && small.milli_value() > large.milli_value()
        {
            let detail = format!(
                "{} value {} is greater than {} value {}",
                field_label(lower),
                text(low),
                field_label(upper),
                text(high)
            );
            errors.invalid(&path.field(lower).entry(resource), low.clone(), detail);
        }
    }
}

fn check_ratio(limit: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    for (resource, ratio) in entries(&limit["maxLimitRequestRatio"]) {
        let field_path = path.field("maxLimitRequestRatio");
        if Quantity::from_json(ratio).is_some_and(|ratio| ratio.milli_value() < 1000) {
            let detail = format!("ratio {} is less than 1", text(ratio));
            errors.invalid(&field_path.entry(resource), ratio.clone(), detail);
        }
    }
}
