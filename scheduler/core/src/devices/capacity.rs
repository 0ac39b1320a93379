//! Quantities of capacities, and what a share of a device consumes (KEP-5075).

use api::json::fields::items;
use api::quantity::Quantity;
use serde_json::Value;

/// Parses a quantity; `None` if it is missing.
pub(super) fn amount(value: &Value) -> Option<Quantity> {
    value.as_str()?.parse().ok()
}

/// Returns what a share consumes of a capacity: the request, rounded up to what `requestPolicy`
/// allows. Without a request, a share consumes the policy's default, or else the whole capacity.
/// Returns `None` if the policy allows no share that is large enough.
pub(super) fn consumption(capacity: &Value, requested: Option<Quantity>) -> Option<Quantity> {
    let policy = &capacity["requestPolicy"];
    let Some(requested) = requested else {
        return amount(&policy["default"]).or_else(|| amount(&capacity["value"]));
    };

    // With a list of values, take the smallest value that covers the request.
    let values = items(&policy["validValues"]);
    if !values.is_empty() {
        return values
            .iter()
            .filter_map(amount)
            .filter(|valid| *valid >= requested)
            .min();
    }

    // With a range, round up to `min + n * step`.
    let range = &policy["validRange"];
    let Some(min) = amount(&range["min"]) else {
        return Some(requested);
    };
    let mut rounded = requested.max(min);
    let step = amount(&range["step"]).unwrap_or_default().milli_value();
    if step > 0 {
        let excess = (rounded - min).milli_value() % step;
        let to_next_step = (step - excess) % step;
        rounded += Quantity::from_milli(to_next_step, rounded.format());
    }

    match amount(&range["max"]) {
        Some(max) if rounded > max => None,
        _ => Some(rounded),
    }
}
