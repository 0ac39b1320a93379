//! Prints custom resources, with the `additionalPrinterColumns` of their CRD, or with their age.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::columns::cell;
use crate::registry::CrdVersion;

pub(super) fn columns(version: &CrdVersion) -> Value {
    let name = json!({"name": "Name", "type": "string", "format": "name", "priority": 0,
        "description": "Name must be unique within a namespace. Is required when creating resources, although some resources may allow a client to request the generation of an appropriate name automatically. Name is primarily intended for creation idempotence and configuration definition. Cannot be updated. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names#names"});
    let mut columns = vec![name];
    if version.columns.is_empty() {
        columns.push(
            json!({"name": "Age", "type": "date", "format": "", "priority": 0,
            "description": "The time since the object was created."}),
        );
    }
    columns.extend(version.columns.iter().map(|column| {
        let description = match &*column.description {
            "" => format!("Custom resource definition column (in JSONPath format): {}", column.path.text()),
            description => description.to_owned(),
        };
        json!({"name": column.name, "type": column.kind, "format": column.format, "priority": column.priority,
            "description": description})
    }));
    columns.into()
}

pub(super) fn row(version: &CrdVersion, object: &Value, now: Timestamp) -> Value {
    let mut cells = vec![cell::name(object)];
    if version.columns.is_empty() {
        cells.push(cell::age(object, now));
    }
    cells.extend(
        version
            .columns
            .iter()
            .map(|column| match column.path.first(object) {
                Some(value) => format_value(&column.kind, value, now),
                None => Value::Null,
            }),
    );
    json!({"cells": cells})
}

/// Formats a value for a column type. Returns null if the value has another type.
fn format_value(kind: &str, value: &Value, now: Timestamp) -> Value {
    match (kind, value) {
        (_, Value::Null) => Value::Null,
        ("string", Value::String(_)) => value.clone(),
        ("string", other) => other.to_string().into(),
        ("integer", Value::Number(number)) => number
            .as_i64()
            .or_else(|| number.as_f64().map(|number| number as i64))
            .into(),
        ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.clone(),
        ("date", Value::String(text)) => match text.parse::<Timestamp>() {
            Ok(_) => cell::since(value, now).into(),
            Err(_) => "<invalid>".into(),
        },
        _ => Value::Null,
    }
}
