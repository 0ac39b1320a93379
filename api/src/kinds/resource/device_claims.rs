//! What ResourceClaims and their templates share: the requested devices.

use super::device_checks::{
    MAX_ITEMS, attribute_name, check_config, check_count, check_item_names, check_selectors,
    forbid_alpha,
};
use crate::kinds::prelude::*;

/// Maximum number of alternatives in `firstAvailable`.
const MAX_SUBREQUESTS: usize = 8;
/// Maximum number of tolerations of a request.
const MAX_TOLERATIONS: usize = 16;

pub fn set_defaults(spec: &mut JsonObject) {
    let Some(devices) = existing_child(spec, "devices") else {
        return;
    };
    each(devices, "requests", |request| {
        if let Some(exactly) = existing_child(request, "exactly") {
            device_request(exactly);
        }
        each(request, "firstAvailable", device_request);
    });
}

fn device_request(request: &mut JsonObject) {
    set_default(request, "allocationMode", "ExactCount");
    if text_in(request, "allocationMode") == "ExactCount" {
        set_default(request, "count", 1);
    }
    each(request, "tolerations", |toleration| {
        set_default(toleration, "operator", "Equal")
    });
}

/// Checks the spec of a ResourceClaim.
pub fn check_device_claim(spec: &Value, root: &FieldPath<'_>, errors: &mut ErrorList) {
    let spec = Field::new(spec, root);
    let devices = spec.get("devices");
    let requests = devices.get("requests");
    let constraints = devices.get("constraints");
    if !check_count(requests, MAX_ITEMS, errors) {
        return;
    }
    check_item_names(requests, errors);
    requests
        .items()
        .for_each(|request| check_request(request, errors));
    check_count(constraints, MAX_ITEMS, errors);
    constraints
        .items()
        .for_each(|constraint| check_constraint(constraint, errors));
    let config = devices.get("config");
    check_config(config, errors);
    for entry in constraints.items().chain(config.items()) {
        let references = entry.get("requests");
        if check_count(references, MAX_ITEMS, errors) {
            references
                .items()
                .for_each(|name| check_reference(name, requests.value, errors));
        }
    }
}

/// Checks that a name refers to a request, or to `REQUEST/SUBREQUEST`.
pub fn check_reference(name: Field<'_, '_>, requests: &Value, errors: &mut ErrorList) {
    let wanted = text(name.value);
    let (parent, child) = wanted
        .split_once('/')
        .map_or((wanted, None), |(one, other)| (one, Some(other)));
    work::charge(MAX_ITEMS * work::COMPARISON);
    let exists = items(requests)
        .iter()
        .filter(|request| request["name"] == parent)
        .any(|request| {
            let mut subrequests = items(&request["firstAvailable"])
                .iter()
                .take(MAX_SUBREQUESTS);
            child.is_none_or(|child| subrequests.any(|subrequest| subrequest["name"] == child))
        });
    if !exists {
        let detail = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
        errors.invalid(&name, wanted, detail);
    }
}

fn check_request(request: Field<'_, '_>, errors: &mut ErrorList) {
    let detail = "exactly one of `exactly` or `firstAvailable` is required";
    let exactly = request.get("exactly");
    let subrequests = request.get("firstAvailable");
    match (exactly.value.is_object(), is_set(subrequests.value)) {
        (false, false) => errors.required(&request, detail),
        (true, true) => errors.invalid(&request, Value::Null, detail),
        (true, false) => check_alternative(exactly, errors),
        (false, true) => {
            if check_count(subrequests, MAX_SUBREQUESTS, errors) {
                check_item_names(subrequests, errors);
                subrequests
                    .items()
                    .for_each(|subrequest| check_alternative(subrequest, errors));
            }
        }
    }
}

fn check_alternative(request: Field<'_, '_>, errors: &mut ErrorList) {
    request
        .get("deviceClassName")
        .check_required(names::dns1123_subdomain, errors);
    let mode = request.get("allocationMode");
    errors.one_of(&mode, mode.value, &["All", "ExactCount"]);
    let count = request.value["count"].as_i64().unwrap_or(0);
    match text(mode.value) {
        "All" if count != 0 => {
            let detail = "must not be specified when allocationMode is 'All'";
            errors.invalid(&request.get("count"), count, detail);
        }
        "ExactCount" if count <= 0 => {
            errors.invalid(&request.get("count"), count, "must be greater than zero");
        }
        _ => {}
    }
    check_selectors(request.get("selectors"), errors);
    let tolerations = request.get("tolerations");
    check_count(tolerations, MAX_TOLERATIONS, errors);
    tolerations
        .items()
        .for_each(|toleration| check_toleration(toleration, errors));
    for (name, amount) in request.get("capacity").get("requests").entries() {
        errors.reasons(&amount, name, attribute_name(name));
        amount.quantity_not_negative(errors);
    }
    forbid_alpha(request, &["derivedAttributes"], errors);
}

fn check_toleration(toleration: Field<'_, '_>, errors: &mut ErrorList) {
    let [key, operator, value, effect] =
        ["key", "operator", "value", "effect"].map(|field| toleration.get(field));
    key.empty_or_check(names::qualified_name, errors);
    errors.one_of(&operator, operator.value, &["Equal", "Exists"]);
    if text(operator.value) == "Exists" && is_set(value.value) {
        errors.invalid(
            &value,
            text(value.value),
            "must be empty for operator `Exists`",
        );
    } else {
        errors.reasons(
            &value,
            text(value.value),
            names::label_value(text(value.value)),
        );
    }
    effect.empty_or_one_of(&["NoExecute", "NoSchedule", "None"], errors);
}

fn check_constraint(constraint: Field<'_, '_>, errors: &mut ErrorList) {
    let detail = "exactly one of `matchAttribute` or `distinctAttribute` is required";
    match (
        constraint.find("matchAttribute"),
        constraint.find("distinctAttribute"),
    ) {
        (None, None) => errors.required(&constraint, detail),
        (Some(_), Some(_)) => errors.invalid(&constraint, Value::Null, detail),
        (Some(name), None) | (None, Some(name)) if text(name.value).contains('/') => {
            name.check_required(attribute_name, errors);
        }
        (Some(name), None) | (None, Some(name)) => {
            name.invalid(
                "a fully qualified name must be a domain and a name separated by a slash",
                errors,
            );
        }
    }
}
