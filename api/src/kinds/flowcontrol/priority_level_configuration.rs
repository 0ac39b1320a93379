//! PriorityLevelConfiguration: share of the API server for a group of requests.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "flowcontrol.apiserver.k8s.io",
        "PriorityLevelConfiguration",
        "prioritylevelconfigurations",
    ),
    subresources: &[STATUS_ONLY],
    set_defaults,
    validate,
    columns,
    ..Kind::CLUSTER
};

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    match text_in(spec, "type") {
        "Limited" => {
            let Some(limited) = existing_child(spec, "limited") else {
                return;
            };
            set_default(limited, "nominalConcurrencyShares", 30);
            set_default(limited, "lendablePercent", 0);
            if let Some(queuing) = existing_child(limited, "limitResponse")
                .and_then(|response| existing_child(response, "queuing"))
            {
                set_default_if_zero(queuing, "queues", 64);
                set_default_if_zero(queuing, "handSize", 8);
                set_default_if_zero(queuing, "queueLengthLimit", 50);
            }
        }
        "Exempt" => {
            if let Some(exempt) = child(spec, "exempt") {
                set_default(exempt, "nominalConcurrencyShares", 0);
                set_default(exempt, "lendablePercent", 0);
            }
        }
        _ => {}
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let number = |value: &Value| match value.as_i64() {
        Some(number) => number.to_string().into(),
        None => Value::from(cell::NONE),
    };
    let shares = match text(&spec["type"]) {
        "Exempt" => &spec["exempt"]["nominalConcurrencyShares"],
        _ => &spec["limited"]["nominalConcurrencyShares"],
    };
    let queuing = &spec["limited"]["limitResponse"]["queuing"];
    vec![
        Column::name(object),
        Column::text("Type", text(&spec["type"]).into()),
        Column::text("NominalConcurrencyShares", number(shares)),
        Column::text("Queues", number(&queuing["queues"])),
        Column::text("HandSize", number(&queuing["handSize"])),
        Column::text("QueueLengthLimit", number(&queuing["queueLengthLimit"])),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    spec.get("type")
        .require_one_of(&["Exempt", "Limited"], errors);
    let limited = spec.get("limited");
    match (spec.text_of("type"), limited.value.is_object()) {
        ("Exempt", true) => errors.forbidden(&limited, "must be nil if the type is not Limited"),
        ("Limited", false) => errors.required(&limited, "must not be empty when type is Limited"),
        ("Limited", true) => validate_limited(limited, errors),
        _ => {}
    }
}

fn validate_limited(limited: Field<'_, '_>, errors: &mut ErrorList) {
    limited.get("nominalConcurrencyShares").in_range(
        0..=i64::MAX,
        "must be a non-negative integer",
        errors,
    );
    limited.get("lendablePercent").in_range(
        0..=100,
        "must be between 0 and 100, inclusive",
        errors,
    );
    let borrowing = limited.get("borrowingLimitPercent");
    borrowing.in_range(
        0..=i64::MAX,
        "if specified, must be a non-negative integer",
        errors,
    );

    let response = limited.get("limitResponse");
    response
        .get("type")
        .require_one_of(&["Queue", "Reject"], errors);
    let queuing = response.get("queuing");
    match (response.text_of("type"), queuing.value.is_object()) {
        ("Queue", false) => {
            errors.required(&queuing, "must not be empty if limitResponse.type is Queue")
        }
        ("Queue", true) => validate_queuing(queuing.value, &queuing, errors),
        ("Reject", true) => {
            errors.forbidden(&queuing, "must be nil if limitResponse.type is not Limited")
        }
        _ => {}
    }
}

fn validate_queuing(queuing: &Value, field_path: &FieldPath<'_>, errors: &mut ErrorList) {
    /// Bits of a flow's hash that choose its queues.
    const MAX_ENTROPY_BITS: f64 = 60.0;
    let number = |field: &str| queuing[field].as_i64().unwrap_or(0);
    for field in ["queues", "handSize", "queueLengthLimit"] {
        if number(field) <= 0 {
            errors.invalid(&field_path.field(field), number(field), "must be positive");
        }
    }
    let queues = number("queues");
    let hand_size = number("handSize");
    if hand_size > queues {
        let detail = format!("should not be greater than queues ({queues})");
        errors.invalid(&field_path.field("handSize"), hand_size, detail);
    } else if (queues as f64).log2() * hand_size as f64 > MAX_ENTROPY_BITS {
        let detail =
            format!("with {queues} queues, needs more than {MAX_ENTROPY_BITS} bits of entropy");
        errors.invalid(&field_path.field("handSize"), hand_size, detail);
    }
}
