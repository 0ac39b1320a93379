//! Output formats (`-o`): JSON, YAML, names, JSONPath and Go templates, and custom columns.

use std::io::Write;

use api::json_path::{self, Template};
use serde::Serialize as _;
use serde_json::ser::PrettyFormatter;
use serde_json::{Value, json};

use super::client_config::text_at;
use super::discovery::qualified;
use super::error::{Error, Result, message};
use super::go_template::{GoTemplate, go_format};
use super::{tabwriter, yaml};
use crate::terminal_text::{StreamFilter, escape};

/// Output format.
#[derive(Clone, Debug)]
pub enum OutputFormat {
    /// Table, as prepared by the server.
    Table {
        /// Whether to show all columns.
        wide: bool,
    },
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// Names, such as `pod/web`.
    Name,
    /// JSONPath template.
    JsonPath {
        /// Template.
        template: Template,
        /// Whether to print the values as a JSON list instead of text.
        as_json: bool,
        /// Whether missing fields are skipped.
        allow_missing_keys: bool,
    },
    /// Go template.
    GoTemplate {
        /// Template.
        template: GoTemplate,
        /// Whether missing fields are printed as `<no value>`.
        allow_missing_keys: bool,
    },
    /// Columns, each with a title and a path.
    CustomColumns(Vec<(String, Template)>),
}

// === impl OutputFormat ===

impl OutputFormat {
    /// Parses the value of `-o`.
    pub fn parse(text: Option<&str>) -> Result<Self> {
        Self::with_template(text, None, true)
    }

    /// Parses the values of `-o`, `--template` and `--allow-missing-template-keys`.
    pub fn with_template(
        text: Option<&str>,
        template: Option<&str>,
        allow_missing_keys: bool,
    ) -> Result<Self> {
        let Some(text) = text
            .filter(|text| !text.is_empty())
            .or(template.map(|_| "go-template"))
        else {
            return Ok(Self::Table { wide: false });
        };
        let (format, argument) = text.split_once('=').unwrap_or((text, ""));
        let source = || match template.unwrap_or(argument) {
            "" => message("template format specified but no template given"),
            path if format.ends_with("file") => read_template(path),
            source => Ok(source.to_owned()),
        };
        match format {
            "wide" => Ok(Self::Table { wide: true }),
            "json" => Ok(Self::Json),
            "yaml" => Ok(Self::Yaml),
            "name" => Ok(Self::Name),
            "jsonpath" | "jsonpath-file" | "jsonpath-as-json" => Ok(Self::JsonPath {
                template: Template::parse(&source()?)?,
                as_json: format == "jsonpath-as-json",
                allow_missing_keys,
            }),
            "go-template" | "go-template-file" | "template" | "templatefile" => {
                Ok(Self::GoTemplate {
                    template: GoTemplate::parse(&source()?)?,
                    allow_missing_keys,
                })
            }
            "custom-columns" => columns(argument),
            "custom-columns-file" => columns_file(&read_template(argument)?),
            _ => message(format!(
                "unable to match a printer suitable for the output format \"{format}\", allowed formats are: custom-columns,custom-columns-file,go-template,go-template-file,json,jsonpath,jsonpath-as-json,jsonpath-file,name,template,templatefile,wide,yaml"
            )),
        }
    }

    /// Whether the format is a table.
    pub fn is_table(&self) -> bool {
        matches!(self, Self::Table { .. })
    }

    /// Prints an object or a list.
    pub fn print(&self, value: &Value, out: &mut impl Write) -> Result<()> {
        if let Self::JsonPath {
            template,
            allow_missing_keys: false,
            ..
        } = self
        {
            template.require_fields(value)?;
        }
        match self {
            Self::GoTemplate {
                template,
                allow_missing_keys,
            } => {
                let text = template.render(value, *allow_missing_keys)?;
                out.write_all(&StreamFilter::for_stdout().finish(text.as_bytes()))?;
            }
            Self::Table { .. } | Self::Name => {
                for item in items(value) {
                    writeln!(out, "{}", escape(&name_of(item)))?;
                }
            }
            Self::Json => write_json(value, out)?,
            Self::Yaml => out.write_all(yaml::to_string(value).as_bytes())?,
            Self::JsonPath {
                template,
                as_json: false,
                ..
            } => {
                out.write_all(
                    &StreamFilter::for_stdout().finish(template.render(value)?.as_bytes()),
                )?;
            }
            Self::JsonPath {
                template,
                as_json: true,
                ..
            } => {
                write_json(&json!(template.find(value)?), out)?;
            }
            Self::CustomColumns(columns) => {
                out.write_all(in_columns(columns, value, true)?.as_bytes())?
            }
        }
        Ok(())
    }
}

/// Prints a line to stdout, with control characters escaped.
pub fn print_line(line: &str) -> Result<()> {
    writeln!(std::io::stdout(), "{}", escape(line))?;
    Ok(())
}

fn read_template(path: &str) -> Result<String> {
    std::fs::read_to_string(path)
        .map_err(|error| Error::Message(format!("error reading template {path}, {error}")))
}

/// Returns the items of a list, or the object itself.
pub fn items(value: &Value) -> Vec<&Value> {
    match value.get("items").and_then(Value::as_array) {
        Some(items) if text_at(value, "/kind").ends_with("List") => items.iter().collect(),
        _ => vec![value],
    }
}

/// Returns the type and name of an object: `deployment.apps/web`.
pub fn name_of(object: &Value) -> String {
    let (group, _) = api::registry::split_api_version(text_at(object, "/apiVersion"));
    let kind = qualified(&text_at(object, "/kind").to_lowercase(), group);
    format!("{kind}/{}", text_at(object, "/metadata/name"))
}

/// Removes `metadata.managedFields` from an object or a list.
pub fn without_managed_fields(value: &mut Value) {
    if let Some(Value::Array(items)) = value.get_mut("items") {
        items.iter_mut().for_each(without_managed_fields);
    }
    remove_fields(value, "/metadata", &["managedFields"]);
}

/// Removes fields from the part of an object at a JSON pointer, if that is a map.
pub fn remove_fields(object: &mut Value, pointer: &str, names: &[&str]) {
    if let Some(Value::Object(fields)) = object.pointer_mut(pointer) {
        fields.retain(|name, _| !names.contains(&name.as_str()));
    }
}

/// Returns a `List` of the objects.
pub fn list_of(items: Vec<Value>) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "items": items, "metadata": {"resourceVersion": ""}})
}

fn columns(text: &str) -> Result<OutputFormat> {
    if text.is_empty() {
        return message("custom-columns format specified but no custom columns given");
    }
    let parsed = text.split(',').map(|part| match part.split_once(':') {
        Some((title, path)) if !title.is_empty() && !path.is_empty() => {
            Ok((title.to_owned(), Template::relaxed(path)?))
        }
        _ => message(format!(
            "unexpected custom-columns spec: {part}, expected <header>:<json-path-expr>"
        )),
    });
    Ok(OutputFormat::CustomColumns(parsed.collect::<Result<_>>()?))
}

fn columns_file(text: &str) -> Result<OutputFormat> {
    let mut lines = text.lines();
    let titles = lines.next().unwrap_or_default().split_whitespace();
    let paths: Vec<&str> = lines
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .collect();
    let titles: Vec<&str> = titles.collect();
    if titles.is_empty() || titles.len() != paths.len() {
        return message(format!(
            "number of headers ({}) and field specifications ({}) don't match",
            titles.len(),
            paths.len()
        ));
    }
    let parsed = titles
        .into_iter()
        .zip(paths)
        .map(|(title, path)| Ok((title.to_owned(), Template::relaxed(path)?)));
    Ok(OutputFormat::CustomColumns(parsed.collect::<Result<_>>()?))
}

/// Formats objects as custom columns. Several values of one path are separated by commas.
pub fn in_columns(columns: &[(String, Template)], value: &Value, headers: bool) -> Result<String> {
    let mut text = String::new();
    if headers {
        let titles: Vec<&str> = columns.iter().map(|(title, _)| &**title).collect();
        text.push_str(&titles.join("\t"));
        text.push('\n');
    }
    for item in items(value) {
        let mut cells = Vec::new();
        for (_, path) in columns {
            let found: Vec<String> = path.find(item)?.into_iter().map(column_text).collect();
            cells.push(if found.is_empty() {
                "<none>".to_owned()
            } else {
                found.join(",")
            });
        }
        text.push_str(&cells.join("\t"));
        text.push('\n');
    }
    Ok(tabwriter::align(&text, tabwriter::TABLE))
}

/// Formats a value like kubectl, which prints maps and lists in Go's format.
fn column_text(value: &Value) -> String {
    go_format(value, |scalar| {
        if scalar.is_null() {
            "<none>".to_owned()
        } else {
            json_path::text_of(scalar)
        }
    })
}

/// Writes JSON like kubectl: indented by four blanks, and with escaped HTML characters.
pub fn write_json(value: &Value, out: &mut impl Write) -> Result<()> {
    let mut json = Vec::new();
    let formatter = PrettyFormatter::with_indent(b"    ");
    let mut serializer = serde_json::Serializer::with_formatter(&mut json, formatter);
    value
        .serialize(&mut serializer)
        .map_err(std::io::Error::from)?;

    // Also escapes the control characters that JSON allows in strings. None of these occur outside of strings.
    let mut escaped = String::with_capacity(json.len());
    for c in String::from_utf8_lossy(&json).chars() {
        if (c.is_control() && c != '\n') || matches!(c, '<' | '>' | '&' | '\u{2028}' | '\u{2029}') {
            escaped.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            escaped.push(c);
        }
    }
    Ok(writeln!(out, "{escaped}")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(format: &str, value: &Value, expected: &str) {
        let mut out = Vec::new();
        OutputFormat::parse(Some(format))
            .expect(format)
            .print(value, &mut out)
            .expect("printed");
        assert_eq!(String::from_utf8_lossy(&out), expected);
    }

    #[test]
    fn output_formats() {
        let object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "labels": {"a": "<b>"}}, "spec": {"replicas": 3, "x": [], "y": {}}});
        check("name", &object, "deployment.apps/web\n");
        check("jsonpath={.spec.replicas}", &object, "3");
        check(
            "custom-columns=NAME:.metadata.name,N:.spec.replicas,NO:.nothing",
            &object,
            "NAME   N     NO\nweb    3     <none>\n",
        );
        check(
            "json",
            &json!({"a": "<b>&", "n": [], "o": {}, "l": [1]}),
            "{\n    \"a\": \"\\u003cb\\u003e\\u0026\",\n    \"l\": [\n        1\n    ],\n    \"n\": [],\n    \"o\": {}\n}\n",
        );
        check(
            "json",
            &json!("\u{1b}\u{7f}\u{9b}"),
            "\"\\u001b\\u007f\\u009b\"\n",
        );
        check(
            "custom-columns=A:.a",
            &json!({"a": "\u{1b}[2J"}),
            "A\n^[[2J\n",
        );
        let list = list_of(vec![object.clone(), object]);
        check("name", &list, "deployment.apps/web\ndeployment.apps/web\n");
        check("jsonpath={.items[*].metadata.name}", &list, "web web");
        check("go-template={{len .items}}", &list, "2");
        OutputFormat::parse(Some("nonsense")).expect_err("no such form");
        OutputFormat::parse(Some("jsonpath=")).expect_err("no template");
    }
}
