//! Checks that the kinds of Dynamic Resource Allocation share.

use std::collections::BTreeSet;

use crate::cel::DeviceSelector;
use crate::kinds::prelude::*;

/// Maximum number of requests, selectors, constraints, configurations, attributes and counters.
pub const MAX_ITEMS: usize = 32;
/// Maximum size of an expression, and of the parameters of a driver, in bytes.
const MAX_BYTES: usize = 10 * 1024;

/// Checks the length of a list, and returns whether it is within the limit.
pub fn check_count(list: Field<'_, '_>, max: usize, errors: &mut ErrorList) -> bool {
    list.max_items(max, errors);
    items(list.value).len() <= max
}

/// Checks that the items of a list have different DNS labels as names.
pub fn check_item_names(items: Field<'_, '_>, errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    for item in items.items() {
        item.get("name")
            .check_required(names::dns1123_label, errors);
        item.get("name").unique(&mut seen, errors);
    }
}

/// Returns why the name of a driver is invalid.
pub fn driver_name(name: &str) -> Vec<String> {
    const MAX_LENGTH: usize = 63;
    let mut reasons = names::dns1123_subdomain(&name.to_ascii_lowercase());
    reasons.extend((name.len() > MAX_LENGTH).then(|| names::too_long(MAX_LENGTH)));
    reasons
}

/// Returns why the name of a pool is invalid. It consists of DNS subdomains, separated by slashes.
pub fn pool_name(name: &str) -> Vec<String> {
    const MAX_LENGTH: usize = 253;
    if name.len() > MAX_LENGTH {
        return vec![names::too_long(MAX_LENGTH)];
    }
    name.split('/').flat_map(names::dns1123_subdomain).collect()
}

/// Returns why the name of an attribute or capacity is invalid: a C identifier with an optional domain.
pub fn attribute_name(name: &str) -> Vec<String> {
    const MAX_LENGTH: usize = 32;
    let (mut reasons, id) = match name.split_once('/') {
        Some((domain, id)) => (driver_name(domain), id),
        None => (Vec::new(), name),
    };
    let is_identifier = id.starts_with(|first: char| !first.is_ascii_digit())
        && id
            .chars()
            .all(|each| each.is_ascii_alphanumeric() || each == '_');
    reasons.extend((!is_identifier).then(|| "must be a valid C identifier".to_owned()));
    reasons.extend((id.len() > MAX_LENGTH).then(|| names::too_long(MAX_LENGTH)));
    reasons
}

/// Refuses fields of alpha features, which would have no effect.
pub fn forbid_alpha(parent: Field<'_, '_>, fields: &[&str], errors: &mut ErrorList) {
    for name in fields.iter().filter(|name| is_set(&parent.value[**name])) {
        errors.forbidden(
            &parent.get(name),
            "belongs to an alpha feature, which is not supported",
        );
    }
}

/// Checks the selectors of a class or request.
pub fn check_selectors(selectors: Field<'_, '_>, errors: &mut ErrorList) {
    /// Work of compiling one byte of an expression.
    const COMPILATION: usize = 100;
    if !check_count(selectors, MAX_ITEMS, errors) {
        return;
    }
    for selector in selectors.items() {
        let cel = selector.get("cel");
        let path = cel.get("expression");
        let expression = text(&cel.value["expression"]);
        if expression.trim().is_empty() {
            errors.required(&cel, "");
        } else if expression.len() > MAX_BYTES {
            errors.add(FieldError::too_long(path.to_string(), MAX_BYTES));
        } else {
            work::charge(expression.len() * COMPILATION);
            if let Err(error) = DeviceSelector::compile(expression) {
                errors.invalid(&path, expression, format!("compilation failed: {error}"));
            }
        }
    }
}

/// Checks the configurations of a class or claim.
pub fn check_config(config: Field<'_, '_>, errors: &mut ErrorList) {
    check_count(config, MAX_ITEMS, errors);
    for entry in config.items() {
        let Some(opaque) = entry.find("opaque") else {
            errors.required(&entry.get("opaque"), "");
            continue;
        };
        opaque.get("driver").check_required(driver_name, errors);
        check_driver_data(opaque.get("parameters"), errors);
    }
}

/// Checks data that only a driver understands.
pub fn check_driver_data(data: Field<'_, '_>, errors: &mut ErrorList) {
    if data.value.is_null() {
        errors.required(&data, "");
    } else if !data.value.is_object() {
        errors.invalid(&data, "<value omitted>", "must be a valid JSON object");
    } else if data.value.to_string().len() > MAX_BYTES {
        errors.add(FieldError::too_long(data.to_string(), MAX_BYTES));
    }
}

/// Checks a taint of a device.
pub fn check_taint(taint: Field<'_, '_>, errors: &mut ErrorList) {
    taint
        .get("key")
        .check_required(names::qualified_name, errors);
    taint.get("value").check(names::label_value, errors);
    errors.one_of(
        &taint.get("effect"),
        &taint.value["effect"],
        &["NoExecute", "NoSchedule", "None"],
    );
}
