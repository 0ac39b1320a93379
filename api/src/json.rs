//! JSON parser that limits the nesting depth and reports duplicate fields.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Number, Value};

use crate::work;

pub mod fields;
pub(crate) mod path_list;

pub use fields::JsonObject;

/// Maximum nesting depth of a document. It is well below the limit for parsing stored objects (128), because
/// `managedFields` repeats the nesting of the object a few levels further down.
pub const MAX_DEPTH: usize = 100;

/// Parsed document. Of duplicate fields, the last value counts, as in Go.
#[derive(Debug)]
pub struct ParsedJson {
    /// Parsed document.
    pub value: Value,
    /// Paths of duplicate fields, at most 100.
    pub duplicates: Vec<String>,
}

/// Parses one JSON document, nested at most [`MAX_DEPTH`] levels.
pub fn parse(bytes: &[u8]) -> Result<ParsedJson, serde_json::Error> {
    work::charge(bytes.len());
    let mut duplicates = Vec::new();
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let value = DocumentSeed {
        duplicates: &mut duplicates,
        depth: 0,
    }
    .deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok(ParsedJson { value, duplicates })
}

/// Returns the nesting depth of lists and objects.
pub fn depth(value: &Value) -> usize {
    let inner = match value {
        Value::Array(items) => items.iter().map(depth).max(),
        Value::Object(map) => map.values().map(depth).max(),
        _ => return 0,
    };
    inner.unwrap_or(0) + 1
}

/// Removes the fields that are null, at any depth.
pub fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

/// Returns a number as Go writes it: without a fraction if it is whole. Null if it is not finite.
pub(crate) fn float(number: f64) -> Value {
    let is_whole = number.fract() == 0.0 && number.abs() < i64::MAX as f64;
    if is_whole {
        Value::from(number as i64)
    } else {
        Value::from(number)
    }
}

/// Returns the approximate size of a value in bytes.
pub(crate) fn size(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(size).sum::<usize>() + 8,
        Value::Object(map) => {
            map.iter()
                .map(|(name, value)| name.len() + size(value))
                .sum::<usize>()
                + 8
        }
        Value::String(text) => text.len() + 8,
        _ => 8,
    }
}

/// Builds a value and adds duplicate fields to `duplicates`.
struct DocumentSeed<'a> {
    duplicates: &'a mut Vec<String>,
    /// Nesting depth of the value.
    depth: usize,
}

// === impl DocumentSeed ===

impl DocumentSeed<'_> {
    /// Returns the seed for the values inside of a list or an object.
    fn nested<E: serde::de::Error>(&mut self) -> Result<DocumentSeed<'_>, E> {
        if self.depth < MAX_DEPTH {
            Ok(DocumentSeed {
                duplicates: self.duplicates,
                depth: self.depth + 1,
            })
        } else {
            Err(E::custom("exceeded max depth"))
        }
    }
}

impl<'de> DeserializeSeed<'de> for DocumentSeed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for DocumentSeed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::from(value))
    }

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<Value, E> {
        Number::from_f64(value)
            .map(Value::Number)
            .ok_or_else(|| E::custom("number out of range"))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::String(value.to_owned()))
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut access: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        loop {
            let before = self.duplicates.len();
            match access.next_element_seed(self.nested()?)? {
                Some(item) => items.push(item),
                None => return Ok(Value::Array(items)),
            }
            path_list::prepend(
                &mut self.duplicates[before..],
                &format_args!("[{}]", items.len() - 1),
            );
        }
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut access: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(name) = access.next_key::<String>()? {
            let before = self.duplicates.len();
            let value = access.next_value_seed(self.nested()?)?;
            path_list::prepend(&mut self.duplicates[before..], &name);
            match map.entry(name) {
                Entry::Vacant(entry) => {
                    entry.insert(value);
                }
                Entry::Occupied(mut entry) => {
                    path_list::push_path(self.duplicates, entry.key());
                    entry.insert(value);
                }
            }
        }
        Ok(Value::Object(map))
    }
}

/// Parses text that must be one JSON object.
pub fn parse_object(bytes: &[u8]) -> Result<ParsedJson, serde_json::Error> {
    let parsed = parse(bytes)?;
    match parsed.value {
        Value::Object(_) => Ok(parsed),
        _ => Err(serde_json::Error::custom("expected a JSON object")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_duplicate_fields() {
        let text = br#"{"spec":{"x":1,"list":[{"a":1,"a":2}],"x":2},"kind":"A"}"#;
        let parsed = parse(text).expect("valid");
        assert_eq!(parsed.duplicates, ["spec.list[0].a", "spec.x"]);
        assert_eq!(parsed.value["spec"]["x"], 2);
    }

    #[test]
    fn limits_nesting_depth() {
        let nested = |levels: usize| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
        let deepest = parse(nested(MAX_DEPTH).as_bytes()).expect("valid");
        assert_eq!(depth(&deepest.value), MAX_DEPTH);
        assert!(parse(nested(MAX_DEPTH + 1).as_bytes()).is_err());
        assert!(parse("[".repeat(100_000).as_bytes()).is_err());
    }

    #[test]
    fn duplicate_paths_below_a_large_key_stay_short() {
        let text = format!(
            r#"{{"{}":{{{}"a":1}}}}"#,
            "k".repeat(1 << 20),
            r#""a":1,"#.repeat(100_000)
        );
        let parsed = parse(text.as_bytes()).expect("valid");
        assert_eq!(parsed.duplicates.len(), path_list::MAX_PATHS);
        assert!(parsed.duplicates.iter().all(|path| path.len() < 2048));
    }
}
