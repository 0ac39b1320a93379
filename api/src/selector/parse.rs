//! Parser for label and field selectors.

use super::{FieldRequirement, Requirement, SelectorError, SelectorOperator, check_key};

/// Token of a label selector.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SelectorToken<'a> {
    Word(&'a str),
    Open,
    Close,
    Comma,
    Not,
    Equal,
    DoubleEqual,
    NotEqual,
    Greater,
    Less,
    End,
}

struct Tokens<'a> {
    rest: &'a str,
}

// === impl SelectorToken ===

impl SelectorToken<'_> {
    fn text(&self) -> &str {
        match self {
            SelectorToken::Word(word) => word,
            SelectorToken::Open => "(",
            SelectorToken::Close => ")",
            SelectorToken::Comma => ",",
            SelectorToken::Not => "!",
            SelectorToken::Equal => "=",
            SelectorToken::DoubleEqual => "==",
            SelectorToken::NotEqual => "!=",
            SelectorToken::Greater => ">",
            SelectorToken::Less => "<",
            SelectorToken::End => "",
        }
    }
}

// === impl Tokens ===

impl<'a> Tokens<'a> {
    fn next(&mut self) -> SelectorToken<'a> {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\r', '\n']);
        const SYMBOLS: [(&str, SelectorToken<'static>); 9] = [
            ("==", SelectorToken::DoubleEqual),
            ("!=", SelectorToken::NotEqual),
            ("=", SelectorToken::Equal),
            ("!", SelectorToken::Not),
            ("(", SelectorToken::Open),
            (")", SelectorToken::Close),
            (",", SelectorToken::Comma),
            (">", SelectorToken::Greater),
            ("<", SelectorToken::Less),
        ];
        if self.rest.is_empty() {
            return SelectorToken::End;
        }
        for (symbol, token) in SYMBOLS {
            if let Some(rest) = self.rest.strip_prefix(symbol) {
                self.rest = rest;
                return token;
            }
        }
        let end = self
            .rest
            .find(|ch| " \t\r\n=!(),<>".contains(ch))
            .unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        SelectorToken::Word(word)
    }

    fn peek(&self) -> SelectorToken<'a> {
        Tokens { rest: self.rest }.next()
    }
}

fn unexpected(found: &SelectorToken<'_>, expected: &str) -> SelectorError {
    let found = found.text();
    SelectorError(format!(
        "unable to parse requirement: found '{found}', expected: {expected}"
    ))
}

/// Parses the requirements of a label selector.
pub(super) fn requirements(text: &str) -> Result<Vec<Requirement>, SelectorError> {
    let mut tokens = Tokens { rest: text };
    let mut requirements = Vec::new();
    loop {
        match tokens.peek() {
            SelectorToken::Word(_) | SelectorToken::Not => {
                requirements.push(requirement(&mut tokens)?);
                match tokens.next() {
                    SelectorToken::End => break,
                    SelectorToken::Comma => match tokens.peek() {
                        SelectorToken::Word(_) | SelectorToken::Not => {}
                        found => return Err(unexpected(&found, "identifier after ','")),
                    },
                    found => return Err(unexpected(&found, "',' or 'end of string'")),
                }
            }
            SelectorToken::End => break,
            found => return Err(unexpected(&found, "!, identifier, or 'end of string'")),
        }
    }
    requirements.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(requirements)
}

fn requirement(tokens: &mut Tokens<'_>) -> Result<Requirement, SelectorError> {
    let (negated, key) = match tokens.next() {
        SelectorToken::Not => (true, tokens.next()),
        token => (false, token),
    };
    let SelectorToken::Word(key) = key else {
        return Err(unexpected(&key, "identifier"));
    };
    check_key(key)?;
    if negated {
        return Requirement::new(key, SelectorOperator::DoesNotExist, Vec::new());
    }
    if matches!(tokens.peek(), SelectorToken::End | SelectorToken::Comma) {
        return Requirement::new(key, SelectorOperator::Exists, Vec::new());
    }
    let (operator, set) = match tokens.next() {
        SelectorToken::Equal | SelectorToken::DoubleEqual => (SelectorOperator::In, false),
        SelectorToken::NotEqual => (SelectorOperator::NotIn, false),
        SelectorToken::Greater => (SelectorOperator::GreaterThan, false),
        SelectorToken::Less => (SelectorOperator::LessThan, false),
        SelectorToken::Word("in") => (SelectorOperator::In, true),
        SelectorToken::Word("notin") => (SelectorOperator::NotIn, true),
        found => return Err(unexpected(&found, "in, notin, =, ==, !=, gt, lt")),
    };
    let values = if set {
        set_values(tokens)?
    } else {
        vec![exact_value(tokens)?]
    };
    Requirement::new(key, operator, values)
}

fn exact_value(tokens: &mut Tokens<'_>) -> Result<String, SelectorError> {
    match tokens.peek() {
        SelectorToken::End | SelectorToken::Comma => Ok(String::new()),
        SelectorToken::Word(word) => {
            tokens.next();
            Ok(word.to_owned())
        }
        found => Err(unexpected(&found, "identifier")),
    }
}

fn set_values(tokens: &mut Tokens<'_>) -> Result<Vec<String>, SelectorError> {
    match tokens.next() {
        SelectorToken::Open => {}
        found => return Err(unexpected(&found, "'('")),
    }
    let mut values = Vec::new();
    loop {
        match tokens.next() {
            SelectorToken::Word(word) => {
                values.push(word.to_owned());
                match tokens.next() {
                    SelectorToken::Comma if tokens.peek() == SelectorToken::Close => {
                        values.push(String::new())
                    }
                    SelectorToken::Comma => {}
                    SelectorToken::Close => return Ok(values),
                    found => return Err(unexpected(&found, "',' or ')'")),
                }
            }
            SelectorToken::Comma => {
                values.push(String::new());
                if tokens.peek() == SelectorToken::Close {
                    values.push(String::new());
                }
            }
            SelectorToken::Close => {
                if values.is_empty() {
                    values.push(String::new());
                }
                return Ok(values);
            }
            found => return Err(unexpected(&found, "',', ')' or identifier")),
        }
    }
}

/// Parses the requirements of a field selector.
pub(super) fn field_requirements(text: &str) -> Result<Vec<FieldRequirement>, SelectorError> {
    let mut requirements = Vec::new();
    for term in split_terms(text)
        .into_iter()
        .filter(|term| !term.is_empty())
    {
        let found = [("!=", false), ("==", true), ("=", true)]
            .into_iter()
            .filter_map(|(operator, equal)| term.find(operator).map(|at| (at, operator, equal)))
            .min_by_key(|(at, operator, _)| (*at, usize::MAX - operator.len()));
        let Some((at, operator, equal)) = found else {
            return Err(SelectorError(format!(
                "invalid selector: '{text}'; can't understand '{term}'"
            )));
        };
        let value = unescape(&term[at + operator.len()..])?;
        requirements.push(FieldRequirement {
            field: term[..at].to_owned(),
            equal,
            value,
        });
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
    text.replace('\\', "\\\\")
        .replace(',', "\\,")
        .replace('=', "\\=")
}
