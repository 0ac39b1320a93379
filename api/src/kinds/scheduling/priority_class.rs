//! PriorityClass: priority of pods.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["pc"],
        ..Names::new("scheduling.k8s.io", "PriorityClass", "priorityclasses")
    },
    set_defaults: |class| set_default(class, "preemptionPolicy", "PreemptLowerPriority"),
    validate,
    validate_update,
    columns,
    generation: Generation::Constant,
    ..Kind::CLUSTER
};

fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    for field in ["value", "preemptionPolicy"] {
        if new[field] != old[field] {
            errors.forbidden(&FieldPath::root(field), "may not be changed in an update.");
        }
    }
}

/// Maximum value of user-defined PriorityClasses. Only system classes have greater values.
const MAX_USER_PRIORITY: i64 = 1_000_000_000;

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    vec![
        Column::name(object),
        Column::number("Value", cell::count(&object["value"])),
        Column::flag("Global-Default", (object["globalDefault"] == true).into()),
        Column::age(object, now),
        Column::text("PreemptionPolicy", text(&object["preemptionPolicy"]).into()),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let name = text(&object["metadata"]["name"]);
    let value = object["value"].as_i64().unwrap_or(0);
    if name.starts_with("system-") {
        if !matches!(
            (name, value),
            ("system-cluster-critical", 2_000_000_000) | ("system-node-critical", 2_000_001_000)
        ) {
            let detail =
                "priority class names with 'system-' prefix are reserved for system use only";
            errors.forbidden(&FieldPath::root("metadata.name"), detail);
        }
    } else if value > MAX_USER_PRIORITY {
        let detail =
            format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}");
        errors.forbidden(&FieldPath::root("value"), detail);
    }
    Field::root(object)
        .get("preemptionPolicy")
        .empty_or_one_of(&["Never", "PreemptLowerPriority"], errors);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn value_is_limited() {
        check_errors(
            &KIND,
            json!({"value": 2_000_000_000}),
            &["value: Forbidden: maximum allowed value of a user defined priority is 1000000000"],
        );
    }
}
