//! Compiled [`model::Template`]s, and their expansion for a request.
//!
//! A template is a text with nginx variables, such as `https://$host$request_uri`.

use http::HeaderName;
use http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use regex::bytes::Captures;

use super::matched::{Matched, cookie};
use crate::model;
use crate::route_error::RouteError;

/// Characters that are encoded in a component of a URI: all but the unreserved ones (RFC 3986,
/// section 2.3).
pub(super) const URI_COMPONENT_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Compiled [`model::Template`].
#[derive(Debug)]
pub(crate) struct Template(Vec<Part>);

/// Literal text or a variable. [`Part::variable`] lists the names of the variables.
#[derive(Debug)]
enum Part {
    Text(String),
    /// Capture group of the filter's regular expression, such as `$1`.
    Group(usize),
    Scheme,
    HostName,
    Host,
    Port,
    Method,
    RequestUri,
    EscapedRequestUri,
    Path,
    Query,
    /// `?` if the request has a query, and otherwise nothing.
    QuestionMark,
    Client,
    Header(HeaderName),
    Cookie(String),
    Parameter(String),
}

// === impl Template ===

impl Template {
    pub(super) fn new(template: &model::Template) -> Result<Template, RouteError> {
        let mut parts = Vec::new();
        let mut rest = template.0.as_str();
        while let Some((text, variable)) = rest.split_once('$') {
            parts.push(Part::Text(text.to_owned()));
            let (name, after_name) = split_name(variable);
            let part =
                Part::variable(name).ok_or_else(|| RouteError::Variable(format!("${name}")))?;
            parts.push(part);
            rest = after_name;
        }
        parts.push(Part::Text(rest.to_owned()));
        Ok(Template(parts))
    }

    /// Returns the text before the first variable.
    pub(super) fn literal_start(&self) -> &str {
        if let Some(Part::Text(text)) = self.0.first() {
            text
        } else {
            ""
        }
    }

    /// Whether there are no variables.
    pub(super) fn is_literal(&self) -> bool {
        self.0.iter().all(|part| matches!(part, Part::Text(_)))
    }

    /// Returns the text for a request. Missing values are empty.
    pub(super) fn expand(
        &self,
        matched: &Matched<'_>,
        request: &Parts,
        groups: Option<&Captures<'_>>,
    ) -> Vec<u8> {
        let mut text = Vec::new();
        let query = matched.uri.query().unwrap_or_default();
        for part in &self.0 {
            // Owns the values that must be formatted first, so that each arm can return a slice.
            let computed: String;
            text.extend_from_slice(match part {
                Part::Text(text) => text.as_bytes(),
                Part::Group(index) => groups
                    .and_then(|groups| groups.get(*index))
                    .map(|group| group.as_bytes())
                    .unwrap_or_default(),
                Part::Scheme => matched.client_scheme().as_bytes(),
                Part::HostName => matched.host_name.as_bytes(),
                Part::Host => matched.host.as_bytes(),
                Part::Method => request.method.as_str().as_bytes(),
                Part::RequestUri => matched.request_uri().as_bytes(),
                Part::Path => matched.uri.path().as_bytes(),
                Part::Query => query.as_bytes(),
                Part::QuestionMark if query.is_empty() => continue,
                Part::QuestionMark => "?".as_bytes(),
                Part::Header(name) => request
                    .headers
                    .get(name)
                    .map(|value| value.as_bytes())
                    .unwrap_or_default(),
                Part::Cookie(name) => cookie(request, name).unwrap_or_default(),
                Part::Parameter(name) => {
                    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
                    pairs
                        .find(|(key, _)| key.eq_ignore_ascii_case(name))
                        .map_or("", |(_, value)| value)
                        .as_bytes()
                }
                Part::Port => {
                    computed = matched.port.to_string();
                    computed.as_bytes()
                }
                Part::Client => {
                    computed = matched.client.to_string();
                    computed.as_bytes()
                }
                Part::EscapedRequestUri => {
                    computed =
                        percent_encode(matched.request_uri().as_bytes(), URI_COMPONENT_ESCAPES)
                            .to_string();
                    computed.as_bytes()
                }
            });
        }
        text
    }
}

/// Splits the text after a dollar sign into the name of a variable and the rest.
fn split_name(text: &str) -> (&str, &str) {
    if let Some(parts) = text.strip_prefix('{').and_then(|text| text.split_once('}')) {
        return parts;
    }

    // `$$` and the groups such as `$1` have names of one character.
    if text.starts_with(|first: char| first == '$' || first.is_ascii_digit()) {
        return text.split_at(1);
    }

    let name_end =
        text.find(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    text.split_at(name_end.unwrap_or(text.len()))
}

// === impl Part ===

impl Part {
    /// Returns the part for the name of a variable, or `None` if the variable is not supported.
    fn variable(name: &str) -> Option<Part> {
        Some(match name {
            "$" => Part::Text("$".to_owned()),
            "scheme" | "pass_access_scheme" => Part::Scheme,
            "host" => Part::HostName,
            "http_host" | "best_http_host" => Part::Host,
            "server_port" => Part::Port,
            "request_method" => Part::Method,
            "request_uri" => Part::RequestUri,
            "escaped_request_uri" => Part::EscapedRequestUri,
            "uri" => Part::Path,
            "args" | "query_string" => Part::Query,
            "is_args" => Part::QuestionMark,
            "remote_addr" | "binary_remote_addr" => Part::Client,
            _ => match name.split_once('_') {
                Some(("http", header)) => Part::Header(header.replace('_', "-").parse().ok()?),
                Some(("cookie", cookie)) => Part::Cookie(cookie.to_owned()),
                Some(("arg", parameter)) => Part::Parameter(parameter.to_owned()),
                _ => Part::Group(name.parse().ok()?),
            },
        })
    }
}
