//! Tables for `kubectl get`, rendered on the server.

use api::registry::Resource;
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::object;
use crate::response::encoder;

/// Part of the objects that the rows of a table include.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IncludeObject {
    /// Nothing.
    None,
    /// The metadata.
    #[default]
    Metadata,
    /// Everything.
    Object,
}

// === impl IncludeObject ===

impl IncludeObject {
    /// Parses the parameter `includeObject`.
    pub fn parse(value: Option<&str>) -> IncludeObject {
        match value {
            Some("None") => IncludeObject::None,
            Some("Object") => IncludeObject::Object,
            _ => IncludeObject::Metadata,
        }
    }
}

/// Renders a table of stored objects.
pub fn render(
    resource: &Resource,
    items: impl Iterator<Item = Bytes>,
    meta: &Value,
    include: IncludeObject,
    api_version: &str,
    now: Timestamp,
) -> Value {
    let rows: Vec<Value> = items
        .filter_map(|stored| {
            let document = object::parse(&stored)?;
            let mut row = api::printers::row(resource, &document, now);
            match include {
                IncludeObject::None => {}
                IncludeObject::Metadata => {
                    row["object"] =
                        object::parse(&encoder::to_partial_metadata(&stored, api_version)).unwrap_or_default()
                }
                IncludeObject::Object => row["object"] = document,
            }
            Some(row)
        })
        .collect();
    json!({"kind": "Table", "apiVersion": api_version, "metadata": meta,
        "columnDefinitions": api::printers::columns(resource), "rows": rows})
}
