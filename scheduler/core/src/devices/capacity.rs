//! Quantities of capacities, and what a share of a device consumes (KEP-5075).

use api::json::fields::items;
use api::quantity::Quantity;
use serde_json::Value;

/// Parses a quantity; `None` if it is missing.
pub(super) fn amount(value: &Value) -> Option<Quantity> {
    value.as_str()?.parse().ok()
}

/// Returns what a share consumes of a capacity: the request, rounded up to what `requestPolicy` allows. Without a
/// request, it is the default or else everything. `None` if the policy allows no such share.
pub(super) fn consumption(capacity: &Value, requested: Option<Quantity>) -> Option<Quantity> {
    let policy = &capacity["requestPolicy"];
    let Some(requested) = requested else {
        return amount(&policy["default"]).or_else(|| amount(&capacity["value"]));
    };
    let values = items(&policy["validValues"]);
    if !values.is_empty() {
        return values
            .iter()
            .filter_map(amount)
            .filter(|valid| *valid >= requested)
            .min();
    }
    let range = &policy["validRange"];
    let Some(min) = amount(&range["min"]) else {
        return Some(requested);
    };
    let mut rounded = requested.max(min);
    if let Some(step) = amount(&range["step"])
        .map(|step| step.milli_value())
        .filter(|step| *step > 0)
    {
        let excess = (rounded - min).milli_value() % step;
        rounded += Quantity::from_milli((step - excess) % step, rounded.format());
    }
    amount(&range["max"])
        .is_none_or(|max| rounded <= max)
        .then_some(rounded)
}
