//! Conditions in the status of an object as JSON. `api_typed::condition` has the same functions for typed objects.
//!
//! `lastTransitionTime` changes only when `status` does:
//! <https://github.com/kubernetes/community/blob/master/contributors/devel/sig-architecture/api-conventions.md#typical-status-properties>.
//! Times are in the format of [`time::format`](crate::time::format).

use serde_json::{Value, json};

const TRANSITION_TIME: &str = "lastTransitionTime";

/// Returns the condition with this type in a list.
pub fn find<'a>(conditions: &'a [Value], kind: &str) -> Option<&'a Value> {
    conditions
        .iter()
        .find(|condition| condition["type"] == kind)
}

/// Returns the time at which the status of a condition last changed.
pub fn transition_time(condition: &Value) -> Option<&str> {
    condition[TRANSITION_TIME]
        .as_str()
        .filter(|time| !time.is_empty())
}

/// Returns `condition` with the transition time of `previous` if that has the same status, otherwise with `now`.
pub fn replacing(condition: Value, previous: Option<&Value>, now: &str) -> Value {
    let unchanged = previous.filter(|previous| previous["status"] == condition["status"]);
    changed_at(
        condition,
        unchanged.and_then(transition_time).unwrap_or(now),
    )
}

/// Returns `condition` with this transition time. It is for new objects, and for a status that is known to change.
pub fn changed_at(mut condition: Value, time: &str) -> Value {
    if let Value::Object(fields) = &mut condition {
        fields.insert(TRANSITION_TIME.to_owned(), time.into());
    }
    condition
}

/// Adds a condition to a list, or replaces the one of its type in place. See [`replacing`] for the time.
pub fn set(conditions: &mut Vec<Value>, condition: Value, now: &str) {
    match conditions
        .iter_mut()
        .find(|previous| previous["type"] == condition["type"])
    {
        Some(previous) => *previous = replacing(condition, Some(previous), now),
        None => conditions.push(changed_at(condition, now)),
    }
}

/// Like [`set`], for the field `conditions` of a status. Creates the status and the list if they are missing.
pub fn set_in_status(status: &mut Value, condition: Value, now: &str) {
    if !status.is_object() {
        *status = json!({});
    }
    match &mut status["conditions"] {
        Value::Array(conditions) => set(conditions, condition, now),
        other => *other = json!([changed_at(condition, now)]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transition_time_changes_only_with_the_status() {
        let mut status = Value::Null;
        let mut set = |kind: &str, value: &str, now: &str| {
            set_in_status(
                &mut status,
                json!({"type": kind, "status": value, "reason": now}),
                now,
            );
            status["conditions"][0].clone()
        };
        assert_eq!(transition_time(&set("A", "True", "1")), Some("1"));
        assert_eq!(transition_time(&set("B", "False", "2")), Some("1"));
        let unchanged = set("A", "True", "3");
        assert_eq!(
            (transition_time(&unchanged), unchanged["reason"].as_str()),
            (Some("1"), Some("3"))
        );
        assert_eq!(transition_time(&set("A", "False", "4")), Some("4"));
    }
}
