//! Conversion between JSON and Kubernetes' protobuf encoding, based on the schema table.
//!
//! An encoded object is the magic `k8s\0` and an envelope (`runtime.Unknown`) with the type's name and the object's
//! message. Structs that JSON inlines are nested messages, integer lists are not packed, and Go writes the zero value
//! of every field that is not a pointer. When decoding, zero values of `omitempty` fields are removed again.

use serde_json::{Map, Value};

use crate::{
    registry::split_api_version,
    schema::{self, FieldType, Schemas, TypeId},
};

mod decode;
mod encode;
pub(crate) mod wire;

/// Prefix of every encoded object.
pub const MAGIC: &[u8; 4] = b"k8s\0";

/// Media type.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

/// Decoding error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufError {
    /// The prefix is missing.
    #[error(
        "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]"
    )]
    Magic,
    /// The input ends inside of a field.
    #[error("unexpected EOF")]
    Truncated,
    /// A number has more than 64 bits.
    #[error("proto: integer overflow")]
    Overflow,
    /// A field has a wire type that does not match its schema.
    #[error("proto: wrong wireType = {wire_type} for field {field}")]
    WireType {
        /// Name of the field.
        field: String,
        /// Wire type in the input.
        wire_type: u8,
    },
    /// Invalid field number or wire type.
    #[error("proto: illegal tag {0}")]
    Tag(u64),
    /// A string is not valid UTF-8.
    #[error("proto: field {0} contains invalid UTF-8")]
    Utf8(String),
    /// The messages are nested too deeply.
    #[error("proto: messages are nested too deeply")]
    Depth,
    /// A timestamp is out of range.
    #[error("proto: field {0} holds a time out of range")]
    Time(String),
    /// Embedded JSON is invalid.
    #[error("proto: field {0} holds malformed JSON")]
    Json(String),
    /// Unsupported content type or encoding.
    #[error("content of type {0:?} is not supported")]
    Content(String),
    /// Unknown kind.
    #[error("no kind {kind:?} is registered for version {api_version:?}")]
    UnknownKind {
        /// `apiVersion` of the object.
        api_version: String,
        /// Name of the kind.
        kind: String,
    },
}

/// Decoded object.
#[derive(Clone, Debug, PartialEq)]
pub struct ProtobufObject {
    /// `apiVersion` of the object.
    pub api_version: String,
    /// Kind of the object.
    pub kind: String,
    /// Object with `apiVersion` and `kind`.
    pub value: Value,
}

/// Decodes an object of a built-in kind.
pub fn decode_object(bytes: &[u8]) -> Result<ProtobufObject, ProtobufError> {
    crate::work::charge(bytes.len() * 2);
    let object = decode_document(schema::builtin(), bytes, 0)?;
    // A message can be several levels of JSON, and the stored JSON must stay readable.
    if crate::json::depth(&object.value) > crate::json::MAX_DEPTH {
        return Err(ProtobufError::Depth);
    }
    Ok(object)
}

fn decode_document(
    schemas: &Schemas,
    bytes: &[u8],
    depth: usize,
) -> Result<ProtobufObject, ProtobufError> {
    let body = bytes
        .strip_prefix(MAGIC.as_slice())
        .ok_or(ProtobufError::Magic)?;
    let envelope = decode::envelope(body)?;
    if !envelope.content_encoding.is_empty() {
        return Err(ProtobufError::Content(envelope.content_encoding.to_owned()));
    }
    let api_version = envelope.api_version.to_owned();
    let kind = envelope.kind.to_owned();
    let mut value = match envelope.content_type {
        "" | MEDIA_TYPE => {
            let (group, version) = split_api_version(&api_version);
            let id = schemas
                .type_of(group, version, &kind)
                .filter(|id| !schemas.get(*id).wire.is_empty())
                .ok_or_else(|| ProtobufError::UnknownKind {
                    api_version: api_version.clone(),
                    kind: kind.clone(),
                })?;
            Value::Object(decode::message(schemas, id, envelope.raw, depth)?)
        }
        "application/json" => serde_json::from_slice(envelope.raw)
            .map_err(|_| ProtobufError::Json("raw".to_owned()))?,
        other => return Err(ProtobufError::Content(other.to_owned())),
    };
    if let Value::Object(map) = &mut value {
        set_type_meta(map, &api_version, &kind);
    }
    Ok(ProtobufObject {
        api_version,
        kind,
        value,
    })
}

/// Returns the field numbers of the schema and of the other value in a [`FieldType::SchemaOr`].
fn schema_or_numbers(other: &FieldType) -> (u32, u32) {
    if *other == FieldType::Bool {
        (2, 1)
    } else {
        (1, 2)
    }
}

/// Decodes what [`encode_document`] encodes: an object, a list or partial metadata.
///
/// # Errors
///
/// Fails if the bytes are malformed, or the kind has no protobuf encoding.
pub fn decode_response(bytes: &[u8]) -> Result<Value, ProtobufError> {
    let error = match decode_object(bytes) {
        Err(error @ ProtobufError::UnknownKind { .. }) => error,
        decoded => return decoded.map(|object| object.value),
    };
    let schemas = schema::builtin();
    let envelope = decode::envelope(bytes.get(MAGIC.len()..).unwrap_or_default())?;
    let item_kind = envelope.kind.strip_suffix("List");
    let item_type = MessageType::of(
        schemas,
        envelope.api_version,
        item_kind.unwrap_or(envelope.kind),
    )
    .ok_or(error)?;
    let mut document = decode_container(schemas, item_kind.map(|_| item_type), envelope.raw)?;
    set_type_meta(&mut document, envelope.api_version, envelope.kind);
    Ok(Value::Object(document))
}

/// Decodes a list of `item_type`, or partial metadata if that is `None`.
fn decode_container(
    schemas: &Schemas,
    item_type: Option<MessageType>,
    bytes: &[u8],
) -> Result<Map<String, Value>, ProtobufError> {
    let metadata_type =
        schemas.by_name(item_type.map_or("meta.v1.ObjectMeta", |_| "meta.v1.ListMeta"));
    let mut reader = wire::ProtoReader::new(bytes);
    let mut document = Map::new();
    let mut items = Vec::new();
    while let Some((number, value)) = reader.next()? {
        let bytes = value.bytes("items")?;
        match (number, metadata_type, item_type) {
            (1, Some(id), _) => {
                document.insert(
                    "metadata".to_owned(),
                    decode::message(schemas, id, bytes, 0)?.into(),
                );
            }
            (2, _, Some(MessageType::Typed(id))) => {
                items.push(decode::message(schemas, id, bytes, 0)?)
            }
            (2, _, Some(MessageType::Partial)) => {
                items.push(decode_container(schemas, None, bytes)?)
            }
            _ => {}
        }
    }
    if item_type.is_some() {
        document.insert("items".to_owned(), items.into());
    }
    Ok(document)
}

fn set_type_meta(map: &mut Map<String, Value>, api_version: &str, kind: &str) {
    for (name, text) in [("apiVersion", api_version), ("kind", kind)] {
        if !text.is_empty() {
            map.insert(name.to_owned(), text.into());
        }
    }
}

/// Encodes an object with its envelope.
pub fn encode_object(schemas: &Schemas, id: TypeId, object: &Value) -> Vec<u8> {
    let text = |name: &str| object.get(name).and_then(Value::as_str).unwrap_or_default();
    envelope(
        text("apiVersion"),
        text("kind"),
        &encode::message(schemas, id, object),
    )
}

/// Encodes an object, a list or partial metadata with its envelope, depending on `apiVersion` and `kind`. Returns
/// `None` for kinds without a protobuf encoding.
pub fn encode_document(schemas: &Schemas, document: &Value) -> Option<Vec<u8>> {
    let text = |name: &str| {
        document
            .get(name)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    let api_version = text("apiVersion");
    let kind = text("kind");
    let message = match MessageType::of(schemas, api_version, kind) {
        Some(message) => message.encode(schemas, document),
        None => {
            let item = MessageType::of(schemas, api_version, kind.strip_suffix("List")?)?;
            let items = document.get("items")?.as_array()?;
            let metadata = document.get("metadata").unwrap_or(&Value::Null);
            list_message(
                schemas,
                metadata,
                items.iter().map(|object| item.encode(schemas, object)),
            )
        }
    };
    Some(envelope(api_version, kind, &message))
}

/// Content of an object's message.
#[derive(Clone, Copy, Debug)]
pub enum MessageType {
    /// All fields of a type.
    Typed(TypeId),
    /// Only the metadata.
    Partial,
}

// === impl MessageType ===

impl MessageType {
    /// Returns the message type of a kind; `None` if the kind has no protobuf encoding.
    pub fn of(schemas: &Schemas, api_version: &str, kind: &str) -> Option<MessageType> {
        if (api_version, kind) == ("meta.k8s.io/v1", "PartialObjectMetadata") {
            return Some(MessageType::Partial);
        }
        let (group, version) = split_api_version(api_version);
        schemas
            .type_of(group, version, kind)
            .and_then(|id| MessageType::of_type(schemas, id))
    }

    /// Returns the message type of a type; `None` if the type has no protobuf encoding.
    pub fn of_type(schemas: &Schemas, id: TypeId) -> Option<MessageType> {
        (!schemas.get(id).wire.is_empty()).then_some(MessageType::Typed(id))
    }

    /// Encodes an object without envelope.
    pub fn encode(self, schemas: &Schemas, object: &Value) -> Vec<u8> {
        match self {
            MessageType::Typed(id) => encode::message(schemas, id, object),
            MessageType::Partial => {
                metadata_message(schemas, "meta.v1.ObjectMeta", &object["metadata"])
            }
        }
    }
}

/// Encodes a message with metadata in field 1.
fn metadata_message(schemas: &Schemas, type_name: &str, metadata: &Value) -> Vec<u8> {
    let mut message = Vec::new();
    if let Some(id) = schemas.by_name(type_name) {
        wire::put_bytes(&mut message, 1, &encode::message(schemas, id, metadata));
    }
    message
}

/// Encodes a list without envelope.
pub fn list_message(
    schemas: &Schemas,
    metadata: &Value,
    items: impl Iterator<Item = Vec<u8>>,
) -> Vec<u8> {
    let mut message = metadata_message(schemas, "meta.v1.ListMeta", metadata);
    items.for_each(|item| wire::put_bytes(&mut message, 2, &item));
    message
}

/// Wraps a message into its envelope: magic, type name and message.
pub fn envelope(api_version: &str, kind: &str, message: &[u8]) -> Vec<u8> {
    let mut type_meta = Vec::new();
    wire::put_bytes(&mut type_meta, 1, api_version.as_bytes());
    wire::put_bytes(&mut type_meta, 2, kind.as_bytes());
    let mut bytes = Vec::with_capacity(message.len() + type_meta.len() + 16);
    bytes.extend_from_slice(MAGIC);
    wire::put_bytes(&mut bytes, 1, &type_meta);
    wire::put_bytes(&mut bytes, 2, message);
    wire::put_bytes(&mut bytes, 3, b"");
    wire::put_bytes(&mut bytes, 4, b"");
    bytes
}

/// Encodes a watch event as a frame: four bytes of length, then the event with the encoded object.
pub fn watch_frame(event: &str, document: &[u8]) -> Vec<u8> {
    let mut object = Vec::with_capacity(document.len() + 8);
    wire::put_bytes(&mut object, 1, document);
    let mut message = Vec::with_capacity(object.len() + event.len() + 16);
    wire::put_bytes(&mut message, 1, event.as_bytes());
    wire::put_bytes(&mut message, 2, &object);
    let mut frame = Vec::with_capacity(message.len() + 4);
    frame.extend_from_slice(&(message.len() as u32).to_be_bytes());
    frame.append(&mut message);
    frame
}

#[cfg(test)]
mod tests;
