//! Checks the keys and types of one document, and converts its values to their long, normalized
//! form.

use formats::units::{format_duration, parse_compose_duration};

use crate::error::{Diagnostic, Result, key_path, suggest};
use crate::node::{Node, Value};
use crate::schema::Type;
use crate::syntax::{Origin, string_as};
use crate::units::parse_bytes;

/// Converts the value at `path`. Null passes, because it keeps the value of an earlier file.
pub(crate) fn convert(
    origin: &mut Origin<'_, '_>,
    node: &mut Node,
    expected: &Type,
    path: &str,
) -> Result<()> {
    if node.is_null() {
        return Ok(());
    }
    match (expected, &mut node.value) {
        (Type::Any, _) => Ok(()),
        (Type::StringAs(key, inner), _) => {
            string_as(node, key);
            convert(origin, node, inner, path)
        }
        (Type::Converted(function, inner), _) => {
            function(origin, node).map_err(|error| error.below(path))?;
            convert(origin, node, inner, path)
        }
        (
            Type::Merged(_, inner)
            | Type::Required(inner)
            | Type::Nullable(inner)
            | Type::Kept(inner),
            _,
        )
        | (Type::NumberOr(inner), Value::Map(_)) => convert(origin, node, inner, path),
        (Type::List(item, _), Value::List(items)) => {
            for (index, node) in items.iter_mut().enumerate() {
                convert(origin, node, item, &format!("{path}[{index}]"))?;
            }
            Ok(())
        }
        (Type::Map(_) | Type::Pairs(_) | Type::Object(_), Value::Map(entries)) => {
            for (key, node) in entries {
                let child = match expected {
                    Type::Pairs(_) => &Type::Scalar,
                    Type::Object(fields)
                        if !key.starts_with("x-")
                            && fields.iter().all(|(field, _)| *field != key) =>
                    {
                        let known = fields.iter().map(|field| field.0);
                        let remedy = suggest(key, known, "remove it, or check its indentation");
                        return Err(Diagnostic::at(node, format!("unknown key {key:?}{remedy}"))
                            .below(path));
                    }
                    _ => expected.child(key),
                };
                convert(origin, node, child, &key_path(path, key))?;
            }
            Ok(())
        }
        _ => {
            node.value =
                scalar(node, expected).ok_or_else(|| mismatch(node, expected).below(path))?;
            Ok(())
        }
    }
}

/// Returns the normalized value of a scalar. Strings are parsed, because variables only give
/// strings.
fn scalar(node: &Node, expected: &Type) -> Option<Value> {
    let text = node.scalar_text()?;
    let whole = || match node.value {
        Value::Float(number) => (number.abs() < i64::MAX as f64).then_some(number as i64),
        _ => text.parse::<i64>().ok(),
    };
    Some(match expected {
        Type::Text => node.as_str()?.into(),
        Type::OneOf(known) => node.as_str().filter(|text| known.contains(text))?.into(),
        Type::Scalar => text.into(),
        Type::Bool => match text.to_ascii_lowercase().as_str() {
            "true" | "y" | "yes" | "on" => true.into(),
            "false" | "n" | "no" | "off" => false.into(),
            _ => return None,
        },
        Type::Int(min, max) => whole()
            .filter(|number| (min..=max).contains(&number))?
            .into(),
        Type::NumberOr(_) => whole()?.into(),
        // Compose has 32 bits, so that 0.1 and 0.100000001 are the same.
        Type::Float => text
            .parse::<f32>()
            .ok()
            .filter(|number| number.is_finite())?
            .to_string()
            .parse::<f64>()
            .ok()?
            .into(),
        Type::Bytes => whole().or_else(|| parse_bytes(&text))?.to_string().into(),
        Type::Duration => format_duration(parse_compose_duration(node.as_str()?)?).into(),
        Type::Mode => {
            let radix = if node.as_str().is_some() { 8 } else { 10 };
            format!("0{:o}", u32::from_str_radix(&text, radix).ok()?).into()
        }
        _ => return None,
    })
}

/// Returns the error for a value that does not have the type `expected`.
pub(crate) fn mismatch(node: &Node, expected: &Type) -> Diagnostic {
    let wanted = match expected {
        Type::Converted(_, inner)
        | Type::StringAs(_, inner)
        | Type::Merged(_, inner)
        | Type::Required(inner)
        | Type::Nullable(inner)
        | Type::Kept(inner) => return mismatch(node, inner),
        Type::Any | Type::Text | Type::Scalar => "a string".into(),
        Type::OneOf(known) => format!("one of {known:?}"),
        Type::Bool => "true or false".into(),
        Type::Int(i64::MIN, _) | Type::NumberOr(_) => "a whole number".into(),
        Type::Int(min, i64::MAX) => format!("a whole number of at least {min}"),
        Type::Int(min, max) => format!("a whole number from {min} to {max}"),
        Type::Float => "a number".into(),
        Type::Bytes => "a size such as 512m".into(),
        Type::Duration => "a duration such as 1m30s".into(),
        Type::Mode => "a file mode such as 0440".into(),
        Type::List(..) => "a list".into(),
        Type::Map(_) | Type::Pairs(_) | Type::Object(_) => "a mapping".into(),
    };

    let found = match &node.value {
        Value::Null => {
            return Diagnostic::at(node, format!("has no value; write {wanted}, or remove it"));
        }
        Value::List(_) => "a list".into(),
        Value::Map(_) => "a mapping".into(),
        // A part of a password would escape `Diagnostic::hiding`.
        Value::String(text) if text.len() > 64 => "a long string".into(),
        Value::String(text) => format!("{text:?}"),
        _ if matches!(expected, Type::Text) => {
            return Diagnostic::at(node, "must be a string; put it in quotes");
        }
        _ => node.scalar_text().unwrap_or_default(),
    };
    Diagnostic::at(node, format!("must be {wanted}, not {found}"))
}
