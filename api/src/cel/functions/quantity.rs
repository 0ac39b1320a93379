//! Kubernetes' `quantity` library.

use super::super::value::{CelValue, EvalError};
use super::{FunctionDef, ONE, OpaqueValue, TRAVERSE, int, opaque, text};
use crate::quantity::{Quantity, QuantityFormat};

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("quantity(string) Quantity", TRAVERSE, |a| {
        match text(&a[0])?.parse::<Quantity>() {
            Ok(quantity) => Ok(value(quantity)),
            Err(error) => EvalError::other(error.to_string()),
        }
    }),
    ("isQuantity(string) bool", TRAVERSE, |a| {
        Ok(CelValue::Bool(text(&a[0])?.parse::<Quantity>().is_ok()))
    }),
    // Kubernetes implements the first form, and documents the second.
    ("sign(Quantity) int", ONE, sign),
    ("Quantity.sign() int", ONE, sign),
    ("Quantity.isInteger() bool", ONE, |a| {
        Ok(CelValue::Bool(as_integer(quantity(&a[0])?).is_some()))
    }),
    ("Quantity.asInteger() int", ONE, |a| {
        match as_integer(quantity(&a[0])?) {
            Some(number) => Ok(CelValue::Int(number)),
            None => EvalError::other("cannot convert value to integer"),
        }
    }),
    ("Quantity.asApproximateFloat() double", ONE, |a| {
        Ok(CelValue::Double(quantity(&a[0])?.as_f64()))
    }),
    ("Quantity.isGreaterThan(Quantity) bool", ONE, |a| {
        Ok(CelValue::Bool(quantity(&a[0])? > quantity(&a[1])?))
    }),
    ("Quantity.isLessThan(Quantity) bool", ONE, |a| {
        Ok(CelValue::Bool(quantity(&a[0])? < quantity(&a[1])?))
    }),
    ("Quantity.compareTo(Quantity) int", ONE, |a| {
        Ok(CelValue::Int(quantity(&a[0])?.cmp(&quantity(&a[1])?) as i64))
    }),
    ("Quantity.add(Quantity) Quantity", ONE, |a| {
        Ok(value(quantity(&a[0])? + quantity(&a[1])?))
    }),
    ("Quantity.add(int) Quantity", ONE, |a| {
        Ok(value(quantity(&a[0])? + quantity_from_int(int(&a[1])?)))
    }),
    ("Quantity.sub(Quantity) Quantity", ONE, |a| {
        Ok(value(quantity(&a[0])? - quantity(&a[1])?))
    }),
    ("Quantity.sub(int) Quantity", ONE, |a| {
        Ok(value(quantity(&a[0])? - quantity_from_int(int(&a[1])?)))
    }),
];

fn sign<'a>(a: &[CelValue<'a>]) -> super::EvalResult<'a> {
    let quantity = quantity(&a[0])?;
    Ok(CelValue::Int(if quantity.is_zero() {
        0
    } else {
        1 - 2 * i64::from(quantity.is_negative())
    }))
}

fn quantity(value: &CelValue<'_>) -> Result<Quantity, EvalError> {
    match opaque(value)? {
        OpaqueValue::Quantity(quantity) => Ok(*quantity),
        _ => Err(EvalError::NoOverload),
    }
}

fn quantity_from_int(number: i64) -> Quantity {
    Quantity::from_value(number, QuantityFormat::DecimalExponent)
}

fn value<'a>(quantity: Quantity) -> CelValue<'a> {
    CelValue::Opaque(OpaqueValue::Quantity(quantity))
}

/// Returns the value if it is an integer that fits into `int`. `Quantity::value` saturates at `i64::MAX`, so
/// that value counts as too large.
fn as_integer(quantity: Quantity) -> Option<i64> {
    let value = quantity.value();
    (quantity.is_whole() && value != i64::MAX).then_some(value)
}
