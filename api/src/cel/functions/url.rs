//! Kubernetes' `url` library.

use std::sync::Arc;

use super::super::value::{CelKey, CelValue, EvalError, EvalResult};
use super::{FunctionDef, ONE, OpaqueValue, TRAVERSE, opaque, text};
use crate::url_encoding::{decode_query_component, encode_path, find_invalid_escape};

/// Parsed URL.
#[derive(Debug)]
pub struct Url {
    pub(super) text: Box<str>,
    scheme: String,
    host: String,
    path: String,
    query: String,
}

/// Text that is not a valid URL.
#[derive(Debug, thiserror::Error)]
#[error("parse {text:?}: {reason}")]
pub(super) struct ParseUrlError {
    text: String,
    reason: SyntaxError,
}

/// Reason why a URL is invalid.
#[derive(Debug, thiserror::Error)]
enum SyntaxError {
    #[error("empty url")]
    Empty,
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    #[error("invalid URI for request")]
    NotAbsolute,
    #[error("invalid URL escape {0:?}")]
    InvalidEscape(String),
    #[error("missing protocol scheme")]
    MissingScheme,
    #[error("missing ']' in host")]
    UnclosedBracket,
    #[error("invalid port {0:?} after host")]
    InvalidPort(String),
    #[error("invalid character {0:?} in host name")]
    InvalidHostCharacter(String),
}

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("url(string) URL", TRAVERSE, |a| {
        match Url::parse(text(&a[0])?) {
            Ok(url) => Ok(CelValue::Opaque(OpaqueValue::Url(Arc::new(url)))),
            Err(error) => EvalError::other(format!(
                "URL parse error during conversion from string: {error}"
            )),
        }
    }),
    ("isURL(string) bool", ONE, |a| {
        Ok(CelValue::Bool(Url::parse(text(&a[0])?).is_ok()))
    }),
    ("URL.getScheme() string", ONE, |a| {
        part(a, |url| url.scheme.clone())
    }),
    ("URL.getHost() string", ONE, |a| {
        part(a, |url| url.host.clone())
    }),
    ("URL.getHostname() string", ONE, |a| {
        part(a, |url| split_port(&url.host).0.to_owned())
    }),
    ("URL.getPort() string", ONE, |a| {
        part(a, |url| split_port(&url.host).1.to_owned())
    }),
    ("URL.getEscapedPath() string", ONE, |a| {
        part(a, |url| encode_path(&url.path).to_string())
    }),
    ("URL.getQuery() map<string, list<string>>", ONE, |a| {
        Ok(query(&url(&a[0])?.query))
    }),
];

fn url<'v>(value: &'v CelValue<'_>) -> Result<&'v Url, EvalError> {
    match opaque(value)? {
        OpaqueValue::Url(url) => Ok(url),
        _ => Err(EvalError::NoOverload),
    }
}

fn part<'a>(a: &[CelValue<'a>], part: fn(&Url) -> String) -> EvalResult<'a> {
    Ok(CelValue::text(part(url(&a[0])?)))
}

// === impl Url ===

impl Url {
    /// Parses an absolute URI or an absolute path. Errors have the wording of Go's `net/url`.
    pub(super) fn parse(text: &str) -> Result<Url, ParseUrlError> {
        Url::read(text).map_err(|reason| ParseUrlError {
            text: text.to_owned(),
            reason,
        })
    }

    fn read(text: &str) -> Result<Url, SyntaxError> {
        if text.is_empty() {
            return Err(SyntaxError::Empty);
        }
        if text.chars().any(char::is_control) {
            return Err(SyntaxError::ControlCharacter);
        }
        let without_fragment = text.split('#').next().unwrap_or_default();
        let (scheme, rest) = split_scheme(without_fragment)?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let relative = !rest.starts_with('/');
        if relative && (scheme.is_empty() || rest.is_empty()) {
            return Err(SyntaxError::NotAbsolute);
        }
        let (host, path) = match rest.strip_prefix("//") {
            Some(rest) if !scheme.is_empty() => {
                let end = rest.find('/').unwrap_or(rest.len());
                let authority = &rest[..end];
                let host = authority
                    .rsplit_once('@')
                    .map_or(authority, |(_, host)| host);
                (host.to_owned(), &rest[end..])
            }
            _ => (String::new(), rest),
        };
        check_host(&host)?;
        if let Some(at) = find_invalid_escape(path) {
            let escape: String = path[at..].chars().take(3).collect();
            return Err(SyntaxError::InvalidEscape(escape));
        }
        Ok(Url {
            text: text.into(),
            scheme: scheme.to_ascii_lowercase(),
            host,
            path: path.into(),
            query: query.into(),
        })
    }
}

fn split_scheme(text: &str) -> Result<(&str, &str), SyntaxError> {
    for (at, ch) in text.char_indices() {
        match ch {
            'a'..='z' | 'A'..='Z' => {}
            '0'..='9' | '+' | '-' | '.' if at > 0 => {}
            ':' if at == 0 => return Err(SyntaxError::MissingScheme),
            ':' => return Ok((&text[..at], &text[at + 1..])),
            _ => return Ok(("", text)),
        }
    }
    Ok(("", text))
}

fn check_host(host: &str) -> Result<(), SyntaxError> {
    let after = match host.strip_prefix('[') {
        Some(rest) => match rest.rfind(']') {
            Some(end) => &rest[end + 1..],
            None => return Err(SyntaxError::UnclosedBracket),
        },
        None => host.find(':').map_or("", |at| &host[at..]),
    };
    let is_port = after.is_empty()
        || after
            .strip_prefix(':')
            .is_some_and(|port| port.bytes().all(|digit| digit.is_ascii_digit()));
    if !is_port {
        return Err(SyntaxError::InvalidPort(after.to_owned()));
    }
    match host.chars().find(|ch| " <>\"{}|\\^`".contains(*ch)) {
        Some(ch) => Err(SyntaxError::InvalidHostCharacter(String::from(ch))),
        None => Ok(()),
    }
}

/// Splits host and port; IPv6 addresses lose their brackets.
fn split_port(host: &str) -> (&str, &str) {
    if let Some(rest) = host.strip_prefix('[') {
        let (address, after) = rest.rsplit_once(']').unwrap_or((rest, ""));
        return (address, after.strip_prefix(':').unwrap_or_default());
    }
    host.split_once(':').unwrap_or((host, ""))
}

fn query<'a>(text: &str) -> CelValue<'a> {
    let mut parameters: std::collections::BTreeMap<CelKey, Vec<CelValue<'a>>> = Default::default();
    for pair in text
        .split('&')
        .filter(|pair| !pair.is_empty() && !pair.contains(';'))
    {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let (Some(name), Some(value)) =
            (decode_query_component(name), decode_query_component(value))
        else {
            continue;
        };
        parameters
            .entry(CelKey::String(name.into()))
            .or_default()
            .push(CelValue::text(value));
    }
    CelValue::map(
        parameters
            .into_iter()
            .map(|(name, values)| (name, CelValue::list(values)))
            .collect(),
    )
}
