//! Field sets that a write added, changed and removed.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::merge_type::{MergeType, element, item_key};
use crate::schema::{FieldDef, FieldType, ObjectType, Schemas, TypeId};

/// Fields that a write changed and removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FieldDiff {
    /// Fields that were added or have another value.
    pub changed: Map<String, Value>,
    /// Removed fields; a leaf includes everything below it.
    pub removed: Map<String, Value>,
}

/// Value before the write.
#[derive(Clone, Copy)]
enum OldValue<'a> {
    /// No value.
    Absent,
    /// Zero value of a Go field that is always written, such as a struct or a null list.
    Zero,
    /// Existing value.
    Value(&'a Value),
}

/// Difference at one node.
#[derive(Default)]
struct NodeDiff {
    changed: Option<Map<String, Value>>,
    removed: Option<Map<String, Value>>,
}

/// Position of an object in a document. It tells which fields have no owner, and so need no comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Root,
    Metadata,
    Other,
}

/// Metadata fields that the server sets and that have no owner.
const UNMANAGED: [&str; 8] = [
    "creationTimestamp",
    "generation",
    "managedFields",
    "name",
    "namespace",
    "resourceVersion",
    "selfLink",
    "uid",
];

/// Returns the difference between `old` and `new`.
pub(super) fn changes(
    schemas: &Schemas,
    id: TypeId,
    old: Option<&Value>,
    new: &Value,
) -> FieldDiff {
    let walker = Walker { schemas };
    let node = walker.object(
        schemas.get(id),
        old.map_or(OldValue::Zero, OldValue::Value),
        new,
        Position::Root,
    );
    let set = |set: Option<Map<String, Value>>| remove_unowned(set.unwrap_or_default());
    FieldDiff {
        changed: set(node.changed),
        removed: set(node.removed),
    }
}

/// Removes the fields that have no owner: `apiVersion`, `kind` and some metadata.
pub(super) fn remove_unowned(mut set: Map<String, Value>) -> Map<String, Value> {
    let retain_owned = |set: &mut Map<String, Value>, position: Position| {
        set.retain(|element, _| {
            element
                .strip_prefix("f:")
                .is_none_or(|name| position.has_owner(name))
        });
    };
    retain_owned(&mut set, Position::Root);
    if let Some(Value::Object(metadata)) = set.get_mut("f:metadata") {
        retain_owned(metadata, Position::Metadata);
        metadata.remove(".");
        if metadata.is_empty() {
            set.remove("f:metadata");
        }
    }
    set
}

struct Walker<'s> {
    schemas: &'s Schemas,
}

// === impl OldValue ===

impl<'a> OldValue<'a> {
    fn is_absent(self) -> bool {
        matches!(self, OldValue::Absent)
    }

    fn field(self, name: &str, field: Option<&FieldDef>) -> OldValue<'a> {
        let zero = || match field {
            Some(field) if !field.go_type.is_empty() && !field.pointer() => match field.kind {
                FieldType::Object(_) => OldValue::Zero,
                FieldType::List(_) | FieldType::Map(_) if !field.omitempty => OldValue::Zero,
                _ => OldValue::Absent,
            },
            _ => OldValue::Absent,
        };
        match self {
            OldValue::Absent => OldValue::Absent,
            OldValue::Zero => zero(),
            OldValue::Value(value) => value.get(name).map_or_else(zero, OldValue::Value),
        }
    }
}

// === impl Position ===

impl Position {
    fn has_owner(self, field: &str) -> bool {
        match self {
            Position::Root => !matches!(field, "apiVersion" | "kind"),
            Position::Metadata => !UNMANAGED.contains(&field),
            Position::Other => true,
        }
    }
}

// === impl NodeDiff ===

impl NodeDiff {
    fn leaf() -> Self {
        Self {
            changed: Some(Map::new()),
            removed: None,
        }
    }

    fn add_child(&mut self, element: impl Fn() -> String, child: NodeDiff) {
        if let Some(changed) = child.changed {
            self.changed
                .get_or_insert_default()
                .insert(element(), Value::Object(changed));
        }
        if let Some(removed) = child.removed {
            self.removed
                .get_or_insert_default()
                .insert(element(), Value::Object(removed));
        }
    }

    fn add_removed(&mut self, element: String) {
        self.removed
            .get_or_insert_default()
            .insert(element, Value::Object(Map::new()));
    }

    /// Adds the container itself if it did not exist before.
    fn with_self_if(mut self, is_new: bool) -> Self {
        if is_new {
            let changed = self.changed.get_or_insert_default();
            if !changed.is_empty() {
                changed.insert(".".to_owned(), Value::Object(Map::new()));
            }
        }
        self
    }
}

// === impl Walker ===

impl Walker<'_> {
    fn object(
        &self,
        object_type: &ObjectType,
        old: OldValue<'_>,
        new: &Value,
        position: Position,
    ) -> NodeDiff {
        let mut node = NodeDiff::default();
        let Value::Object(new) = new else { return node };
        for (name, value) in new.iter().filter(|(name, _)| position.has_owner(name)) {
            let field = object_type.field(name);
            let old_value = match (
                old.field(name, field),
                field.and_then(|field| field.zero.as_ref()),
            ) {
                (OldValue::Absent, Some(zero)) if !old.is_absent() => OldValue::Value(zero),
                (old_value, _) => old_value,
            };
            let is_metadata = position == Position::Root && name == "metadata" && value.is_object();
            let child = match field.map(|field| MergeType::of_field(self.schemas, field)) {
                Some(MergeType::Struct(metadata)) if is_metadata => {
                    self.object(metadata, old_value, value, Position::Metadata)
                }
                Some(merge_type) => self.value_diff(merge_type, old_value, value),
                None if object_type.preserve_unknown => {
                    self.value_diff(MergeType::Open, old_value, value)
                }
                None => leaf(old_value, value),
            };
            node.add_child(|| element("f:", name), child);
        }
        if let OldValue::Value(Value::Object(old)) = old {
            for name in old
                .keys()
                .filter(|name| position.has_owner(name) && !new.contains_key(*name))
            {
                node.add_removed(element("f:", name));
            }
        }
        node
    }

    fn value_diff(&self, merge_type: MergeType<'_>, old: OldValue<'_>, new: &Value) -> NodeDiff {
        match (merge_type, new) {
            (MergeType::Struct(object_type), Value::Object(_)) => self
                .object(object_type, old, new, Position::Other)
                .with_self_if(old.is_absent()),
            (MergeType::Map(inner), Value::Object(new)) => self.map(inner, old, new),
            (MergeType::Open, Value::Object(new)) => self.map(&FieldType::Open, old, new),
            (MergeType::Keyed(field, inner), Value::Array(items)) => {
                self.keyed(field, inner, old, items)
            }
            (MergeType::Set, Value::Array(items)) => set(old, items),
            // The entries of a replaced object lose their owners.
            (MergeType::Open, _) => NodeDiff {
                removed: self.map(&FieldType::Open, old, &Map::new()).removed,
                ..leaf(old, new)
            },
            _ => leaf(old, new),
        }
    }

    fn map(&self, inner: &FieldType, old: OldValue<'_>, new: &Map<String, Value>) -> NodeDiff {
        let mut node = NodeDiff::default();
        let merge_type = MergeType::of_kind(self.schemas, inner);
        for (key, value) in new {
            let old_value = match old {
                OldValue::Value(old) => old.get(key).map_or(OldValue::Absent, OldValue::Value),
                _ => OldValue::Absent,
            };
            node.add_child(
                || element("f:", key),
                self.value_diff(merge_type, old_value, value),
            );
        }
        if let OldValue::Value(Value::Object(old)) = old {
            for key in old.keys().filter(|key| !new.contains_key(*key)) {
                node.add_removed(element("f:", key));
            }
        }
        node.with_self_if(old.is_absent())
    }

    fn by_key<'v>(
        &self,
        field: &FieldDef,
        inner: &FieldType,
        items: &'v [Value],
    ) -> BTreeMap<String, Vec<&'v Value>> {
        let mut groups: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
        for item in items {
            groups
                .entry(item_key(self.schemas, field, inner, item))
                .or_default()
                .push(item);
        }
        groups
    }

    fn keyed(
        &self,
        field: &FieldDef,
        inner: &FieldType,
        old: OldValue<'_>,
        items: &[Value],
    ) -> NodeDiff {
        let mut node = NodeDiff::default();
        let mut old_items = match old {
            OldValue::Value(Value::Array(old)) => self.by_key(field, inner, old),
            _ => BTreeMap::new(),
        };
        let item_type = MergeType::of_kind(self.schemas, inner);
        for (key, new) in self.by_key(field, inner, items) {
            let old = old_items.remove(&key).unwrap_or_default();
            // Items with the same key are one atomic value.
            let child = match (old.as_slice(), new.as_slice()) {
                _ if old == new => continue,
                ([old], [new]) => self.value_diff(item_type, OldValue::Value(old), new),
                (_, [new]) => self.value_diff(item_type, OldValue::Absent, new),
                _ => NodeDiff::leaf(),
            };
            node.add_child(|| key.clone(), child);
            if old.len() == 1 && new.len() > 1 {
                node.add_removed(key);
            }
        }
        for key in old_items.into_keys() {
            node.add_removed(key);
        }
        node.with_self_if(old.is_absent())
    }
}

/// Compares a value that has one owner.
fn leaf(old: OldValue<'_>, new: &Value) -> NodeDiff {
    match old {
        OldValue::Value(old) if old == new => NodeDiff::default(),
        OldValue::Zero if new.is_null() || matches!(new, Value::Object(map) if map.is_empty()) => {
            NodeDiff::default()
        }
        _ => NodeDiff::leaf(),
    }
}

fn set(old: OldValue<'_>, items: &[Value]) -> NodeDiff {
    let mut node = NodeDiff::default();
    let mut old_elements: BTreeSet<String> = match old {
        OldValue::Value(Value::Array(old)) => old
            .iter()
            .map(|item| element("v:", &item.to_string()))
            .collect(),
        _ => BTreeSet::new(),
    };
    let mut seen = BTreeSet::new();
    for item in items {
        let element = element("v:", &item.to_string());
        if !old_elements.remove(&element) && !seen.contains(&element) {
            node.add_child(|| element.clone(), NodeDiff::leaf());
        }
        seen.insert(element);
    }
    for element in old_elements {
        node.add_removed(element);
    }
    node.with_self_if(old.is_absent())
}
