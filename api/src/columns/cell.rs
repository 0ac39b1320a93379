//! Cells that several kinds use.

use jiff::Timestamp;
use serde_json::Value;

use crate::json::fields::{items, text};
use crate::time;

const UNKNOWN: &str = "<unknown>";
/// Cell of an empty value.
pub const NONE: &str = "<none>";
/// Cell of a value that is not set.
pub const UNSET: &str = "<unset>";
/// Maximum number of items that [`shortened`] shows.
const MAX_SHOWN: usize = 3;

/// Returns the name of an object.
pub fn name(object: &Value) -> Value {
    object["metadata"]["name"]
        .as_str()
        .unwrap_or_default()
        .into()
}

/// Returns the time since an object was created.
pub fn age(object: &Value, now: Timestamp) -> Value {
    since(&object["metadata"]["creationTimestamp"], now).into()
}

/// Returns the time since an RFC 3339 timestamp.
pub fn since(timestamp: &Value, now: Timestamp) -> String {
    match timestamp
        .as_str()
        .and_then(|text| text.parse::<Timestamp>().ok())
    {
        Some(timestamp) => time::human_duration(now.duration_since(timestamp)),
        None => UNKNOWN.to_owned(),
    }
}

/// Returns a number, or 0 if it is missing.
pub fn count(value: &Value) -> Value {
    value.as_i64().unwrap_or(0).into()
}

/// Returns the text, or `<none>` if it is empty.
pub fn or_none(text: &str) -> Value {
    if text.is_empty() {
        NONE.into()
    } else {
        text.into()
    }
}

/// Returns the text, or `<unset>` if it is empty.
pub fn or_unset(text: &str) -> Value {
    if text.is_empty() {
        UNSET.into()
    } else {
        text.into()
    }
}

/// Joins the first items, followed by the number of the others.
pub fn shortened(all: &[String], none: &str) -> Value {
    let shown = all
        .iter()
        .take(MAX_SHOWN)
        .cloned()
        .collect::<Vec<_>>()
        .join(",");
    match all.len() {
        0 => none.into(),
        count if count > MAX_SHOWN => format!("{shown} + {} more...", count - MAX_SHOWN).into(),
        _ => shown.into(),
    }
}

/// Joins strings with commas.
pub fn joined<'a>(texts: impl Iterator<Item = &'a str>) -> String {
    texts.collect::<Vec<_>>().join(",")
}

/// Formats a string map as `a=b,c=d`, or `<none>`.
pub fn pairs(map: &Value) -> Value {
    let pairs = map
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", text(value)));
    or_none(&pairs.collect::<Vec<_>>().join(","))
}

/// Formats a label selector as for `kubectl get -l`, or `<none>`.
pub fn selector(selector: &Value) -> Value {
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let mut parts: Vec<String> = labels
        .map(|(key, value)| format!("{key}={}", text(value)))
        .collect();
    for expression in items(&selector["matchExpressions"]) {
        let key = text(&expression["key"]);
        let values = joined(items(&expression["values"]).iter().map(text));
        parts.push(match text(&expression["operator"]) {
            "In" => format!("{key} in ({values})"),
            "NotIn" => format!("{key} notin ({values})"),
            "DoesNotExist" => format!("!{key}"),
            _ => key.to_owned(),
        });
    }
    or_none(&parts.join(","))
}

/// Returns the names and the images of a pod template's containers, each joined with commas.
pub fn containers(pod_spec: &Value) -> [Value; 2] {
    let join_field = |field: &str| {
        joined(
            items(&pod_spec["containers"])
                .iter()
                .map(|container| text(&container[field])),
        )
    };
    [join_field("name").into(), join_field("image").into()]
}
