//! Describes a HorizontalPodAutoscaler.

use api::json::fields::{items, number_at};
use serde_json::Value;

use super::text::{CONDITIONS, PrefixWriter, plain, plain_or};
use crate::client_config::text_at;

/// Fields of a metric, one for each type.
const SOURCES: [&str; 5] = [
    "resource",
    "containerResource",
    "pods",
    "object",
    "external",
];

/// Writes an autoscaler of `autoscaling/v2`.
pub fn write(text: &mut PrefixWriter, object: &Value) {
    let spec = &object["spec"];
    text.header(object);
    let kind = text_at(spec, "/scaleTargetRef/kind");
    text.field(
        0,
        "Reference",
        format!("{kind}/{}", text_at(spec, "/scaleTargetRef/name")),
    );
    text.field(0, "Metrics", "( current / target )");
    for (at, metric) in items(&spec["metrics"]).iter().enumerate() {
        let Some(field) = SOURCES
            .into_iter()
            .find(|field| metric.get(*field).is_some())
        else {
            continue;
        };
        let source = &metric[field];
        let current = &object["status"]["currentMetrics"][at][field]["current"];
        let amount = ["averageUtilization", "averageValue"]
            .into_iter()
            .find(|name| source["target"].get(*name).is_some());
        let amount = amount.unwrap_or("value");
        let unit = if amount == "averageUtilization" {
            "%"
        } else {
            ""
        };
        let now = current.get(amount).map_or_else(
            || "<unknown>".to_owned(),
            |value| format!("{}{unit}", plain(value)),
        );
        text.field(
            1,
            &title(field, source),
            format!("{now} / {}{unit}", plain(&source["target"][amount])),
        );
    }
    text.field(0, "Min replicas", plain_or(&spec["minReplicas"], "1"));
    text.field(0, "Max replicas", plain(&spec["maxReplicas"]));
    for (title, field) in [("Scale Up:", "scaleUp"), ("Scale Down:", "scaleDown")] {
        let Some(rules) = spec["behavior"].get(field) else {
            continue;
        };
        text.line(0, title);
        let window = rules
            .get("stabilizationWindowSeconds")
            .map(|seconds| format!("{seconds} seconds"));
        text.optional(1, "Stabilization Window", window);
        text.optional(1, "Select Policy", rules.get("selectPolicy").map(plain));
        for policy in items(&rules["policies"]) {
            let value = &policy["value"];
            let kind = text_at(policy, "/type");
            text.field(
                1,
                "Policy",
                format!("{value} {kind} in {} seconds", policy["periodSeconds"]),
            );
        }
    }
    let current = number_at(object, "/status/currentReplicas");
    let desired = number_at(object, "/status/desiredReplicas");
    text.field(
        0,
        &format!("{kind} pods"),
        format!("{current} current / {desired} desired"),
    );
    text.conditions(object, CONDITIONS);
}

fn title(field: &str, source: &Value) -> String {
    let resource = text_at(source, "/name");
    let metric = text_at(source, "/metric/name");
    match field {
        "resource" => format!("resource {resource} on pods"),
        "containerResource" => format!(
            "resource {resource} of container {} on pods",
            source["container"]
        ),
        "pods" => format!("\"{metric}\" on pods"),
        "object" => format!(
            "\"{metric}\" on {}/{}",
            text_at(source, "/describedObject/kind"),
            text_at(source, "/describedObject/name")
        ),
        _ => format!("\"{metric}\" (external)"),
    }
}
