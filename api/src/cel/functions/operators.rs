//! Operators, indexing and `size`.

use std::cmp::Ordering;

use jiff::SignedDuration;

use super::super::types::CelType;
use super::super::value::{CelKey, CelValue, EvalError, EvalResult};
use super::{Cost, FunctionDef, FunctionImpl, ONE, Overload, list};

const OVERFLOW: &str = "integer overflow";
const UNSIGNED_OVERFLOW: &str = "unsigned integer overflow";

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("_==_(T, T) bool", Cost::Compare, |a| {
        Ok(CelValue::Bool(a[0].equals(&a[1])))
    }),
    ("_!=_(T, T) bool", Cost::Compare, |a| {
        Ok(CelValue::Bool(!a[0].equals(&a[1])))
    }),
    ("!_(bool) bool", ONE, |a| match a[0] {
        CelValue::Bool(flag) => Ok(CelValue::Bool(!flag)),
        _ => Err(EvalError::NoOverload),
    }),
    ("-_(int) int", ONE, negate),
    ("-_(double) double", ONE, negate),
    ("-_(duration) duration", ONE, negate),
    ("_+_(int, int) int", ONE, add),
    ("_+_(uint, uint) uint", ONE, add),
    ("_+_(double, double) double", ONE, add),
    ("_+_(string, string) string", Cost::Concat, add),
    ("_+_(bytes, bytes) bytes", Cost::Concat, add),
    ("_+_(list<T>, list<T>) list<T>", ONE, add),
    ("_+_(timestamp, duration) timestamp", ONE, add),
    ("_+_(duration, timestamp) timestamp", ONE, add),
    ("_+_(duration, duration) duration", ONE, add),
    ("_-_(int, int) int", ONE, subtract),
    ("_-_(uint, uint) uint", ONE, subtract),
    ("_-_(double, double) double", ONE, subtract),
    ("_-_(timestamp, timestamp) duration", ONE, subtract),
    ("_-_(timestamp, duration) timestamp", ONE, subtract),
    ("_-_(duration, duration) duration", ONE, subtract),
    ("_*_(int, int) int", ONE, multiply),
    ("_*_(uint, uint) uint", ONE, multiply),
    ("_*_(double, double) double", ONE, multiply),
    ("_/_(int, int) int", ONE, divide),
    ("_/_(uint, uint) uint", ONE, divide),
    ("_/_(double, double) double", ONE, divide),
    ("_%_(int, int) int", ONE, modulo),
    ("_%_(uint, uint) uint", ONE, modulo),
    ("@in(T, list<T>) bool", Cost::Items { argument: 1 }, |a| {
        Ok(CelValue::Bool(
            list(&a[1])?.iter().any(|item| item.equals(&a[0])),
        ))
    }),
    ("@in(K, map<K, V>) bool", ONE, |a| match &a[1] {
        CelValue::Map(map) => Ok(CelValue::Bool(
            CelKey::from_value(&a[0]).is_some_and(|key| map.contains(&key)),
        )),
        _ => Err(EvalError::NoOverload),
    }),
    ("_[_](list<T>, int) T", ONE, |a| item(&a[0], &a[1])),
    ("_[_](map<K, V>, K) V", ONE, |a| item(&a[0], &a[1])),
    (
        "_[_](optional<list<T>>, int) optional<T>",
        ONE,
        optional_item,
    ),
    (
        "_[_](optional<map<K, V>>, K) optional<V>",
        ONE,
        optional_item,
    ),
    ("_[?_](list<T>, int) optional<T>", ONE, optional_item),
    ("_[?_](map<K, V>, K) optional<V>", ONE, optional_item),
    (
        "_[?_](optional<list<T>>, int) optional<T>",
        ONE,
        optional_item,
    ),
    (
        "_[?_](optional<map<K, V>>, K) optional<V>",
        ONE,
        optional_item,
    ),
    ("size(string) int", ONE, size),
    ("size(bytes) int", ONE, size),
    ("size(list<T>) int", ONE, size),
    ("size(map<K, V>) int", ONE, size),
    ("string.size() int", ONE, size),
    ("bytes.size() int", ONE, size),
    ("list<T>.size() int", ONE, size),
    ("map<K, V>.size() int", ONE, size),
];

/// Returns the overloads of `<`, `<=`, `>` and `>=`: two values of one type, or two numeric types.
pub(super) fn comparisons() -> Vec<Overload> {
    const NUMBERS: [CelType; 3] = [CelType::Int, CelType::Uint, CelType::Double];
    let same = [
        CelType::Bool,
        CelType::Int,
        CelType::Uint,
        CelType::Double,
        CelType::String,
        CelType::Bytes,
        CelType::Timestamp,
        CelType::Duration,
    ];
    let mut pairs: Vec<(CelType, CelType)> =
        same.into_iter().map(|kind| (kind.clone(), kind)).collect();
    for a in NUMBERS {
        pairs.extend(
            NUMBERS
                .into_iter()
                .filter(|b| *b != a)
                .map(|b| (a.clone(), b)),
        );
    }
    let operators: [(&'static str, FunctionImpl); 4] = [
        ("_<_", |a| compare(a, Ordering::is_lt)),
        ("_<=_", |a| compare(a, Ordering::is_le)),
        ("_>_", |a| compare(a, Ordering::is_gt)),
        ("_>=_", |a| compare(a, Ordering::is_ge)),
    ];
    let overload =
        |(name, run): (&'static str, FunctionImpl), (a, b): &(CelType, CelType)| Overload {
            name,
            is_member: false,
            arguments: vec![a.clone(), b.clone()],
            result: CelType::Bool,
            cost: if matches!(a, CelType::String | CelType::Bytes) {
                Cost::Compare
            } else {
                ONE
            },
            run,
        };
    operators
        .into_iter()
        .flat_map(|operator| pairs.iter().map(move |pair| overload(operator, pair)))
        .collect()
}

fn compare<'a>(a: &[CelValue<'a>], predicate: fn(Ordering) -> bool) -> EvalResult<'a> {
    // NaN has no order, so every comparison with it is false.
    Ok(CelValue::Bool(a[0].compare(&a[1]).is_some_and(predicate)))
}

fn checked<'a, T>(result: Option<T>, value: fn(T) -> CelValue<'a>, error: &str) -> EvalResult<'a> {
    result.map_or_else(|| EvalError::other(error), |result| Ok(value(result)))
}

fn negate<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    match a[0] {
        CelValue::Int(number) => checked(number.checked_neg(), CelValue::Int, OVERFLOW),
        CelValue::Double(number) => Ok(CelValue::Double(-number)),
        CelValue::Duration(span) => checked(span.checked_neg(), CelValue::Duration, OVERFLOW),
        _ => Err(EvalError::NoOverload),
    }
}

fn add<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    match (&a[0], &a[1]) {
        (CelValue::Int(a), CelValue::Int(b)) => checked(a.checked_add(*b), CelValue::Int, OVERFLOW),
        (CelValue::Uint(a), CelValue::Uint(b)) => {
            checked(a.checked_add(*b), CelValue::Uint, UNSIGNED_OVERFLOW)
        }
        (CelValue::Double(a), CelValue::Double(b)) => Ok(CelValue::Double(a + b)),
        (CelValue::String(a), CelValue::String(b)) => Ok(CelValue::text([&**a, &**b].concat())),
        (CelValue::Bytes(a), CelValue::Bytes(b)) => Ok(CelValue::bytes([&**a, &**b].concat())),
        (CelValue::List(a), CelValue::List(b)) => Ok(CelValue::List(a.concat(b))),
        (CelValue::Timestamp(time), CelValue::Duration(span))
        | (CelValue::Duration(span), CelValue::Timestamp(time)) => checked(
            time.checked_add(*span).ok(),
            CelValue::Timestamp,
            "timestamp overflow",
        ),
        (CelValue::Duration(a), CelValue::Duration(b)) => {
            checked(a.checked_add(*b), CelValue::Duration, OVERFLOW)
        }
        _ => Err(EvalError::NoOverload),
    }
}

fn subtract<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    match (&a[0], &a[1]) {
        (CelValue::Int(a), CelValue::Int(b)) => checked(a.checked_sub(*b), CelValue::Int, OVERFLOW),
        (CelValue::Uint(a), CelValue::Uint(b)) => {
            checked(a.checked_sub(*b), CelValue::Uint, UNSIGNED_OVERFLOW)
        }
        (CelValue::Double(a), CelValue::Double(b)) => Ok(CelValue::Double(a - b)),
        (CelValue::Timestamp(a), CelValue::Timestamp(b)) => {
            let nanoseconds = a.as_nanosecond() - b.as_nanosecond();
            let seconds = i64::try_from(nanoseconds / 1_000_000_000).unwrap_or_default();
            Ok(CelValue::Duration(SignedDuration::new(
                seconds,
                (nanoseconds % 1_000_000_000) as i32,
            )))
        }
        (CelValue::Timestamp(time), CelValue::Duration(span)) => checked(
            time.checked_sub(*span).ok(),
            CelValue::Timestamp,
            "timestamp overflow",
        ),
        (CelValue::Duration(a), CelValue::Duration(b)) => {
            checked(a.checked_sub(*b), CelValue::Duration, OVERFLOW)
        }
        _ => Err(EvalError::NoOverload),
    }
}

fn multiply<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    match (&a[0], &a[1]) {
        (CelValue::Int(a), CelValue::Int(b)) => checked(a.checked_mul(*b), CelValue::Int, OVERFLOW),
        (CelValue::Uint(a), CelValue::Uint(b)) => {
            checked(a.checked_mul(*b), CelValue::Uint, UNSIGNED_OVERFLOW)
        }
        (CelValue::Double(a), CelValue::Double(b)) => Ok(CelValue::Double(a * b)),
        _ => Err(EvalError::NoOverload),
    }
}

fn divide<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    match (&a[0], &a[1]) {
        (CelValue::Int(_), CelValue::Int(0)) | (CelValue::Uint(_), CelValue::Uint(0)) => {
            EvalError::other("division by zero")
        }
        (CelValue::Int(a), CelValue::Int(b)) => checked(a.checked_div(*b), CelValue::Int, OVERFLOW),
        (CelValue::Uint(a), CelValue::Uint(b)) => {
            checked(a.checked_div(*b), CelValue::Uint, UNSIGNED_OVERFLOW)
        }
        (CelValue::Double(a), CelValue::Double(b)) => Ok(CelValue::Double(a / b)),
        _ => Err(EvalError::NoOverload),
    }
}

fn modulo<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    match (&a[0], &a[1]) {
        (CelValue::Int(_), CelValue::Int(0)) | (CelValue::Uint(_), CelValue::Uint(0)) => {
            EvalError::other("modulus by zero")
        }
        (CelValue::Int(a), CelValue::Int(b)) => checked(a.checked_rem(*b), CelValue::Int, OVERFLOW),
        (CelValue::Uint(a), CelValue::Uint(b)) => {
            checked(a.checked_rem(*b), CelValue::Uint, UNSIGNED_OVERFLOW)
        }
        _ => Err(EvalError::NoOverload),
    }
}

fn size<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    Ok(CelValue::Int(a[0].size() as i64))
}

/// Returns a list element or a map value.
fn item<'a>(container: &CelValue<'a>, index: &CelValue<'a>) -> EvalResult<'a> {
    match container {
        CelValue::List(list) => {
            let Some(CelKey::Int(at)) = CelKey::from_value(index) else {
                return Err(EvalError::NoOverload);
            };
            let item = usize::try_from(at).ok().and_then(|at| list.get(at));
            item.ok_or(EvalError::OutOfBounds(at))
        }
        CelValue::Map(map) => {
            let key = CelKey::from_value(index).ok_or(EvalError::NoOverload)?;
            map.get(&key).ok_or_else(|| match &key {
                CelKey::String(name) => EvalError::NoKey(name.to_string()),
                other => EvalError::NoKey(other.value().to_string()),
            })
        }
        _ => Err(EvalError::NoOverload),
    }
}

/// Like [`item`], but returns an empty optional for a missing element.
fn optional_item<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    let container = match &a[0] {
        CelValue::Optional(None) => return Ok(CelValue::Optional(None)),
        CelValue::Optional(Some(container)) => container,
        container => container,
    };
    match item(container, &a[1]) {
        Ok(item) => Ok(CelValue::some(item)),
        Err(EvalError::NoKey(_) | EvalError::OutOfBounds(_)) => Ok(CelValue::Optional(None)),
        Err(error) => Err(error),
    }
}
