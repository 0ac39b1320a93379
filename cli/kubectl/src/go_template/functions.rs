//! Functions of Go templates: the predefined ones, and `exists` and `base64decode` of kubectl.

use std::borrow::Cow;
use std::cmp::Ordering;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::printf::{printf, text_of};
use super::{Error, eval_error};

/// Part of the printed object, or the result of a function. Null stands for a missing value.
pub(super) type Data<'a> = Cow<'a, Value>;

/// Names of all functions.
pub(super) const NAMES: &[&str] = &[
    "and",
    "base64decode",
    "eq",
    "exists",
    "ge",
    "gt",
    "html",
    "index",
    "js",
    "le",
    "len",
    "lt",
    "ne",
    "not",
    "or",
    "print",
    "printf",
    "println",
    "slice",
    "urlquery",
];

/// Whether a value is not empty.
pub(super) fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}

/// Returns a part of a value. Parts of the printed object are not copied.
pub(super) fn select<'a>(value: &Data<'a>, part: impl Fn(&Value) -> Option<&Value>) -> Data<'a> {
    match *value {
        Cow::Borrowed(value) => part(value).map_or(Cow::Owned(Value::Null), Cow::Borrowed),
        Cow::Owned(ref value) => Cow::Owned(part(value).cloned().unwrap_or_default()),
    }
}

fn position(value: &Value) -> Option<usize> {
    usize::try_from(value.as_u64()?).ok()
}

/// Returns an entry of an object or an item of a list.
pub(super) fn index<'a>(value: &Data<'a>, key: &Value) -> Result<Data<'a>, Error> {
    match (value.as_ref(), key) {
        (Value::Object(_), Value::String(name)) => Ok(select(value, |object| object.get(name))),
        (Value::Array(items), Value::Number(_)) => {
            match position(key).filter(|at| *at < items.len()) {
                Some(at) => Ok(select(value, |list| list.get(at))),
                None => eval_error(format!("index out of range: {key}")),
            }
        }
        (Value::Null, _) => eval_error("index of untyped nil"),
        _ => eval_error(format!("cannot index this value with {key}")),
    }
}

/// Calls a function. The caller has handled the short circuit of `and` and `or`.
pub(super) fn call<'a>(name: &str, arguments: &[Data<'a>]) -> Result<Data<'a>, Error> {
    match (name, arguments) {
        ("and" | "or", [.., last]) => return Ok(last.clone()),
        ("index", [first, keys @ ..]) => {
            return keys
                .iter()
                .try_fold(first.clone(), |value, key| index(&value, key));
        }
        ("exists", [first, keys @ ..]) => {
            let found = keys
                .iter()
                .try_fold(first.clone(), |value, key| index(&value, key));
            return Ok(Cow::Owned(found.is_ok_and(|value| !value.is_null()).into()));
        }
        _ => {}
    }
    let values: Vec<&Value> = arguments.iter().map(|value| value.as_ref()).collect();
    let result: Value = match (name, values.as_slice()) {
        ("not", [value]) => (!is_true(value)).into(),
        ("len", [Value::String(text)]) => text.len().into(),
        ("len", [Value::Array(items)]) => items.len().into(),
        ("len", [Value::Object(map)]) => map.len().into(),
        ("slice", [value, bounds @ ..]) if bounds.len() <= 3 => {
            slice(value, bounds).map_or_else(|| eval_error("slice index out of range"), Ok)?
        }
        ("eq", [first, others @ ..]) if !others.is_empty() => others
            .iter()
            .try_fold(false, |found, other| {
                Ok::<_, Error>(found || equal(first, other)?)
            })?
            .into(),
        ("ne", [left, right]) => (!equal(left, right)?).into(),
        ("lt", [left, right]) => compare(left, right)?.is_lt().into(),
        ("le", [left, right]) => compare(left, right)?.is_le().into(),
        ("gt", [left, right]) => compare(left, right)?.is_gt().into(),
        ("ge", [left, right]) => compare(left, right)?.is_ge().into(),
        ("print", values) => print(values).into(),
        ("println", values) => {
            let texts: Vec<String> = values.iter().copied().map(text_of).collect();
            format!("{}\n", texts.join(" ")).into()
        }
        ("printf", [Value::String(format), values @ ..]) => printf(format, values).into(),
        ("html" | "js" | "urlquery", values) => print(values)
            .chars()
            .map(|c| escape(name, c))
            .collect::<String>()
            .into(),
        ("base64decode", [Value::String(text)]) => match STANDARD.decode(text) {
            // Replacing the invalid bytes would silently damage a key.
            Ok(bytes) => String::from_utf8(bytes)
                .or_else(|_| {
                    eval_error(
                        "base64decode: the data is binary; print it encoded, and use base64 -d",
                    )
                })?
                .into(),
            Err(error) => return eval_error(format!("base64 decode failed: {error}")),
        },
        _ => return eval_error(format!("wrong number or types of arguments for {name}")),
    };
    Ok(Cow::Owned(result))
}

fn slice(value: &Value, bounds: &[&Value]) -> Option<Value> {
    let bound = |at: usize, default: usize| {
        bounds
            .get(at)
            .map_or(Some(default), |bound| position(bound))
    };
    match value {
        Value::String(text) => text
            .get(bound(0, 0)?..bound(1, text.len())?)
            .map(Value::from),
        Value::Array(items) => Some(Value::Array(
            items.get(bound(0, 0)?..bound(1, items.len())?)?.to_vec(),
        )),
        _ => None,
    }
}

fn equal(left: &Value, right: &Value) -> Result<bool, Error> {
    match (left, right) {
        (Value::Null, _) | (_, Value::Null) | (Value::Bool(_), Value::Bool(_)) => Ok(left == right),
        _ => compare(left, right).map(Ordering::is_eq),
    }
}

fn compare(left: &Value, right: &Value) -> Result<Ordering, Error> {
    match api::json_path::compare(left, right) {
        Some(order) if left.is_string() || left.is_number() => Ok(order),
        _ => eval_error("incompatible types for comparison"),
    }
}

/// Joins values like Go's `fmt.Sprint`: with a blank between two values that are not strings.
fn print(values: &[&Value]) -> String {
    let mut text = String::new();
    let mut follows_string = true;
    for value in values {
        if !follows_string && !value.is_string() {
            text.push(' ');
        }
        text.push_str(&text_of(value));
        follows_string = value.is_string();
    }
    text
}

/// Escapes a character for the function `html`, `js` or `urlquery`.
fn escape(function: &str, c: char) -> String {
    match (function, c) {
        ("html", '<') => "&lt;".to_owned(),
        ("html", '>') => "&gt;".to_owned(),
        ("html", '&') => "&amp;".to_owned(),
        ("html", '"' | '\'') => format!("&#{};", u32::from(c)),
        ("js", '\\' | '"' | '\'') => format!("\\{c}"),
        ("js", '<' | '>' | '&' | '=' | '\0'..='\x1f') => format!("\\u{:04X}", u32::from(c)),
        ("urlquery", ' ') => "+".to_owned(),
        ("urlquery", _) => api::url_encoding::encode(&c.to_string()).to_string(),
        _ => c.to_string(),
    }
}
