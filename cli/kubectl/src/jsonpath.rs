//! kubectl's JSONPath templates: text with expressions in `{…}`, with ranges, filters, unions and slices.

use serde_json::Value;

use crate::error::{Error, Result};

mod eval;
mod parse;

pub use eval::{compare, eval_error};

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
    Filter(Operand, Option<(Comparison, Operand)>),
    /// The value and all nested objects and lists (`..`).
    Recursive,
}

#[derive(Clone, Debug, PartialEq)]
enum Operand {
    Path(Vec<PathSegment>),
    Literal(Value),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

// === impl Template ===

impl Template {
    /// Parses a template.
    pub fn parse(text: &str) -> Result<Self> {
        parse::template(text).map(Self).map_err(|reason| parse_error(text, &reason))
    }

    /// Parses a single path, with or without braces and leading dot.
    pub fn relaxed(text: &str) -> Result<Self> {
        let inner = text.strip_prefix('{').and_then(|text| text.strip_suffix('}')).unwrap_or(text);
        let inner = inner.strip_prefix('.').unwrap_or(inner);
        if inner.is_empty() || inner.contains(['{', '}']) {
            return Err(parse_error(text, "it must be one path such as .metadata.name"));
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

fn parse_error(template: &str, reason: &str) -> Error {
    Error::Message(format!("error parsing jsonpath {template}, {reason}"))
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
