//! JSON schemas of the built-in types.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::OpenApiVersion;
use crate::{
    registry::{Resource, ResourceVerb},
    schema::{FieldDef, FieldType, ListType, ObjectType, Schemas, TypeId},
};

/// Package of the meta types. The schema table has only short names.
pub(super) const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
const QUANTITY: &str = "io.k8s.apimachinery.pkg.api.resource.Quantity";
const INT_OR_STRING: &str = "io.k8s.apimachinery.pkg.util.intstr.IntOrString";
const ANY_JSON: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSON";
const RAW_EXTENSION: &str = "io.k8s.apimachinery.pkg.runtime.RawExtension";

/// Returns the full name of a type, such as `io.k8s.api.core.v1.Pod`.
pub(super) fn full_name(name: &str) -> String {
    match name {
        name if name.starts_with("meta.v1.") => format!("io.k8s.apimachinery.pkg.apis.{name}"),
        name if name.starts_with("io.") => name.to_owned(),
        name if name.starts_with("apiextensions.") => {
            format!("io.k8s.apiextensions-apiserver.pkg.apis.{name}")
        }
        name if name.starts_with("apiregistration.") => {
            format!("io.k8s.kube-aggregator.pkg.apis.{name}")
        }
        name => format!("io.k8s.api.{name}"),
    }
}

/// Returns the full type name of a resource's list.
pub(super) fn list_name(schemas: &Schemas, resource: &Resource) -> String {
    format!("{}List", type_name(schemas, resource))
}

/// Returns the full type name of a resource's objects.
pub(super) fn type_name(schemas: &Schemas, resource: &Resource) -> String {
    match &resource.crd_version {
        Some(custom) => custom.type_name().to_owned(),
        None => full_name(&schemas.get(resource.schema).name),
    }
}

/// Returns the schemas of all types that `roots` refer to, and of the resources' lists.
pub(super) fn all(
    schemas: &Schemas,
    resources: &[&Resource],
    roots: &BTreeSet<TypeId>,
    openapi_version: OpenApiVersion,
) -> Value {
    let mut kinds: BTreeMap<TypeId, Vec<Value>> = BTreeMap::new();
    for resource in resources {
        if resource.crd_version.is_none() {
            let entry = kind(&resource.group, &resource.version, &resource.kind);
            kinds.entry(resource.schema).or_default().push(entry);
        }
        for sub in &resource.subresources {
            if let Some(id) = sub.schema {
                let entry = kind(&sub.group, &sub.version, &sub.kind);
                let entries = kinds.entry(id).or_default();
                if !entries.contains(&entry) {
                    entries.push(entry);
                }
            }
        }
    }
    shared_kinds(schemas, resources, &mut kinds);
    let mut writer = SchemaWriter {
        schemas,
        openapi_version,
        descriptions: schemas.descriptions(),
        out: Map::new(),
    };
    for id in reachable(schemas, roots) {
        let definition = writer.definition(schemas.get(id), kinds.get(&id));
        writer
            .out
            .insert(full_name(&schemas.get(id).name), definition);
    }
    for resource in resources {
        if let Some(custom) = &resource.crd_version {
            let definition = super::custom::definition(resource, custom, openapi_version);
            writer.out.insert(type_name(schemas, resource), definition);
        }
    }
    for resource in resources
        .iter()
        .filter(|resource| resource.verbs.contains(&ResourceVerb::List))
    {
        let definition = writer.list(resource);
        writer.out.insert(list_name(schemas, resource), definition);
    }
    writer.scalars();
    Value::Object(writer.out)
}

pub(super) fn kind(group: &str, version: &str, kind: &str) -> Value {
    json!({"group": group, "kind": kind, "version": version})
}

/// `DeleteOptions` belongs to every group and version, `Status` to the core group.
fn shared_kinds(
    schemas: &Schemas,
    resources: &[&Resource],
    kinds: &mut BTreeMap<TypeId, Vec<Value>>,
) {
    if let Some(id) = schemas.by_name("meta.v1.DeleteOptions") {
        let versions: BTreeSet<(&str, &str)> = resources
            .iter()
            .map(|resource| (&*resource.group, &*resource.version))
            .collect();
        kinds.entry(id).or_default().extend(
            versions
                .into_iter()
                .map(|(group, version)| kind(group, version, "DeleteOptions")),
        );
    }
    if let Some(id) = schemas.by_name("meta.v1.Status") {
        kinds.insert(id, vec![kind("", "v1", "Status")]);
    }
}

fn reachable(schemas: &Schemas, roots: &BTreeSet<TypeId>) -> BTreeSet<TypeId> {
    let mut reached: BTreeSet<TypeId> = BTreeSet::new();
    let mut pending: Vec<TypeId> = Vec::new();
    pending.extend(roots);
    while let Some(id) = pending.pop() {
        if reached.insert(id) {
            pending.extend(
                schemas
                    .get(id)
                    .fields
                    .iter()
                    .filter_map(|field| field.kind.object()),
            );
        }
    }
    reached
}

/// Returns the declared default or the zero value. Kubernetes publishes none for types with an encoding of their own.
fn published_default(field: &FieldDef) -> Option<&Value> {
    match field.kind {
        FieldType::Time | FieldType::MicroTime | FieldType::Quantity | FieldType::IntOrString => {
            None
        }
        _ => field.default.as_ref().or(field.zero.as_ref()),
    }
}

struct SchemaWriter<'s> {
    schemas: &'s Schemas,
    openapi_version: OpenApiVersion,
    descriptions: Vec<String>,
    out: Map<String, Value>,
}

// === impl SchemaWriter ===

impl SchemaWriter<'_> {
    fn definition(&self, object_type: &ObjectType, kinds: Option<&Vec<Value>>) -> Value {
        let mut schema = Map::new();
        self.describe(&mut schema, object_type.doc);
        let mut properties = Map::new();
        for (at, field) in object_type.fields.iter().enumerate() {
            properties.insert(
                field.name.clone().into_owned(),
                self.field(field, object_type.doc + 1 + at),
            );
        }
        if !properties.is_empty() {
            schema.insert("properties".to_owned(), properties.into());
        }
        let required: Vec<Value> = object_type
            .fields
            .iter()
            .filter(|field| field.required)
            .map(|field| Value::from(&*field.name))
            .collect();
        if !required.is_empty() {
            schema.insert("required".to_owned(), required.into());
        }
        schema.insert("type".to_owned(), "object".into());
        if object_type.atomic {
            schema.insert("x-kubernetes-map-type".to_owned(), "atomic".into());
        }
        if let Some(kinds) = kinds {
            schema.insert(
                "x-kubernetes-group-version-kind".to_owned(),
                kinds.clone().into(),
            );
        }
        Value::Object(schema)
    }

    fn describe(&self, schema: &mut Map<String, Value>, doc: usize) {
        if let Some(text) = self.descriptions.get(doc).filter(|text| !text.is_empty()) {
            schema.insert("description".to_owned(), text.as_str().into());
        }
    }

    fn field(&self, field: &FieldDef, doc: usize) -> Value {
        let mut schema = self.kind(&field.kind, field);
        if self.openapi_version == OpenApiVersion::V3
            && let Some(reference) = schema.remove("$ref")
        {
            schema.insert("allOf".to_owned(), json!([{"$ref": reference}]));
        }
        self.describe(&mut schema, doc);
        if let Some(default) = published_default(field)
            && self.openapi_version == OpenApiVersion::V3
        {
            schema.insert("default".to_owned(), default.clone());
        }
        let mut extension =
            |name: &str, value: Value| schema.insert(format!("x-kubernetes-{name}"), value);
        if matches!(field.kind, FieldType::List(_)) {
            let list_type = match field.list_type {
                ListType::Map => "map",
                ListType::Set => "set",
                ListType::Atomic => "atomic",
            };
            extension("list-type", list_type.into());
            if matches!(field.list_type, ListType::Map) {
                extension(
                    "list-map-keys",
                    field
                        .list_keys
                        .iter()
                        .map(|key| Value::from(&**key))
                        .collect(),
                );
            }
        }
        if field.atomic_map {
            extension("map-type", "atomic".into());
        }
        let strategy = [
            (field.strategy.merge, "merge"),
            (field.strategy.retain_keys, "retainKeys"),
            (field.strategy.replace, "replace"),
        ];
        let strategy: Vec<&str> = strategy
            .iter()
            .filter(|(set, _)| *set)
            .map(|(_, word)| *word)
            .collect();
        if !strategy.is_empty() {
            extension("patch-strategy", strategy.join(",").into());
        }
        if let Some(key) = &field.merge_key {
            extension("patch-merge-key", (&**key).into());
        }
        Value::Object(schema)
    }

    fn kind(&self, kind: &FieldType, field: &FieldDef) -> Map<String, Value> {
        let schema = match kind {
            FieldType::String => match serde_json::from_str::<Value>(field.enum_json) {
                Ok(values) => json!({"type": "string", "enum": values}),
                Err(_) => json!({"type": "string"}),
            },
            // These types allow several JSON types, which OpenAPI v2 cannot express.
            FieldType::SchemaOr(..) => self.reference(ANY_JSON),
            FieldType::Raw if field.go_type.ends_with("JSON") => self.reference(ANY_JSON),
            FieldType::Int32 => json!({"type": "integer", "format": "int32"}),
            FieldType::Int64 => json!({"type": "integer", "format": "int64"}),
            FieldType::Bool => json!({"type": "boolean"}),
            FieldType::Double => json!({"type": "number", "format": "double"}),
            FieldType::Bytes => json!({"type": "string", "format": "byte"}),
            FieldType::IntOrString => self.reference(INT_OR_STRING),
            FieldType::Quantity => self.reference(QUANTITY),
            FieldType::Time => self.reference(&format!("{META}.Time")),
            FieldType::MicroTime => self.reference(&format!("{META}.MicroTime")),
            FieldType::Fields => self.reference(&format!("{META}.FieldsV1")),
            FieldType::Raw | FieldType::Open => self.reference(RAW_EXTENSION),
            FieldType::Object(id) => self.reference(&full_name(&self.schemas.get(*id).name)),
            FieldType::List(inner) | FieldType::Wrapped(inner) => {
                json!({"type": "array", "items": self.kind(inner, field)})
            }
            FieldType::Map(inner) => {
                json!({"type": "object", "additionalProperties": self.kind(inner, field)})
            }
        };
        match schema {
            Value::Object(map) => map,
            _ => Map::new(),
        }
    }

    fn reference(&self, name: &str) -> Value {
        json!({"$ref": self.openapi_version.reference(name)})
    }

    fn list(&self, resource: &Resource) -> Value {
        let item = type_name(self.schemas, resource);
        let metadata = match self.openapi_version {
            OpenApiVersion::V2 => self.reference(&format!("{META}.ListMeta")),
            OpenApiVersion::V3 => {
                json!({"allOf": [self.reference(&format!("{META}.ListMeta"))], "default": {}})
            }
        };
        json!({
            "description": format!("{} is a collection of {}.", resource.list_kind, resource.plural),
            "type": "object",
            "properties": {
                "apiVersion": {"type": "string"},
                "kind": {"type": "string"},
                "metadata": metadata,
                "items": {"type": "array", "items": self.reference(&item)},
            },
            "required": ["items"],
            "x-kubernetes-group-version-kind": [kind(&resource.group, &resource.version, &resource.list_kind)],
        })
    }

    fn scalars(&mut self) {
        let int_or_string = match self.openapi_version {
            OpenApiVersion::V2 => json!({"type": "string", "format": "int-or-string"}),
            OpenApiVersion::V3 => {
                json!({"oneOf": [{"type": "integer"}, {"type": "string"}], "format": "int-or-string"})
            }
        };
        let quantity = match self.openapi_version {
            OpenApiVersion::V2 => json!({"type": "string"}),
            OpenApiVersion::V3 => json!({"oneOf": [{"type": "string"}, {"type": "number"}]}),
        };
        let time = json!({"type": "string", "format": "date-time"});
        let object = json!({"type": "object"});

        let mut add = |name: &str, schema: &Value, text: &str| {
            let mut schema = schema.clone();
            schema["description"] = text.into();
            self.out.insert(name.to_owned(), schema);
        };
        add(
            INT_OR_STRING,
            &int_or_string,
            "IntOrString is a type that can hold an int32 or a string.",
        );
        add(
            QUANTITY,
            &quantity,
            "Quantity is a fixed-point number with an optional suffix, such as 100m or 1Gi.",
        );
        add(
            &format!("{META}.Time"),
            &time,
            "RFC 3339 timestamp with second precision.",
        );
        add(
            &format!("{META}.MicroTime"),
            &time,
            "RFC 3339 timestamp with microsecond precision.",
        );
        add(
            &format!("{META}.FieldsV1"),
            &object,
            "Set of field paths, as stored in managedFields.",
        );
        add(RAW_EXTENSION, &object, "Any object.");
        add(ANY_JSON, &json!({}), "Any JSON value.");
    }
}
