//! Validation of the fields that only load balancers have.

use super::allocated_fields::needs_health_check_port;
use crate::kinds::prelude::*;

const ONLY_LOAD_BALANCER: &str = "may only be used when `type` is 'LoadBalancer'";

fn is_load_balancer(spec: &Value) -> bool {
    text(&spec["type"]) == "LoadBalancer"
}

/// Returns `healthCheckNodePort`, if the Service needs and has one.
fn health_check_port(spec: &Value) -> Option<i64> {
    let is_needed = spec.as_object().is_some_and(needs_health_check_port);
    spec["healthCheckNodePort"]
        .as_i64()
        .filter(|port| is_needed && *port != 0)
}

/// Validates the specification at `root`.
pub fn validate(spec: &Value, root: &FieldPath<'_>, errors: &mut ErrorList) {
    // Kubernetes reports this field with a capital letter.
    let ranges = items(&spec["loadBalancerSourceRanges"]);
    let path = root.field("LoadBalancerSourceRanges");
    if !ranges.is_empty() && !is_load_balancer(spec) {
        errors.forbidden(&path, ONLY_LOAD_BALANCER);
    }
    for (index, range) in ranges.iter().map(|range| text(range).trim()).enumerate() {
        if range.parse::<ipnet::IpNet>().is_err() {
            let detail = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
            errors.invalid(&path.index(index), range, detail);
        }
    }
    if let Some(port) = spec["healthCheckNodePort"]
        .as_i64()
        .filter(|port| *port != 0)
    {
        let path = root.field("healthCheckNodePort");
        if health_check_port(spec).is_some() {
            errors.port(&path, &spec["healthCheckNodePort"]);
        } else {
            let detail = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
            errors.invalid(&path, port, detail);
        }
    }
    if is_set(&spec["loadBalancerClass"]) && !is_load_balancer(spec) {
        errors.forbidden(&root.field("loadBalancerClass"), ONLY_LOAD_BALANCER);
    }
}

/// Validates a change of the specification.
pub fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let class = &new["loadBalancerClass"];
    if is_load_balancer(new) && is_load_balancer(old) && *class != old["loadBalancerClass"] {
        errors.invalid(
            &FieldPath::root("spec.loadBalancerClass"),
            class.clone(),
            "may not change once set",
        );
    }
    if health_check_port(new)
        .zip(health_check_port(old))
        .is_some_and(|(new, old)| new != old)
    {
        errors.forbidden(
            &FieldPath::root("spec.healthCheckNodePort"),
            "field is immutable",
        );
    }
}
