//! Converts a structural schema to object types, which field ownership and merging use.

use super::{AdditionalProperties, JsonType, StructuralSchema};
use crate::schema::CowStr;
use crate::schema::{FieldDef, FieldType, ObjectType, Schemas, TypeId};

struct Types {
    types: Vec<ObjectType>,
    first: TypeId,
    /// Type of `metadata`.
    meta: Option<TypeId>,
}

impl Types {
    /// Adds the type of an object with declared fields.
    fn object(&mut self, node: &StructuralSchema, name: CowStr, is_resource: bool) -> TypeId {
        let at = self.types.len();
        self.types.push(ObjectType::default());
        let mut fields = Vec::new();
        for (field, schema) in node.properties.iter() {
            if !(is_resource && matches!(field, "apiVersion" | "kind" | "metadata")) {
                fields.push(self.field(field, schema));
            }
        }
        if is_resource {
            fields.push(FieldDef::new("apiVersion".into(), FieldType::String));
            fields.push(FieldDef::new("kind".into(), FieldType::String));
            fields.push(FieldDef::new(
                "metadata".into(),
                self.meta.map_or(FieldType::Open, FieldType::Object),
            ));
        }
        fields.sort_by(|a, b| a.name.cmp(&b.name));
        fields.shrink_to_fit();
        self.types[at] = ObjectType {
            name,
            fields,
            atomic: node.atomic,
            preserve_unknown: node.allows_unknown_fields(),
            ..ObjectType::default()
        };
        TypeId(self.first.0 + at as u32)
    }

    fn field(&mut self, name: &str, node: &StructuralSchema) -> FieldDef {
        FieldDef {
            list_type: node.list_type,
            list_keys: node
                .list_keys
                .iter()
                .map(|key| CowStr::Owned(key.to_string()))
                .collect(),
            atomic_map: node.atomic,
            default: node.default.as_deref().cloned(),
            ..FieldDef::new(name.to_owned().into(), self.kind(node))
        }
    }

    fn kind(&mut self, node: &StructuralSchema) -> FieldType {
        match node.kind {
            Some(JsonType::Object) => match &node.additional_properties {
                AdditionalProperties::Of(value) => FieldType::Map(Box::new(self.kind(value))),
                AdditionalProperties::Anything => FieldType::Open,
                AdditionalProperties::Nothing
                    if node.properties.is_empty() && !node.embedded_resource =>
                {
                    FieldType::Open
                }
                AdditionalProperties::Nothing => FieldType::Object(self.object(
                    node,
                    CowStr::Borrowed(""),
                    node.embedded_resource,
                )),
            },
            Some(JsonType::Array) => FieldType::List(Box::new(match &node.items {
                Some(items) => self.kind(items),
                None => FieldType::Open,
            })),
            Some(JsonType::Boolean) => FieldType::Bool,
            Some(JsonType::Integer) => FieldType::Int64,
            Some(JsonType::Number) => FieldType::Double,
            Some(JsonType::String) => FieldType::String,
            None if node.int_or_string => FieldType::IntOrString,
            None => FieldType::Open,
        }
    }
}

impl Schemas {
    /// Creates the table of one CRD version. `name` is the name of its root type in OpenAPI.
    pub(crate) fn custom(name: String, schema: &serde_json::Value) -> Schemas {
        let base = super::super::builtin();
        let root = StructuralSchema::read(schema);
        let meta = base.by_name("meta.v1.ObjectMeta");
        let mut builder = Types {
            types: Vec::new(),
            first: Schemas::first_custom(),
            meta,
        };
        // The first type describes the object itself.
        builder.object(&root, CowStr::Owned(name), true);
        let mut types = builder.types;
        types.shrink_to_fit();
        Schemas {
            base: Some(base),
            types,
            by_name: Default::default(),
            docs: None,
            root: Some(Box::new(root)),
        }
    }
}
