//! Evaluates JSONPath templates.

use std::cmp::Ordering;

use serde_json::Value;

use super::{JsonPathError, Operand, PathSegment, Result, TemplateNode, text_of};

/// Maximum number of values that a path may find.
const MAX_VALUES: usize = 1_000_000;

/// Returns the error of a template that cannot be applied to a value.
pub fn eval_error(reason: &str) -> JsonPathError {
    JsonPathError(format!("error executing jsonpath: {reason}"))
}

pub(super) fn render(nodes: &[TemplateNode], value: &Value, out: &mut String) -> Result<()> {
    for node in nodes {
        match node {
            TemplateNode::Text(text) => out.push_str(text),
            TemplateNode::Path(steps) => {
                let found: Vec<String> =
                    walk(steps, vec![value])?.into_iter().map(text_of).collect();
                out.push_str(&found.join(" "));
            }
            TemplateNode::Range(steps, body) => {
                for found in walk(steps, vec![value])? {
                    render(body, found, out)?;
                }
            }
        }
    }
    Ok(())
}

pub(super) fn require_fields(nodes: &[TemplateNode], value: &Value) -> Result<()> {
    for node in nodes {
        let (TemplateNode::Path(steps) | TemplateNode::Range(steps, _)) = node else {
            continue;
        };
        let mut values = vec![value];
        for step in steps {
            let had_values = !values.is_empty();
            values = walk(std::slice::from_ref(step), values)?;
            if let PathSegment::Field(name) = step
                && had_values
                && values.is_empty()
            {
                return Err(eval_error(&format!("{name} is not found")));
            }
        }
        if let TemplateNode::Range(_, body) = node {
            values
                .into_iter()
                .try_for_each(|found| require_fields(body, found))?;
        }
    }
    Ok(())
}

pub(super) fn walk<'a>(steps: &[PathSegment], start: Vec<&'a Value>) -> Result<Vec<&'a Value>> {
    let mut values = start;
    for step in steps {
        let mut next = Vec::new();
        for value in values {
            apply(step, value, &mut next)?;
            if next.len() > MAX_VALUES {
                return Err(eval_error("the path finds too many values"));
            }
        }
        values = next;
    }
    Ok(values)
}

fn apply<'a>(step: &PathSegment, value: &'a Value, next: &mut Vec<&'a Value>) -> Result<()> {
    match step {
        PathSegment::Field(name) => next.extend(value.get(name)),
        PathSegment::Wildcard => children(value, next),
        PathSegment::Recursive => descend(value, next),
        PathSegment::Index(index) => {
            let Value::Array(items) = value else {
                return Ok(());
            };
            let position = from_start(*index, items.len());
            let found = usize::try_from(position).ok().and_then(|at| items.get(at));
            let length = items.len();
            let missing = || {
                eval_error(&format!(
                    "array index out of bounds: index {index}, length {length}"
                ))
            };
            next.push(found.ok_or_else(missing)?);
        }
        PathSegment::Slice(from, to, step) => {
            let Value::Array(items) = value else {
                return Ok(());
            };
            let clamp = |at: i64| {
                usize::try_from(at.max(0))
                    .unwrap_or(usize::MAX)
                    .min(items.len())
            };
            let from = clamp(from_start(from.unwrap_or(0), items.len()));
            let to = to.map_or(items.len(), |to| clamp(from_start(to, items.len())));
            let step = usize::try_from(*step).unwrap_or(1).max(1);
            next.extend(items.get(from..to).unwrap_or_default().iter().step_by(step));
        }
        PathSegment::Union(steps) => steps.iter().try_for_each(|step| apply(step, value, next))?,
        PathSegment::Filter(left, comparison) => {
            let Value::Array(items) = value else {
                return Ok(());
            };
            for item in items {
                if matches(left, comparison.as_ref(), item)? {
                    next.push(item);
                }
            }
        }
    }
    Ok(())
}

/// Converts a negative index, which counts from the end.
fn from_start(index: i64, length: usize) -> i64 {
    if index < 0 {
        index.saturating_add(i64::try_from(length).unwrap_or(i64::MAX))
    } else {
        index
    }
}

fn children<'a>(value: &'a Value, next: &mut Vec<&'a Value>) {
    match value {
        Value::Array(items) => next.extend(items),
        Value::Object(map) => next.extend(map.values()),
        _ => {}
    }
}

fn descend<'a>(value: &'a Value, next: &mut Vec<&'a Value>) {
    let mut inner = Vec::new();
    children(value, &mut inner);
    if !inner.is_empty() {
        next.push(value);
        for child in inner {
            descend(child, next);
        }
    }
}

fn matches(left: &Operand, comparison: Option<&(&str, Operand)>, item: &Value) -> Result<bool> {
    let left = operand(left, item)?;
    let Some((operator, right)) = comparison else {
        return Ok(left.is_some());
    };
    let right = operand(right, item)?;
    let (Some(left), Some(right)) = (left, right) else {
        return Ok(false);
    };
    Ok(match compare(left, right) {
        Some(Ordering::Less) => matches!(*operator, "<" | "<=" | "!="),
        Some(Ordering::Equal) => matches!(*operator, "==" | "<=" | ">="),
        Some(Ordering::Greater) => matches!(*operator, ">" | ">=" | "!="),
        None => *operator == "!=",
    })
}

fn operand<'a>(operand: &'a Operand, item: &'a Value) -> Result<Option<&'a Value>> {
    match operand {
        Operand::Literal(value) => Ok(Some(value)),
        Operand::Path(steps) => match walk(steps, vec![item])?.as_slice() {
            [] => Ok(None),
            [one] => Ok(Some(*one)),
            _ => Err(eval_error("can only compare one element at a time")),
        },
    }
}

/// Orders strings, booleans or numbers. Other values have an order only if they are equal.
pub fn compare(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        (Value::Number(left), Value::Number(right)) => match (left.as_i64(), right.as_i64()) {
            (Some(left), Some(right)) => Some(left.cmp(&right)),
            _ => left.as_f64()?.partial_cmp(&right.as_f64()?),
        },
        (left, right) => (left == right).then_some(Ordering::Equal),
    }
}
