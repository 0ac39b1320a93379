//! Conversion between JSON and CEL values: types from the schema, escaping of field names, and equality of lists that
//! are sets or maps.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map as JsonMap, Number, Value as Json};

use super::functions::conversions;
use super::parser::RESERVED;
use super::value::{CelKey, CelList, CelMap, CelString, CelValue, ContainerSchema, SchemaRef};
use crate::schema::ListType;
use crate::schema::structural::{AdditionalProperties, JsonType, StructuralSchema};

/// Escape sequences for characters that are not allowed in CEL names.
const ESCAPES: &[(&str, char)] = &[("__dot__", '.'), ("__dash__", '-'), ("__slash__", '/')];

/// Escapes a field name for use in expressions; `None` if it cannot be escaped.
pub(super) fn escape_field_name(name: &str) -> Option<String> {
    if is_keyword(name) {
        return Some(format!("__{name}__"));
    }
    let mut out = name.replace("__", "__underscores__");
    for (escape, ch) in ESCAPES {
        out = out.replace(*ch, escape);
    }
    let is_name = |ch: char| ch.is_ascii_alphanumeric() || ch == '_';
    (!out.is_empty()
        && out.chars().all(is_name)
        && !out.starts_with(|first: char| first.is_ascii_digit()))
    .then_some(out)
}

/// Whether a field name is a reserved word, which is escaped as `__word__`.
fn is_keyword(word: &str) -> bool {
    matches!(word, "true" | "false" | "null" | "in") || RESERVED.contains(&word)
}

/// Reverses [`escape_field_name`].
fn unescape_field_name(name: &str) -> String {
    let word = name
        .strip_prefix("__")
        .and_then(|rest| rest.strip_suffix("__"));
    if let Some(word) = word.filter(|word| is_keyword(word)) {
        return word.to_owned();
    }
    let mut out = String::with_capacity(name.len());
    let mut rest = name;
    while let Some(at) = rest.find("__") {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        let known = ESCAPES
            .iter()
            .find_map(|(escape, ch)| Some((rest.strip_prefix(escape)?, *ch)));
        if let Some((after, ch)) = known {
            out.push(ch);
            rest = after;
        } else if let Some(after) = rest.strip_prefix("__underscores__") {
            out.push_str("__");
            rest = after;
        } else {
            out.push_str("__");
            rest = &rest[2..];
        }
    }
    out + rest
}

/// Whether a field exists in every API object or in its metadata, whatever the schema declares.
fn is_object_meta_field(name: &str) -> bool {
    matches!(
        name,
        "apiVersion" | "kind" | "metadata" | "name" | "generateName"
    )
}

// === impl ContainerSchema ===

impl<'a> ContainerSchema<'a> {
    /// Whether any field name is allowed, so that names are not escaped.
    pub(super) fn allows_any_name(&self) -> bool {
        self.0
            .is_none_or(|node| !matches!(node.additional_properties, AdditionalProperties::Nothing))
    }

    /// Returns the field that an expression refers to by `name`.
    pub(super) fn member(
        &self,
        entries: &'a JsonMap<String, Json>,
        name: &str,
    ) -> Option<CelValue<'a>> {
        if self.allows_any_name() {
            return entries
                .get(name)
                .map(|value| CelValue::read(value, self.0.and_then(|node| node.member(name))));
        }
        let name = if name.contains("__") {
            unescape_field_name(name)
        } else {
            name.to_owned()
        };
        self.visible_name(&name)?;
        // A field that is null counts as absent.
        let value = entries.get(&name).filter(|value| !value.is_null())?;
        Some(CelValue::read(
            value,
            self.0.and_then(|node| node.member(&name)),
        ))
    }

    /// Returns the name of a field in expressions; `None` if expressions cannot access it.
    pub(super) fn visible_name(&self, name: &str) -> Option<String> {
        match self.0 {
            Some(node) if !self.allows_any_name() => {
                let is_declared = node.properties.contains(name) || is_object_meta_field(name);
                if is_declared {
                    escape_field_name(name)
                } else {
                    None
                }
            }
            _ => Some(name.to_owned()),
        }
    }

    fn list_type(&self) -> (ListType, &'a [Box<str>]) {
        match self.0 {
            Some(node) => (node.list_type, &node.list_keys),
            None => (ListType::Atomic, &[]),
        }
    }
}

// === impl CelValue ===

impl<'a> CelValue<'a> {
    /// Reads a JSON value in place. Without a schema, numbers without a fraction are integers.
    pub(crate) fn read(value: &'a Json, schema: SchemaRef<'a>) -> CelValue<'a> {
        match value {
            Json::Null => CelValue::Null,
            Json::Bool(flag) => CelValue::Bool(*flag),
            Json::Number(found) => number(found, schema),
            Json::String(text) => string(text, schema),
            Json::Array(items) => CelValue::List(CelList::Json(items, ContainerSchema(schema))),
            Json::Object(entries) => CelValue::Map(CelMap::Json(entries, ContainerSchema(schema))),
        }
    }

    /// Reads a JSON value in place, without a schema.
    pub fn from_json(value: &'a Json) -> CelValue<'a> {
        CelValue::read(value, None)
    }

    /// Converts the value to JSON; `None` if it has no JSON form.
    pub fn to_json(&self) -> Option<Json> {
        Some(match self {
            CelValue::Null => Json::Null,
            CelValue::Bool(flag) => Json::Bool(*flag),
            CelValue::Int(number) => (*number).into(),
            CelValue::Uint(number) => (*number).into(),
            // JSON has only one number type, so whole numbers are written as integers.
            CelValue::Double(number) if number.fract() == 0.0 && number.abs() < 9e15 => {
                (*number as i64).into()
            }
            CelValue::Double(number) => Number::from_f64(*number)?.into(),
            CelValue::String(text) => (**text).into(),
            CelValue::Bytes(bytes) => STANDARD.encode(bytes).into(),
            CelValue::Timestamp(time) => time.to_string().into(),
            CelValue::Duration(span) => conversions::duration_text(*span).into(),
            CelValue::List(list) => Json::Array(
                list.iter()
                    .map(|item| item.to_json())
                    .collect::<Option<_>>()?,
            ),
            CelValue::Map(CelMap::Json(entries, _)) => Json::Object((*entries).clone()),
            CelValue::Map(
                CelMap::Owned(entries) | CelMap::OfMaps(entries) | CelMap::Struct(_, entries),
            ) => {
                let mut object = JsonMap::new();
                for (key, value) in entries.iter() {
                    let CelKey::String(name) = key else {
                        return None;
                    };
                    object.insert(name.to_string(), value.to_json()?);
                }
                Json::Object(object)
            }
            CelValue::Optional(_) | CelValue::Type(_) => return None,
            CelValue::Opaque(opaque) => opaque.to_json()?,
        })
    }
}

fn number<'a>(found: &Number, schema: SchemaRef<'_>) -> CelValue<'a> {
    let as_double = || found.as_f64().map_or(CelValue::Null, CelValue::Double);
    match schema.and_then(|node| node.kind) {
        Some(JsonType::Number) => as_double(),
        Some(JsonType::Integer) => match found.as_i64() {
            Some(whole) => CelValue::Int(whole),
            // JSON allows an integer to be written with a zero fraction, such as `2.0`.
            None => found
                .as_f64()
                .map_or(CelValue::Null, |number| CelValue::Int(number as i64)),
        },
        _ => found
            .as_i64()
            .map(CelValue::Int)
            .or_else(|| found.as_u64().map(CelValue::Uint))
            .unwrap_or_else(as_double),
    }
}

/// Converts a string by its schema format, for example to a timestamp.
fn string<'a>(text: &'a str, schema: SchemaRef<'a>) -> CelValue<'a> {
    let format = schema
        .filter(|node| node.kind == Some(JsonType::String))
        .and_then(StructuralSchema::format);
    let converted = match format {
        Some("date-time") => conversions::timestamp(text).map(CelValue::Timestamp),
        Some("date") => {
            conversions::timestamp(&format!("{text}T00:00:00Z")).map(CelValue::Timestamp)
        }
        Some("duration") => formats::units::parse_signed_duration(text).map(CelValue::Duration),
        // Error ignored: the value stays a string, and validation reports its format.
        Some("byte") => STANDARD.decode(text).ok().map(CelValue::bytes),
        _ => None,
    };
    converted.unwrap_or(CelValue::String(CelString::Borrowed(text)))
}

// === impl CelList ===

impl<'a> CelList<'a> {
    /// Whether two lists are equal. The order of sets and maps does not matter.
    pub(super) fn equals(&self, other: &CelList<'_>) -> bool {
        if self.len() != other.len() {
            return false;
        }
        match self.schema().list_type() {
            (ListType::Atomic, _) => self.iter().zip(other.iter()).all(|(a, b)| a.equals(&b)),
            (ListType::Set, _) => self.iter().all(|a| other.iter().any(|b| a.equals(&b))),
            (ListType::Map, keys) => self.iter().all(|a| {
                let same = other.iter().find(|b| is_same_item(&a, b, keys));
                same.is_some_and(|b| a.equals(&b))
            }),
        }
    }

    /// Concatenates two lists. For a set, adds only new elements; for a list of type map, replaces elements with the
    /// same keys.
    pub(super) fn concat(&self, other: &CelList<'a>) -> CelList<'a> {
        let mut items: Vec<CelValue<'a>> = self.iter().collect();
        let (kind, keys) = self.schema().list_type();
        for item in other.iter() {
            let same = match kind {
                ListType::Atomic => None,
                ListType::Set => items.iter().position(|known| known.equals(&item)),
                ListType::Map => items
                    .iter()
                    .position(|known| is_same_item(known, &item, keys)),
            };
            match same {
                Some(at) => items[at] = item,
                None => items.push(item),
            }
        }
        CelList::Owned(Arc::new(items), self.schema())
    }
}

/// Whether two elements of a list of type map have the same keys.
fn is_same_item(a: &CelValue<'_>, b: &CelValue<'_>, keys: &[Box<str>]) -> bool {
    let (CelValue::Map(a), CelValue::Map(b)) = (a, b) else {
        return false;
    };
    keys.iter().all(|name| {
        let key = CelKey::String(escape_field_name(name).unwrap_or_default().into());
        match (a.get(&key), b.get(&key)) {
            (Some(a), Some(b)) => a.equals(&b),
            (a, b) => a.is_none() && b.is_none(),
        }
    })
}
