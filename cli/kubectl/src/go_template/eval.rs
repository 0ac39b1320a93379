//! Evaluates Go templates.

use std::borrow::Cow;

use serde_json::Value;

use super::functions::{self, Data, is_true};
use super::printf::text_of;
use super::{Control, Error, GoTemplate, Node, Operand, Pipeline, Term, eval_error};

/// Maximum nesting of actions, including the actions in called templates.
const MAX_DEPTH: usize = 128;
/// Maximum size of the output.
const MAX_OUTPUT_BYTES: usize = 256 << 20;

/// How a list of nodes has ended.
#[derive(PartialEq, Eq)]
enum Flow {
    Next,
    Break,
    Continue,
}

struct Evaluator<'a> {
    template: &'a GoTemplate,
    allow_missing_keys: bool,
    /// Variables in scope, innermost last. `$` has an empty name.
    variables: Vec<(&'a str, Data<'a>)>,
    depth: usize,
    out: String,
}

pub(super) fn render(
    template: &GoTemplate,
    value: &Value,
    allow_missing_keys: bool,
) -> Result<String, Error> {
    let dot = Cow::Borrowed(value);
    let variables = vec![("", dot.clone())];
    let mut evaluator = Evaluator {
        template,
        allow_missing_keys,
        variables,
        depth: 0,
        out: String::new(),
    };
    evaluator.list(&template.nodes, &dot)?;
    Ok(evaluator.out)
}

// === impl Evaluator ===

impl<'a> Evaluator<'a> {
    fn list(&mut self, nodes: &'a [Node], dot: &Data<'a>) -> Result<Flow, Error> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return eval_error("exceeded maximum template depth");
        }
        let scope = self.variables.len();
        let mut flow = Flow::Next;
        for node in nodes {
            flow = self.node(node, dot)?;
            if self.out.len() > MAX_OUTPUT_BYTES {
                return eval_error("the output is too large");
            }
            if flow != Flow::Next {
                break;
            }
        }
        self.variables.truncate(scope);
        self.depth -= 1;
        Ok(flow)
    }

    fn node(&mut self, node: &'a Node, dot: &Data<'a>) -> Result<Flow, Error> {
        match node {
            Node::Text(text) => self.out.push_str(text),
            Node::Action(pipeline) => match &*self.pipeline(pipeline, dot)? {
                _ if !pipeline.variables.is_empty() => {}
                Value::Null => self.out.push_str("<no value>"),
                value => self.out.push_str(&text_of(value)),
            },
            Node::Control(control, pipeline, body, otherwise) => {
                let scope = self.variables.len();
                let value = self.pipeline(pipeline, dot)?;
                let flow = match control {
                    Control::Range if matches!(*value, Value::Bool(_) | Value::String(_)) => {
                        return eval_error(format!("range can't iterate over {}", text_of(&value)));
                    }
                    _ if !is_true(&value) => self.list(otherwise, dot)?,
                    Control::If => self.list(body, dot)?,
                    Control::With => self.list(body, &value)?,
                    Control::Range => self.range(pipeline, body, value)?,
                };
                self.variables.truncate(scope);
                return Ok(flow);
            }
            Node::Template(name, argument) => {
                let template = self.template;
                let Some(body) = template.definitions.get(name) else {
                    return eval_error(format!("template {name:?} not defined"));
                };
                let value = match argument {
                    Some(pipeline) => self.pipeline(pipeline, dot)?,
                    None => Cow::Owned(Value::Null),
                };
                let outer = std::mem::replace(&mut self.variables, vec![("", value.clone())]);
                self.list(body, &value)?;
                self.variables = outer;
            }
            Node::Break => return Ok(Flow::Break),
            Node::Continue => return Ok(Flow::Continue),
        }
        Ok(Flow::Next)
    }

    fn range(
        &mut self,
        pipeline: &'a Pipeline,
        body: &'a [Node],
        value: Data<'a>,
    ) -> Result<Flow, Error> {
        let keys: Box<dyn Iterator<Item = Value>> = match &*value {
            Value::Array(items) => Box::new((0..items.len()).map(Value::from)),
            Value::Object(map) => {
                let keys: Vec<Value> = map.keys().cloned().map(Value::from).collect();
                Box::new(keys.into_iter())
            }
            other => Box::new((0..other.as_i64().unwrap_or(0)).map(Value::from)),
        };
        for key in keys {
            let item = if value.is_number() {
                Cow::Owned(key.clone())
            } else {
                functions::index(&value, &key)?
            };
            for (name, value) in pipeline
                .variables
                .iter()
                .rev()
                .zip([item.clone(), Cow::Owned(key)])
            {
                *self.variable(name)? = value;
            }
            if self.list(body, &item)? == Flow::Break {
                break;
            }
        }
        Ok(Flow::Next)
    }

    fn variable(&mut self, name: &str) -> Result<&mut Data<'a>, Error> {
        match self.variables.iter_mut().rfind(|(known, _)| *known == name) {
            Some((_, value)) => Ok(value),
            None => eval_error(format!("undefined variable \"${name}\"")),
        }
    }

    fn pipeline(&mut self, pipeline: &'a Pipeline, dot: &Data<'a>) -> Result<Data<'a>, Error> {
        let mut piped = None;
        for command in &pipeline.commands {
            piped = Some(match command.as_slice() {
                [
                    Operand {
                        term: Term::Function(name),
                        ..
                    },
                    arguments @ ..,
                ] => self.call(name, arguments, piped.take(), dot)?,
                [operand] if piped.is_none() => self.operand(operand, dot)?,
                _ => return eval_error("can't give argument to non-function"),
            });
        }
        let value = piped.unwrap_or(Cow::Owned(Value::Null));
        for name in &pipeline.variables {
            if pipeline.assigns {
                *self.variable(name)? = value.clone();
            } else {
                self.variables.push((name.as_str(), value.clone()));
            }
        }
        Ok(value)
    }

    fn call(
        &mut self,
        name: &str,
        operands: &'a [Operand],
        piped: Option<Data<'a>>,
        dot: &Data<'a>,
    ) -> Result<Data<'a>, Error> {
        let mut arguments = Vec::new();
        for operand in operands {
            let value = self.operand(operand, dot)?;
            // `and` and `or` stop at the first argument that determines the result.
            if matches!((name, is_true(&value)), ("and", false) | ("or", true)) {
                return Ok(value);
            }
            arguments.push(value);
        }
        arguments.extend(piped);
        functions::call(name, &arguments)
    }

    fn operand(&mut self, operand: &'a Operand, dot: &Data<'a>) -> Result<Data<'a>, Error> {
        let mut value = match &operand.term {
            Term::Dot => dot.clone(),
            Term::Variable(name) => self.variable(name)?.clone(),
            Term::Literal(value) => Cow::Borrowed(value),
            Term::Function(name) => functions::call(name, &[])?,
            Term::Pipeline(pipeline) => self.pipeline(pipeline, dot)?,
        };
        for name in &operand.fields {
            if !value.is_object() && !value.is_null() {
                return eval_error(format!(
                    "can't evaluate field {name}: the value is not an object"
                ));
            }
            if !self.allow_missing_keys && value.get(name).is_none() {
                return eval_error(format!("map has no entry for key {name:?}"));
            }
            value = functions::select(&value, |object| object.get(name));
        }
        Ok(value)
    }
}
