//! Creates JSON merge patches.

use serde::Serialize;
use serde_json::{Map, Value};

/// Returns the merge patch (RFC 7386) from `old` to `new`, or `None` if they are equal.
///
/// Lists are replaced completely, so the patch must require the resourceVersion of `old`.
pub fn diff(old: &Value, new: &Value) -> Option<Value> {
    if old == new {
        return None;
    }
    let (Value::Object(old), Value::Object(new)) = (old, new) else {
        return Some(new.clone());
    };

    let mut patch = Map::new();
    for (name, value) in new {
        let change = match old.get(name) {
            Some(old_value) => diff(old_value, value),
            None => Some(value.clone()),
        };
        if let Some(change) = change {
            patch.insert(name.clone(), change);
        }
    }

    // A null removes a field.
    for name in old.keys() {
        if !new.contains_key(name) {
            patch.insert(name.clone(), Value::Null);
        }
    }
    Some(Value::Object(patch))
}

/// Converts a typed value to JSON. This cannot fail for Kubernetes types.
pub fn to_json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).unwrap_or(Value::Null)
}

/// Returns the merge patch between two typed values, as the content of `field`.
pub fn diff_field<T: Serialize + PartialEq>(field: &str, old: &T, new: &T) -> Option<Value> {
    if old == new {
        return None;
    }
    let change = diff(&to_json(old), &to_json(new))?;
    Some(Value::Object(Map::from_iter([(field.to_owned(), change)])))
}

/// Converts zero to `None`, because the API omits zero values.
pub fn non_zero(number: i32) -> Option<i32> {
    if number == 0 { None } else { Some(number) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn patch_contains_only_changes() {
        let old = json!({"a": 1, "b": {"c": [1], "d": 2}, "e": 3});
        let new = json!({"a": 1, "b": {"c": [2], "d": 2}, "f": 4});
        assert_eq!(
            diff(&old, &new),
            Some(json!({"b": {"c": [2]}, "e": null, "f": 4}))
        );
        assert_eq!(diff(&old, &old), None);
    }
}
