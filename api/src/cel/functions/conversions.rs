//! Type conversion functions.

use jiff::{SignedDuration, Timestamp};

use super::super::types::CelType;
use super::super::value::{CelValue, EvalError, EvalResult};
use super::{FunctionDef, ONE, TRAVERSE, text};

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("dyn(T) dyn", ONE, |a| Ok(a[0].clone())),
    ("type(T) type", ONE, |a| {
        Ok(CelValue::Type(match &a[0] {
            CelValue::Type(_) => CelType::Type,
            value => value.kind(),
        }))
    }),
    ("bool(bool) bool", ONE, |a| Ok(a[0].clone())),
    ("bool(string) bool", ONE, |a| match text(&a[0])? {
        "true" | "True" | "TRUE" | "t" | "1" => Ok(CelValue::Bool(true)),
        "false" | "False" | "FALSE" | "f" | "0" => Ok(CelValue::Bool(false)),
        other => EvalError::other(format!(
            "strconv.ParseBool: parsing {other:?}: invalid syntax"
        )),
    }),
    ("int(int) int", ONE, int),
    ("int(uint) int", ONE, int),
    ("int(double) int", ONE, int),
    ("int(string) int", ONE, int),
    ("int(timestamp) int", ONE, int),
    ("int(duration) int", ONE, int),
    ("uint(uint) uint", ONE, uint),
    ("uint(int) uint", ONE, uint),
    ("uint(double) uint", ONE, uint),
    ("uint(string) uint", ONE, uint),
    ("double(double) double", ONE, double),
    ("double(int) double", ONE, double),
    ("double(uint) double", ONE, double),
    ("double(string) double", ONE, double),
    ("string(string) string", ONE, string),
    ("string(bool) string", ONE, string),
    ("string(int) string", ONE, string),
    ("string(uint) string", ONE, string),
    ("string(double) string", ONE, string),
    ("string(bytes) string", TRAVERSE, string),
    ("string(timestamp) string", ONE, string),
    ("string(duration) string", ONE, string),
    ("bytes(bytes) bytes", ONE, |a| Ok(a[0].clone())),
    ("bytes(string) bytes", TRAVERSE, |a| {
        Ok(CelValue::bytes(text(&a[0])?.as_bytes().to_vec()))
    }),
    ("timestamp(timestamp) timestamp", ONE, |a| Ok(a[0].clone())),
    ("timestamp(string) timestamp", ONE, |a| {
        let text = text(&a[0])?;
        let error = || EvalError::Other(format!("invalid timestamp: {text:?}"));
        timestamp(text).map(CelValue::Timestamp).ok_or_else(error)
    }),
    ("timestamp(int) timestamp", ONE, |a| {
        let time = Timestamp::from_second(super::int(&a[0])?);
        time.map(CelValue::Timestamp)
            .map_err(|_| EvalError::Other("timestamp overflow".into()))
    }),
    ("duration(duration) duration", ONE, |a| Ok(a[0].clone())),
    ("duration(string) duration", ONE, |a| {
        let text = text(&a[0])?;
        let error = || EvalError::Other(format!("time: invalid duration {text:?}"));
        formats::units::parse_signed_duration(text)
            .map(CelValue::Duration)
            .ok_or_else(error)
    }),
    ("duration(int) duration", ONE, |a| {
        Ok(CelValue::Duration(SignedDuration::from_nanos(super::int(
            &a[0],
        )?)))
    }),
];

fn int<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    let out_of_range = || EvalError::Other("integer overflow".into());
    match &a[0] {
        CelValue::Int(number) => Ok(CelValue::Int(*number)),
        CelValue::Uint(number) => i64::try_from(*number)
            .map(CelValue::Int)
            .map_err(|_| out_of_range()),
        CelValue::Double(number) if number.abs() < 9_223_372_036_854_775_807.0 => {
            Ok(CelValue::Int(*number as i64))
        }
        CelValue::Double(_) => Err(out_of_range()),
        CelValue::String(text) => {
            let parsed = text.parse::<i64>();
            parsed
                .map(CelValue::Int)
                .map_err(|_| not_a_number("ParseInt", text))
        }
        CelValue::Timestamp(time) => Ok(CelValue::Int(time.as_second())),
        CelValue::Duration(span) => i64::try_from(span.as_nanos())
            .map(CelValue::Int)
            .map_err(|_| out_of_range()),
        _ => Err(EvalError::NoOverload),
    }
}

fn uint<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    let out_of_range = || EvalError::Other("unsigned integer overflow".into());
    match &a[0] {
        CelValue::Uint(number) => Ok(CelValue::Uint(*number)),
        CelValue::Int(number) => u64::try_from(*number)
            .map(CelValue::Uint)
            .map_err(|_| out_of_range()),
        CelValue::Double(number) if (0.0..18_446_744_073_709_551_615.0).contains(number) => {
            Ok(CelValue::Uint(*number as u64))
        }
        CelValue::Double(_) => Err(out_of_range()),
        CelValue::String(text) => text
            .parse::<u64>()
            .map(CelValue::Uint)
            .map_err(|_| not_a_number("ParseUint", text)),
        _ => Err(EvalError::NoOverload),
    }
}

fn double<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    match &a[0] {
        CelValue::Double(number) => Ok(CelValue::Double(*number)),
        CelValue::Int(number) => Ok(CelValue::Double(*number as f64)),
        CelValue::Uint(number) => Ok(CelValue::Double(*number as f64)),
        CelValue::String(text) => text
            .parse::<f64>()
            .map(CelValue::Double)
            .map_err(|_| not_a_number("ParseFloat", text)),
        _ => Err(EvalError::NoOverload),
    }
}

fn not_a_number(function: &str, text: &str) -> EvalError {
    EvalError::Other(format!(
        "strconv.{function}: parsing {text:?}: invalid syntax"
    ))
}

fn string<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    match &a[0] {
        CelValue::String(_) => Ok(a[0].clone()),
        CelValue::Uint(number) => Ok(CelValue::text(number.to_string())),
        CelValue::Bytes(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) => Ok(CelValue::text(text)),
            Err(_) => EvalError::other("invalid UTF-8 in bytes, cannot convert to string"),
        },
        CelValue::Timestamp(time) => Ok(CelValue::text(time.to_string())),
        CelValue::Duration(span) => Ok(CelValue::text(duration_text(*span))),
        value @ (CelValue::Bool(_) | CelValue::Int(_) | CelValue::Double(_)) => {
            Ok(CelValue::text(value.to_string()))
        }
        _ => Err(EvalError::NoOverload),
    }
}

/// Formats a number like Go: the shortest digits that parse back to it, and an exponent for large and small numbers.
pub(in super::super) fn double_text(number: f64) -> String {
    if number.is_nan() {
        return "NaN".to_owned();
    }
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let scientific = format!("{number:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return scientific;
    };
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..21).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        _ => format!("{number}"),
    }
}

/// Formats a duration in seconds, such as `1.5s`.
pub(in super::super) fn duration_text(span: SignedDuration) -> String {
    let sign = if span.is_negative() { "-" } else { "" };
    let length = span.unsigned_abs();
    let fraction = format!(".{:09}", length.subsec_nanos());
    format!(
        "{sign}{}{}s",
        length.as_secs(),
        fraction.trim_end_matches('0').trim_end_matches('.')
    )
}

/// Parses an RFC 3339 timestamp.
pub(in super::super) fn timestamp(text: &str) -> Option<Timestamp> {
    // `Timestamp` also parses other ISO 8601 forms, so check for the `T` first.
    let is_rfc3339 = text.len() >= 20 && text.as_bytes()[10].eq_ignore_ascii_case(&b'T');
    is_rfc3339.then(|| text.parse().ok())?
}
