//! Normalizes a document like decoding it into Go structs and encoding it again: removes unknown fields, nulls and
//! omitted zero values, brings quantities and times into canonical form, and reports values of a wrong type.

use base64::Engine as _;
use serde_json::{Map, Value};

use super::structural::StructuralSchema;
use super::{FieldDef, FieldType, ObjectType, Schemas, TypeId};
use crate::json::path_list;
use crate::{quantity::Quantity, time};

/// Problems found while decoding.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DecodeReport {
    /// Paths of unknown fields, at most 100. The fields are removed from the document.
    pub unknown: Vec<String>,
    /// Values of a wrong type, at most 100. They stay in the document.
    pub errors: Vec<TypeError>,
}

/// Type error in the wording of Go's JSON decoder.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TypeError {
    /// JSON type that does not match the field's type.
    #[error("json: cannot unmarshal {found} into Go {} of type {expected}", go_target(.owner, .path))]
    Mismatch {
        /// Found type: `string`, `number 1.5`, …
        found: String,
        /// Go struct of the field; empty at the root.
        owner: String,
        /// Dotted path from the root, without list indexes.
        path: String,
        /// Expected type, in Go's notation.
        expected: String,
    },
    /// String that does not parse.
    #[error("{0}")]
    Malformed(String),
}

/// Names what a value is decoded into, as Go does.
fn go_target(owner: &str, path: &str) -> String {
    if owner.is_empty() {
        "value".to_owned()
    } else {
        format!("struct field {owner}.{path}")
    }
}

// === impl DecodeReport ===

impl DecodeReport {
    /// Whether no problem was found.
    pub fn is_clean(&self) -> bool {
        self.unknown.is_empty() && self.errors.is_empty()
    }

    fn counts(&self) -> (usize, usize) {
        (self.unknown.len(), self.errors.len())
    }

    /// Prepends a field to the paths that were added since `counts`.
    fn under_field(&mut self, counts: (usize, usize), owner: &ObjectType, name: &str) {
        path_list::prepend(&mut self.unknown[counts.0..], &name);
        for error in &mut self.errors[counts.1..] {
            if let TypeError::Mismatch {
                owner: inner, path, ..
            } = error
            {
                if inner.is_empty() {
                    *inner = owner.short_name().to_owned();
                    *path = name.to_owned();
                } else {
                    *path = format!("{name}.{path}");
                }
            }
        }
    }

    fn has_room_for_errors(&self) -> bool {
        self.errors.len() < path_list::MAX_PATHS
    }

    fn add_error(&mut self, error: TypeError) {
        if self.has_room_for_errors() {
            self.errors.push(error);
        }
    }

    fn mismatch(&mut self, found: &Value, expected: impl Into<String>) {
        let found = match found {
            Value::Null => "null".to_owned(),
            Value::Bool(_) => "bool".to_owned(),
            Value::Number(_) => "number".to_owned(),
            Value::String(_) => "string".to_owned(),
            Value::Array(_) => "array".to_owned(),
            Value::Object(_) => "object".to_owned(),
        };
        let owner = String::new();
        let path = String::new();
        self.add_error(TypeError::Mismatch {
            found,
            owner,
            path,
            expected: expected.into(),
        });
    }
}

// === impl Schemas ===

impl Schemas {
    /// Decodes and normalizes a document.
    pub fn decode(&self, id: TypeId, value: &mut Value) -> DecodeReport {
        let mut decoded = DecodeReport::default();
        let object_type = self.get(id);
        if let Some(schema) = self.structural_schema(id) {
            self.decode_custom(schema, object_type, value, &mut decoded);
            return decoded;
        }
        match value {
            Value::Object(map) => self.object(object_type, map, &mut decoded),
            other => decoded.mismatch(other, format!("v1.{}", object_type.short_name())),
        }
        decoded
    }

    /// Decodes a custom resource: only its metadata has Go types.
    fn decode_custom(
        &self,
        schema: &StructuralSchema,
        object_type: &ObjectType,
        value: &mut Value,
        decoded: &mut DecodeReport,
    ) {
        schema.prune(value, &mut decoded.unknown);
        let Some(field) = object_type.field("metadata") else {
            return;
        };
        let Some(metadata) = value.get_mut("metadata") else {
            return;
        };
        let counts = decoded.counts();
        self.value(&field.kind, field, metadata, decoded);
        if decoded.counts() != counts {
            decoded.under_field(counts, object_type, "metadata");
        }
    }

    /// Removes unknown fields, nulls and omitted zero values; returns the paths of the unknown fields.
    pub fn prune(&self, id: TypeId, value: &mut Value) -> Vec<String> {
        self.decode(id, value).unknown
    }

    /// Returns the values of a wrong type.
    pub fn check_types(&self, id: TypeId, value: &Value) -> Vec<TypeError> {
        self.decode(id, &mut value.clone()).errors
    }

    fn object(
        &self,
        object_type: &ObjectType,
        map: &mut Map<String, Value>,
        report: &mut DecodeReport,
    ) {
        map.retain(|name, value| {
            let Some(field) = object_type.field(name) else {
                path_list::push_path(&mut report.unknown, name);
                return false;
            };
            if field.omits(value) {
                return false;
            }
            let counts = report.counts();
            self.value(&field.kind, field, value, report);
            if report.counts() != counts {
                report.under_field(counts, object_type, name);
            }
            true
        });
    }

    fn value(
        &self,
        kind: &FieldType,
        field: &FieldDef,
        value: &mut Value,
        report: &mut DecodeReport,
    ) {
        match (kind, &mut *value) {
            (FieldType::String, Value::String(_))
            | (FieldType::Bool, Value::Bool(_))
            | (FieldType::Raw | FieldType::Open, _) => {}
            (FieldType::Fields, Value::Object(_))
            | (FieldType::Time | FieldType::MicroTime, Value::Null) => {}
            (FieldType::Double, Value::Number(number)) => {
                if number.is_f64()
                    && let Some(float) = number.as_f64()
                {
                    *value = crate::json::float(float);
                }
            }
            (FieldType::SchemaOr(id, other), _) => {
                // Go decodes these types separately, and does not report their unknown fields.
                let reported = report.unknown.len();
                match value {
                    Value::Object(map) => self.object(self.get(*id), map, report),
                    _ => self.value(other, field, value, report),
                }
                report.unknown.truncate(reported);
            }
            (FieldType::Object(id), Value::Object(map)) => self.object(self.get(*id), map, report),
            (FieldType::List(inner) | FieldType::Wrapped(inner), Value::Array(items)) => {
                for (at, item) in items.iter_mut().enumerate() {
                    let counts = report.counts();
                    self.element(inner, field, item, report);
                    if report.counts() != counts {
                        path_list::prepend(
                            &mut report.unknown[counts.0..],
                            &format_args!("[{at}]"),
                        );
                    }
                }
            }
            (FieldType::Map(inner), Value::Object(map)) => {
                for (key, item) in map {
                    let counts = report.counts();
                    self.element(inner, field, item, report);
                    if report.counts() != counts {
                        path_list::prepend(&mut report.unknown[counts.0..], &key);
                    }
                }
            }
            (
                FieldType::Int32 | FieldType::Int64 | FieldType::IntOrString,
                Value::Number(number),
            ) => {
                integer(kind, field, number, report);
            }
            (FieldType::IntOrString, Value::String(_)) => {}
            (FieldType::Quantity, Value::String(_) | Value::Number(_)) => quantity(value, report),
            (FieldType::Time, Value::String(text)) => set_time(time::normalize(text), text, report),
            (FieldType::MicroTime, Value::String(text)) => {
                set_time(time::normalize_micro(text), text, report)
            }
            (FieldType::Bytes, Value::String(text)) => bytes(text, report),
            (kind, found) => {
                // Describing an error costs more than parsing the value, which can have one byte.
                if report.has_room_for_errors() {
                    report.mismatch(found, expected_type(self, kind, field));
                }
            }
        }
    }

    /// Decodes a list element or map value; null becomes the zero value.
    fn element(
        &self,
        kind: &FieldType,
        field: &FieldDef,
        value: &mut Value,
        report: &mut DecodeReport,
    ) {
        if value.is_null() {
            *value = match kind {
                FieldType::String | FieldType::Bytes => Value::String(String::new()),
                FieldType::Int32 | FieldType::Int64 | FieldType::IntOrString => Value::from(0),
                FieldType::Quantity => Value::from("0"),
                FieldType::Bool => Value::Bool(false),
                FieldType::Object(_) | FieldType::Map(_) => Value::Object(Map::new()),
                FieldType::List(_) | FieldType::Wrapped(_) => Value::Array(Vec::new()),
                _ => return,
            };
        }
        self.value(kind, field, value, report);
    }
}

fn integer(
    kind: &FieldType,
    field: &FieldDef,
    number: &serde_json::Number,
    report: &mut DecodeReport,
) {
    let is_in_range = match kind {
        FieldType::Int64 => number.as_i64().is_some(),
        _ => number
            .as_i64()
            .is_some_and(|number| i32::try_from(number).is_ok()),
    };
    if !is_in_range && report.has_room_for_errors() {
        let expected = match kind {
            FieldType::IntOrString => "int32".to_owned(),
            kind => element_type(kind, field),
        };
        let owner = String::new();
        let path = String::new();
        report.add_error(TypeError::Mismatch {
            found: format!("number {number}"),
            owner,
            path,
            expected,
        });
    }
}

fn set_time(
    normal: Result<Option<String>, time::TimeError>,
    text: &mut String,
    report: &mut DecodeReport,
) {
    match normal {
        Ok(None) => {}
        Ok(Some(normal)) => *text = normal,
        Err(error) => report.add_error(TypeError::Malformed(error.to_string())),
    }
}

fn quantity(value: &mut Value, report: &mut DecodeReport) {
    let text = match &*value {
        Value::Number(number) => number.to_string(),
        Value::String(text) => text.clone(),
        _ => return,
    };
    match text.parse::<Quantity>() {
        Ok(parsed) => {
            let canonical = parsed.to_string();
            if value.as_str() != Some(&canonical) {
                *value = Value::String(canonical);
            }
        }
        Err(error) => report.add_error(TypeError::Malformed(error.to_string())),
    }
}

fn bytes(text: &mut String, report: &mut DecodeReport) {
    if text.contains(['\n', '\r']) {
        text.retain(|ch| ch != '\n' && ch != '\r');
    }
    if base64::engine::general_purpose::STANDARD
        .decode(text.as_bytes())
        .is_ok()
    {
        return;
    }
    let at = text
        .bytes()
        .position(|byte| !byte.is_ascii_alphanumeric() && byte != b'+' && byte != b'/')
        .unwrap_or(text.len() / 4 * 4);
    report.add_error(TypeError::Malformed(format!(
        "illegal base64 data at input byte {at}"
    )));
}

/// Returns the expected type in Go's notation.
fn expected_type(schemas: &Schemas, kind: &FieldType, field: &FieldDef) -> String {
    match kind {
        FieldType::Quantity | FieldType::Time | FieldType::MicroTime => "string".to_owned(),
        FieldType::IntOrString => "int32".to_owned(),
        FieldType::Object(id) => format!("v1.{}", schemas.get(*id).short_name()),
        kind => element_type(kind, field),
    }
}

/// Returns the type of a field or of its elements, in Go's notation.
fn element_type(kind: &FieldType, field: &FieldDef) -> String {
    if *kind == field.kind && !field.go_type.is_empty() {
        return go_type(&field.go_type);
    }
    let element = field
        .go_type
        .strip_prefix("[]")
        .or_else(|| field.go_type.split_once(']').map(|(_, value)| value));
    match (element, kind) {
        (Some(element), _) if !element.is_empty() => go_type(element),
        (_, FieldType::String) => "string".to_owned(),
        (_, FieldType::Int32) => "int32".to_owned(),
        (_, FieldType::Int64) => "int64".to_owned(),
        (_, FieldType::Bool) => "bool".to_owned(),
        (_, FieldType::Double) => "float64".to_owned(),
        (_, FieldType::Bytes) => "[]uint8".to_owned(),
        (_, FieldType::List(_) | FieldType::Wrapped(_)) => "[]string".to_owned(),
        (_, FieldType::Map(_)) => "map[string]string".to_owned(),
        _ => "interface {}".to_owned(),
    }
}

/// Formats a Go type like `reflect.Type`: named types have their package name.
fn go_type(go: &str) -> String {
    let go = go.trim_start_matches('*');
    if let Some(element) = go.strip_prefix("[]") {
        return match element {
            "byte" => "[]uint8".to_owned(),
            element => format!("[]{}", go_element(element)),
        };
    }
    if let Some((key, value)) = go
        .strip_prefix("map[")
        .and_then(|rest| rest.split_once(']'))
    {
        return format!("map[{}]{}", go_type(key), go_element(value));
    }
    match go.split_once('.') {
        Some(("metav1" | "corev1" | "v1" | "authenticationv1", name)) => format!("v1.{name}"),
        Some(_) => go.to_owned(),
        None if go.starts_with(|ch: char| ch.is_ascii_uppercase()) => format!("v1.{go}"),
        None => go.to_owned(),
    }
}

fn go_element(element: &str) -> String {
    match element.strip_prefix('*') {
        Some(pointed) => format!("*{}", go_type(pointed)),
        None => go_type(element),
    }
}
