//! Checks requests, limits and resource claims of containers and pods.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{ErrorList, Field, FieldPath, pod_annotations};
use crate::component::json::{amounts, pod_resources};
use crate::component::resources::{ResourceKind, is_extended, is_native};
use crate::field_error::FieldError;
use crate::names;
use crate::quantity::Quantity;

/// Prefix of the resources for huge pages. The page size follows.
pub const HUGE_PAGES: &str = "hugepages-";
/// Maximum size of the list of claim names in a message.
const MAX_LISTED_BYTES: usize = 1024;

/// Returns whether `spec.resources` of a pod can have the resource (KEP-2837).
pub fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with(HUGE_PAGES)
}

/// Checks the resources of a container. `claims` are the names of the pod's resource claims.
pub fn check_container(resources: Field<'_, '_>, claims: &BTreeSet<&str>, errors: &mut ErrorList) {
    check_requirements(resources, check_container_name, errors);
    check_claim_references(resources.get("claims"), claims, errors);
}

/// Checks what applies to all resource names, and returns whether the name is valid.
fn check_name(name: &str, path: &FieldPath<'_>, errors: &mut ErrorList) -> bool {
    let mut reasons = names::qualified_name(name);
    if reasons.is_empty()
        && !name.contains('/')
        && !is_pod_level(name)
        && !matches!(name, "ephemeral-storage" | "storage")
    {
        reasons.push("must be a standard resource type or fully qualified".to_owned());
    }
    let is_valid = reasons.is_empty();
    errors.reasons(path, name, reasons);
    is_valid
}

fn check_container_name(name: &str, path: &FieldPath<'_>, errors: &mut ErrorList) {
    check_name(name, path, errors);
    if !name.contains('/') && !is_pod_level(name) && name != "ephemeral-storage" {
        errors.invalid(path, name, "must be a standard resource for containers");
    } else if !is_native(name) && !is_extended(name) {
        errors.invalid(path, name, "doesn't follow extended resource name standard");
    }
}

fn check_pod_level_name(name: &str, path: &FieldPath<'_>, errors: &mut ErrorList) {
    if check_name(name, path, errors) && !is_pod_level(name) {
        errors.add(FieldError::not_supported(
            path.to_string(),
            name,
            &["cpu", HUGE_PAGES, "memory"],
        ));
    }
}

fn check_requirements(
    resources: Field<'_, '_>,
    check_name: fn(&str, &FieldPath<'_>, &mut ErrorList),
    errors: &mut ErrorList,
) {
    let limits = amounts(&resources.value["limits"]);
    let requests = amounts(&resources.value["requests"]);
    let limits_path = resources.field("limits");
    let requests_path = resources.field("requests");
    for (list, path) in [(&limits, limits_path), (&requests, requests_path)] {
        for (name, amount) in list {
            check_name(name, &path.entry(name), errors);
            check_amount(name, amount, &path.entry(name), errors);
        }
    }
    for (name, request) in &requests {
        let can_overcommit = is_native(name) && !name.starts_with(HUGE_PAGES);
        match limits.get(name) {
            Some(limit) if request > limit || (!can_overcommit && request != limit) => {
                let relation = if can_overcommit {
                    "less than or equal"
                } else {
                    "equal"
                };
                errors.invalid(
                    &requests_path,
                    request.to_string(),
                    format!("must be {relation} to {name} limit of {limit}"),
                );
            }
            None if !can_overcommit => errors.required(
                &limits_path,
                "Limit must be set for non overcommitable resources",
            ),
            _ => {}
        }
    }
    let all = || limits.keys().chain(requests.keys());
    if all().any(|name| name.starts_with(HUGE_PAGES))
        && !all().any(|name| matches!(*name, "cpu" | "memory"))
    {
        errors.forbidden(&resources, "HugePages require cpu or memory");
    }
}

fn check_amount(name: &str, amount: &Quantity, path: &FieldPath<'_>, errors: &mut ErrorList) {
    if amount.is_negative() {
        errors.invalid(
            path,
            amount.to_string(),
            "must be greater than or equal to 0",
        );
    }
    if is_extended(name) && !amount.is_whole() {
        errors.invalid(path, amount.to_string(), "must be an integer");
    }
    let divides =
        |size: Quantity| size.is_whole() && size.value() > 0 && amount.value() % size.value() == 0;
    if name
        .strip_prefix(HUGE_PAGES)
        .is_some_and(|size| !size.parse().is_ok_and(divides))
    {
        errors.invalid(
            path,
            amount.to_string(),
            format!("{amount} is not positive integer multiple of {name}"),
        );
    }
}

/// Checks `overhead` and `resources` of a pod spec.
pub fn check_pod_level(spec: Field<'_, '_>, claims: &BTreeSet<&str>, errors: &mut ErrorList) {
    if let Some(overhead) = spec.find("overhead") {
        check_requirements(
            Field::new(&json!({"limits": overhead.value}), &overhead),
            check_container_name,
            errors,
        );
    }
    let Some(resources) = spec.find("resources") else {
        return;
    };
    if spec.value["os"]["name"] == "windows" {
        return errors.forbidden(&resources, "may not be set for a windows pod");
    }
    if let Some(references) = resources.find("claims") {
        errors.forbidden(
            &references,
            "claims may not be set for Resources at pod-level",
        );
        check_claim_references(references, claims, errors);
    }
    check_requirements(resources, check_pod_level_name, errors);
    let pod = json!({"spec": spec.value});
    for kind in [ResourceKind::Requests, ResourceKind::Limits] {
        let all = pod_resources(&pod, kind);
        let list = kind.as_str();
        for (name, total) in all.desired_by_containers() {
            // The limits of containers can add up to more than the limit of the pod, except for huge pages.
            let must_fit = kind == ResourceKind::Requests || name.starts_with(HUGE_PAGES);
            if let Some(amount) = all
                .pod_level
                .get(name)
                .filter(|amount| must_fit && **amount < total)
            {
                let detail = format!(
                    "must be greater than or equal to aggregate container {list} of {total}"
                );
                errors.invalid(
                    &resources.field(list).entry(name),
                    amount.to_string(),
                    detail,
                );
            }
        }
    }
    let pod_limits = amounts(&resources.value["limits"]);
    for container in spec
        .get("containers")
        .at(&resources.field("containers"))
        .items()
    {
        for (name, limit) in amounts(&container.value["resources"]["limits"]) {
            if let Some(pod_limit) = pod_limits.get(name).filter(|pod_limit| **pod_limit < limit) {
                let detail = format!("must be less than or equal to pod limits of {pod_limit}");
                errors.invalid(
                    &container.entry(name).field("limits"),
                    limit.to_string(),
                    detail,
                );
            }
        }
    }
}

/// Checks `resourceClaims` of the pod with this metadata, and returns their names.
pub fn check_pod_claims<'v>(
    claims: Field<'v, '_>,
    metadata: &Value,
    errors: &mut ErrorList,
) -> BTreeSet<&'v str> {
    let mut seen = BTreeSet::new();
    for claim in claims.items() {
        if metadata["annotations"]
            .get(pod_annotations::MIRROR)
            .is_some()
        {
            errors.forbidden(&claim, "static pods do not support resource claims");
        }
        match claim.get("name") {
            name if name.text().is_empty() || seen.insert(name.text()) => {
                name.check_required(names::dns1123_label, errors)
            }
            name => errors.duplicate(&name, name.text()),
        }
        let sources = ["resourceClaimName", "resourceClaimTemplateName"];
        match sources.map(|source| claim.has(source)) {
            [true, true] => claim.invalid(
                "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified",
                errors,
            ),
            [false, false] => {
                claim.invalid("must specify one of: `resourceClaimName`, `resourceClaimTemplateName`", errors)
            }
            _ => {}
        }
        sources
            .iter()
            .for_each(|source| claim.get(source).check(names::dns1123_subdomain, errors));
    }
    seen
}

/// Checks that a container uses claims of its pod, and each request of a claim only once.
fn check_claim_references(
    references: Field<'_, '_>,
    claims: &BTreeSet<&str>,
    errors: &mut ErrorList,
) {
    // The empty name stands for all requests of a claim.
    let mut used: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for reference in references.items() {
        let name = reference.get("name").at(&reference);
        let request = reference.get("request");
        if !name.require(errors) {
            continue;
        }
        request.check(names::dns1123_label, errors);
        let requests = used.entry(name.text()).or_default();
        if requests.contains("") || (request.text().is_empty() && !requests.is_empty()) {
            errors.duplicate(&name, name.text());
        } else if !requests.insert(request.text()) {
            errors.duplicate(&name, format!("{}/{}", name.text(), request.text()));
        }
        if !claims.contains(name.text()) {
            let listed: String = claims
                .iter()
                .flat_map(|claim| ", ".chars().chain(claim.chars()))
                .skip(1)
                .take(MAX_LISTED_BYTES)
                .collect();
            let separator = if claims.is_empty() {
                " which is empty"
            } else {
                ":"
            };
            name.not_found(
                &format!("must be one of the names in pod.spec.resourceClaims{separator}{listed}"),
                errors,
            );
        }
    }
}
