//! Declared CEL types and size limits, derived from schemas.
//!
//! The size limits are the same as in Kubernetes, so that the cost estimates are equal.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::json_values::escape_field_name;
use super::types::{CelObjectType, CelType, DeclType};
use crate::schema::structural::{AdditionalProperties, JsonType, StructuralSchema};
use crate::schema::{FieldType, Schemas, TypeId};

/// Maximum request size in bytes.
const MAX_REQUEST_BYTES: u64 = 3 * 1024 * 1024;
/// Maximum depth, because API types can refer to themselves.
const MAX_DEPTH: usize = 12;

/// Returns the type that a schema declares; `None` if expressions cannot access such values. `name` is for error
/// messages; `is_resource` adds the fields of an API object.
pub(crate) fn schema_decl_type(
    node: &StructuralSchema,
    name: &str,
    is_resource: bool,
) -> Option<DeclType> {
    let max_length = node
        .validation
        .as_ref()
        .and_then(|validation| validation.length.max);
    if node.int_or_string {
        return Some(sized(
            max_length.map_or(MAX_REQUEST_BYTES - 2, |max_elements| {
                max_elements.saturating_mul(4)
            }),
            1,
            CelType::Dyn,
        ));
    }
    Some(match node.kind? {
        JsonType::Array => {
            let items = node.items.as_deref()?;
            let items = schema_decl_type(items, &format!("{name}.@idx"), items.embedded_resource)?;
            let max_elements = node
                .validation
                .as_ref()
                .and_then(|validation| validation.item_count.max);
            let max_elements =
                max_elements.unwrap_or_else(|| max_list_elements(items.min_serialized_size));
            let kind = items.kind.clone().list();
            DeclType {
                kind,
                max_elements,
                min_serialized_size: 2,
                items: Some(Arc::new(items)),
            }
        }
        JsonType::Object => match &node.additional_properties {
            AdditionalProperties::Of(values) => {
                let values =
                    schema_decl_type(values, &format!("{name}.@elem"), values.embedded_resource)?;
                let max_elements = node
                    .validation
                    .as_ref()
                    .and_then(|validation| validation.property_count.max);
                let max_elements =
                    max_elements.unwrap_or_else(|| max_map_entries(values.min_serialized_size));
                let kind = values.kind.clone().map();
                DeclType {
                    kind,
                    max_elements,
                    min_serialized_size: 2,
                    items: Some(Arc::new(values)),
                }
            }
            _ => object(node, name, is_resource || node.embedded_resource),
        },
        JsonType::String => match node.format() {
            Some("byte") => sized(
                max_length.unwrap_or(MAX_REQUEST_BYTES - 2),
                2,
                CelType::Bytes,
            ),
            Some("duration") => sized(32, 3, CelType::Duration),
            Some("date") => sized(12, 12, CelType::Timestamp),
            Some("date-time") => sized(32, 21, CelType::Timestamp),
            _ => sized(max_string_elements(node, max_length), 2, CelType::String),
        },
        JsonType::Boolean => sized(0, 4, CelType::Bool),
        JsonType::Number => sized(0, 1, CelType::Double),
        JsonType::Integer => sized(0, 1, CelType::Int),
    })
}

/// Returns a type without elements.
fn sized(max_elements: u64, min_serialized_size: u64, kind: CelType) -> DeclType {
    DeclType {
        kind,
        max_elements,
        min_serialized_size,
        items: None,
    }
}

/// Returns the maximum size of a string; a character may take four bytes.
fn max_string_elements(node: &StructuralSchema, max_length: Option<u64>) -> u64 {
    if let Some(max_length) = max_length {
        return max_length.saturating_mul(4);
    }
    let enum_values = node
        .validation
        .iter()
        .flat_map(|validation| &validation.enum_values);
    let longest = enum_values
        .map(|value| value.as_str().map_or(0, |text| text.len() as u64))
        .max();
    longest.unwrap_or(MAX_REQUEST_BYTES - 2)
}

fn object(node: &StructuralSchema, name: &str, is_resource: bool) -> DeclType {
    let mut fields = BTreeMap::new();
    let mut min_serialized_size = 2;
    let required = node
        .validation
        .as_ref()
        .map(|validation| &*validation.required)
        .unwrap_or_default();
    for (field, schema) in node.properties.iter() {
        let Some(declared) = schema_decl_type(schema, &format!("{name}.{field}"), false) else {
            continue;
        };
        if required.iter().any(|name| **name == *field) && schema.default.is_none() {
            min_serialized_size += field.len() as u64 + declared.min_serialized_size + 4;
        }
        if let Some(escaped) = escape_field_name(field) {
            fields.insert(escaped.into(), Arc::new(declared));
        }
    }
    if is_resource {
        add_object_meta_fields(&mut fields, name);
    }
    let kind = CelType::Object(Arc::new(CelObjectType {
        name: name.into(),
        fields,
    }));
    DeclType {
        kind,
        max_elements: 0,
        min_serialized_size,
        items: None,
    }
}

/// Adds the fields that every API object has.
fn add_object_meta_fields(fields: &mut BTreeMap<Box<str>, Arc<DeclType>>, name: &str) {
    let text = || Arc::new(sized(MAX_REQUEST_BYTES - 2, 2, CelType::String));
    let names = ["name", "generateName"].map(|field| (Box::from(field), text()));
    let mut metadata = CelObjectType {
        name: format!("{name}.metadata").into(),
        fields: BTreeMap::from(names),
    };
    if let Some(CelType::Object(declared)) = fields.get("metadata").map(|declared| &declared.kind) {
        metadata.fields.extend(declared.fields.clone());
    }
    let metadata = DeclType::plain(CelType::Object(Arc::new(metadata)));
    fields.entry("apiVersion".into()).or_insert_with(text);
    fields.entry("kind".into()).or_insert_with(text);
    fields.insert("metadata".into(), Arc::new(metadata));
}

/// Returns how many elements of this minimum size fit into a request.
fn max_list_elements(bytes: u64) -> u64 {
    (MAX_REQUEST_BYTES - 2) / (bytes + 1)
}

/// Returns how many entries with values of this minimum size fit into a request.
fn max_map_entries(bytes: u64) -> u64 {
    (MAX_REQUEST_BYTES - 2) / (bytes + 6)
}

/// Returns the declared type of the objects of a kind, whose type is `id`. Built-in types have no size limits, because policies are not
/// rejected for their estimated cost.
pub fn resource_decl_type(schemas: &Schemas, id: TypeId, kind: &str) -> Option<DeclType> {
    match schemas.structural_schema(id) {
        Some(root) => schema_decl_type(root, kind, true),
        None => Some(DeclType::plain(builtin_type(schemas, id, kind, 0))),
    }
}

fn builtin_type(schemas: &Schemas, id: TypeId, name: &str, depth: usize) -> CelType {
    if depth > MAX_DEPTH || schemas.get(id).preserve_unknown {
        return CelType::Dyn;
    }
    let fields = schemas.get(id).fields.iter().filter_map(|field| {
        let path = format!("{name}.{}", field.name);
        let kind = field_type(schemas, &field.kind, &path, depth + 1);
        Some((
            escape_field_name(&field.name)?.into(),
            Arc::new(DeclType::plain(kind)),
        ))
    });
    let mut fields: BTreeMap<Box<str>, Arc<DeclType>> = fields.collect();
    if depth == 0 {
        for field in ["apiVersion", "kind"] {
            fields
                .entry(field.into())
                .or_insert_with(|| Arc::new(DeclType::plain(CelType::String)));
        }
    }
    CelType::Object(Arc::new(CelObjectType {
        name: name.into(),
        fields,
    }))
}

fn field_type(schemas: &Schemas, kind: &FieldType, name: &str, depth: usize) -> CelType {
    match kind {
        FieldType::Object(id) => builtin_type(schemas, *id, name, depth),
        FieldType::List(inner) => field_type(schemas, inner, &format!("{name}.@idx"), depth).list(),
        FieldType::Map(inner) => field_type(schemas, inner, &format!("{name}.@elem"), depth).map(),
        FieldType::Bool => CelType::Bool,
        FieldType::Int32 | FieldType::Int64 => CelType::Int,
        FieldType::Double => CelType::Double,
        FieldType::String => CelType::String,
        // Times, quantities, bytes and similar types are used in their JSON form.
        _ => CelType::Dyn,
    }
}
