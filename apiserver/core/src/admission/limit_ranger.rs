//! LimitRanger: default requests and limits of containers, and limits for containers, pods and
//! claims.

use std::collections::BTreeSet;

use api::component::json::{amounts, pod_resources};
use api::component::resources::{ResourceKind, ResourceList};
use api::quantity::Quantity;
use serde_json::Map;

use super::plugin::prelude::*;
use crate::object::meta_mut;
use crate::storage_keys;

pub const PLUGIN: Plugin = Plugin {
    handles,
    mutate,
    validate,
};

const ANNOTATION: &str = "kubernetes.io/limit-ranger";

/// Requests and limits of a container, a pod or a claim.
struct Usage<'a> {
    /// The `type` of the LimitRange entries that apply.
    kind: &'static str,
    requests: ResourceList<'a>,
    limits: ResourceList<'a>,
}

fn handles(admission: &Admission<'_>) -> bool {
    let is_limited = admission.creates(kinds::POD)
        || admission.updates_subresource(kinds::POD, "resize")
        || admission.writes(kinds::PERSISTENT_VOLUME_CLAIM);
    // A new LimitRange must not block the removal of finalizers.
    is_limited && !object::is_terminating(admission.attributes.old)
}

fn mutate(admission: &mut Admission<'_>, object: &mut Value) -> PlanResult<()> {
    if admission.call.is(kinds::POD) {
        apply_defaults(admission.call, object)?;
    }
    Ok(())
}

/// Rejects a pod or a claim that violates a LimitRange.
fn validate(admission: &mut Admission<'_>, object: &Value) -> PlanResult<()> {
    let call = admission.call;
    let check = if call.is(kinds::POD) {
        check_pod
    } else {
        check_claim
    };
    for range in limit_ranges(call)? {
        let mut errors = Vec::new();
        for limit in items(&range["spec"]["limits"]) {
            check(object, limit, &mut errors);
        }
        reject_if_any(call, object, errors)?;
    }
    Ok(())
}

/// The LimitRanges of the request's namespace.
fn limit_ranges(call: &RequestContext<'_>) -> Result<Vec<Value>, ApiError> {
    let prefix = storage_keys::namespace_prefix("", "limitranges", call.namespace());
    call.state
        .snapshot
        .prefix(prefix.as_bytes())
        .map(|(_, entry)| call.parse_entry(entry))
        .collect()
}

/// Adds the default requests and limits to the containers of a pod.
fn apply_defaults(call: &RequestContext<'_>, pod: &mut Value) -> Result<(), ApiError> {
    for range in limit_ranges(call)? {
        let requests = container_defaults(&range, "defaultRequest");
        let limits = container_defaults(&range, "default");

        let mut notes = Vec::new();
        for (list, list_kind) in [
            ("containers", "container"),
            ("initContainers", "init container"),
        ] {
            let containers = object::object_field_mut(pod, "spec")
                .get_mut(list)
                .and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten() {
                for (field, default_amounts, amount_kind) in [
                    ("requests", &requests, "request"),
                    ("limits", &limits, "limit"),
                ] {
                    let added = add_missing(container, field, default_amounts);
                    if !added.is_empty() {
                        let name = container["name"].as_str().unwrap_or_default();
                        notes.push(format!(
                            "{} {amount_kind} for {list_kind} {name}",
                            added.join(", ")
                        ));
                    }
                }
            }
        }

        if !notes.is_empty() {
            let text = format!("LimitRanger plugin set: {}", notes.join("; "));
            object::map_field_mut(meta_mut(pod), "annotations")
                .insert(ANNOTATION.into(), text.into());
        }
    }
    Ok(())
}

/// Returns the amounts in `field` of all entries for containers in a LimitRange.
fn container_defaults(range: &Value, field: &str) -> Map<String, Value> {
    let mut defaults = Map::new();
    for limit in items(&range["spec"]["limits"]) {
        if limit["type"] == "Container"
            && let Some(amounts) = limit[field].as_object()
        {
            defaults.extend(amounts.clone());
        }
    }
    defaults
}

/// Adds missing limits or requests to a container. Returns the names of the added resources.
fn add_missing(container: &mut Value, field: &str, defaults: &Map<String, Value>) -> Vec<String> {
    if defaults.is_empty() {
        return Vec::new();
    }
    let Some(container) = container.as_object_mut() else {
        return Vec::new();
    };

    let present = object::map_field_mut(object::map_field_mut(container, "resources"), field);
    let missing: BTreeSet<&String> = defaults
        .keys()
        .filter(|name| !present.contains_key(*name))
        .collect();
    let added: Vec<String> = missing.into_iter().cloned().collect();
    for name in &added {
        present.insert(name.clone(), defaults[name].clone());
    }
    added
}

/// Checks the requests and limits of a pod against one entry of a LimitRange.
fn check_pod(pod: &Value, limit: &Value, errors: &mut Vec<String>) {
    match limit["type"].as_str() {
        Some("Container") => {
            let spec = &pod["spec"];
            for container in items(&spec["containers"])
                .iter()
                .chain(items(&spec["initContainers"]))
            {
                let container_amounts = |list: &str| amounts(&container["resources"][list]);
                let usage = Usage {
                    kind: "Container",
                    requests: container_amounts("requests"),
                    limits: container_amounts("limits"),
                };
                usage.check(limit, errors);
            }
        }
        Some("Pod") => {
            let total = |kind| pod_resources(pod, kind).desired();
            let requests = total(ResourceKind::Requests);
            let limits = total(ResourceKind::Limits);
            Usage {
                kind: "Pod",
                requests,
                limits,
            }
            .check(limit, errors);
        }
        _ => {}
    }
}

/// Checks the storage request of a claim against one entry of a LimitRange.
fn check_claim(claim: &Value, limit: &Value, errors: &mut Vec<String>) {
    const TYPE: &str = "PersistentVolumeClaim";
    if limit["type"] != TYPE {
        return;
    }

    let requests = amounts(&claim["spec"]["resources"]["requests"]);
    let usage = Usage {
        kind: TYPE,
        requests,
        limits: ResourceList::new(),
    };
    for (name, min) in amounts(&limit["min"]) {
        errors.extend(usage.min_violation(name, min));
    }
    for (name, max) in amounts(&limit["max"]) {
        let constraint = format!("maximum {name} usage per {TYPE} is {max}");
        match usage.requests.get(name) {
            None => errors.push(format!("{constraint}.  No request is specified")),
            Some(request) if *request > max => {
                errors.push(format!("{constraint}, but request is {request}"))
            }
            Some(_) => {}
        }
    }
}

/// Fails with the distinct `errors`, if there are any.
fn reject_if_any(
    call: &RequestContext<'_>,
    new: &Value,
    errors: Vec<String>,
) -> Result<(), ApiError> {
    let mut distinct: Vec<String> = Vec::new();
    for error in errors {
        // The search for duplicates is quadratic, so count it as work of the request.
        api::work::charge(distinct.len() * 16);
        if !distinct.contains(&error) {
            distinct.push(error);
        }
    }

    match distinct.as_slice() {
        [] => Ok(()),
        [only] => Err(call.forbidden(meta(new, "name"), only)),
        several => Err(call.forbidden(meta(new, "name"), format!("[{}]", several.join(", ")))),
    }
}

// === impl Usage ===

impl Usage<'_> {
    /// Checks requests and limits against one entry of a LimitRange.
    fn check(&self, limit: &Value, errors: &mut Vec<String>) {
        for (name, min) in amounts(&limit["min"]) {
            errors.extend(self.min_violation(name, min));
        }
        for (name, max) in amounts(&limit["max"]) {
            errors.extend(self.max_violation(name, max));
        }
        for (name, ratio) in amounts(&limit["maxLimitRequestRatio"]) {
            errors.extend(self.ratio_violation(name, ratio));
        }
    }

    fn min_violation(&self, name: &str, min: Quantity) -> Option<String> {
        let Self {
            kind,
            requests,
            limits,
        } = self;
        let constraint = format!("minimum {name} usage per {kind} is {min}");
        let Some(request) = requests.get(name) else {
            return Some(format!("{constraint}.  No request is specified"));
        };
        if *request < min {
            return Some(format!("{constraint}, but request is {request}"));
        }
        let limit = limits.get(name).filter(|limit| **limit < min)?;
        Some(format!("{constraint}, but limit is {limit}"))
    }

    fn max_violation(&self, name: &str, max: Quantity) -> Option<String> {
        let Self {
            kind,
            requests,
            limits,
        } = self;
        let constraint = format!("maximum {name} usage per {kind} is {max}");
        let Some(limit) = limits.get(name) else {
            return Some(format!("{constraint}.  No limit is specified"));
        };
        if *limit > max {
            return Some(format!("{constraint}, but limit is {limit}"));
        }
        let request = requests.get(name).filter(|request| **request > max)?;
        Some(format!("{constraint}, but request is {request}"))
    }

    fn ratio_violation(&self, name: &str, max: Quantity) -> Option<String> {
        let Self {
            kind,
            requests,
            limits,
        } = self;
        let constraint = format!("{name} max limit to request ratio per {kind} is {max}, but");
        let nonzero_amount = |amounts: &ResourceList| {
            amounts
                .get(name)
                .copied()
                .filter(|amount| !amount.is_zero())
        };
        let Some(request) = nonzero_amount(requests) else {
            return Some(format!(
                "{constraint} no request is specified or request is 0"
            ));
        };
        let Some(limit) = nonzero_amount(limits) else {
            return Some(format!("{constraint} no limit is specified or limit is 0"));
        };

        let ratio = limit.as_f64() / request.as_f64();
        if ratio > max.as_f64() {
            return Some(format!("{constraint} provided ratio is {ratio:.6}"));
        }
        None
    }
}
