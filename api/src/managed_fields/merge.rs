//! Merges an applied configuration into the live object.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde_json::{Map, Value};

use super::merge_type::MergeType;
use crate::schema::Schemas;

/// Merges `config` into `live`. Fields that `config` does not contain stay.
pub(super) fn merge(
    schemas: &Schemas,
    merge_type: MergeType<'_>,
    live: &Value,
    config: &Value,
) -> Value {
    match (merge_type, live, config) {
        (MergeType::Atomic, _, config) => config.clone(),
        // Null does not remove parts that have their own owners.
        (_, Value::Object(parts), Value::Null) if !parts.is_empty() => live.clone(),
        (MergeType::Set | MergeType::Keyed(..), Value::Array(parts), Value::Null)
            if !parts.is_empty() =>
        {
            live.clone()
        }
        (
            MergeType::Struct(_) | MergeType::Map(_) | MergeType::Open,
            Value::Object(live),
            Value::Object(config),
        ) => merge_maps(schemas, merge_type, live, config),
        (MergeType::Set | MergeType::Keyed(..), Value::Array(live), Value::Array(config)) => {
            Value::Array(merge_lists(schemas, merge_type, live, config))
        }
        (_, _, config) => config.clone(),
    }
}

fn merge_maps(
    schemas: &Schemas,
    merge_type: MergeType<'_>,
    live: &Map<String, Value>,
    config: &Map<String, Value>,
) -> Value {
    let mut merged = live.clone();
    for (name, value) in config {
        let value = match live.get(name) {
            Some(live) => merge(schemas, merge_type.child(schemas, name), live, value),
            None => value.clone(),
        };
        merged.insert(name.clone(), value);
    }
    Value::Object(merged)
}

/// List items with their path elements.
struct KeyedItems<'v> {
    items: &'v [Value],
    elements: Vec<String>,
    /// Null for duplicates: an applied item replaces all of them.
    by_element: BTreeMap<String, &'v Value>,
}

impl<'v> KeyedItems<'v> {
    fn new(schemas: &Schemas, merge_type: MergeType<'_>, items: &'v [Value]) -> KeyedItems<'v> {
        let elements: Vec<String> = items
            .iter()
            .map(|item| merge_type.element(schemas, item))
            .collect();
        let mut by_element = BTreeMap::new();
        for (element, item) in elements.iter().zip(items) {
            by_element
                .entry(element.clone())
                .and_modify(|found| *found = &Value::Null)
                .or_insert(item);
        }
        KeyedItems {
            items,
            elements,
            by_element,
        }
    }

    fn has(&self, element: &str) -> bool {
        self.by_element.contains_key(element)
    }
}

/// Merges two lists. Items of the configuration keep its order. Items that are only in the live list stay behind
/// their previous neighbors where possible.
fn merge_lists(
    schemas: &Schemas,
    merge_type: MergeType<'_>,
    live: &[Value],
    config: &[Value],
) -> Vec<Value> {
    let live = KeyedItems::new(schemas, merge_type, live);
    let config = KeyedItems::new(schemas, merge_type, config);
    let merge_item = |element: &str| {
        let config_item = config
            .by_element
            .get(element)
            .copied()
            .unwrap_or(&Value::Null);
        match live.by_element.get(element) {
            Some(live) => merge(schemas, merge_type.item(schemas), live, config_item),
            None => config_item.clone(),
        }
    };
    let mut shared: VecDeque<&str> = config
        .elements
        .iter()
        .map(String::as_str)
        .filter(|element| live.has(element))
        .collect();
    let mut next_shared = shared.pop_front();
    let mut merged = BTreeSet::new();
    let mut out = Vec::with_capacity(live.items.len() + config.items.len());
    let mut live_index = 0;
    let mut config_index = 0;
    while live_index < live.items.len() || config_index < config.items.len() {
        if let (Some(live_element), Some(config_element)) = (
            live.elements.get(live_index),
            config.elements.get(config_index),
        ) {
            if live_element == config_element {
                merged.insert(live_element.as_str());
                out.push(merge_item(live_element));
                (live_index, config_index) = (live_index + 1, config_index + 1);
                next_shared = shared.pop_front();
                continue;
            }
            if config.has(live_element) && next_shared.is_some_and(|next| next != live_element) {
                live_index += 1;
                continue;
            }
        }
        if let Some(live_element) = live.elements.get(live_index) {
            if !config.has(live_element) {
                out.push(live.items[live_index].clone());
                live_index += 1;
                continue;
            }
            if merged.contains(live_element.as_str()) {
                live_index += 1;
            }
        }
        if let Some(config_element) = config.elements.get(config_index) {
            merged.insert(config_element);
            out.push(merge_item(config_element));
            config_index += 1;
            if next_shared == Some(config_element) {
                next_shared = shared.pop_front();
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema;

    fn check(live: &[&str], config: &[&str], expected: &[&str]) {
        let named =
            |names: &[&str]| -> Value { names.iter().map(|name| json!({"name": name})).collect() };
        let schemas = schema::builtin();
        let pod = schemas.get(schemas.by_name("core.v1.PodSpec").expect("pod spec"));
        let live = json!({"containers": named(live), "restartPolicy": "Always"});
        let merged = merge(
            schemas,
            MergeType::Struct(pod),
            &live,
            &json!({"containers": named(config)}),
        );
        assert_eq!(
            merged,
            json!({"containers": named(expected), "restartPolicy": "Always"})
        );
    }

    #[test]
    fn merged_lists_have_the_order_of_the_configuration() {
        check(&["a", "b", "c"], &["b"], &["a", "b", "c"]);
        check(&["a", "b"], &["b", "a"], &["b", "a"]);
        check(&["a", "x", "b"], &["b", "a"], &["x", "b", "a"]);
        check(&["x", "a", "y"], &["n", "a"], &["x", "n", "a", "y"]);
        check(&[], &["a"], &["a"]);
        check(&["a"], &[], &["a"]);
    }
}
