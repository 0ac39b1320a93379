//! JSONPath in the dialect of Kubernetes: kubectl's templates, which are text with expressions in `{…}`, and the paths
//! by which CRDs refer to fields.

use serde_json::Value;

mod eval;
mod parse;

pub use eval::{compare, eval_error};

type Result<T> = std::result::Result<T, JsonPathError>;

/// Template that is invalid, or cannot be applied to a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct JsonPathError(String);

/// Parsed path of a CRD: `.spec.replicas`, `.status.conditions[?(@.type=="Ready")].status`.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonPath {
    text: Box<str>,
    segments: Vec<PathSegment>,
}

/// Parsed template.
#[derive(Clone, Debug, PartialEq)]
pub struct Template(Vec<TemplateNode>);

/// Part of a template.
#[derive(Clone, Debug, PartialEq)]
enum TemplateNode {
    /// Literal text.
    Text(String),
    /// Values that a path finds, separated by blanks.
    Path(Vec<PathSegment>),
    /// `{range …}…{end}`: the body, once for each value that the path finds.
    Range(Vec<PathSegment>, Vec<TemplateNode>),
}

/// Segment of a path. Maps each value to the values that it selects.
#[derive(Clone, Debug, PartialEq)]
enum PathSegment {
    /// Field of an object.
    Field(String),
    /// All fields or items (`*`).
    Wildcard,
    /// Item of a list; negative indexes count from the end.
    Index(i64),
    /// Items from start to end (exclusive), with a step.
    Slice(Option<i64>, Option<i64>, i64),
    /// Values that any of the segments selects.
    Union(Vec<PathSegment>),
    /// Items for which the comparison is true, or for which the operand exists if there is no comparison.
    Filter(Operand, Option<(&'static str, Operand)>),
    /// The value and all nested objects and lists (`..`).
    Recursive,
}

#[derive(Clone, Debug, PartialEq)]
enum Operand {
    Path(Vec<PathSegment>),
    Literal(Value),
}

// === impl JsonPath ===

impl JsonPath {
    /// Parses a path, with or without braces and leading dot; `None` if it is invalid, or has slices, unions or `..`.
    pub fn parse(text: &str) -> Option<JsonPath> {
        let inner = text.trim();
        let inner = inner
            .strip_prefix('{')
            .and_then(|rest| rest.strip_suffix('}'))
            .unwrap_or(inner);
        let dot = if inner.starts_with(['.', '[', '$']) {
            ""
        } else {
            "."
        };
        // Error ignored: callers only need to know that the path is invalid.
        let segments = parse::path(&format!("{dot}{inner}")).ok()?;
        segments.iter().all(is_simple).then(|| JsonPath {
            text: text.into(),
            segments,
        })
    }

    /// Returns the path as it was written.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the first value at the path; `None` also if an index is out of bounds.
    pub fn first<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        eval::walk(&self.segments, vec![value])
            .ok()?
            .into_iter()
            .next()
    }

    /// Returns the field names if the path consists only of fields.
    pub fn fields(&self) -> Option<Vec<&str>> {
        self.segments
            .iter()
            .map(|segment| {
                if let PathSegment::Field(name) = segment {
                    Some(name.as_str())
                } else {
                    None
                }
            })
            .collect()
    }
}

/// Whether a CRD may use a segment. The server evaluates such paths, so none may visit a value more than once.
fn is_simple(segment: &PathSegment) -> bool {
    match segment {
        PathSegment::Field(_) | PathSegment::Wildcard | PathSegment::Index(_) => true,
        PathSegment::Filter(Operand::Path(path), None | Some((_, Operand::Literal(_)))) => {
            path.iter().all(is_simple)
        }
        _ => false,
    }
}

// === impl Template ===

impl Template {
    /// Parses a template.
    pub fn parse(text: &str) -> Result<Self> {
        parse::template(text)
            .map(Self)
            .map_err(|reason| parse_error(text, &reason.to_string()))
    }

    /// Parses a single path, with or without braces and leading dot.
    pub fn relaxed(text: &str) -> Result<Self> {
        let inner = text
            .strip_prefix('{')
            .and_then(|text| text.strip_suffix('}'))
            .unwrap_or(text);
        let inner = inner.strip_prefix('.').unwrap_or(inner);
        if inner.is_empty() || inner.contains(['{', '}']) {
            return Err(parse_error(
                text,
                "it must be one path such as .metadata.name",
            ));
        }
        let dot = if inner.starts_with('[') { "" } else { "." };
        Self::parse(&format!("{{{dot}{inner}}}"))
    }

    /// Applies the template to a value. Missing fields result in empty text.
    pub fn render(&self, value: &Value) -> Result<String> {
        let mut out = String::new();
        eval::render(&self.0, value, &mut out)?;
        Ok(out)
    }

    /// Fails if the template names a field that the value does not have.
    pub fn require_fields(&self, value: &Value) -> Result<()> {
        eval::require_fields(&self.0, value)
    }

    /// Returns all values that the paths of the template find.
    pub fn find<'a>(&self, value: &'a Value) -> Result<Vec<&'a Value>> {
        let mut found = Vec::new();
        for node in &self.0 {
            if let TemplateNode::Path(steps) = node {
                found.extend(eval::walk(steps, vec![value])?);
            }
        }
        Ok(found)
    }
}

fn parse_error(template: &str, reason: &str) -> JsonPathError {
    JsonPathError(format!("error parsing jsonpath {template}, {reason}"))
}

/// Formats a value for template output: strings without quotes, objects and lists as JSON.
pub fn text_of(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests;
