//! Merge behavior of values: which values have one owner, and which have owners for their fields, entries or items.

use serde_json::{Map, Value};

use crate::registry::Resource;
use crate::schema::{FieldDef, FieldType, ListType, ObjectType, Schemas};

/// Merge behavior of a value.
#[derive(Clone, Copy)]
pub(super) enum MergeType<'s> {
    /// One owner; the value is replaced as a whole.
    Atomic,
    /// Object with an owner per declared field.
    Struct(&'s ObjectType),
    /// Map with an owner per entry, and the type of its values.
    Map(&'s FieldType),
    /// Value without a schema: objects have an owner per entry, other values one owner.
    Open,
    /// List of type set: an owner per item.
    Set,
    /// List of type map: an owner per item, which is identified by keys; with the type of the items.
    Keyed(&'s FieldDef, &'s FieldType),
}

// === impl MergeType ===

impl<'s> MergeType<'s> {
    /// Returns the merge behavior of a whole object.
    pub fn of_resource(resource: &'s Resource) -> MergeType<'s> {
        MergeType::Struct(resource.schemas().get(resource.schema))
    }

    /// Returns the merge behavior of a field.
    pub fn of_field(schemas: &'s Schemas, field: &'s FieldDef) -> MergeType<'s> {
        if field.atomic_map {
            return MergeType::Atomic;
        }
        match &field.kind {
            FieldType::List(inner) => match field.list_type {
                ListType::Map => MergeType::Keyed(field, inner),
                ListType::Set => MergeType::Set,
                ListType::Atomic => MergeType::Atomic,
            },
            kind => MergeType::of_kind(schemas, kind),
        }
    }

    /// Returns the merge behavior of a list item or map value.
    pub fn of_kind(schemas: &'s Schemas, kind: &'s FieldType) -> MergeType<'s> {
        match kind {
            FieldType::Object(id) => match schemas.get(*id) {
                object_type if object_type.atomic => MergeType::Atomic,
                object_type => MergeType::Struct(object_type),
            },
            FieldType::Map(inner) => MergeType::Map(inner),
            FieldType::Open => MergeType::Open,
            _ => MergeType::Atomic,
        }
    }

    /// Returns the merge behavior of a field or map entry.
    pub fn child(self, schemas: &'s Schemas, name: &str) -> MergeType<'s> {
        match self {
            MergeType::Struct(object_type) => {
                let unknown = if object_type.preserve_unknown {
                    MergeType::Open
                } else {
                    MergeType::Atomic
                };
                object_type
                    .field(name)
                    .map_or(unknown, |field| MergeType::of_field(schemas, field))
            }
            MergeType::Open => MergeType::Open,
            MergeType::Map(inner) => MergeType::of_kind(schemas, inner),
            _ => MergeType::Atomic,
        }
    }

    /// Returns the merge behavior of a list item.
    pub fn item(self, schemas: &'s Schemas) -> MergeType<'s> {
        match self {
            MergeType::Keyed(_, inner) => MergeType::of_kind(schemas, inner),
            _ => MergeType::Atomic,
        }
    }

    /// Returns the path element of a list item.
    pub fn element(self, schemas: &Schemas, item: &Value) -> String {
        match self {
            MergeType::Keyed(field, inner) => item_key(schemas, field, inner, item),
            _ => element("v:", &item.to_string()),
        }
    }
}

/// Builds a path element from a prefix and a name.
pub(super) fn element(prefix: &str, name: &str) -> String {
    let mut element = String::with_capacity(prefix.len() + name.len());
    element.push_str(prefix);
    element.push_str(name);
    element
}

/// Returns the path element of a list item: its keys with their values, sorted. A missing or null key has its
/// declared default.
pub(super) fn item_key(
    schemas: &Schemas,
    field: &FieldDef,
    inner: &FieldType,
    item: &Value,
) -> String {
    if let [key] = field.list_keys.as_slice()
        && let Some(Value::String(text)) = item.get(&**key)
        && text
            .bytes()
            .all(|byte| (b' '..=b'~').contains(&byte) && byte != b'"' && byte != b'\\')
    {
        return ["k:{\"", key, "\":\"", text, "\"}"].concat();
    }
    let mut keys = Map::new();
    for key in &field.list_keys {
        let written = item.get(&**key);
        let non_null = written.filter(|value| !value.is_null());
        if let Some(value) = non_null
            .or_else(|| key_default(schemas, inner, key))
            .or(written)
        {
            keys.insert(key.clone().into_owned(), value.clone());
        }
    }
    format!("k:{}", Value::Object(keys))
}

/// Returns the declared default of a key.
pub(super) fn key_default<'s>(
    schemas: &'s Schemas,
    inner: &FieldType,
    key: &str,
) -> Option<&'s Value> {
    schemas.get(inner.object()?).field(key)?.default.as_ref()
}

/// Formats a path element for messages: `.name`, `[key="value"]`, `[="item"]`.
pub(super) fn format_element(element: &str) -> String {
    match element.split_once(':') {
        Some(("f", name)) => format!(".{name}"),
        Some(("k", keys)) => match serde_json::from_str(keys) {
            Ok(Value::Object(keys)) => {
                let pairs: Vec<String> = keys
                    .iter()
                    .map(|(key, value)| format!("{key}={value}"))
                    .collect();
                format!("[{}]", pairs.join(","))
            }
            _ => format!("[{keys}]"),
        },
        Some(("v", value)) => format!("[={value}]"),
        Some((_, index)) => format!("[{index}]"),
        None => element.to_owned(),
    }
}
