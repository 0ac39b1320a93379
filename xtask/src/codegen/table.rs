//! Writes the type table. `api::schema::type_table` parses it and documents the format.

use std::fmt::Write as _;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use super::go_structs::{GoField, GoStructs};
use super::openapi::Definitions;

/// Types with an encoding of their own, and their kinds in the table.
const SPECIAL_TYPES: [(&str, &str); 10] = [
    ("io.k8s.apimachinery.pkg.util.intstr.IntOrString", "intstr"),
    ("io.k8s.apimachinery.pkg.api.resource.Quantity", "quantity"),
    ("io.k8s.apimachinery.pkg.runtime.RawExtension", "raw"),
    ("meta.v1.Time", "time"),
    ("meta.v1.MicroTime", "microtime"),
    ("meta.v1.FieldsV1", "fields"),
    ("apiextensions.v1.JSON", "raw"),
    (
        "apiextensions.v1.JSONSchemaPropsOrArray",
        "schema-or:list:apiextensions.v1.JSONSchemaProps",
    ),
    ("apiextensions.v1.JSONSchemaPropsOrBool", "schema-or:bool"),
    (
        "apiextensions.v1.JSONSchemaPropsOrStringArray",
        "schema-or:list:string",
    ),
];

/// Types that are not part of objects.
const UNUSED_TYPES: [&str; 4] = [
    "meta.v1.APIResource",
    "meta.v1.APIResourceList",
    "meta.v1.Patch",
    "meta.v1.WatchEvent",
];

/// Returns the table, and the descriptions in the same order, separated by NUL characters.
pub fn write(definitions: &Definitions, structs: &GoStructs) -> anyhow::Result<(String, String)> {
    let mut table = String::new();
    let mut docs = String::new();
    for (name, definition) in definitions {
        let is_list = name.ends_with("List") && definition["properties"]["items"].is_object();
        if is_list || special_kind(name).is_some() || UNUSED_TYPES.contains(&short(name)) {
            continue;
        }
        table.push_str(short(name));
        write_extensions(&mut table, definition)?;
        doc(&mut docs, definition);
        let mut fields: Vec<_> = definition["properties"]
            .as_object()
            .into_iter()
            .flatten()
            .collect();
        fields.sort_by_key(|(field, _)| *field);
        for (field, schema) in fields {
            let go = structs
                .field(name, field)
                .with_context(|| format!("no Go field for {name}.{field}"))?;
            let required = definition["required"]
                .as_array()
                .is_some_and(|names| names.contains(&json!(field)));
            write_field(&mut table, field, schema, &go, required)
                .with_context(|| format!("{name}.{field}"))?;
            doc(&mut docs, schema);
        }
    }
    Ok((table, docs))
}

fn write_field(
    table: &mut String,
    name: &str,
    schema: &Value,
    go: &GoField,
    required: bool,
) -> anyhow::Result<()> {
    // Protobuf has no maps of lists.
    write!(
        table,
        " {name} {}",
        kind_of(schema)?.replace("map:list:", "map:wrapped:")
    )?;
    if required {
        table.push_str(" required");
    }
    if go.numbers.is_empty() {
        ensure!(matches!(name, "apiVersion" | "kind"), "no protobuf number");
    } else {
        write!(table, " #{}", go.numbers.join("."))?;
    }
    write!(table, " go={}", go.go_type)?;
    for option in &go.options {
        write!(table, " {option}")?;
    }
    for key in ["default", "enum"] {
        let Some(value) = schema.get(key) else {
            continue;
        };
        // Zero values that JSON does not omit follow from the Go type.
        let is_zero = go.options.is_empty() && [json!(""), json!(0), json!(false)].contains(value);
        if go.go_type.starts_with('*') || !(is_zero || *value == json!({})) {
            write!(
                table,
                " {key}={}",
                value.to_string().replace(' ', "\\u0020")
            )?;
        }
    }
    write_extensions(table, schema)
}

/// Ends a line with the merge behavior.
fn write_extensions(table: &mut String, schema: &Value) -> anyhow::Result<()> {
    for key in ["list-type", "map-type", "patch-merge-key", "patch-strategy"] {
        if let Some(value) = schema[format!("x-kubernetes-{key}")].as_str() {
            write!(table, " {key}={value}")?;
        }
    }
    if let Some(keys) = schema["x-kubernetes-list-map-keys"].as_array() {
        let keys: Vec<&str> = keys.iter().filter_map(Value::as_str).collect();
        write!(table, " list-map-keys={}", keys.join(","))?;
    }
    table.push('\n');
    Ok(())
}

fn kind_of(schema: &Value) -> anyhow::Result<String> {
    if let Some(reference) = schema["$ref"]
        .as_str()
        .or_else(|| schema["allOf"][0]["$ref"].as_str())
    {
        let name = reference.rsplit('/').next().unwrap_or(reference);
        return Ok(special_kind(name).unwrap_or(short(name)).to_owned());
    }
    Ok(match (schema["type"].as_str(), schema["format"].as_str()) {
        (Some("string"), Some("byte")) => "bytes".to_owned(),
        (Some("string"), _) => "string".to_owned(),
        (Some("integer"), Some("int64")) => "int64".to_owned(),
        (Some("integer"), _) => "int32".to_owned(),
        (Some("boolean"), _) => "bool".to_owned(),
        (Some("number"), _) => "double".to_owned(),
        (Some("array"), _) => format!("list:{}", kind_of(&schema["items"])?),
        (Some("object"), _) => format!("map:{}", kind_of(&schema["additionalProperties"])?),
        other => bail!("unknown schema type {other:?}"),
    })
}

fn special_kind(name: &str) -> Option<&'static str> {
    SPECIAL_TYPES
        .iter()
        .find(|(special, _)| *special == short(name))
        .map(|(_, kind)| *kind)
}

/// Shortens a type name: `io.k8s.api.core.v1.Pod` to `core.v1.Pod`.
fn short(name: &str) -> &str {
    name.strip_prefix("io.k8s.api.")
        .or_else(|| Some(name.split_once(".pkg.apis.")?.1))
        .unwrap_or(name)
}

fn doc(docs: &mut String, schema: &Value) {
    docs.push_str(schema["description"].as_str().unwrap_or_default());
    docs.push('\0');
}
