//! String functions: the standard ones, version 2 of CEL's strings extension, and Kubernetes' regex functions.

use super::super::value::{CelString, CelValue, EvalError, EvalResult};
use super::{Cost, FunctionDef, ONE, TRAVERSE, conversions, int, list, text};
use crate::schema::structural::compile_regex;

const TRAVERSE_TWICE: Cost = Cost::Traverse {
    argument: 0,
    times: 2.0,
};
/// Maximum number of decimal places in a format string.
const MAX_PRECISION: usize = 1000;
/// Number of decimal places if a format string has none.
const DEFAULT_PRECISION: usize = 6;

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("string.contains(string) bool", Cost::Search, |a| {
        Ok(CelValue::Bool(text(&a[0])?.contains(text(&a[1])?)))
    }),
    (
        "string.startsWith(string) bool",
        Cost::Traverse {
            argument: 1,
            times: 1.0,
        },
        |a| Ok(CelValue::Bool(text(&a[0])?.starts_with(text(&a[1])?))),
    ),
    (
        "string.endsWith(string) bool",
        Cost::Traverse {
            argument: 1,
            times: 1.0,
        },
        |a| Ok(CelValue::Bool(text(&a[0])?.ends_with(text(&a[1])?))),
    ),
    ("string.matches(string) bool", Cost::Regex, matches),
    ("matches(string, string) bool", Cost::Regex, matches),
    ("string.find(string) string", Cost::Regex, |a| {
        let content = text(&a[0])?;
        with_regex(&a[1], |found| {
            found
                .find(content)
                .map_or("", |found| found.as_str())
                .to_owned()
        })
        .map(CelValue::text)
    }),
    ("string.findAll(string) list<string>", Cost::Regex, |a| {
        find_all(a, i64::MAX)
    }),
    (
        "string.findAll(string, int) list<string>",
        Cost::Regex,
        |a| find_all(a, int(&a[2])?),
    ),
    ("string.charAt(int) string", ONE, |a| {
        let content = text(&a[0])?;
        let at = int(&a[1])?;
        let count = content.chars().count() as i64;
        match usize::try_from(at) {
            Ok(index) if at <= count => Ok(CelValue::text(
                content.chars().skip(index).take(1).collect::<String>(),
            )),
            _ => out_of_range(at),
        }
    }),
    ("string.indexOf(string) int", TRAVERSE, |a| index_of(a, 0)),
    ("string.indexOf(string, int) int", TRAVERSE, |a| {
        index_of(a, int(&a[2])?)
    }),
    ("string.lastIndexOf(string) int", TRAVERSE, |a| {
        last_index_of(a, None)
    }),
    ("string.lastIndexOf(string, int) int", TRAVERSE, |a| {
        last_index_of(a, Some(int(&a[2])?))
    }),
    ("string.lowerAscii() string", TRAVERSE, |a| {
        Ok(CelValue::text(text(&a[0])?.to_ascii_lowercase()))
    }),
    ("string.upperAscii() string", TRAVERSE, |a| {
        Ok(CelValue::text(text(&a[0])?.to_ascii_uppercase()))
    }),
    ("string.trim() string", TRAVERSE, |a| {
        Ok(CelValue::text(text(&a[0])?.trim()))
    }),
    (
        "string.replace(string, string) string",
        TRAVERSE_TWICE,
        |a| {
            Ok(CelValue::text(
                text(&a[0])?.replace(text(&a[1])?, text(&a[2])?),
            ))
        },
    ),
    (
        "string.replace(string, string, int) string",
        TRAVERSE_TWICE,
        |a| {
            let content = text(&a[0])?;
            let from = text(&a[1])?;
            let to = text(&a[2])?;
            Ok(CelValue::text(match usize::try_from(int(&a[3])?) {
                Ok(count) => content.replacen(from, to, count),
                // A negative count means no limit.
                Err(_) => content.replace(from, to),
            }))
        },
    ),
    ("string.split(string) list<string>", TRAVERSE_TWICE, |a| {
        split(a, -1)
    }),
    (
        "string.split(string, int) list<string>",
        TRAVERSE_TWICE,
        |a| split(a, int(&a[2])?),
    ),
    ("string.substring(int) string", TRAVERSE, |a| {
        substring(text(&a[0])?, int(&a[1])?, None)
    }),
    ("string.substring(int, int) string", TRAVERSE, |a| {
        substring(text(&a[0])?, int(&a[1])?, Some(int(&a[2])?))
    }),
    (
        "list<string>.join() string",
        Cost::Result { times: 2.0 },
        |a| join(a, ""),
    ),
    (
        "list<string>.join(string) string",
        Cost::Result { times: 2.0 },
        |a| join(a, text(&a[1])?),
    ),
    ("string.format(list<dyn>) string", TRAVERSE, format),
    ("strings.quote(string) string", TRAVERSE, |a| {
        Ok(CelValue::text(quote(text(&a[0])?)))
    }),
    ("jsonpatch.escapeKey(string) string", TRAVERSE, |a| {
        Ok(CelValue::text(
            text(&a[0])?.replace('~', "~0").replace('/', "~1"),
        ))
    }),
];

fn out_of_range<'a>(at: i64) -> EvalResult<'a> {
    EvalError::other(format!("index out of range: {at}"))
}

fn with_regex<T>(
    pattern: &CelValue<'_>,
    apply: impl FnOnce(&regex::Regex) -> T,
) -> Result<T, EvalError> {
    let CelValue::String(pattern) = pattern else {
        return Err(EvalError::NoOverload);
    };
    if let CelString::Pattern(pattern) = pattern
        && let Some(compiled) = pattern.compiled()
    {
        return Ok(apply(compiled));
    }
    match compile_regex(pattern) {
        Ok(compiled) => Ok(apply(&compiled)),
        Err(error) => Err(EvalError::Other(format!("error parsing regexp: {error}"))),
    }
}

fn matches<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    let content = text(&a[0])?;
    with_regex(&a[1], |regex| regex.is_match(content)).map(CelValue::Bool)
}

fn find_all<'a>(a: &[CelValue<'a>], limit: i64) -> EvalResult<'a> {
    let content = text(&a[0])?;
    // A negative count means no limit.
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let found = with_regex(&a[1], |regex| {
        regex
            .find_iter(content)
            .take(limit)
            .map(|found| CelValue::text(found.as_str()))
            .collect()
    });
    found.map(CelValue::list)
}

/// Returns the byte offset of a character; the length of the string for the position after the last character.
fn byte_offset(content: &str, index: i64) -> Option<usize> {
    let index = usize::try_from(index).ok()?;
    content
        .char_indices()
        .map(|(at, _)| at)
        .chain([content.len()])
        .nth(index)
}

fn index_of<'a>(a: &[CelValue<'a>], from: i64) -> EvalResult<'a> {
    let content = text(&a[0])?;
    let searched = text(&a[1])?;
    if searched.is_empty() {
        return Ok(CelValue::Int(from));
    }
    let Some(start) = byte_offset(content, from) else {
        return out_of_range(from);
    };
    let found = content[start..]
        .find(searched)
        .map(|at| content[..start + at].chars().count() as i64);
    Ok(CelValue::Int(found.unwrap_or(-1)))
}

fn last_index_of<'a>(a: &[CelValue<'a>], last: Option<i64>) -> EvalResult<'a> {
    let content = text(&a[0])?;
    let searched = text(&a[1])?;
    let count = content.chars().count() as i64;
    let last = last.unwrap_or(count);
    if searched.is_empty() {
        return Ok(CelValue::Int(last.min(count)));
    }
    if last < 0 {
        return out_of_range(last);
    }
    let Some(start) = byte_offset(content, last.min(count)) else {
        return out_of_range(last);
    };
    // The match may start at this character and end after it.
    let end = (start + searched.len()).min(content.len());
    let end = (end..=content.len())
        .find(|end| content.is_char_boundary(*end))
        .unwrap_or(content.len());
    let found = content[..end]
        .rfind(searched)
        .map(|at| content[..at].chars().count() as i64);
    Ok(CelValue::Int(found.unwrap_or(-1)))
}

fn split<'a>(a: &[CelValue<'a>], limit: i64) -> EvalResult<'a> {
    let content = text(&a[0])?;
    let separator = text(&a[1])?;
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    if limit == 0 {
        return Ok(CelValue::list(Vec::new()));
    }
    if separator.is_empty() {
        let mut parts: Vec<String> = content.chars().take(limit - 1).map(String::from).collect();
        let rest: String = content.chars().skip(limit - 1).collect();
        if !rest.is_empty() {
            parts.push(rest);
        }
        return Ok(CelValue::list(
            parts.into_iter().map(CelValue::text).collect(),
        ));
    }
    Ok(CelValue::list(
        content
            .splitn(limit, separator)
            .map(CelValue::text)
            .collect(),
    ))
}

fn substring<'a>(content: &str, from: i64, to: Option<i64>) -> EvalResult<'a> {
    let Some(start) = byte_offset(content, from) else {
        return out_of_range(from);
    };
    let to = to.unwrap_or_else(|| content.chars().count() as i64);
    let Some(end) = byte_offset(content, to) else {
        return out_of_range(to);
    };
    if start > end {
        return EvalError::other(format!("invalid substring range. start: {from}, end: {to}"));
    }
    Ok(CelValue::text(&content[start..end]))
}

fn join<'a>(a: &[CelValue<'a>], separator: &str) -> EvalResult<'a> {
    let mut joined = String::new();
    for (at, item) in list(&a[0])?.iter().enumerate() {
        if at > 0 {
            joined.push_str(separator);
        }
        joined.push_str(text(&item)?);
    }
    Ok(CelValue::text(joined))
}

fn quote(content: &str) -> String {
    let mut out = String::from("\"");
    for ch in content.chars() {
        match ch {
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{b}' => out.push_str("\\v"),
            '\\' => out.push_str("\\\\"),
            '"' => out.push_str("\\\""),
            other => out.push(other),
        }
    }
    out + "\""
}

/// Implements `'%s has %d'.format([name, count])`.
fn format<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    let pattern = text(&a[0])?;
    let arguments = list(&a[1])?;
    let mut out = String::new();
    let mut next = 0;
    let mut chars = pattern.chars().peekable();
    while let Some(ch) = chars.next() {
        if ch != '%' {
            out.push(ch);
            continue;
        }
        if chars.next_if_eq(&'%').is_some() {
            out.push('%');
            continue;
        }
        let mut precision = DEFAULT_PRECISION;
        if chars.next_if_eq(&'.').is_some() {
            let mut digits = String::new();
            while let Some(digit) = chars.next_if(char::is_ascii_digit) {
                digits.push(digit);
            }
            match digits.parse::<usize>() {
                Ok(digits) if digits <= MAX_PRECISION => precision = digits,
                _ => return EvalError::other("error while parsing precision"),
            }
        }
        let Some(verb) = chars.next() else {
            return EvalError::other("unexpected end of string");
        };
        let Some(argument) = arguments.get(next) else {
            return EvalError::other(format!("index {next} out of range"));
        };
        next += 1;
        out.push_str(&format_argument(verb, precision, &argument)?);
    }
    Ok(CelValue::text(out))
}

fn format_argument(
    verb: char,
    precision: usize,
    value: &CelValue<'_>,
) -> Result<String, EvalError> {
    let wrong_type = |message: &str| {
        EvalError::Other(format!(
            "error during formatting: {message}, was given {}",
            value.kind().name()
        ))
    };
    let double = |message: &str| match value {
        CelValue::Double(number) => Ok(*number),
        CelValue::Int(number) => Ok(*number as f64),
        CelValue::Uint(number) => Ok(*number as f64),
        _ => Err(wrong_type(message)),
    };
    let digits = |number: u64| match verb {
        'b' => format!("{number:b}"),
        'o' => format!("{number:o}"),
        'x' => format!("{number:x}"),
        _ => format!("{number:X}"),
    };
    let hex = |bytes: &[u8]| -> String {
        bytes
            .iter()
            .map(|byte| format!("{:0>2}", digits(u64::from(*byte))))
            .collect()
    };

    match (verb, value) {
        ('s', _) | ('d', CelValue::Int(_) | CelValue::Uint(_)) => Ok(format_value(value)),
        ('d' | 'f', CelValue::Double(number)) if !number.is_finite() => Ok(format_value(value)),
        ('d', _) => Err(wrong_type("decimal clause can only be used on integers")),
        ('f', _) => Ok(format!(
            "{:.precision$}",
            double("fixed-point clause can only be used on doubles")?
        )),
        ('e', _) => {
            let text = format!(
                "{:.precision$e}",
                double("scientific clause can only be used on doubles")?
            );
            let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
            let exponent: i32 = exponent.parse().unwrap_or_default();
            Ok(format!("{digits}e{exponent:+03}"))
        }
        ('b' | 'o' | 'x' | 'X', CelValue::Int(number)) => {
            let sign = if *number < 0 { "-" } else { "" };
            Ok(format!("{sign}{}", digits(number.unsigned_abs())))
        }
        ('b' | 'o' | 'x' | 'X', CelValue::Uint(number)) => Ok(digits(*number)),
        ('b', CelValue::Bool(flag)) => Ok(digits(u64::from(*flag))),
        ('b', _) => Err(wrong_type(
            "only integers and bools can be formatted as binary",
        )),
        ('o', _) => Err(wrong_type("octal clause can only be used on integers")),
        ('x' | 'X', CelValue::String(text)) => Ok(hex(text.as_bytes())),
        ('x' | 'X', CelValue::Bytes(bytes)) => Ok(hex(&bytes[..])),
        ('x' | 'X', _) => Err(wrong_type(
            "only integers, byte buffers, and strings can be formatted as hex",
        )),
        _ => EvalError::other(format!("unrecognized formatting clause \"{verb}\"")),
    }
}

/// Formats a value for `%s`: strings without quotes.
fn format_value(value: &CelValue<'_>) -> String {
    match value {
        CelValue::String(text) => text.to_string(),
        CelValue::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        CelValue::Uint(number) => number.to_string(),
        CelValue::Double(number) if number.is_infinite() => if *number > 0.0 {
            "Infinity"
        } else {
            "-Infinity"
        }
        .to_owned(),
        CelValue::Timestamp(time) => time.to_string(),
        CelValue::Duration(span) => conversions::duration_text(*span),
        CelValue::List(list) => {
            let items: Vec<String> = list.iter().map(|item| format_element(&item)).collect();
            format!("[{}]", items.join(", "))
        }
        CelValue::Map(map) => {
            let entry = |key: &super::super::value::CelKey| {
                let value = map
                    .get(key)
                    .map_or_else(String::new, |value| format_element(&value));
                format!("{}:{value}", format_element(&key.value()))
            };
            let entries: Vec<String> = map.keys().iter().map(entry).collect();
            format!("{{{}}}", entries.join(", "))
        }
        other => other.to_string(),
    }
}

/// Formats an element of a list or map for `%s`: in CEL syntax, as version 2 of the strings extension does.
fn format_element(value: &CelValue<'_>) -> String {
    match value {
        CelValue::String(text) => crate::field_error::quote(text),
        CelValue::Double(number) if number.is_finite() => format!("{number:.6}"),
        CelValue::Bytes(_) | CelValue::Timestamp(_) | CelValue::Duration(_) => value.to_string(),
        other => format_value(other),
    }
}
