//! What ResourceClaims and their templates share: the requested devices.

use crate::kinds::prelude::*;

pub fn set_defaults(spec: &mut JsonObject) {
    let Some(devices) = existing_child(spec, "devices") else { return };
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
    each(request, "tolerations", |toleration| set_default(toleration, "operator", "Equal"));
}

/// Checks the spec of a ResourceClaim.
pub fn check_device_claim(spec: &Value, root: &FieldPath<'_>, errors: &mut ErrorList) {
    const MAX_REQUESTS: usize = 32;
    let devices = root.field("devices");
    let field_path = devices.field("requests");
    let requests = list(&spec["devices"]["requests"]);
    if requests.len() > MAX_REQUESTS {
        errors.add(FieldError::too_many(field_path.to_string(), requests.len(), MAX_REQUESTS));
    }
    for (at, request) in requests.iter().enumerate() {
        let field_path = field_path.index(at);
        let name = text(&request["name"]);
        match name {
            "" => errors.required(&field_path.field("name"), ""),
            name => errors.reasons(&field_path.field("name"), name, names::dns1123_label(name)),
        }
        work::charge(at * work::COMPARISON);
        if requests[..at].iter().any(|other| other["name"] == request["name"]) {
            errors.duplicate(&field_path.field("name"), name);
        }
        match (request["exactly"].is_object(), is_set(&request["firstAvailable"])) {
            (false, false) => {
                errors.required(&field_path, "exactly one of `exactly` or `firstAvailable` is required");
            }
            (true, true) => {
                let detail = "exactly one of `exactly` or `firstAvailable` is required";
                errors.invalid(&field_path, Value::Null, detail);
            }
            (true, false) => check_device_request(&request["exactly"], &field_path.field("exactly"), errors),
            (false, true) => {
                let field_path = field_path.field("firstAvailable");
                for (at, subrequest) in list(&request["firstAvailable"]).iter().enumerate() {
                    check_device_request(subrequest, &field_path.index(at), errors);
                }
            }
        }
    }
}

fn check_device_request(request: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    match text(&request["deviceClassName"]) {
        "" => errors.required(&path.field("deviceClassName"), ""),
        class => errors.reasons(&path.field("deviceClassName"), class, names::dns1123_subdomain(class)),
    }
    errors.one_of(&path.field("allocationMode"), &request["allocationMode"], &["All", "ExactCount"]);
    let count = request["count"].as_i64().unwrap_or(0);
    match text(&request["allocationMode"]) {
        "All" if count != 0 => {
            let detail = "must not be specified when allocationMode is 'All'";
            errors.invalid(&path.field("count"), count, detail);
        }
        "ExactCount" if count <= 0 => {
            errors.invalid(&path.field("count"), count, "must be greater than zero");
        }
        _ => {}
    }
    check_selectors(&request["selectors"], &path.field("selectors"), errors);
}

pub fn check_selectors(selectors: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    for (at, selector) in list(selectors).iter().enumerate() {
        if text(&selector["cel"]["expression"]).trim().is_empty() {
            errors.required(&path.index(at).field("cel"), "");
        }
    }
}
