//! Checks that the schema of a custom resource is structural: exactly one schema node defines the type of each field.

use serde_json::Value;

use super::{ErrorList, FieldPath, cel_cost};
use crate::field_error::FieldError;
use crate::json::fields::{entries, is_set, items, text};
use crate::schema::structural::{StructuralSchema, regex_error};
use crate::validation_rules::Validator;

const TYPES: &[&str] = &["array", "boolean", "integer", "number", "object", "string"];
const LIST_TYPES: &[&str] = &["atomic", "map", "set"];
const MAP_TYPES: &[&str] = &["atomic", "granular"];
/// Fields that define the structure. They are forbidden inside `allOf`, `anyOf`, `oneOf` and `not`.
const STRUCTURAL_FIELDS: &[&str] = &[
    "type",
    "default",
    "description",
    "title",
    "nullable",
    "additionalProperties",
    "x-kubernetes-preserve-unknown-fields",
    "x-kubernetes-embedded-resource",
    "x-kubernetes-int-or-string",
    "x-kubernetes-list-type",
    "x-kubernetes-list-map-keys",
    "x-kubernetes-map-type",
    "x-kubernetes-validations",
];

/// Position of a node. The error message for a missing type depends on it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SchemaLevel {
    Root,
    Field,
    Item,
}

/// Checks a complete schema.
pub fn check(schema: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    if text(&schema["type"]) != "object" {
        let field_path = path.field("type");
        match text(&schema["type"]) {
            "" => errors.required(&field_path, "must not be empty at the root"),
            found => errors.invalid(&field_path, found, "must be object at the root"),
        }
        return;
    }
    let error_count = errors.0.len();
    check_node(schema, path, SchemaLevel::Root, errors);
    // CEL rules can only be compiled for a valid structural schema.
    if errors.0.len() == error_count {
        cel_cost::check(schema, path, errors);
    }
}

fn check_node(schema: &Value, path: &FieldPath<'_>, level: SchemaLevel, errors: &mut ErrorList) {
    check_type(schema, path, level, errors);
    check_forbidden(schema, path, errors);
    check_lists(schema, path, errors);
    check_pattern(schema, path, errors);
    check_default(schema, path, errors);
    errors.optional_one_of(&path.field("x-kubernetes-map-type"), &schema["x-kubernetes-map-type"], MAP_TYPES);
    if schema["x-kubernetes-embedded-resource"] == true && text(&schema["type"]) != "object" {
        let detail = "must be object if x-kubernetes-embedded-resource is true";
        errors.invalid(&path.field("type"), text(&schema["type"]), detail);
    }
    let properties = path.field("properties");
    for (name, property) in entries(&schema["properties"]) {
        check_node(property, &properties.entry(name), SchemaLevel::Field, errors);
    }
    if schema["additionalProperties"].is_object() {
        check_node(
            &schema["additionalProperties"],
            &path.field("additionalProperties"),
            SchemaLevel::Field,
            errors,
        );
    }
    if schema["items"].is_object() {
        check_node(&schema["items"], &path.field("items"), SchemaLevel::Item, errors);
    }
    for junctor in ["allOf", "anyOf", "oneOf"] {
        let field_path = path.field(junctor);
        for (at, subschema) in items(&schema[junctor]).iter().enumerate() {
            check_constraint(subschema, &field_path.index(at), is_int_or_string(schema), errors);
        }
    }
    if schema["not"].is_object() {
        check_constraint(&schema["not"], &path.field("not"), false, errors);
    }
}

fn is_int_or_string(schema: &Value) -> bool {
    schema["x-kubernetes-int-or-string"] == true
}

fn check_type(schema: &Value, path: &FieldPath<'_>, level: SchemaLevel, errors: &mut ErrorList) {
    let field_path = path.field("type");
    match text(&schema["type"]) {
        "" if is_int_or_string(schema) || schema["x-kubernetes-preserve-unknown-fields"] == true => {}
        "" if level == SchemaLevel::Item => {
            errors.required(&field_path, "must not be empty for specified array items")
        }
        "" => errors.required(&field_path, "must not be empty for specified object fields"),
        kind if !TYPES.contains(&kind) => {
            errors.add(FieldError::not_supported(field_path.to_string(), kind, TYPES));
        }
        "array" if schema["items"].is_null() => errors.required(&path.field("items"), "must be specified"),
        _ => {}
    }
}

fn check_forbidden(schema: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    if is_set(&schema["$ref"]) {
        errors.forbidden(&path.field("$ref"), "$ref is not supported");
    }
    if schema["uniqueItems"] == true {
        let detail = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.forbidden(&path.field("uniqueItems"), detail);
    }
    for (field, detail) in [
        ("definitions", "definitions is not supported"),
        ("dependencies", "dependencies is not supported"),
        ("patternProperties", "patternProperties is not supported"),
        ("additionalItems", "additionalItems is not supported"),
        ("id", "id is not supported"),
    ] {
        if !schema[field].is_null() {
            errors.forbidden(&path.field(field), detail);
        }
    }
    if schema["additionalProperties"] == false {
        errors.forbidden(&path.field("additionalProperties"), "additionalProperties cannot be set to false");
    }
    if is_set(&schema["properties"]) && !schema["additionalProperties"].is_null() {
        let detail = "additionalProperties and properties are mutual exclusive";
        errors.forbidden(&path.field("additionalProperties"), detail);
    }
    if schema["x-kubernetes-preserve-unknown-fields"] == false {
        let detail = "must be true or undefined";
        errors.invalid(&path.field("x-kubernetes-preserve-unknown-fields"), false, detail);
    }
}

fn check_pattern(schema: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let Some(pattern) = schema["pattern"].as_str() else { return };
    if let Some(error) = regex_error(pattern) {
        let detail = format!("must be a valid regular expression, but isn't: {error}");
        errors.invalid(&path.field("pattern"), pattern, detail);
    }
}

/// Checks that a default is valid for its schema and has no unknown fields.
fn check_default(schema: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let default = &schema["default"];
    if default.is_null() {
        return;
    }
    let node = StructuralSchema::read(schema);
    let path = path.field("default");
    let mut pruned = default.clone();
    let mut unknown = Vec::new();
    node.prune(&mut pruned, &mut unknown);
    if !unknown.is_empty() {
        let detail = format!("must not have unknown fields, found {}", unknown.join(", "));
        errors.invalid(&path, default.clone(), detail);
    }
    for error in Validator::new(&node).check(&node, default, None) {
        errors.invalid(&path, error.value, error.detail);
    }
}

fn check_lists(schema: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let kind = text(&schema["x-kubernetes-list-type"]);
    let field_path = path.field("x-kubernetes-list-type");
    errors.optional_one_of(&field_path, &schema["x-kubernetes-list-type"], LIST_TYPES);
    if !kind.is_empty() && text(&schema["type"]) != "array" {
        let detail = "must be array if x-kubernetes-list-type is specified";
        errors.invalid(&path.field("type"), text(&schema["type"]), detail);
    }
    let keys = items(&schema["x-kubernetes-list-map-keys"]);
    let field_path = path.field("x-kubernetes-list-map-keys");
    if kind != "map" {
        if !keys.is_empty() {
            let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
            errors.invalid(&path.field("x-kubernetes-list-type"), kind, detail);
        }
        return;
    }
    if keys.is_empty() {
        errors.required(&field_path, "must not be empty if x-kubernetes-list-type is map");
    }
    let item = &schema["items"];
    if text(&item["type"]) != "object" {
        let detail = "must be object if parent array's x-kubernetes-list-type is map";
        errors.invalid(&path.field("items").field("type"), text(&item["type"]), detail);
        return;
    }
    let required = items(&item["required"]);
    for (at, key) in keys.iter().enumerate() {
        let property = &item["properties"][text(key)];
        if property.is_null() {
            let detail = "entries must all be names of item properties";
            errors.invalid(&field_path.index(at), key.clone(), detail);
        } else if property["default"].is_null() && !required.contains(key) {
            let property = path.field("items");
            let property = property.field("properties");
            let detail = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.required(&property.entry(text(key)).field("default"), detail);
        }
    }
}

/// Checks a subschema of `allOf`, `anyOf`, `oneOf` or `not`: it can constrain values, but not define the structure.
fn check_constraint(schema: &Value, path: &FieldPath<'_>, allow_type: bool, errors: &mut ErrorList) {
    check_pattern(schema, path, errors);
    for field in STRUCTURAL_FIELDS.iter().filter(|field| !schema[**field].is_null()) {
        // Exception: `anyOf: [{type: integer}, {type: string}]` together with `x-kubernetes-int-or-string`.
        if !(*field == "type" && allow_type) {
            errors.forbidden(&path.field(field), "must be empty to be structural");
        }
    }
    let properties = path.field("properties");
    for (name, property) in entries(&schema["properties"]) {
        check_constraint(property, &properties.entry(name), false, errors);
    }
    if schema["items"].is_object() {
        check_constraint(&schema["items"], &path.field("items"), false, errors);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, json};

    use super::*;
    use crate::work::{self, LimitExceeded};

    /// Checks a schema with 100 properties within a limit that allows for only a few compilations. Returns the number
    /// of errors.
    fn check_with_limit(property: impl Fn(usize) -> Value) -> Result<usize, LimitExceeded> {
        let properties: Map<String, Value> = (0..100).map(|at| (format!("p{at}"), property(at))).collect();
        let schema = json!({"type": "object", "properties": properties});
        let mut errors = ErrorList::default();
        work::limited(200_000, || check(&schema, &FieldPath::root("schema"), &mut errors))?;
        Ok(errors.0.len())
    }

    #[test]
    fn int_or_string_may_have_a_type() {
        // As in the CRD of VolumeSnapshot.
        let property = json!({"type": "string", "x-kubernetes-int-or-string": true, "default": 1});
        let mut errors = ErrorList::default();
        check(
            &json!({"type": "object", "properties": {"size": property}}),
            &FieldPath::root("schema"),
            &mut errors,
        );
        assert_eq!(errors.0.len(), 0);
    }

    #[test]
    fn compiles_only_distinct_patterns() {
        let with_pattern = |number: usize| json!({"type": "string", "pattern": format!("^a{number}$")});
        assert_eq!(check_with_limit(|_| json!({"type": "string"})), Ok(0));
        assert_eq!(check_with_limit(|at| with_pattern(at % 3)), Ok(0));
        assert_eq!(check_with_limit(with_pattern), Err(LimitExceeded));
    }
}
