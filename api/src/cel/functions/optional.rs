//! Functions for optional values.

use std::sync::Arc;

use super::super::value::{CelValue, EvalError, EvalResult};
use super::{FunctionDef, ONE, list};

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("optional.of(T) optional<T>", ONE, |a| {
        Ok(CelValue::some(a[0].clone()))
    }),
    ("optional.none() optional<T>", ONE, |_| {
        Ok(CelValue::Optional(None))
    }),
    ("optional.ofNonZeroValue(T) optional<T>", ONE, |a| {
        Ok(CelValue::Optional(
            (!is_zero(&a[0])).then(|| Arc::new(a[0].clone())),
        ))
    }),
    ("optional<T>.hasValue() bool", ONE, |a| {
        Ok(CelValue::Bool(optional(&a[0])?.is_some()))
    }),
    ("optional<T>.value() T", ONE, |a| match optional(&a[0])? {
        Some(value) => Ok((**value).clone()),
        None => EvalError::other("optional.none() dereference"),
    }),
    ("optional<T>.or(optional<T>) optional<T>", ONE, |a| {
        Ok(if optional(&a[0])?.is_some() {
            a[0].clone()
        } else {
            a[1].clone()
        })
    }),
    ("optional<T>.orValue(T) T", ONE, |a| {
        Ok(optional(&a[0])?
            .as_ref()
            .map_or_else(|| a[1].clone(), |value| (**value).clone()))
    }),
    ("list<T>.first() optional<T>", ONE, |a| {
        Ok(CelValue::Optional(list(&a[0])?.get(0).map(Arc::new)))
    }),
    ("list<T>.last() optional<T>", ONE, |a| {
        let items = list(&a[0])?;
        Ok(CelValue::Optional(
            items.get(items.len().saturating_sub(1)).map(Arc::new),
        ))
    }),
    (
        "optional.unwrap(list<optional<T>>) list<T>",
        ONE,
        present_values,
    ),
    ("list<optional<T>>.unwrapOpt() list<T>", ONE, present_values),
];

fn present_values<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    let items = list(&a[0])?;
    let mut values = Vec::new();
    crate::work::charge(items.len());
    for item in items.iter() {
        values.extend(optional(&item)?.as_deref().cloned());
    }
    Ok(CelValue::list(values))
}

fn optional<'v, 'a>(value: &'v CelValue<'a>) -> Result<&'v Option<Arc<CelValue<'a>>>, EvalError> {
    match value {
        CelValue::Optional(value) => Ok(value),
        _ => Err(EvalError::NoOverload),
    }
}

fn is_zero(value: &CelValue<'_>) -> bool {
    match value {
        CelValue::Null => true,
        CelValue::Bool(flag) => !flag,
        CelValue::Int(number) => *number == 0,
        CelValue::Uint(number) => *number == 0,
        CelValue::Double(number) => *number == 0.0,
        CelValue::String(text) => text.is_empty(),
        CelValue::Bytes(bytes) => bytes.is_empty(),
        CelValue::List(list) => list.len() == 0,
        CelValue::Map(map) => map.len() == 0,
        CelValue::Duration(span) => span.is_zero(),
        CelValue::Optional(value) => value.is_none(),
        CelValue::Timestamp(_) | CelValue::Type(_) | CelValue::Opaque(_) => false,
    }
}

/// Wraps a result into an optional; a missing key or field gives an empty one.
pub(in super::super) fn from_result<'a>(result: EvalResult<'a>) -> EvalResult<'a> {
    match result {
        Ok(value) => Ok(CelValue::some(value)),
        Err(EvalError::NoKey(_)) => Ok(CelValue::Optional(None)),
        Err(error) => Err(error),
    }
}
