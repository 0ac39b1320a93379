//! Reads the OpenAPI definitions of the stable API versions: fields, defaults, enums and merge behavior.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use serde_json::Value;

/// Schemas by full type name, such as `io.k8s.api.core.v1.Pod`.
pub type Definitions = BTreeMap<String, Value>;

/// Returns the definitions in the module `k8s.io/kubernetes`.
pub fn definitions(module: &Path) -> anyhow::Result<Definitions> {
    let is_stable =
        |file: &str| file.contains("__v") && !file.contains("alpha") && !file.contains("beta");
    let mut definitions = Definitions::new();
    for text in super::read_matching(&module.join("api/openapi-spec/v3"), is_stable)? {
        let mut document: Value =
            serde_json::from_str(&text).context("invalid OpenAPI document")?;
        if let Value::Object(schemas) = document["components"]["schemas"].take() {
            definitions.extend(schemas);
        }
    }
    let source = super::read(&module.join("pkg/generated/openapi/zz_generated.openapi.go"))?;
    let functions: BTreeMap<&str, &str> = source
        .split("\nfunc schema_")
        .filter_map(|function| function.split_once('('))
        .collect();
    for (name, definition) in &mut definitions {
        // A function is named after the last five segments of the type's import path.
        let path = name.replace("io.k8s.", "k8sio.");
        let segments: Vec<&str> = path.split('.').collect();
        let function = segments[segments.len().saturating_sub(5)..].join("_");
        let body = functions
            .get(&*function)
            .with_context(|| format!("no function schema_{function}"))?;
        add_enums(definition, body).with_context(|| format!("cannot read the enums of {name}"))?;
    }
    Ok(definitions)
}

/// Adds the enums, and the descriptions of their values. The API server publishes them, but the documents in the
/// module do not have them.
fn add_enums(definition: &mut Value, function: &str) -> anyhow::Result<()> {
    let mut field = "";
    let mut description = "null";
    for line in function
        .lines()
        .map(|line| line.trim().trim_end_matches(','))
    {
        if let Some(name) = line
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix("\": {"))
        {
            (field, description) = (name, "null");
        } else if let Some(text) = line.strip_prefix("Description:") {
            description = text;
        } else if let Some((_, values)) = line
            .strip_prefix("Enum:")
            .and_then(|rest| rest.split_once("{}{"))
        {
            let schema = &mut definition["properties"][field];
            schema["enum"] = serde_json::from_str(&format!("[{}]", values.trim_end_matches('}')))?;
            schema["description"] = serde_json::from_str(description)?;
        }
    }
    Ok(())
}
