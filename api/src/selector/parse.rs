//! Parser for label and field selectors.

use super::{FieldRequirement, Requirement, SelectorError, SelectorOperator, check_key};

/// Tokens other than words. Symbols that start with another symbol come first.
const SYMBOLS: [&str; 9] = ["==", "!=", "=", "!", "(", ")", ",", ">", "<"];

/// Token at the end of a selector.
const END: &str = "";

struct Tokens<'a> {
    rest: &'a str,
}

// === impl Tokens ===

impl<'a> Tokens<'a> {
    fn next(&mut self) -> &'a str {
        let text = self.rest.trim_start_matches([' ', '\t', '\r', '\n']);
        let end = match SYMBOLS.iter().find(|symbol| text.starts_with(**symbol)) {
            Some(symbol) => symbol.len(),
            None => text.find(|ch| " \t\r\n=!(),<>".contains(ch)).unwrap_or(text.len()),
        };
        let (token, rest) = text.split_at(end);
        self.rest = rest;
        token
    }

    fn peek(&self) -> &'a str {
        Tokens { rest: self.rest }.next()
    }
}

fn is_word(token: &str) -> bool {
    token != END && !SYMBOLS.contains(&token)
}

fn unexpected(found: &str, expected: &str) -> SelectorError {
    SelectorError(format!("unable to parse requirement: found '{found}', expected: {expected}"))
}

/// Parses the requirements of a label selector.
pub(super) fn requirements(text: &str) -> Result<Vec<Requirement>, SelectorError> {
    let mut tokens = Tokens { rest: text };
    let mut requirements = Vec::new();
    let starts_requirement = |token: &str| token == "!" || is_word(token);
    if tokens.peek() != END && !starts_requirement(tokens.peek()) {
        return Err(unexpected(tokens.peek(), "!, identifier, or 'end of string'"));
    }

    while tokens.peek() != END {
        requirements.push(requirement(&mut tokens)?);
        match tokens.next() {
            END => {}
            "," if starts_requirement(tokens.peek()) => {}
            "," => return Err(unexpected(tokens.peek(), "identifier after ','")),
            found => return Err(unexpected(found, "',' or 'end of string'")),
        }
    }
    requirements.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(requirements)
}

fn requirement(tokens: &mut Tokens<'_>) -> Result<Requirement, SelectorError> {
    let (negated, key) = match tokens.next() {
        "!" => (true, tokens.next()),
        token => (false, token),
    };
    if !is_word(key) {
        return Err(unexpected(key, "identifier"));
    }
    check_key(key)?;
    if negated {
        return Requirement::new(key, SelectorOperator::DoesNotExist, Vec::new());
    }
    if matches!(tokens.peek(), END | ",") {
        return Requirement::new(key, SelectorOperator::Exists, Vec::new());
    }
    let (operator, set) = match tokens.next() {
        "=" | "==" => (SelectorOperator::In, false),
        "!=" => (SelectorOperator::NotIn, false),
        ">" => (SelectorOperator::GreaterThan, false),
        "<" => (SelectorOperator::LessThan, false),
        "in" => (SelectorOperator::In, true),
        "notin" => (SelectorOperator::NotIn, true),
        found => return Err(unexpected(found, "in, notin, =, ==, !=, gt, lt")),
    };
    let values = if set { set_values(tokens)? } else { vec![exact_value(tokens)?] };
    Requirement::new(key, operator, values)
}

fn exact_value(tokens: &mut Tokens<'_>) -> Result<String, SelectorError> {
    match tokens.peek() {
        END | "," => Ok(String::new()),
        word if is_word(word) => Ok(tokens.next().to_owned()),
        found => Err(unexpected(found, "identifier")),
    }
}

fn set_values(tokens: &mut Tokens<'_>) -> Result<Vec<String>, SelectorError> {
    match tokens.next() {
        "(" => {}
        found => return Err(unexpected(found, "'('")),
    }
    let mut values = Vec::new();
    loop {
        match tokens.next() {
            word if is_word(word) => {
                values.push(word.to_owned());
                match tokens.next() {
                    "," if tokens.peek() == ")" => values.push(String::new()),
                    "," => {}
                    ")" => return Ok(values),
                    found => return Err(unexpected(found, "',' or ')'")),
                }
            }
            "," => {
                values.push(String::new());
                if tokens.peek() == ")" {
                    values.push(String::new());
                }
            }
            ")" => {
                if values.is_empty() {
                    values.push(String::new());
                }
                return Ok(values);
            }
            found => return Err(unexpected(found, "',', ')' or identifier")),
        }
    }
}

/// Parses the requirements of a field selector.
pub(super) fn field_requirements(text: &str) -> Result<Vec<FieldRequirement>, SelectorError> {
    let mut requirements = Vec::new();
    for term in split_terms(text).into_iter().filter(|term| !term.is_empty()) {
        let found = [("!=", false), ("==", true), ("=", true)]
            .into_iter()
            .filter_map(|(operator, equal)| term.find(operator).map(|at| (at, operator, equal)))
            .min_by_key(|(at, operator, _)| (*at, usize::MAX - operator.len()));
        let Some((at, operator, equal)) = found else {
            return Err(SelectorError(format!("invalid selector: '{text}'; can't understand '{term}'")));
        };
        let value = unescape(&term[at + operator.len()..])?;
        requirements.push(FieldRequirement { field: term[..at].to_owned(), equal, value });
    }
    Ok(requirements)
}

/// Splits at commas that are not escaped.
fn split_terms(text: &str) -> Vec<&str> {
    let mut terms = Vec::new();
    let mut start = 0;
    let mut escaped = false;
    for (at, ch) in text.char_indices() {
        match ch {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ',' => {
                terms.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    terms.push(&text[start..]);
    terms
}

fn unescape(text: &str) -> Result<String, SelectorError> {
    if !text.contains(['\\', '=']) {
        return Ok(text.to_owned());
    }
    let invalid = |reason: &str| SelectorError(format!("invalid field selector: {reason}"));
    let mut value = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(ch) = chars.next() {
        match ch {
            '\\' => match chars.next() {
                Some(escaped @ ('\\' | ',' | '=')) => value.push(escaped),
                Some(other) => return Err(invalid(&format!("invalid escape sequence: \\{other}"))),
                None => return Err(invalid("invalid escape sequence: \\")),
            },
            '=' => return Err(invalid("unescaped character in value: =")),
            ch => value.push(ch),
        }
    }
    Ok(value)
}

/// Escapes commas, equals signs and backslashes.
pub(super) fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=")
}
