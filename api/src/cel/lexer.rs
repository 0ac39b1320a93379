//! Splits an expression into tokens.

use std::str::Chars;
use std::sync::Arc;

use super::ast::Issue;
use super::value::CelValue;

/// Token and its byte offset.
#[derive(Clone, Debug)]
pub(super) struct CelToken {
    pub at: usize,
    pub kind: TokenKind,
}

#[derive(Clone, Debug)]
pub(super) enum TokenKind {
    /// Identifier or reserved word.
    Ident(Arc<str>),
    Literal(CelValue<'static>),
    /// Operator or bracket.
    Symbol(&'static str),
    End,
}

/// Reason why a text is not a valid token.
#[derive(Debug, thiserror::Error)]
enum SyntaxError {
    #[error("Syntax error: token recognition error at: '{0}'")]
    Unrecognized(String),
    #[error("Syntax error: unable to unescape string")]
    InvalidEscape,
    #[error("invalid double literal")]
    InvalidDouble,
    #[error("invalid uint literal")]
    InvalidUint,
    #[error("invalid int literal")]
    InvalidInt,
    #[error("invalid unicode")]
    InvalidUnicode,
}

/// Symbols that start with another symbol come first.
const SYMBOLS: &[&str] = &[
    "&&", "||", "==", "!=", "<=", ">=", "(", ")", "[", "]", "{", "}", ".", ",", ":", "?", "!", "-",
    "+", "*", "/", "%", "<", ">",
];

/// Returns the tokens of an expression, ending with [`TokenKind::End`].
pub(super) fn tokens(text: &str) -> Result<Vec<CelToken>, Issue> {
    let mut tokens = Vec::new();
    let mut at = 0;
    while let Some(ch) = text[at..].chars().next() {
        let rest = &text[at..];
        if ch.is_ascii_whitespace() {
            at += 1;
            continue;
        }
        if rest.starts_with("//") {
            at += rest.find('\n').unwrap_or(rest.len());
            continue;
        }
        let (kind, length) = token(rest).map_err(|error| Issue {
            at,
            message: error.to_string(),
        })?;
        tokens.push(CelToken { at, kind });
        at += length;
    }
    tokens.push(CelToken {
        at: text.len(),
        kind: TokenKind::End,
    });
    Ok(tokens)
}

fn token(rest: &str) -> Result<(TokenKind, usize), SyntaxError> {
    let first = rest.as_bytes()[0];
    if let Some(found) = quoted(rest)? {
        return Ok(found);
    }
    if first.is_ascii_digit()
        || (first == b'.' && rest.as_bytes().get(1).is_some_and(u8::is_ascii_digit))
    {
        return number(rest);
    }
    if first.is_ascii_alphabetic() || first == b'_' {
        let end = rest
            .find(|ch: char| !ch.is_ascii_alphanumeric() && ch != '_')
            .unwrap_or(rest.len());
        let word = &rest[..end];
        let kind = match word {
            "true" => TokenKind::Literal(CelValue::Bool(true)),
            "false" => TokenKind::Literal(CelValue::Bool(false)),
            "null" => TokenKind::Literal(CelValue::Null),
            "in" => TokenKind::Symbol("in"),
            _ => TokenKind::Ident(word.into()),
        };
        return Ok((kind, end));
    }
    // A field name in backticks, such as a label key.
    if let Some((name, _)) = rest
        .strip_prefix('`')
        .and_then(|inner| inner.split_once('`'))
        && !name.is_empty()
        && name
            .chars()
            .all(|ch| ch.is_ascii_alphanumeric() || "_.-/ ".contains(ch))
    {
        return Ok((TokenKind::Ident(name.into()), name.len() + 2));
    }
    match SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol)) {
        Some(symbol) => Ok((TokenKind::Symbol(symbol), symbol.len())),
        None => Err(SyntaxError::Unrecognized(rest.chars().take(1).collect())),
    }
}

fn number(rest: &str) -> Result<(TokenKind, usize), SyntaxError> {
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
    if let Some(hex) = rest.strip_prefix("0x").or_else(|| rest.strip_prefix("0X")) {
        let count = hex.bytes().take_while(u8::is_ascii_hexdigit).count();
        let parsed = u64::from_str_radix(&hex[..count], 16);
        return integer(parsed.ok(), &hex[count..], 2 + count);
    }
    let mut end = digits(rest);
    let mut fraction = false;
    if rest[end..].starts_with('.') && rest.as_bytes().get(end + 1).is_some_and(u8::is_ascii_digit)
    {
        end += 1 + digits(&rest[end + 1..]);
        fraction = true;
    }
    if rest[end..].starts_with(['e', 'E']) {
        let sign_length = usize::from(rest[end + 1..].starts_with(['+', '-']));
        let exponent = digits(&rest[end + 1 + sign_length..]);
        if exponent > 0 {
            end += 1 + sign_length + exponent;
            fraction = true;
        }
    }
    if fraction {
        let parsed = rest[..end]
            .parse::<f64>()
            .map_err(|_| SyntaxError::InvalidDouble)?;
        return Ok((TokenKind::Literal(CelValue::Double(parsed)), end));
    }
    integer(rest[..end].parse::<u64>().ok(), &rest[end..], end)
}

/// Integer literal. 2^63 becomes `i64::MIN`, because only a minus sign before it makes it valid.
fn integer(
    parsed: Option<u64>,
    after: &str,
    length: usize,
) -> Result<(TokenKind, usize), SyntaxError> {
    if after.starts_with(['u', 'U']) {
        let value = parsed.ok_or(SyntaxError::InvalidUint)?;
        return Ok((TokenKind::Literal(CelValue::Uint(value)), length + 1));
    }
    const MIN_MAGNITUDE: u64 = 1 << 63;
    match parsed {
        Some(MIN_MAGNITUDE) => Ok((TokenKind::Literal(CelValue::Int(i64::MIN)), length)),
        Some(value) if value < MIN_MAGNITUDE => {
            Ok((TokenKind::Literal(CelValue::Int(value as i64)), length))
        }
        _ => Err(SyntaxError::InvalidInt),
    }
}

/// String or bytes literal with its prefix: `r` for raw, `b` for bytes.
fn quoted(rest: &str) -> Result<Option<(TokenKind, usize)>, SyntaxError> {
    let prefix_length = rest.bytes().take_while(|ch| b"rRbB".contains(ch)).count();
    let (prefix, body) = rest.split_at(prefix_length.min(2));
    let quote = match body.as_bytes().first() {
        Some(quote @ (b'"' | b'\'')) => *quote as char,
        _ => return Ok(None),
    };
    let triple: String = [quote; 3].iter().collect();
    let delimiter = if body.starts_with(&triple) {
        triple
    } else {
        quote.to_string()
    };
    let raw = prefix.contains(['r', 'R']);
    let bytes = prefix.contains(['b', 'B']);
    let inner = &body[delimiter.len()..];
    let Some(length) = content_length(inner, &delimiter, raw) else {
        let line = rest.lines().next().unwrap_or_default();
        return Err(SyntaxError::Unrecognized(line.to_owned()));
    };
    let content = inner[..length].replace("\r\n", "\n");
    let total = prefix.len() + 2 * delimiter.len() + length;
    let literal = match (raw, bytes) {
        (true, true) => CelValue::bytes(content.into_bytes()),
        (true, false) => CelValue::text(content),
        (false, true) => CelValue::bytes(unescaped(&content, true)?),
        (false, false) => {
            let text = String::from_utf8(unescaped(&content, false)?)
                .map_err(|_| SyntaxError::InvalidUnicode)?;
            CelValue::text(text)
        }
    };
    Ok(Some((TokenKind::Literal(literal), total)))
}

/// Returns the length of the content before the closing quotes.
fn content_length(inner: &str, delimiter: &str, raw: bool) -> Option<usize> {
    let mut at = 0;
    loop {
        let rest = &inner[at..];
        if rest.starts_with(delimiter) {
            return Some(at);
        }
        let ch = rest.chars().next()?;
        if ch == '\n' && delimiter.len() == 1 {
            return None;
        }
        at += ch.len_utf8();
        if ch == '\\' && !raw {
            at += inner[at..].chars().next()?.len_utf8();
        }
    }
}

fn unescaped(text: &str, bytes: bool) -> Result<Vec<u8>, SyntaxError> {
    let mut out = Vec::with_capacity(text.len());
    let mut chars = text.chars();
    let mut utf8 = [0; 4];
    while let Some(ch) = chars.next() {
        if ch != '\\' {
            out.extend(ch.encode_utf8(&mut utf8).bytes());
            continue;
        }
        let escape = chars.next().ok_or(SyntaxError::InvalidEscape)?;
        let code = match escape {
            'a' => Some(7),
            'b' => Some(8),
            'f' => Some(12),
            'n' => Some(u32::from(b'\n')),
            'r' => Some(u32::from(b'\r')),
            't' => Some(u32::from(b'\t')),
            'v' => Some(11),
            '\\' | '\'' | '"' | '`' | '?' => Some(u32::from(escape)),
            'x' | 'X' => digits(&mut chars, 2, 16, 0),
            'u' if !bytes => digits(&mut chars, 4, 16, 0),
            'U' if !bytes => digits(&mut chars, 8, 16, 0),
            '0'..='3' => digits(&mut chars, 2, 8, escape.to_digit(8).unwrap_or_default()),
            _ => None,
        };
        let code = code.ok_or(SyntaxError::InvalidEscape)?;
        if bytes {
            out.push(code as u8);
        } else {
            let ch = char::from_u32(code).ok_or(SyntaxError::InvalidEscape)?;
            out.extend(ch.encode_utf8(&mut utf8).bytes());
        }
    }
    Ok(out)
}

fn digits(chars: &mut Chars<'_>, count: usize, radix: u32, first: u32) -> Option<u32> {
    (0..count).try_fold(first, |code, _| {
        let digit = chars.next()?.to_digit(radix)?;
        code.checked_mul(radix)?.checked_add(digit)
    })
}
