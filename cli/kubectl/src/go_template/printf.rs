//! Formats values like Go's package `fmt`.

use std::iter::Peekable;
use std::str::Chars;

use serde_json::Value;

/// Maximum width and precision.
const MAX_WIDTH: usize = 10_000;

/// Formats a value like `%v`.
pub(super) fn text_of(value: &Value) -> String {
    go_format(value, |scalar| match scalar {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Number(number) if number.is_f64() => number.as_f64().unwrap_or_default().to_string(),
        other => other.to_string(),
    })
}

/// Formats maps and lists like Go's `%v`, and all other values with `scalar`.
pub(crate) fn go_format(value: &Value, scalar: fn(&Value) -> String) -> String {
    let item = |item| go_format(item, scalar);
    match value {
        Value::Array(items) => {
            format!("[{}]", items.iter().map(item).collect::<Vec<_>>().join(" "))
        }
        Value::Object(map) => {
            let entries: Vec<String> = map
                .iter()
                .map(|(key, value)| format!("{key}:{}", item(value)))
                .collect();
            format!("map[{}]", entries.join(" "))
        }
        other => scalar(other),
    }
}

/// Formats values like `fmt.Sprintf`. As in Go, a mistake in the format is marked with `%!` in the result.
pub(super) fn printf(format: &str, values: &[&Value]) -> String {
    let mut out = String::new();
    let mut values = values.iter().copied();
    let mut chars = format.chars().peekable();
    while let Some(c) = chars.next() {
        if c != '%' {
            out.push(c);
            continue;
        }
        let flags: String =
            std::iter::from_fn(|| chars.next_if(|c| "+-0# ".contains(*c))).collect();
        let width = digits(&mut chars);
        let precision = chars.next_if_eq(&'.').map(|_| digits(&mut chars));
        match chars.next() {
            None => out.push_str("%!(NOVERB)"),
            Some('%') => out.push('%'),
            Some(verb) => out.push_str(&match values.next() {
                None => format!("%!{verb}(MISSING)"),
                Some(value) => match convert(verb, precision, value) {
                    Some(text) => pad(text, &flags, width, value.is_number() && verb != 'c'),
                    None => format!("%!{verb}({})", with_type(value)),
                },
            }),
        }
    }
    let extra: Vec<String> = values.map(with_type).collect();
    if !extra.is_empty() {
        out.push_str(&format!("%!(EXTRA {})", extra.join(", ")));
    }
    out
}

fn digits(chars: &mut Peekable<Chars<'_>>) -> usize {
    let text: String = std::iter::from_fn(|| chars.next_if(char::is_ascii_digit)).collect();
    text.parse::<usize>().unwrap_or(0).min(MAX_WIDTH)
}

/// Returns `None` if the verb does not apply to the value.
fn convert(verb: char, precision: Option<usize>, value: &Value) -> Option<String> {
    let sign = if value.as_i64().is_some_and(i64::is_negative) {
        "-"
    } else {
        ""
    };
    let magnitude = value.as_i64().map(i64::unsigned_abs);
    Some(match (verb, value) {
        ('s' | 'v', Value::String(text)) => {
            text.chars().take(precision.unwrap_or(usize::MAX)).collect()
        }
        ('v', _)
        | ('s', Value::Array(_) | Value::Object(_))
        | ('t', Value::Bool(_))
        | ('g', Value::Number(_)) => text_of(value),
        ('T', _) => type_of(value).to_owned(),
        ('q', Value::String(_)) => value.to_string(),
        ('x', Value::String(text)) => text
            .bytes()
            .fold(String::new(), |hex, byte| hex + &format!("{byte:02x}")),
        ('X', _) => convert('x', precision, value)?.to_uppercase(),
        ('d', _) => format!("{sign}{:01$}", magnitude?, precision.unwrap_or(0)),
        ('x', _) => format!("{sign}{:x}", magnitude?),
        ('o', _) => format!("{sign}{:o}", magnitude?),
        ('b', _) => format!("{sign}{:b}", magnitude?),
        ('c', _) => char::from_u32(u32::try_from(value.as_u64()?).ok()?)?.to_string(),
        ('f' | 'F', _) => format!("{:.1$}", value.as_f64()?, precision.unwrap_or(6)),
        _ => return None,
    })
}

fn pad(mut text: String, flags: &str, width: usize, is_number: bool) -> String {
    if is_number && flags.contains('+') && !text.starts_with('-') {
        text.insert(0, '+');
    }
    let missing = width.saturating_sub(text.chars().count());
    if flags.contains('-') {
        text.push_str(&" ".repeat(missing));
    } else if flags.contains('0') {
        text.insert_str(
            usize::from(is_number && text.starts_with(['+', '-'])),
            &"0".repeat(missing),
        );
    } else {
        text.insert_str(0, &" ".repeat(missing));
    }
    text
}

fn with_type(value: &Value) -> String {
    if value.is_null() {
        text_of(value)
    } else {
        format!("{}={}", type_of(value), text_of(value))
    }
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}
