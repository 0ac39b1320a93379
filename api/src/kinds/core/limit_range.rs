//! LimitRange: default and allowed resource requests in a namespace.

use std::collections::BTreeSet;

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["limits"],
        ..Names::new("", "LimitRange", "limitranges")
    },
    create_on_update: true,
    set_defaults,
    validate,
    generation: Generation::Absent,
    access: Access::VIEW,
    ..Kind::NAMESPACED
};

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    each(spec, "limits", |limit| {
        if text_in(limit, "type") != "Container" {
            return;
        }
        for (name, from) in [
            ("default", "max"),
            ("defaultRequest", "default"),
            ("defaultRequest", "min"),
        ] {
            let Some(values) = limit.get(from).and_then(Value::as_object).cloned() else {
                continue;
            };
            if let Some(into) = child(limit, name) {
                values
                    .into_iter()
                    .for_each(|(resource, value)| set_default(into, &resource, value));
            }
        }
    });
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    for limit in Field::spec(object).get("limits").items() {
        let kind = limit.get("type").or_empty();
        kind.unique(&mut seen, errors);
        kind.check(names::qualified_name, errors);
        for field in ["default", "defaultRequest"] {
            if kind.text() == "Pod" && is_set(&limit.value[field]) {
                errors.forbidden(
                    &limit.field(field),
                    "may not be specified when `type` is 'Pod'",
                );
            }
        }
        let has_storage = limit.get("min").has("storage") || limit.get("max").has("storage");
        if kind.text() == "PersistentVolumeClaim" && !has_storage {
            let detail =
                "either minimum or maximum storage value is required, but neither was provided";
            errors.required(&limit, detail);
        }
        for (lower, upper) in [
            ("min", "max"),
            ("min", "defaultRequest"),
            ("defaultRequest", "max"),
            ("min", "default"),
            ("default", "max"),
            ("defaultRequest", "default"),
        ] {
            check_order(limit, lower, upper, errors);
        }
        for (_, ratio) in limit.get("maxLimitRequestRatio").entries() {
            if Quantity::from_json(ratio.value).is_some_and(|ratio| ratio.milli_value() < 1000) {
                ratio.invalid(format!("ratio {} is less than 1", ratio.text()), errors);
            }
        }
    }
}

/// Returns the name of a field in Kubernetes' error messages.
fn field_label(field: &str) -> &str {
    match field {
        "min" | "max" | "default" => field,
        _ => "default request",
    }
}

fn check_order(limit: Field<'_, '_>, lower: &str, upper: &str, errors: &mut ErrorList) {
    for (resource, low) in limit.get(lower).entries() {
        let high = &limit.value[upper][resource];
        if let (Some(small), Some(large)) =
            (Quantity::from_json(low.value), Quantity::from_json(high))
            && small.milli_value() > large.milli_value()
        {
            let detail = format!(
                "{} value {} is greater than {} value {}",
                field_label(lower),
                low.text(),
                field_label(upper),
                text(high)
            );
            low.invalid(detail, errors);
        }
    }
}
