//! Derives the schema of a `spec` from its Rust type, in the form that a CRD requires.

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde_json::Value;

/// Returns the structural schema of a type. Its doc comments become the descriptions.
pub(super) fn generate<Spec: JsonSchema>() -> Value {
    let mut settings =
        SchemaSettings::draft07().with_transform(RecursiveTransform(make_structural));
    settings.inline_subschemas = true;
    settings.meta_schema = None;
    settings
        .into_generator()
        .into_root_schema_for::<Spec>()
        .to_value()
}

/// Converts one level of a JSON schema.
fn make_structural(schema: &mut Schema) {
    let Some(keywords) = schema.as_object_mut() else {
        return;
    };

    // The title is the name of the Rust type. Defaults are applied when an object is decoded, and
    // are not stored.
    keywords.remove("title");
    keywords.remove("default");

    // An `Option` is a field that may be absent. The API server drops a null in its place.
    if let Some(Value::Array(types)) = keywords.get("type")
        && let Some(single) = types.iter().find(|name| *name != "null").cloned()
    {
        keywords.insert("type".to_owned(), single);
    }

    // OpenAPI has no unsigned formats. The minimum of 0 stays.
    if let Some(Value::String(format)) = keywords.get_mut("format")
        && format.starts_with("uint")
    {
        format.remove(0);
    }

    if let Some(Value::String(description)) = keywords.get_mut("description") {
        *description = description.replace('\n', " ");
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    /// Outer
    /// type.
    #[derive(Deserialize, JsonSchema)]
    #[serde(rename_all = "camelCase")]
    #[expect(dead_code, reason = "only the schema is used")]
    struct Outer {
        title: String,
        /// Optional field.
        inner_value: Option<Inner>,
    }

    #[derive(Deserialize, JsonSchema)]
    #[expect(dead_code, reason = "only the schema is used")]
    struct Inner {
        #[serde(default)]
        #[schemars(range(max = 9))]
        count: u32,
    }

    #[test]
    fn schema_has_no_references_nulls_or_defaults() {
        let count = json!({"type": "integer", "format": "int32", "minimum": 0, "maximum": 9});
        let inner = json!({"type": "object", "description": "Optional field.", "properties": {"count": count}});
        let expected = json!({
            "type": "object",
            "description": "Outer type.",
            "required": ["title"],
            "properties": {"title": {"type": "string"}, "innerValue": inner},
        });
        assert_eq!(generate::<Outer>(), expected);
    }
}
