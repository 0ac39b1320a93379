//! Parser of the generated type table, `schemas.txt`.
//!
//! A line without indentation starts a type: `NAME [map-type=atomic]`. A line with one space is a field of the type:
//! `NAME KIND [required] [#NUMBER[.NUMBER]…] go=TYPE [omitempty] [omitzero] [default=JSON] [enum=JSON] [list-type=…]
//! [list-map-keys=a,b] [map-type=…] [patch-strategy=…] [patch-merge-key=…]`. A kind is the name of a scalar,
//! `list:KIND`, `map:KIND`, `wrapped:KIND` (a list in a separate protobuf message), `schema-or:KIND` (a JSON schema or
//! another value) or the name of a type. Several protobuf field numbers are the path through embedded messages that
//! JSON inlines.

use serde_json::{Value, json};

use super::{FieldDef, FieldType, ListType, ObjectType, ProtoField, Schemas, TypeId};
use crate::schema::CowStr;

/// Parses the table. Malformed lines are skipped; a test compares the counts.
pub(super) fn load(text: &'static str) -> Schemas {
    let mut schemas = Schemas {
        base: None,
        types: Vec::new(),
        by_name: Default::default(),
        docs: None,
        root: None,
    };
    for line in text.lines().filter(|line| !line.starts_with(' ')) {
        let mut words = line.split(' ');
        let name = CowStr::Borrowed(words.next().unwrap_or_default());
        let atomic = words.any(|word| word == "map-type=atomic");
        schemas
            .by_name
            .insert(name.clone(), TypeId(schemas.types.len() as u32));
        schemas.types.push(ObjectType {
            name,
            atomic,
            ..ObjectType::default()
        });
    }
    let mut current = 0usize;
    let mut in_type = false;
    for (number, line) in text.lines().enumerate() {
        match line.strip_prefix(' ') {
            None => {
                current = if in_type { current + 1 } else { 0 };
                in_type = true;
                schemas.types[current].doc = number;
            }
            Some(line) => {
                if let Some((field, numbers)) = field(&schemas, line) {
                    let at = schemas.types[current].fields.len();
                    if !numbers.is_empty() {
                        insert_proto_field(&mut schemas.types[current].wire, &numbers, at);
                    }
                    schemas.types[current].fields.push(field);
                }
            }
        }
    }
    schemas
        .types
        .iter_mut()
        .for_each(|object_type| object_type.fields.shrink_to_fit());
    mark_defaults(&mut schemas);
    schemas
}

fn field(schemas: &Schemas, line: &'static str) -> Option<(FieldDef, Vec<u32>)> {
    let mut words = line.split(' ');
    let name = CowStr::Borrowed(words.next()?);
    let kind = kind(schemas, words.next()?)?;
    let mut numbers = Vec::new();
    let mut field = FieldDef::new(name, kind);
    for word in words {
        if let Some(path) = word.strip_prefix('#') {
            numbers = path
                .split('.')
                .filter_map(|number| number.parse().ok())
                .collect();
            continue;
        }
        let (key, value) = word.split_once('=').unwrap_or((word, ""));
        match (key, value) {
            ("required", _) => field.required = true,
            ("omitempty", _) => field.omitempty = true,
            ("go", go) => field.go_type = CowStr::Borrowed(go),
            // Error ignored: the table is generated from JSON, and is part of the binary.
            ("default", json) => field.default = serde_json::from_str(json).ok(),
            ("enum", json) => field.enum_json = json,
            ("list-type", "map") => field.list_type = ListType::Map,
            ("list-type", "set") => field.list_type = ListType::Set,
            ("list-map-keys", keys) => {
                field.list_keys = keys.split(',').map(CowStr::Borrowed).collect()
            }
            ("map-type", "atomic") => field.atomic_map = true,
            ("patch-merge-key", key) => field.merge_key = Some(CowStr::Borrowed(key)),
            ("patch-strategy", words) => {
                for word in words.split(',') {
                    field.strategy.merge |= word == "merge";
                    field.strategy.retain_keys |= word == "retainKeys";
                    field.strategy.replace |= word == "replace";
                }
            }
            _ => {}
        }
    }
    if !field.pointer() && !line.contains(" omitzero") {
        field.zero = zero_value(&field);
    }
    Some((field, numbers))
}

/// Returns the JSON of a field that is not a pointer and not set. `omitempty` has no effect on Go structs.
fn zero_value(field: &FieldDef) -> Option<Value> {
    match field.kind {
        FieldType::Object(_) => Some(json!({})),
        FieldType::Time | FieldType::MicroTime => Some(Value::Null),
        FieldType::Quantity => Some("0".into()),
        FieldType::IntOrString => Some(0.into()),
        _ if field.omitempty => None,
        FieldType::String => Some("".into()),
        FieldType::Int32 | FieldType::Int64 => Some(0.into()),
        FieldType::Bool => Some(false.into()),
        _ => None,
    }
}

fn kind(schemas: &Schemas, word: &str) -> Option<FieldType> {
    Some(match word.split_once(':') {
        Some(("list", inner)) => FieldType::List(Box::new(kind(schemas, inner)?)),
        Some(("map", inner)) => FieldType::Map(Box::new(kind(schemas, inner)?)),
        Some(("wrapped", inner)) => FieldType::Wrapped(Box::new(kind(schemas, inner)?)),
        Some(("schema-or", inner)) => FieldType::SchemaOr(
            schemas.by_name("apiextensions.v1.JSONSchemaProps")?,
            Box::new(kind(schemas, inner)?),
        ),
        Some(_) => return None,
        None => match word {
            "string" => FieldType::String,
            "int32" => FieldType::Int32,
            "int64" => FieldType::Int64,
            "bool" => FieldType::Bool,
            "double" => FieldType::Double,
            "bytes" => FieldType::Bytes,
            "intstr" => FieldType::IntOrString,
            "quantity" => FieldType::Quantity,
            "time" => FieldType::Time,
            "microtime" => FieldType::MicroTime,
            "fields" => FieldType::Fields,
            "raw" => FieldType::Raw,
            name => FieldType::Object(schemas.by_name(name)?),
        },
    })
}

/// Adds field `at` under its protobuf field numbers.
fn insert_proto_field(wire: &mut Vec<(u32, ProtoField)>, numbers: &[u32], at: usize) {
    let Some((&first, rest)) = numbers.split_first() else {
        return;
    };
    let slot = match wire.binary_search_by_key(&first, |(number, _)| *number) {
        Ok(slot) => slot,
        Err(slot) => {
            let entry = if rest.is_empty() {
                ProtoField::Field(at)
            } else {
                ProtoField::Inline(Vec::new())
            };
            wire.insert(slot, (first, entry));
            slot
        }
    };
    if let (ProtoField::Inline(inner), false) = (&mut wire[slot].1, rest.is_empty()) {
        insert_proto_field(inner, rest, at);
    }
}

/// Sets `defaults_below` on all types with defaults, and on the types that contain them.
fn mark_defaults(schemas: &mut Schemas) {
    loop {
        let found: Vec<usize> = (0..schemas.types.len())
            .filter(|&at| {
                let object_type = &schemas.types[at];
                !object_type.defaults_below
                    && object_type.fields.iter().any(|field| {
                        field.default.is_some()
                            || field.zero.is_some()
                            || field
                                .kind
                                .object()
                                .is_some_and(|inner| schemas.get(inner).defaults_below)
                    })
            })
            .collect();
        if found.is_empty() {
            return;
        }
        for at in found {
            schemas.types[at].defaults_below = true;
        }
    }
}
