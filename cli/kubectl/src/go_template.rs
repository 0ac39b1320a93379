//! Go templates (`-o go-template`), as documented for Go's package `text/template`, with kubectl's functions.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::error::{Error, message};

mod eval;
mod functions;
mod parse;
mod printf;

pub(crate) use printf::go_format;

/// Parsed template.
#[derive(Clone, Debug)]
pub struct GoTemplate {
    nodes: Vec<Node>,
    /// Templates from `define` and `block`, by name.
    definitions: BTreeMap<String, Vec<Node>>,
}

/// Part of a template.
#[derive(Clone, Debug)]
enum Node {
    Text(String),
    /// Pipeline whose value is printed, unless it sets a variable.
    Action(Pipeline),
    /// `if`, `with` or `range`, with its body and its `else`.
    Control(Control, Pipeline, Vec<Node>, Vec<Node>),
    /// Call of a named template.
    Template(String, Option<Pipeline>),
    Break,
    Continue,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Control {
    If,
    With,
    Range,
}

/// Commands, each of which gets the value of the previous one as last argument.
#[derive(Clone, Debug, Default)]
struct Pipeline {
    /// Variables that get the value.
    variables: Vec<String>,
    /// Whether the variables exist already (`=` instead of `:=`).
    assigns: bool,
    commands: Vec<Vec<Operand>>,
}

/// Term, and the fields to select from its value.
#[derive(Clone, Debug)]
struct Operand {
    term: Term,
    fields: Vec<String>,
}

#[derive(Clone, Debug)]
enum Term {
    Dot,
    Variable(String),
    Literal(Value),
    Function(String),
    Pipeline(Pipeline),
}

// === impl GoTemplate ===

impl GoTemplate {
    /// Parses a template.
    pub fn parse(text: &str) -> Result<Self, Error> {
        parse::template(text)
    }

    /// Applies the template to a value. A missing field is `<no value>` or, without `allow_missing_keys`, an error.
    pub fn render(&self, value: &Value, allow_missing_keys: bool) -> Result<String, Error> {
        eval::render(self, value, allow_missing_keys)
    }
}

fn eval_error<T>(text: impl Into<String>) -> Result<T, Error> {
    message(format!("error executing template: {}", text.into()))
}

#[cfg(test)]
mod tests;
