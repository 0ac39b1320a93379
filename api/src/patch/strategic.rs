//! Strategic merge patch: a merge patch that merges lists by key and supports directives.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::{PatchError, list_order};
use crate::schema::{FieldDef, FieldType, Schemas, TypeId};

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_PRIMITIVE: &str = "$deleteFromPrimitiveList/";
const RETAIN_KEYS_ERROR: &str = "invalid patch format of retainKeys";
const SET_ORDER: &str = "$setElementOrder/";

/// Schema at the current position.
#[derive(Clone, Copy)]
struct PatchContext<'s> {
    schemas: &'s Schemas,
    id: Option<TypeId>,
}

/// Merge behavior of a list.
struct ListRule<'s> {
    context: PatchContext<'s>,
    merge: bool,
    key: Option<&'s str>,
}

/// Applies a strategic merge patch, which merges lists by the keys of the schema. If it fails, `document` may be
/// partly changed, so pass a copy.
pub fn strategic(
    schemas: &Schemas,
    id: TypeId,
    document: &mut Value,
    patch: &Value,
) -> Result<(), PatchError> {
    let (Value::Object(original), Value::Object(patch)) = (document, patch) else {
        return Err(malformed(
            "a strategic merge patch must be an object".to_owned(),
        ));
    };
    PatchContext {
        schemas,
        id: Some(id),
    }
    .merge_map(original, patch.clone())
}

fn malformed(message: String) -> PatchError {
    PatchError::Malformed(message)
}

// === impl PatchContext ===

impl<'s> PatchContext<'s> {
    fn field(&self, name: &str) -> Option<&'s FieldDef> {
        self.schemas.get(self.id?).field(name)
    }

    /// Returns the context of a field's value, or of its list items.
    fn child(&self, name: &str) -> PatchContext<'s> {
        let id = self.field(name).and_then(|field| match &field.kind {
            FieldType::Object(id) => Some(*id),
            FieldType::List(inner) => inner.object(),
            _ => None,
        });
        PatchContext {
            schemas: self.schemas,
            id,
        }
    }

    fn list_rule(&self, name: &str) -> ListRule<'s> {
        let field = self.field(name);
        ListRule {
            context: self.child(name),
            merge: field.is_some_and(|field| field.strategy.merge),
            key: field.and_then(|field| field.merge_key.as_deref()),
        }
    }

    fn merge_map(
        &self,
        original: &mut Map<String, Value>,
        mut patch: Map<String, Value>,
    ) -> Result<(), PatchError> {
        match patch.remove(DIRECTIVE) {
            None => {}
            Some(Value::String(word)) => match word.as_str() {
                "replace" => {
                    *original = patch;
                    return Ok(());
                }
                "delete" => {
                    original.clear();
                    return Ok(());
                }
                "merge" => {}
                other => return Err(malformed(format!("unknown patch type: {other}"))),
            },
            Some(other) => return Err(malformed(format!("unknown patch type: {other}"))),
        }
        if let Some(retained) = patch.remove(RETAIN_KEYS) {
            retain_keys(original, &patch, &retained)?;
        }
        self.merge_ordered_lists(original, &mut patch)?;
        for (name, value) in patch {
            if let Some(name) = name.strip_prefix(DELETE_PRIMITIVE) {
                delete_primitives(original, name, &value)?;
            } else {
                self.merge_field(original, name, value)?;
            }
        }
        Ok(())
    }

    fn merge_field(
        &self,
        original: &mut Map<String, Value>,
        name: String,
        value: Value,
    ) -> Result<(), PatchError> {
        if value.is_null() {
            original.remove(&name);
            return Ok(());
        }
        let replace = self
            .field(&name)
            .is_some_and(|field| field.strategy.replace);
        match (original.get_mut(&name), value) {
            (Some(Value::Object(current)), Value::Object(value)) if !replace => {
                self.child(&name).merge_map(current, value)
            }
            (Some(Value::Array(current)), Value::Array(value)) => {
                let merged = self
                    .list_rule(&name)
                    .merge(std::mem::take(current), value)?;
                *current = merged;
                Ok(())
            }
            (_, mut value) => {
                remove_directives(&mut value);
                original.insert(name, value);
                Ok(())
            }
        }
    }

    /// Merges and sorts the lists for which the patch has `$setElementOrder`.
    fn merge_ordered_lists(
        &self,
        original: &mut Map<String, Value>,
        patch: &mut Map<String, Value>,
    ) -> Result<(), PatchError> {
        let orders: Vec<String> = patch
            .keys()
            .filter(|name| name.starts_with(SET_ORDER))
            .cloned()
            .collect();
        for directive in orders {
            let Some(Value::Array(order)) = patch.remove(&directive) else {
                return Err(malformed(format!("{directive} must be a list")));
            };
            let name = &directive[SET_ORDER.len()..];
            let rule = self.list_rule(name);
            let server_items = match original.get(name) {
                Some(Value::Array(items)) => Some(items.clone()),
                _ => None,
            };
            match patch.get(name) {
                Some(Value::Array(items)) => check_order(items, &order, rule.key)?,
                Some(_) => continue,
                None => {}
            }
            let merged = match (server_items.clone(), patch.remove(name)) {
                (Some(current), Some(Value::Array(items))) => rule.merge(current, items)?,
                (Some(current), _) => current,
                (None, Some(Value::Array(mut items))) => {
                    remove_item_directives(&mut items);
                    items
                }
                (None, _) => continue,
            };
            let server_items = server_items.unwrap_or_default();
            let ordered = list_order::enforce(merged, &order, &server_items, rule.key);
            original.insert(name.to_owned(), Value::Array(ordered));
        }
        Ok(())
    }
}

// === impl ListRule ===

impl ListRule<'_> {
    fn merge(&self, original: Vec<Value>, mut patch: Vec<Value>) -> Result<Vec<Value>, PatchError> {
        if !self.merge {
            remove_item_directives(&mut patch);
            return Ok(patch);
        }
        let objects = original.iter().chain(&patch).any(Value::is_object);
        let key = match self.key {
            Some(key) if objects => key,
            None if objects => {
                return Err(malformed(
                    "cannot merge lists of objects without a merge key".to_owned(),
                ));
            }
            _ => {
                let mut known = list_order::positions(&original, None);
                let mut merged = original.clone();
                for item in &patch {
                    if known
                        .insert(list_order::identity(item, None), merged.len())
                        .is_none()
                    {
                        merged.push(item.clone());
                    }
                }
                return Ok(list_order::enforce(merged, &patch, &original, None));
            }
        };
        self.merge_objects(original, patch, key)
    }

    fn merge_objects(
        &self,
        mut original: Vec<Value>,
        patch: Vec<Value>,
        key: &str,
    ) -> Result<Vec<Value>, PatchError> {
        let mut items = Vec::with_capacity(patch.len());
        let mut replace = false;
        let mut deleted = BTreeSet::new();
        for mut item in patch {
            let Value::Object(map) = &mut item else {
                return Err(malformed(format!(
                    "expected an object with merge key {key:?}, found {item}"
                )));
            };
            match map.get(DIRECTIVE).and_then(Value::as_str) {
                None => items.push(item),
                Some("merge") => {
                    map.remove(DIRECTIVE);
                    items.push(item);
                }
                Some("replace") => replace = true,
                Some("delete") => {
                    let Some(value) = map.get(key) else {
                        return Err(malformed(format!(
                            "delete patch type with no merge key defined: {item}"
                        )));
                    };
                    deleted.insert(value.to_string());
                }
                Some(other) => return Err(malformed(format!("unknown patch type: {other}"))),
            }
        }
        if replace {
            return Ok(items);
        }
        if !deleted.is_empty() {
            original.retain(|current| !deleted.contains(&list_order::identity(current, Some(key))));
        }
        let server_items = original.clone();
        let order = items.clone();
        let mut known = list_order::positions(&original, Some(key));
        for item in items {
            if item.get(key).is_none() {
                return Err(malformed(format!(
                    "map: {item} does not contain declared merge key: {key}"
                )));
            }
            let found = known
                .entry(list_order::identity(&item, Some(key)))
                .or_insert(original.len());
            match (original.get_mut(*found), item) {
                (Some(Value::Object(current)), Value::Object(item)) => {
                    self.context.merge_map(current, item)?
                }
                (_, mut item) => {
                    remove_directives(&mut item);
                    original.push(item);
                }
            }
        }
        Ok(list_order::enforce(
            original,
            &order,
            &server_items,
            Some(key),
        ))
    }
}

/// Checks that the patch's items are in `$setElementOrder`, in the same order.
fn check_order(items: &[Value], order: &[Value], key: Option<&str>) -> Result<(), PatchError> {
    let mut ordered = order.iter().map(|item| list_order::identity(item, key));
    let mut remaining = items.iter().filter(|item| is_in_result(item));
    if remaining.all(|item| ordered.any(|expected| expected == list_order::identity(item, key))) {
        Ok(())
    } else {
        Err(malformed(format!(
            "The order in patch list:\n{}\n doesn't match {} list:\n{}\n",
            Value::Array(items.to_vec()),
            SET_ORDER.trim_end_matches('/'),
            Value::Array(order.to_vec())
        )))
    }
}

fn retain_keys(
    original: &mut Map<String, Value>,
    patch: &Map<String, Value>,
    retained: &Value,
) -> Result<(), PatchError> {
    let Value::Array(retained) = retained else {
        return Err(malformed(RETAIN_KEYS_ERROR.to_owned()));
    };
    let retained: BTreeSet<&str> = retained.iter().filter_map(Value::as_str).collect();
    let is_retained = |name: &str| retained.contains(name);
    if patch
        .iter()
        .any(|(name, value)| !value.is_null() && !name.starts_with('$') && !is_retained(name))
    {
        return Err(malformed(RETAIN_KEYS_ERROR.to_owned()));
    }
    original.retain(|name, _| is_retained(name));
    Ok(())
}

fn delete_primitives(
    original: &mut Map<String, Value>,
    name: &str,
    values: &Value,
) -> Result<(), PatchError> {
    let Value::Array(values) = values else {
        return Err(malformed(format!(
            "{DELETE_PRIMITIVE}{name} must be a list"
        )));
    };
    if let Some(Value::Array(items)) = original.get_mut(name) {
        let values: BTreeSet<String> = values
            .iter()
            .map(|value| list_order::identity(value, None))
            .collect();
        items.retain(|item| !values.contains(&list_order::identity(item, None)));
    }
    Ok(())
}

/// Removes directives and nulls from a value that is inserted without merging.
fn remove_directives(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|name, value| {
                let is_directive = name == DIRECTIVE
                    || name == RETAIN_KEYS
                    || name.starts_with(DELETE_PRIMITIVE)
                    || name.starts_with(SET_ORDER);
                !is_directive && !value.is_null()
            });
            map.values_mut().for_each(remove_directives);
        }
        Value::Array(items) => remove_item_directives(items),
        _ => {}
    }
}

fn remove_item_directives(items: &mut Vec<Value>) {
    items.retain(is_in_result);
    items.iter_mut().for_each(remove_directives);
}

/// Whether an item of a patch is data, and not only a directive.
fn is_in_result(item: &Value) -> bool {
    !matches!(
        item.get(DIRECTIVE).and_then(Value::as_str),
        Some("delete" | "replace")
    )
}
