//! JSON schemas of custom resources: the schema of the CRD with the fields of every API object.

use serde_json::{Map, Value, json};

use super::OpenApiVersion;
use super::definitions::{META, kind};
use crate::registry::{CrdVersion, Resource};

/// Keywords that OpenAPI v2 does not support.
const V3_ONLY: [&str; 6] = ["allOf", "anyOf", "oneOf", "not", "nullable", "default"];
/// Keywords that would make old clients reject unspecified fields.
const RESTRICTING: [&str; 4] = ["type", "properties", "items", "additionalProperties"];

/// Returns the schema of a custom resource.
pub(super) fn definition(
    resource: &Resource,
    custom: &CrdVersion,
    openapi_version: OpenApiVersion,
) -> Value {
    let mut schema = match custom.schema() {
        Value::Object(schema) => schema,
        _ => Map::new(),
    };
    if hides_properties(&schema, openapi_version) {
        schema.clear();
    } else {
        if openapi_version == OpenApiVersion::V2 {
            convert_to_v2(&mut schema);
        }
        add_object_meta(&mut schema, openapi_version);
        complete_embedded_resources(&mut schema, openapi_version);
    }
    let type_meta = kind(&resource.group, &resource.version, &resource.kind);
    schema.insert("type".to_owned(), "object".into());
    schema.insert(
        "x-kubernetes-group-version-kind".to_owned(),
        json!([type_meta]),
    );
    Value::Object(schema)
}

/// Whether an object is published without properties. Clients of OpenAPI v2 would reject all other fields.
fn hides_properties(schema: &Map<String, Value>, openapi_version: OpenApiVersion) -> bool {
    openapi_version == OpenApiVersion::V2
        && schema.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true))
}

/// Adds the fields that every API object has.
fn add_object_meta(schema: &mut Map<String, Value>, openapi_version: OpenApiVersion) {
    const API_VERSION: &str = "APIVersion defines the versioned schema of this representation of an object. Servers should convert recognized schemas to the latest internal value, and may reject unrecognized values. More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#resources";
    const KIND: &str = "Kind is a string value representing the REST resource this object represents. Servers may infer this from the endpoint the client submits requests to. Cannot be updated. In CamelCase. More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#types-kinds";
    const METADATA: &str = "Standard object's metadata. More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#metadata";
    let reference = json!({"$ref": openapi_version.reference(&format!("{META}.ObjectMeta"))});
    let metadata = match openapi_version {
        OpenApiVersion::V2 => json!({"$ref": reference["$ref"], "description": METADATA}),
        OpenApiVersion::V3 => json!({"allOf": [reference], "description": METADATA}),
    };
    let properties = schema.entry("properties").or_insert_with(|| json!({}));
    properties["apiVersion"] = json!({"type": "string", "description": API_VERSION});
    properties["kind"] = json!({"type": "string", "description": KIND});
    properties["metadata"] = metadata;
}

/// Adds these fields to embedded API objects.
fn complete_embedded_resources(schema: &mut Map<String, Value>, openapi_version: OpenApiVersion) {
    for value in schema.values_mut() {
        match value {
            Value::Object(map) => {
                if map.get("x-kubernetes-embedded-resource") == Some(&Value::Bool(true))
                    && !hides_properties(map, openapi_version)
                {
                    add_object_meta(map, openapi_version);
                }
                complete_embedded_resources(map, openapi_version);
            }
            Value::Array(items) => {
                items
                    .iter_mut()
                    .filter_map(Value::as_object_mut)
                    .for_each(|map| complete_embedded_resources(map, openapi_version));
            }
            _ => {}
        }
    }
}

/// Removes what OpenAPI v2 does not support. The result is less strict, but never contradicts the original schema.
fn convert_to_v2(schema: &mut Map<String, Value>) {
    let is = |schema: &Map<String, Value>, keyword: &str| {
        schema.get(keyword) == Some(&Value::Bool(true))
    };
    if is(schema, "nullable") || is(schema, "x-kubernetes-preserve-unknown-fields") {
        RESTRICTING
            .iter()
            .for_each(|keyword| drop(schema.remove(*keyword)));
    }
    if is(schema, "x-kubernetes-int-or-string") {
        schema.remove("type");
    }
    V3_ONLY
        .iter()
        .for_each(|keyword| drop(schema.remove(*keyword)));
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        properties
            .values_mut()
            .filter_map(Value::as_object_mut)
            .for_each(convert_to_v2);
    }
    for keyword in ["items", "additionalProperties"] {
        if let Some(Value::Object(value)) = schema.get_mut(keyword) {
            convert_to_v2(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_has_no_properties_where_unknown_fields_are_preserved() {
        for (version, expected) in [(OpenApiVersion::V2, false), (OpenApiVersion::V3, true)] {
            let mut schema = json!({"items": {"x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true}});
            complete_embedded_resources(schema.as_object_mut().unwrap(), version);
            assert_eq!(schema["items"]["properties"].is_object(), expected);
        }
    }
}
