//! Server-side printing: the columns and rows of `meta.k8s.io/v1` Tables, which `kubectl get` shows.
//!
//! Columns with priority 1 are only shown by `-o wide`.

mod custom;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::registry::Resource;

/// Returns the column definitions of a resource's table (`meta.k8s.io/v1` TableColumnDefinition).
pub fn columns(resource: &Resource) -> Value {
    if let Some(crd_version) = &resource.crd_version {
        return custom::columns(crd_version);
    }
    // The titles and types do not depend on the object.
    let columns = (resource.behavior.columns)(&Value::Null, Timestamp::UNIX_EPOCH);
    let definitions = columns.iter().map(|column| {
        // Clients find the column with the object's name by this format.
        let format = if column.name == "Name" && column.priority == 0 {
            "name"
        } else {
            ""
        };
        json!({
            "name": column.name,
            "type": column.kind,
            "format": format,
            "description": format!("{} of the {}.", column.name, resource.kind),
            "priority": column.priority,
        })
    });
    definitions.collect()
}

/// Returns the table row of an object, without the object itself. `now` is used to calculate ages.
pub fn row(resource: &Resource, object: &Value, now: Timestamp) -> Value {
    if let Some(crd_version) = &resource.crd_version {
        return custom::row(crd_version, object, now);
    }
    let columns = (resource.behavior.columns)(object, now);
    let cells: Vec<Value> = columns.into_iter().map(|column| column.cell).collect();
    let mut row = json!({"cells": cells});
    let conditions = (resource.behavior.row_conditions)(object);
    if !conditions.is_empty() {
        row["conditions"] = conditions.into();
    }
    row
}
