//! Describes ResourceQuotas, LimitRanges, PodDisruptionBudgets, PriorityClasses and CertificateSigningRequests.

use std::collections::BTreeSet;

use api::json::fields::{items, number_at};
use serde_json::Value;

use super::text::{CONDITIONS, PrefixWriter, joined, long_time, plain, plain_or, selector_text};
use crate::client_config::text_at;

/// Fields of a limit, in the order of the columns.
const LIMIT_FIELDS: [&str; 5] = [
    "min",
    "max",
    "defaultRequest",
    "default",
    "maxLimitRequestRatio",
];

/// Writes the quotas and limit ranges of a namespace.
pub fn of_namespace(text: &mut PrefixWriter, objects: &[Value]) {
    let (ranges, quotas): (Vec<&Value>, Vec<&Value>) = objects
        .iter()
        .partition(|object| object["spec"].get("limits").is_some());
    text.line(
        0,
        if quotas.is_empty() {
            "\nNo resource quota."
        } else {
            "\nResource Quotas"
        },
    );
    for quota in quotas {
        text.field(1, "Name", text_at(quota, "/metadata/name"));
        usage(text, 1, quota);
    }
    text.line(
        0,
        if ranges.is_empty() {
            "\nNo LimitRange resource."
        } else {
            "\nResource Limits"
        },
    );
    for range in ranges {
        limits(text, 1, range);
    }
}

/// Writes a ResourceQuota.
pub fn quota(text: &mut PrefixWriter, object: &Value) {
    text.metadata(object);
    usage(text, 0, object);
}

fn usage(text: &mut PrefixWriter, level: usize, quota: &Value) {
    let spec = &quota["spec"];
    text.optional(level, "Scopes", spec.get("scopes").map(joined));
    for scope in items(&spec["scopeSelector"]["matchExpressions"]) {
        let [name, operator] = ["/scopeName", "/operator"].map(|pointer| text_at(scope, pointer));
        text.field(
            level,
            "Scope",
            format!("{name} {operator} {}", joined(&scope["values"])),
        );
    }
    text.titles(level, &["Resource", "Used", "Hard"]);
    for (name, hard) in spec["hard"].as_object().into_iter().flatten() {
        let used = plain_or(&quota["status"]["used"][name], "<unknown>");
        text.line(level, format!("{name}\t{used}\t{}", plain(hard)));
    }
}

/// Writes a LimitRange.
pub fn limit_range(text: &mut PrefixWriter, object: &Value) {
    text.metadata(object);
    limits(text, 0, object);
}

fn limits(text: &mut PrefixWriter, level: usize, range: &Value) {
    text.titles(
        level,
        &[
            "Type",
            "Resource",
            "Min",
            "Max",
            "Default Request",
            "Default Limit",
            "Max Limit/Request Ratio",
        ],
    );
    for limit in items(&range["spec"]["limits"]) {
        let maps = LIMIT_FIELDS
            .into_iter()
            .filter_map(|field| limit[field].as_object());
        for name in maps.flat_map(|map| map.keys()).collect::<BTreeSet<_>>() {
            let cells = LIMIT_FIELDS.map(|field| plain_or(&limit[field][name], "-"));
            text.line(
                level,
                format!("{}\t{name}\t{}", text_at(limit, "/type"), cells.join("\t")),
            );
        }
    }
}

/// Writes a PodDisruptionBudget.
pub fn disruption_budget(text: &mut PrefixWriter, object: &Value) {
    let spec = &object["spec"];
    text.metadata(object);
    text.optional(0, "Min available", spec.get("minAvailable").map(plain));
    text.optional(0, "Max unavailable", spec.get("maxUnavailable").map(plain));
    text.field(0, "Selector", selector_text(&spec["selector"]));
    text.optional(
        0,
        "Unhealthy pod eviction policy",
        spec.get("unhealthyPodEvictionPolicy").map(plain),
    );
    text.line(0, "Status:");
    for (title, field) in [
        ("Allowed disruptions", "/disruptionsAllowed"),
        ("Current", "/currentHealthy"),
        ("Desired", "/desiredHealthy"),
        ("Total", "/expectedPods"),
    ] {
        text.field(1, title, number_at(&object["status"], field));
    }
    text.conditions(object, CONDITIONS);
}

/// Writes a PriorityClass.
pub fn priority_class(text: &mut PrefixWriter, object: &Value) {
    text.header(object);
    text.field(0, "Value", number_at(object, "/value"));
    text.field(
        0,
        "GlobalDefault",
        plain_or(&object["globalDefault"], "false"),
    );
    text.field(0, "PreemptionPolicy", text_at(object, "/preemptionPolicy"));
    text.field(0, "Description", text_at(object, "/description"));
}

/// Writes a CertificateSigningRequest, without decoding the request.
pub fn signing_request(text: &mut PrefixWriter, object: &Value) {
    let spec = &object["spec"];
    text.header(object);
    text.field(
        0,
        "CreationTimestamp",
        long_time(text_at(object, "/metadata/creationTimestamp")),
    );
    text.field(0, "Requesting User", text_at(spec, "/username"));
    text.field_or_none(0, "Requesting Groups", &joined(&spec["groups"]));
    text.field(0, "Signer", text_at(spec, "/signerName"));
    text.field(0, "Usages", joined(&spec["usages"]));
    let duration = spec
        .get("expirationSeconds")
        .map(|seconds| format!("{seconds}s"));
    text.optional(0, "Requested Duration", duration);
    let mut status: Vec<&str> = items(&object["status"]["conditions"])
        .iter()
        .map(|condition| text_at(condition, "/type"))
        .collect();
    if status.is_empty() {
        status.push("Pending");
    }
    status.extend(object["status"].get("certificate").map(|_| "Issued"));
    text.field(0, "Status", status.join(","));
    text.conditions(object, CONDITIONS);
}
