//! Protobuf decoder.

use base64::Engine as _;
use jiff::Timestamp;
use serde_json::{Map, Value};

use super::{
    MAGIC, ProtobufError,
    wire::{ProtoReader, WireValue},
};
use crate::{
    schema::{FieldDef, FieldType, ObjectType, ProtoField, Schemas, TypeId},
    time,
};

/// Maximum nesting depth of messages.
const MAX_DEPTH: usize = 64;

/// Envelope of an encoded object (`runtime.Unknown`).
#[derive(Default)]
pub(super) struct Envelope<'a> {
    pub(super) api_version: &'a str,
    pub(super) kind: &'a str,
    pub(super) raw: &'a [u8],
    pub(super) content_encoding: &'a str,
    pub(super) content_type: &'a str,
}

/// Decodes the envelope.
pub(super) fn envelope(bytes: &[u8]) -> Result<Envelope<'_>, ProtobufError> {
    let mut envelope = Envelope::default();
    let mut reader = ProtoReader::new(bytes);
    while let Some((number, item)) = reader.next()? {
        match number {
            1 => {
                let mut type_meta = ProtoReader::new(item.bytes("typeMeta")?);
                while let Some((number, item)) = type_meta.next()? {
                    match number {
                        1 => envelope.api_version = item.text("apiVersion")?,
                        2 => envelope.kind = item.text("kind")?,
                        _ => {}
                    }
                }
            }
            2 => envelope.raw = item.bytes("raw")?,
            3 => envelope.content_encoding = item.text("contentEncoding")?,
            4 => envelope.content_type = item.text("contentType")?,
            _ => {}
        }
    }
    Ok(envelope)
}

/// Decodes the message of a type.
pub(super) fn message(
    schemas: &Schemas,
    id: TypeId,
    bytes: &[u8],
    depth: usize,
) -> Result<Map<String, Value>, ProtobufError> {
    let mut map = Map::new();
    let decoder = Decoder { schemas };
    decoder.object(id, bytes, &mut map, depth)?;
    Ok(map)
}

struct Decoder<'s> {
    schemas: &'s Schemas,
}

// === impl Decoder ===

impl Decoder<'_> {
    fn object(
        &self,
        id: TypeId,
        bytes: &[u8],
        map: &mut Map<String, Value>,
        depth: usize,
    ) -> Result<(), ProtobufError> {
        let object_type = self.schemas.get(id);
        self.fields(object_type, &object_type.wire, bytes, map, depth)?;
        map.retain(|name, value| {
            object_type
                .field(name)
                .is_none_or(|field| !field.omits(value))
        });
        Ok(())
    }

    fn fields(
        &self,
        object_type: &ObjectType,
        wire: &[(u32, ProtoField)],
        bytes: &[u8],
        map: &mut Map<String, Value>,
        depth: usize,
    ) -> Result<(), ProtobufError> {
        if depth > MAX_DEPTH {
            return Err(ProtobufError::Depth);
        }
        let mut reader = ProtoReader::new(bytes);
        while let Some((number, item)) = reader.next()? {
            let Ok(at) = wire.binary_search_by_key(&number, |(number, _)| *number) else {
                continue;
            };
            match &wire[at].1 {
                ProtoField::Inline(inner) => {
                    self.fields(
                        object_type,
                        inner,
                        item.bytes(&object_type.name)?,
                        map,
                        depth + 1,
                    )?;
                }
                ProtoField::Field(index) => {
                    if let Some(field) = object_type.fields.get(*index) {
                        self.field(field, item, map, depth)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn field(
        &self,
        field: &FieldDef,
        item: WireValue<'_>,
        map: &mut Map<String, Value>,
        depth: usize,
    ) -> Result<(), ProtobufError> {
        let slot = || field.name.clone().into_owned();
        match &field.kind {
            FieldType::List(inner) => {
                let list = map
                    .entry(slot())
                    .or_insert_with(|| Value::Array(Vec::new()));
                if let Value::Array(items) = list {
                    self.push(inner, field, item, items, depth)?;
                }
            }
            FieldType::Map(inner) => {
                let entries = map
                    .entry(slot())
                    .or_insert_with(|| Value::Object(Map::new()));
                if let Value::Object(entries) = entries {
                    let (key, value) = self.entry(inner, field, item, depth)?;
                    entries.insert(key, value);
                }
            }
            FieldType::Object(id) => {
                let child = map
                    .entry(slot())
                    .or_insert_with(|| Value::Object(Map::new()));
                if let Value::Object(child) = child {
                    self.object(*id, item.bytes(&field.name)?, child, depth + 1)?;
                }
            }
            kind => {
                let value = self.value(kind, field, item, depth)?;
                map.insert(slot(), value);
            }
        }
        Ok(())
    }

    /// Adds a list item, or all items of a packed list.
    fn push(
        &self,
        kind: &FieldType,
        field: &FieldDef,
        item: WireValue<'_>,
        items: &mut Vec<Value>,
        depth: usize,
    ) -> Result<(), ProtobufError> {
        match (kind, item) {
            (FieldType::Int32 | FieldType::Int64 | FieldType::Bool, WireValue::Bytes(packed)) => {
                let mut reader = ProtoReader::new(packed);
                while let Some(number) = reader.next_packed()? {
                    items.push(self.value(kind, field, WireValue::Varint(number), depth)?);
                }
            }
            _ => items.push(self.value(kind, field, item, depth)?),
        }
        Ok(())
    }

    fn entry(
        &self,
        kind: &FieldType,
        field: &FieldDef,
        item: WireValue<'_>,
        depth: usize,
    ) -> Result<(String, Value), ProtobufError> {
        let mut key = String::new();
        let mut value = None;
        let mut reader = ProtoReader::new(item.bytes(&field.name)?);
        while let Some((number, item)) = reader.next()? {
            match number {
                1 => key = item.text(&field.name)?.to_owned(),
                2 => value = Some(self.value(kind, field, item, depth)?),
                _ => {}
            }
        }
        let value = value.unwrap_or_else(|| match kind {
            FieldType::Int32 | FieldType::Int64 => Value::from(0),
            FieldType::Bool => Value::Bool(false),
            FieldType::Object(_) => Value::Object(Map::new()),
            FieldType::List(_) | FieldType::Wrapped(_) => Value::Array(Vec::new()),
            FieldType::Quantity => Value::from("0"),
            FieldType::Time | FieldType::SchemaOr(..) => Value::Null,
            _ => Value::from(""),
        });
        Ok((key, value))
    }

    fn value(
        &self,
        kind: &FieldType,
        field: &FieldDef,
        item: WireValue<'_>,
        depth: usize,
    ) -> Result<Value, ProtobufError> {
        let name = &*field.name;
        Ok(match kind {
            FieldType::String => item.text(name)?.into(),
            FieldType::Int32 => Value::from(item.varint(name)? as i32),
            FieldType::Int64 => Value::from(item.varint(name)? as i64),
            FieldType::Bool => Value::Bool(item.varint(name)? != 0),
            FieldType::Double => match item {
                WireValue::Fixed64(bits) => crate::json::float(f64::from_bits(bits)),
                other => return Err(other.mismatch(name)),
            },
            FieldType::Bytes => base64::engine::general_purpose::STANDARD
                .encode(item.bytes(name)?)
                .into(),
            FieldType::IntOrString => int_or_string(name, item.bytes(name)?)?,
            FieldType::Quantity => match wrapped_value(item.bytes(name)?)? {
                Some(text) => text.text(name)?.into(),
                None => Value::from("0"),
            },
            FieldType::Time | FieldType::MicroTime => timestamp(kind, name, item.bytes(name)?)?,
            FieldType::Fields | FieldType::Raw | FieldType::Open => {
                match wrapped_value(item.bytes(name)?)? {
                    Some(raw) => self.raw(name, raw.bytes(name)?, depth)?,
                    None => Value::Null,
                }
            }
            FieldType::Object(id) => {
                let mut map = Map::new();
                self.object(*id, item.bytes(name)?, &mut map, depth + 1)?;
                Value::Object(map)
            }
            FieldType::Wrapped(inner) | FieldType::List(inner) => {
                let mut items = Vec::new();
                let mut reader = ProtoReader::new(item.bytes(name)?);
                while let Some((number, item)) = reader.next()? {
                    if number == 1 {
                        self.push(inner, field, item, &mut items, depth + 1)?;
                    }
                }
                Value::Array(items)
            }
            FieldType::SchemaOr(id, other) => {
                self.schema_or(*id, other, field, item.bytes(name)?, depth)?
            }
            FieldType::Map(_) => return Err(item.mismatch(name)),
        })
    }

    /// Decodes a JSON schema or its alternative. If both are set, a list has precedence, but a boolean has not.
    fn schema_or(
        &self,
        id: TypeId,
        other: &FieldType,
        field: &FieldDef,
        bytes: &[u8],
        depth: usize,
    ) -> Result<Value, ProtobufError> {
        let (schema_number, other_number) = super::schema_or_numbers(other);
        let mut schema = None;
        let mut items = Vec::new();
        let mut flag = (*other == FieldType::Bool).then_some(false);
        let mut reader = ProtoReader::new(bytes);
        while let Some((number, item)) = reader.next()? {
            if number == schema_number {
                schema = Some(self.value(&FieldType::Object(id), field, item, depth)?);
            } else if number == other_number {
                match other {
                    FieldType::List(inner) => self.push(inner, field, item, &mut items, depth)?,
                    _ => flag = Some(item.varint(&field.name)? != 0),
                }
            }
        }
        Ok(if items.is_empty() {
            schema.unwrap_or(flag.into())
        } else {
            items.into()
        })
    }

    /// Decodes an embedded object, which is either JSON or has its own envelope.
    fn raw(&self, name: &str, bytes: &[u8], depth: usize) -> Result<Value, ProtobufError> {
        if bytes.is_empty() {
            return Ok(Value::Null);
        }
        if bytes.starts_with(MAGIC) {
            if depth > MAX_DEPTH {
                return Err(ProtobufError::Depth);
            }
            return super::decode_document(self.schemas, bytes, depth + 1)
                .map(|object| object.value);
        }
        serde_json::from_slice(bytes).map_err(|_| ProtobufError::Json(name.to_owned()))
    }
}

/// Returns field 1 of a message that wraps a single value.
fn wrapped_value(bytes: &[u8]) -> Result<Option<WireValue<'_>>, ProtobufError> {
    let mut found = None;
    let mut reader = ProtoReader::new(bytes);
    while let Some((number, item)) = reader.next()? {
        if number == 1 {
            found = Some(item);
        }
    }
    Ok(found)
}

fn int_or_string(name: &str, bytes: &[u8]) -> Result<Value, ProtobufError> {
    let mut is_string = false;
    let mut number = 0;
    let mut text = "";
    let mut reader = ProtoReader::new(bytes);
    while let Some((field, item)) = reader.next()? {
        match field {
            1 => is_string = item.varint(name)? == 1,
            2 => number = item.varint(name)? as i32,
            3 => text = item.text(name)?,
            _ => {}
        }
    }
    Ok(if is_string {
        text.into()
    } else {
        number.into()
    })
}

/// Decodes a timestamp. An empty message is null; the zero value would be 1970-01-01.
fn timestamp(kind: &FieldType, name: &str, bytes: &[u8]) -> Result<Value, ProtobufError> {
    if bytes.is_empty() {
        return Ok(Value::Null);
    }
    let mut seconds = 0i64;
    let mut nanos = 0i32;
    let mut reader = ProtoReader::new(bytes);
    while let Some((field, item)) = reader.next()? {
        match field {
            1 => seconds = item.varint(name)? as i64,
            2 => nanos = item.varint(name)? as i32,
            _ => {}
        }
    }
    let out_of_range = |_| ProtobufError::Time(name.to_owned());
    Ok(match kind {
        FieldType::MicroTime => {
            time::format_micro(Timestamp::new(seconds, nanos).map_err(out_of_range)?).into()
        }
        _ => time::format(Timestamp::new(seconds, 0).map_err(out_of_range)?).into(),
    })
}
