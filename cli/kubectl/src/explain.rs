//! `explain`: describes a kind and its fields, from the server's OpenAPI schema.

use std::fmt::Write as _;

use api::json::fields::{items, text};
use clap::Args;
use serde_json::Value;

use super::client_config::{CliSession, GlobalArgs};
use super::discovery::ApiResource;
use super::error::{Result, message};

/// Maximum line length of descriptions.
const LINE_WIDTH: usize = 80;

/// Get documentation for a resource
#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// Type, optionally with a field: TYPE or TYPE.FIELD.FIELD
    #[arg(value_name = "TYPE")]
    path: String,
    /// Print all nested fields, without descriptions
    #[arg(short = 'R', long)]
    recursive: bool,
    /// Number of levels to print with --recursive; 0 prints all
    #[arg(long, value_name = "LEVELS", default_value_t = 0)]
    max_depth: usize,
    /// API version to use, such as apps/v1
    #[arg(long, value_name = "GROUP/VERSION")]
    api_version: Option<String>,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// OpenAPI schemas of one API version, by name.
struct Schemas<'a>(&'a Value);

/// Field or kind with its schemas.
#[derive(Clone, Copy)]
struct SchemaNode<'a> {
    /// Schema of the field itself. It can have its own description in addition to the description
    /// of its type.
    field: &'a Value,
    /// Schema of the field's type; for a list or map, the schema of its items.
    element: &'a Value,
}

/// Runs `explain`.
pub async fn run(arguments: &ExplainArgs) -> Result<()> {
    let depth = match (arguments.recursive, arguments.max_depth) {
        (false, 0) => None,
        (false, _) => return message("--max-depth requires --recursive"),
        (true, 0) => Some(usize::MAX),
        (true, depth) => Some(depth),
    };
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let mut words = arguments.path.trim_end_matches('.').split('.');
    let word = words.next().unwrap_or_default();
    let api = find(&session, word, arguments.api_version.as_deref()).await?;
    let group_version = api.resource.api_version();
    let root = if api.resource.group.is_empty() {
        "api"
    } else {
        "apis"
    };
    let document: Value = session
        .client
        .get_path(&format!("/openapi/v3/{root}/{group_version}"))
        .await?;
    let fields: Vec<&str> = words.collect();
    let text = explanation(&document, &api, &fields, depth)?;
    crate::printers::print_line(text.strip_suffix('\n').unwrap_or(&text))?;
    Ok(())
}

async fn find(session: &CliSession, word: &str, version: Option<&str>) -> Result<ApiResource> {
    let found = session.find(word).await?;
    let Some(version) = version else {
        return Ok(found);
    };
    match session
        .discovery()
        .await?
        .by_kind(version, &found.resource.kind)
    {
        Some(other) => Ok(other.clone()),
        None => message(format!(
            "couldn't find resource for \"{version}, Kind={}\"",
            found.resource.kind
        )),
    }
}

/// Returns the text to print. With `depth`, it has that many levels of fields, without descriptions.
fn explanation(
    document: &Value,
    api: &ApiResource,
    fields: &[&str],
    depth: Option<usize>,
) -> Result<String> {
    let schemas = Schemas(&document["components"]["schemas"]);
    let resource = &api.resource;
    let Some(kind) = schemas.kind(&resource.group, &resource.version, &resource.kind) else {
        let gvk = format!("{}, Kind={}", resource.api_version(), resource.kind);
        return message(format!("GVK {gvk} not found in OpenAPI schema"));
    };
    let mut node = schemas.node(kind);
    for name in fields {
        match schemas
            .fields(node.element)
            .find(|(other, _)| other == name)
        {
            Some((_, field)) => node = schemas.node(field),
            None => return message(format!("field \"{name}\" does not exist")),
        }
    }
    let mut out = String::new();
    if !resource.group.is_empty() {
        line(&mut out, format_args!("GROUP:      {}", resource.group));
    }
    line(&mut out, format_args!("KIND:       {}", resource.kind));
    line(&mut out, format_args!("VERSION:    {}\n", resource.version));
    if let Some(name) = fields.last() {
        line(
            &mut out,
            format_args!("FIELD: {name} <{}>\n", schemas.type_of(node.field)),
        );
        enum_values(&mut out, node.field, "");
    }
    line(&mut out, format_args!("DESCRIPTION:"));
    let of_field = text(&node.field["description"]);
    let of_type = text(&node.element["description"]);
    let descriptions = if of_field.is_empty() || of_field == of_type {
        vec![of_type]
    } else {
        vec![of_field, of_type]
    };
    for text in descriptions {
        wrap(
            &mut out,
            if text.is_empty() && of_field.is_empty() {
                "<empty>"
            } else {
                text
            },
            "    ",
        );
    }
    line(&mut out, format_args!("    "));
    if schemas.fields(node.element).next().is_some() {
        line(&mut out, format_args!("FIELDS:"));
        match depth {
            Some(depth) => schemas.write_tree(&mut out, node.element, "  ", depth, &mut Vec::new()),
            None => schemas.write_fields(&mut out, node.element),
        }
    }
    line(&mut out, format_args!(""));
    Ok(out)
}

// === impl Schemas ===

impl<'a> Schemas<'a> {
    /// Returns the schema of a kind.
    fn kind(&self, group: &str, version: &str, kind: &str) -> Option<&'a Value> {
        let has_kind = |schema: &&Value| {
            let mut kinds = items(&schema["x-kubernetes-group-version-kind"]).iter();
            kinds.any(|one| {
                one["group"] == group && one["version"] == version && one["kind"] == kind
            })
        };
        self.0.as_object()?.values().find(has_kind)
    }

    /// Resolves references, lists and maps to the type of their elements.
    fn node(&self, field: &'a Value) -> SchemaNode<'a> {
        let mut element = field;
        loop {
            element = match (
                self.referenced_type(element),
                &element["items"],
                &element["additionalProperties"],
            ) {
                (Some((_, target)), ..) => target,
                (None, items, _) if items.is_object() => items,
                (None, _, values) if values.is_object() => values,
                _ => return SchemaNode { field, element },
            };
        }
    }

    /// Returns name and schema of the type that a schema references.
    fn referenced_type(&self, schema: &'a Value) -> Option<(&'a str, &'a Value)> {
        let reference = schema["$ref"]
            .as_str()
            .or_else(|| schema["allOf"][0]["$ref"].as_str())?;
        let name = reference.rsplit('/').next()?;
        self.0.get(name).map(|target| (name, target))
    }

    /// Returns names and schemas of the fields of a type.
    fn fields(&self, schema: &'a Value) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
        schema["properties"].as_object().into_iter().flatten()
    }

    /// Returns the type of a field as text: `string`, `[]Container` or `map[string]Quantity`.
    fn type_of(&self, schema: &'a Value) -> String {
        if let Some((name, _)) = self.referenced_type(schema) {
            return name.rsplit('.').next().unwrap_or(name).to_owned();
        }
        match text(&schema["type"]) {
            "array" => format!("[]{}", self.type_of(&schema["items"])),
            "object" if schema["additionalProperties"].is_object() => {
                format!(
                    "map[string]{}",
                    self.type_of(&schema["additionalProperties"])
                )
            }
            "" if schema["x-kubernetes-int-or-string"] == true => "IntOrString".to_owned(),
            "" | "object" => "Object".to_owned(),
            other => other.to_owned(),
        }
    }

    /// Writes the fields of a type with their descriptions.
    fn write_fields(&self, out: &mut String, schema: &'a Value) {
        for (name, field) in self.fields(schema) {
            line(
                out,
                format_args!(
                    "  {name}\t<{}>{}",
                    self.type_of(field),
                    required(schema, name)
                ),
            );
            enum_values(out, field, "  ");
            let mut description = text(&field["description"]);
            if description.is_empty() {
                description = text(&self.node(field).element["description"]);
            }
            wrap(
                out,
                if description.is_empty() {
                    "<no description>"
                } else {
                    description
                },
                "    ",
            );
            line(out, format_args!(""));
        }
    }

    /// Writes the fields of a type down to `depth` levels. Recursive types are expanded only once.
    fn write_tree(
        &self,
        out: &mut String,
        schema: &'a Value,
        indent: &str,
        depth: usize,
        parents: &mut Vec<*const Value>,
    ) {
        if parents.len() >= depth || parents.contains(&std::ptr::from_ref(schema)) {
            return;
        }
        parents.push(schema);
        for (name, field) in self.fields(schema) {
            line(
                out,
                format_args!(
                    "{indent}{name}\t<{}>{}",
                    self.type_of(field),
                    required(schema, name)
                ),
            );
            enum_values(out, field, indent);
            self.write_tree(
                out,
                self.node(field).element,
                &format!("{indent}  "),
                depth,
                parents,
            );
        }
        parents.pop();
    }
}

fn required(schema: &Value, name: &str) -> &'static str {
    let required = schema["required"]
        .as_array()
        .is_some_and(|names| names.iter().any(|one| one == name));
    if required { " -required-" } else { "" }
}

/// Writes the allowed values of a field, if its schema has an enum.
fn enum_values(out: &mut String, field: &Value, indent: &str) {
    let values = field["enum"].as_array().into_iter().flatten();
    let values: Vec<String> = values
        .map(|value| value.as_str().map_or(value.to_string(), str::to_owned))
        .collect();
    if !values.is_empty() {
        line(out, format_args!("{indent}enum: {}", values.join(", ")));
    }
}

/// Writes text in lines of at most [`LINE_WIDTH`]. Keeps its line breaks.
fn wrap(out: &mut String, text: &str, indent: &str) {
    for paragraph in text.split('\n') {
        let mut length = 0;
        for word in paragraph.split_whitespace() {
            let added = word.chars().count() + 1;
            if length > 0 && indent.len() + length + added > LINE_WIDTH {
                out.push('\n');
                length = 0;
            }
            out.push_str(if length == 0 { indent } else { " " });
            out.push_str(word);
            length += added;
        }
        if length == 0 {
            out.push_str(indent);
        }
        out.push('\n');
    }
}

fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing to a String never fails.
    let _ = writeln!(out, "{text}");
}

#[cfg(test)]
mod tests {
    use client::core::object::RestMapping;
    use serde_json::json;

    use super::*;

    fn check(fields: &[&str], recursive: bool, expected: &str) {
        let api = ApiResource {
            resource: RestMapping::new("example.com", "v1", "Widget", "widgets", true),
            singular: "widget".into(),
            short_names: Vec::new(),
            categories: Vec::new(),
            verbs: Vec::new(),
            preferred: true,
        };
        let document = json!({"components": {"schemas": {
            "com.example.v1.Widget": {
                "description": "A widget.", "type": "object", "required": ["spec"],
                "x-kubernetes-group-version-kind": [{"group": "example.com", "version": "v1", "kind": "Widget"}],
                "properties": {
                    "kind": {"type": "string", "description": "Its kind."},
                    "spec": {"allOf": [{"$ref": "#/components/schemas/com.example.v1.Spec"}], "description": "What is wanted."}}},
            "com.example.v1.Spec": {
                "description": "Spec of a widget.", "type": "object",
                "properties": {
                    "parts": {"type": "array", "items": {"$ref": "#/components/schemas/com.example.v1.Spec"}},
                    "sizes": {"type": "object", "additionalProperties": {"type": "integer"}},
                    "state": {"type": "string", "enum": ["on", "off"]}}}}}});
        let text = match explanation(&document, &api, fields, recursive.then_some(usize::MAX)) {
            Ok(text) => text,
            Err(error) => error.to_string(),
        };
        let trimmed: Vec<&str> = text.lines().map(str::trim_end).collect();
        assert_eq!(trimmed.join("\n").trim_end(), expected.trim());
    }

    #[test]
    fn kinds_and_fields_are_explained() {
        check(
            &[],
            false,
            "GROUP:      example.com\nKIND:       Widget\nVERSION:    v1\n\nDESCRIPTION:\n    A widget.\n\nFIELDS:\n  \
             kind\t<string>\n    Its kind.\n\n  spec\t<Spec> -required-\n    What is wanted.",
        );
        check(
            &["spec"],
            true,
            "GROUP:      example.com\nKIND:       Widget\nVERSION:    v1\n\nFIELD: spec <Spec>\n\nDESCRIPTION:\n    \
             What is wanted.\n    Spec of a widget.\n\nFIELDS:\n  parts\t<[]Spec>\n  sizes\t<map[string]integer>\n  \
             state\t<string>\n  enum: on, off",
        );
        check(&["spec", "none"], false, "field \"none\" does not exist");
    }

    #[test]
    fn long_lines_are_wrapped() {
        let mut out = String::new();
        wrap(&mut out, &"word ".repeat(40), "    ");
        assert!(
            out.lines()
                .all(|line| line.len() <= LINE_WIDTH && line.starts_with("    word")),
            "{out}"
        );
    }
}
