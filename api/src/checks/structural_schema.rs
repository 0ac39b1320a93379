//! Checks that the schema of a custom resource is structural: exactly one schema node defines the type of each field.

use serde_json::Value;

use super::{ErrorList, Field, FieldPath, cel_cost};
use crate::json::fields::{is_set, items};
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

/// Checks a complete schema.
pub fn check(schema: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let schema = Field::new(schema, path);
    match schema.text_of("type") {
        "object" => {}
        "" => return errors.required(&path.field("type"), "must not be empty at the root"),
        _ => {
            return schema
                .get("type")
                .invalid("must be object at the root", errors);
        }
    }
    let error_count = errors.0.len();
    check_node(schema, "object fields", errors);
    // CEL rules can only be compiled for a valid structural schema.
    if errors.0.len() == error_count {
        cel_cost::check(schema, errors);
    }
}

/// `position` says in the error for a missing type what the node describes.
fn check_node(schema: Field<'_, '_>, position: &str, errors: &mut ErrorList) {
    check_type(schema, position, errors);
    check_forbidden(schema, errors);
    check_lists(schema, errors);
    check_pattern(schema, errors);
    check_default(schema, errors);
    schema
        .get("x-kubernetes-map-type")
        .empty_or_one_of(MAP_TYPES, errors);
    if schema.value["x-kubernetes-embedded-resource"] == true && schema.text_of("type") != "object"
    {
        let detail = "must be object if x-kubernetes-embedded-resource is true";
        schema.get("type").or_empty().invalid(detail, errors);
    }
    for (_, property) in schema.get("properties").entries() {
        check_node(property, "object fields", errors);
    }
    for (name, position) in [
        ("additionalProperties", "object fields"),
        ("items", "array items"),
    ] {
        if schema.value[name].is_object() {
            check_node(schema.get(name), position, errors);
        }
    }
    for junctor in ["allOf", "anyOf", "oneOf"] {
        for subschema in schema.get(junctor).items() {
            check_constraint(subschema, is_int_or_string(schema.value), errors);
        }
    }
    if schema.value["not"].is_object() {
        check_constraint(schema.get("not"), false, errors);
    }
}

fn is_int_or_string(schema: &Value) -> bool {
    schema["x-kubernetes-int-or-string"] == true
}

fn check_type(schema: Field<'_, '_>, position: &str, errors: &mut ErrorList) {
    let kind = schema.get("type");
    let preserves_unknown = schema.value["x-kubernetes-preserve-unknown-fields"] == true;
    match kind.text() {
        "" if is_int_or_string(schema.value) || preserves_unknown => {}
        "" => errors.required(
            &kind,
            &format!("must not be empty for specified {position}"),
        ),
        "array" if !schema.has("items") => {
            errors.required(&schema.field("items"), "must be specified")
        }
        _ => kind.one_of(TYPES, errors),
    }
}

fn check_forbidden(schema: Field<'_, '_>, errors: &mut ErrorList) {
    if is_set(&schema.value["$ref"]) {
        errors.forbidden(&schema.field("$ref"), "$ref is not supported");
    }
    if schema.value["uniqueItems"] == true {
        let detail =
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.forbidden(&schema.field("uniqueItems"), detail);
    }
    for name in [
        "definitions",
        "dependencies",
        "patternProperties",
        "additionalItems",
        "id",
    ] {
        schema
            .get(name)
            .forbid(format!("{name} is not supported"), errors);
    }
    let additional = schema.get("additionalProperties");
    if schema.value["additionalProperties"] == false {
        errors.forbidden(&additional, "additionalProperties cannot be set to false");
    }
    if is_set(&schema.value["properties"]) && !additional.value.is_null() {
        errors.forbidden(
            &additional,
            "additionalProperties and properties are mutual exclusive",
        );
    }
    if schema.value["x-kubernetes-preserve-unknown-fields"] == false {
        schema
            .get("x-kubernetes-preserve-unknown-fields")
            .invalid("must be true or undefined", errors);
    }
}

fn check_pattern(schema: Field<'_, '_>, errors: &mut ErrorList) {
    if let Some(error) = schema.value["pattern"].as_str().and_then(regex_error) {
        let detail = format!("must be a valid regular expression, but isn't: {error}");
        schema.get("pattern").invalid(detail, errors);
    }
}

/// Checks that a default is valid for its schema and has no unknown fields.
fn check_default(schema: Field<'_, '_>, errors: &mut ErrorList) {
    let Some(default) = schema.find("default") else {
        return;
    };
    let node = StructuralSchema::read(schema.value);
    let mut pruned = default.value.clone();
    let mut unknown = Vec::new();
    node.prune(&mut pruned, &mut unknown);
    if !unknown.is_empty() {
        default.invalid(
            format!("must not have unknown fields, found {}", unknown.join(", ")),
            errors,
        );
    }
    for error in Validator::new(&node).check(&node, default.value, None) {
        errors.invalid(&default, error.value, error.detail);
    }
}

fn check_lists(schema: Field<'_, '_>, errors: &mut ErrorList) {
    let kind = schema.get("x-kubernetes-list-type").or_empty();
    kind.empty_or_one_of(LIST_TYPES, errors);
    if !kind.text().is_empty() && schema.text_of("type") != "array" {
        schema.get("type").or_empty().invalid(
            "must be array if x-kubernetes-list-type is specified",
            errors,
        );
    }
    let keys = schema.get("x-kubernetes-list-map-keys");
    if kind.text() != "map" {
        if is_set(keys.value) {
            kind.invalid(
                "must be map if x-kubernetes-list-map-keys is non-empty",
                errors,
            );
        }
        return;
    }
    keys.require_with("must not be empty if x-kubernetes-list-type is map", errors);
    let item = schema.get("items");
    if item.text_of("type") != "object" {
        let detail = "must be object if parent array's x-kubernetes-list-type is map";
        return item.get("type").or_empty().invalid(detail, errors);
    }
    for key in keys.items() {
        let property = &item.value["properties"][key.text()];
        if property.is_null() {
            key.invalid("entries must all be names of item properties", errors);
        } else if property["default"].is_null()
            && !items(&item.value["required"]).contains(key.value)
        {
            let detail = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.required(
                &item.field("properties").entry(key.text()).field("default"),
                detail,
            );
        }
    }
}

/// Checks a subschema of `allOf`, `anyOf`, `oneOf` or `not`: it can constrain values, but not define the structure.
fn check_constraint(schema: Field<'_, '_>, allow_type: bool, errors: &mut ErrorList) {
    check_pattern(schema, errors);
    for field in STRUCTURAL_FIELDS.iter().filter(|field| schema.has(field)) {
        // Exception: `anyOf: [{type: integer}, {type: string}]` together with `x-kubernetes-int-or-string`.
        if !(*field == "type" && allow_type) {
            errors.forbidden(&schema.field(field), "must be empty to be structural");
        }
    }
    for (_, property) in schema.get("properties").entries() {
        check_constraint(property, false, errors);
    }
    if schema.value["items"].is_object() {
        check_constraint(schema.get("items"), false, errors);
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
        let properties: Map<String, Value> = (0..100)
            .map(|at| (format!("p{at}"), property(at)))
            .collect();
        let schema = json!({"type": "object", "properties": properties});
        let mut errors = ErrorList::default();
        work::limited(200_000, || {
            check(&schema, &FieldPath::root("schema"), &mut errors)
        })?;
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
        let with_pattern =
            |number: usize| json!({"type": "string", "pattern": format!("^a{number}$")});
        assert_eq!(check_with_limit(|_| json!({"type": "string"})), Ok(0));
        assert_eq!(check_with_limit(|at| with_pattern(at % 3)), Ok(0));
        assert_eq!(check_with_limit(with_pattern), Err(LimitExceeded));
    }
}
