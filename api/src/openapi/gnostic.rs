//! Encodes OpenAPI v2 as protobuf (gnostic's `openapi.v2.Document`), which old clients request.

use serde_json::Value;

use crate::json::fields::{entries, items};
use crate::protobuf::wire::{put_bytes, put_number};

/// Encodes a document that [`crate::schema::Schemas::openapi_v2`] returned.
pub fn encode_v2(document: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    put_string(&mut out, 1, &document["swagger"]);
    let mut info = Vec::new();
    put_string(&mut info, 1, &document["info"]["title"]);
    put_string(&mut info, 2, &document["info"]["version"]);
    put_bytes(&mut out, 2, &info);
    put_bytes(
        &mut out,
        8,
        &named_messages(&document["paths"], 2, path_item),
    );
    put_bytes(
        &mut out,
        9,
        &named_messages(&document["definitions"], 1, schema),
    );
    out
}

fn put_string(out: &mut Vec<u8>, number: u32, value: &Value) {
    if let Some(text) = value.as_str() {
        put_bytes(out, number, text.as_bytes());
    }
}

fn put_strings(out: &mut Vec<u8>, number: u32, value: &Value) {
    items(value)
        .iter()
        .for_each(|text| put_string(out, number, text));
}

fn put_flag(out: &mut Vec<u8>, number: u32, value: &Value) {
    if value == &Value::Bool(true) {
        put_number(out, number, 1);
    }
}

/// Encodes a message with one field.
fn message(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_bytes(&mut out, number, bytes);
    out
}

/// Writes a pair of a name and a message.
fn put_named(out: &mut Vec<u8>, number: u32, name: &str, value: &[u8]) {
    let mut pair = message(1, name.as_bytes());
    put_bytes(&mut pair, 2, value);
    put_bytes(out, number, &pair);
}

/// Encodes a map as a message that repeats pairs of a name and a message in field `number`.
fn named_messages(map: &Value, number: u32, encode: impl Fn(&Value) -> Vec<u8>) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in entries(map) {
        put_named(&mut out, number, name, &encode(value));
    }
    out
}

/// Encodes any value as YAML; JSON is valid YAML.
fn any(value: &Value) -> Vec<u8> {
    message(2, value.to_string().as_bytes())
}

fn extensions(out: &mut Vec<u8>, number: u32, value: &Value) {
    for (name, value) in entries(value).filter(|(name, _)| name.starts_with("x-")) {
        put_named(out, number, name, &any(value));
    }
}

fn path_item(item: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, method) in [
        (2, "get"),
        (3, "put"),
        (4, "post"),
        (5, "delete"),
        (8, "patch"),
    ] {
        if let Some(value) = item.get(method) {
            put_bytes(&mut out, number, &operation(value));
        }
    }
    parameters(&mut out, 9, &item["parameters"]);
    out
}

fn operation(operation: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    put_strings(&mut out, 1, &operation["tags"]);
    put_string(&mut out, 5, &operation["operationId"]);
    put_strings(&mut out, 6, &operation["produces"]);
    put_strings(&mut out, 7, &operation["consumes"]);
    parameters(&mut out, 8, &operation["parameters"]);
    put_bytes(
        &mut out,
        9,
        &named_messages(&operation["responses"], 1, response),
    );
    extensions(&mut out, 13, operation);
    out
}

/// Encodes a `ResponseValue` with a `Response`.
fn response(response: &Value) -> Vec<u8> {
    let mut inner = Vec::new();
    put_string(&mut inner, 1, &response["description"]);
    if let Some(value) = response.get("schema") {
        put_bytes(&mut inner, 2, &message(1, &schema(value)));
    }
    message(1, &inner)
}

/// Encodes a list of `ParametersItem`, each with a `Parameter`.
fn parameters(out: &mut Vec<u8>, number: u32, list: &Value) {
    for parameter in items(list) {
        let wrapped = match parameter["in"].as_str().unwrap_or_default() {
            "body" => message(1, &body_parameter(parameter)),
            "path" => message(2, &message(4, &non_body_parameter(parameter, 5))),
            _ => message(2, &message(3, &non_body_parameter(parameter, 6))),
        };
        put_bytes(out, number, &message(1, &wrapped));
    }
}

fn body_parameter(parameter: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    put_string(&mut out, 2, &parameter["name"]);
    put_string(&mut out, 3, &parameter["in"]);
    put_flag(&mut out, 4, &parameter["required"]);
    put_bytes(&mut out, 5, &schema(&parameter["schema"]));
    out
}

/// Encodes a query or path parameter. Their messages differ only in the number of the field `type`.
fn non_body_parameter(parameter: &Value, type_number: u32) -> Vec<u8> {
    let mut out = Vec::new();
    put_flag(&mut out, 1, &parameter["required"]);
    put_string(&mut out, 2, &parameter["in"]);
    put_string(&mut out, 4, &parameter["name"]);
    put_string(&mut out, type_number, &parameter["type"]);
    out
}

fn schema(value: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    put_string(&mut out, 1, &value["$ref"]);
    put_string(&mut out, 2, &value["format"]);
    put_string(&mut out, 4, &value["description"]);
    if let Some(default) = value.get("default") {
        put_bytes(&mut out, 5, &any(default));
    }
    put_strings(&mut out, 19, &value["required"]);
    for allowed in items(&value["enum"]) {
        put_bytes(&mut out, 20, &any(allowed));
    }
    if let Some(additional) = value.get("additionalProperties") {
        put_bytes(&mut out, 21, &message(1, &schema(additional)));
    }
    if let Some(name) = value["type"].as_str() {
        put_bytes(&mut out, 22, &message(1, name.as_bytes()));
    }
    if let Some(items) = value.get("items") {
        put_bytes(&mut out, 23, &message(1, &schema(items)));
    }
    if value["properties"].is_object() {
        put_bytes(
            &mut out,
            25,
            &named_messages(&value["properties"], 1, schema),
        );
    }
    extensions(&mut out, 31, value);
    out
}
