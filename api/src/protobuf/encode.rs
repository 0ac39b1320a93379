//! Protobuf encoder.

use base64::Engine as _;
use serde_json::Value;

use super::wire::{put_bytes, put_double, put_number};
use crate::{
    schema::{FieldType, ObjectType, ProtoField, Schemas, TypeId},
    time,
};

/// Encodes an object without envelope. Fields that are unknown or have a wrong type are omitted.
pub(super) fn message(schemas: &Schemas, id: TypeId, object: &Value) -> Vec<u8> {
    let object_type = schemas.get(id);
    let mut out = Vec::new();
    Encoder { schemas }.fields(object_type, &object_type.wire, object, &mut out);
    out
}

struct Encoder<'s> {
    schemas: &'s Schemas,
}

// === impl Encoder ===

impl Encoder<'_> {
    fn fields(
        &self,
        object_type: &ObjectType,
        wire: &[(u32, ProtoField)],
        object: &Value,
        out: &mut Vec<u8>,
    ) {
        for (number, entry) in wire {
            match entry {
                ProtoField::Inline(inner) => {
                    let mut nested = Vec::new();
                    self.fields(object_type, inner, object, &mut nested);
                    put_bytes(out, *number, &nested);
                }
                ProtoField::Field(index) => {
                    if let Some(field) = object_type.fields.get(*index)
                        && let Some(value) = object.get(&*field.name)
                    {
                        self.field(*number, &field.kind, value, out);
                    }
                }
            }
        }
    }

    fn field(&self, number: u32, kind: &FieldType, value: &Value, out: &mut Vec<u8>) {
        match (kind, value) {
            (FieldType::List(inner), Value::Array(items)) => {
                items
                    .iter()
                    .for_each(|item| self.value(number, inner, item, out));
            }
            (FieldType::Map(inner), Value::Object(map)) => {
                for (key, value) in map {
                    let mut entry = Vec::new();
                    put_bytes(&mut entry, 1, key.as_bytes());
                    self.value(2, inner, value, &mut entry);
                    put_bytes(out, number, &entry);
                }
            }
            (kind, value) => self.value(number, kind, value, out),
        }
    }

    fn value(&self, number: u32, kind: &FieldType, value: &Value, out: &mut Vec<u8>) {
        match (kind, value) {
            (FieldType::String, Value::String(text)) => put_bytes(out, number, text.as_bytes()),
            (FieldType::Int32 | FieldType::Int64, Value::Number(n)) => {
                put_number(out, number, n.as_i64().unwrap_or_default() as u64);
            }
            (FieldType::Bool, Value::Bool(flag)) => put_number(out, number, u64::from(*flag)),
            (FieldType::Double, Value::Number(n)) => {
                put_double(out, number, n.as_f64().unwrap_or_default())
            }
            (FieldType::Bytes, Value::String(text)) => {
                if let Ok(bytes) = base64::engine::general_purpose::STANDARD.decode(text) {
                    put_bytes(out, number, &bytes);
                }
            }
            (FieldType::IntOrString, value) => put_bytes(out, number, &int_or_string(value)),
            (FieldType::Quantity, Value::String(text)) => {
                let mut inner = Vec::new();
                put_bytes(&mut inner, 1, text.as_bytes());
                put_bytes(out, number, &inner);
            }
            (FieldType::Time | FieldType::MicroTime, Value::String(text)) => {
                if let Ok(at) = time::parse(text) {
                    let mut inner = Vec::new();
                    put_number(&mut inner, 1, at.as_second() as u64);
                    put_number(&mut inner, 2, at.subsec_nanosecond() as u64);
                    put_bytes(out, number, &inner);
                }
            }
            (FieldType::SchemaOr(id, other), value) => {
                let (schema_number, other_number) = super::schema_or_numbers(other);
                let mut inner = Vec::new();
                // A schema for additional properties also allows them.
                self.field(
                    other_number,
                    other,
                    if value.is_object() {
                        &Value::Bool(true)
                    } else {
                        value
                    },
                    &mut inner,
                );
                self.value(schema_number, &FieldType::Object(*id), value, &mut inner);
                put_bytes(out, number, &inner);
            }
            (FieldType::Raw | FieldType::Time | FieldType::MicroTime, Value::Null) => {
                put_bytes(out, number, b"")
            }
            (FieldType::Fields | FieldType::Raw | FieldType::Open, value) => {
                let mut inner = Vec::new();
                put_bytes(&mut inner, 1, value.to_string().as_bytes());
                put_bytes(out, number, &inner);
            }
            (FieldType::Object(id), Value::Object(_)) => {
                put_bytes(out, number, &message(self.schemas, *id, value));
            }
            (FieldType::Wrapped(inner), Value::Array(items)) => {
                let mut nested = Vec::new();
                items
                    .iter()
                    .for_each(|item| self.value(1, inner, item, &mut nested));
                put_bytes(out, number, &nested);
            }
            _ => {}
        }
    }
}

fn int_or_string(value: &Value) -> Vec<u8> {
    let mut inner = Vec::new();
    match value {
        Value::String(text) => {
            put_number(&mut inner, 1, 1);
            put_number(&mut inner, 2, 0);
            put_bytes(&mut inner, 3, text.as_bytes());
        }
        value => {
            put_number(&mut inner, 1, 0);
            put_number(&mut inner, 2, value.as_i64().unwrap_or_default() as u64);
            put_bytes(&mut inner, 3, b"");
        }
    }
    inner
}
