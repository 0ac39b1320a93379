//! Filters that change the headers of requests and responses.
//!
//! Some backends treat `X_User` and `X-User` as the same header. A filter that sets or removes a
//! request header therefore also removes all such other *spellings*, which a client could use to
//! bypass it.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;

use super::matched::Matched;
use super::template::Template;
use crate::message::{CDN_LOOP, is_hop_by_hop, remove_spellings};
use crate::model::{self, HeaderModifier};
use crate::route_error::RouteError;

/// Compiled [`HeaderModifier`].
#[derive(Debug)]
pub(crate) struct HeaderChanges {
    set: Vec<(HeaderName, HeaderValue)>,
    add: Vec<(HeaderName, HeaderValue)>,
    remove: Vec<HeaderName>,
}

/// Headers whose values depend on the request.
#[derive(Debug)]
pub(crate) struct ComputedHeaders(Vec<(HeaderName, Template)>);

pub(super) fn header_name(text: &str) -> Result<HeaderName, RouteError> {
    text.parse()
        .map_err(|_| RouteError::HeaderName(text.to_owned()))
}

pub(super) fn header_value(text: &str) -> Result<HeaderValue, RouteError> {
    text.parse()
        .map_err(|_| RouteError::HeaderValue(text.to_owned()))
}

/// Returns whether filters must not change a header. By changing the framing headers, a route could
/// make one message look like two. By changing `CDN-Loop`, it could keep a request circulating.
pub(super) fn is_reserved(name: &HeaderName) -> bool {
    *name == header::CONTENT_LENGTH || *name == CDN_LOOP || is_hop_by_hop(name.as_str())
}

/// Removes a header of a request in all spellings, and sets it if there is a value.
pub(super) fn set_header(headers: &mut HeaderMap, name: &HeaderName, value: Option<HeaderValue>) {
    remove_spellings(headers, name);
    if let Some(value) = value {
        headers.insert(name, value);
    }
}

/// Parses the names and values of headers, and omits the [reserved](is_reserved) headers.
fn parse_headers(pairs: &[(String, String)]) -> Result<Vec<(HeaderName, HeaderValue)>, RouteError> {
    let mut headers = Vec::new();
    for (name, value) in pairs {
        let name = header_name(name)?;
        let value = header_value(value)?;
        if !is_reserved(&name) {
            headers.push((name, value));
        }
    }
    Ok(headers)
}

// === impl ComputedHeaders ===

impl ComputedHeaders {
    /// Compiles the templates, and omits the [reserved](is_reserved) headers.
    pub(super) fn new(
        headers: &[(String, model::Template)],
    ) -> Result<ComputedHeaders, RouteError> {
        let mut compiled = Vec::new();
        for (name, value) in headers {
            // Reject a template whose literal text is already invalid in a header.
            header_value(&value.0)?;
            compiled.push((header_name(name)?, Template::new(value)?));
        }
        compiled.retain(|(name, _)| !is_reserved(name));
        Ok(ComputedHeaders(compiled))
    }

    /// Expands the templates for `request`, and writes the results to `headers`. An empty or
    /// invalid value removes the header.
    pub(super) fn apply(&self, matched: &Matched<'_>, request: &Parts, headers: &mut HeaderMap) {
        for (name, value) in &self.0 {
            let value = HeaderValue::try_from(value.expand(matched, request, None)).ok();
            set_header(headers, name, value.filter(|value| !value.is_empty()));
        }
    }
}

// === impl HeaderChanges ===

impl HeaderChanges {
    /// Compiles the changes, and omits changes of the [reserved](is_reserved) headers.
    pub(super) fn new(modifier: &HeaderModifier) -> Result<HeaderChanges, RouteError> {
        let mut remove = Vec::new();
        for name in &modifier.remove {
            let name = header_name(name)?;
            if !is_reserved(&name) {
                remove.push(name);
            }
        }

        Ok(HeaderChanges {
            set: parse_headers(&modifier.set)?,
            add: parse_headers(&modifier.add)?,
            remove,
        })
    }

    /// Like [`Self::apply`], but also removes the other spellings of the headers that are set or
    /// removed.
    pub(super) fn apply_to_request(&self, headers: &mut HeaderMap) {
        for name in self.set.iter().map(|(name, _)| name).chain(&self.remove) {
            remove_spellings(headers, name);
        }
        self.apply(headers);
    }

    pub(super) fn apply(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.set {
            headers.insert(name, value.clone());
        }
        for (name, value) in &self.add {
            headers.append(name, value.clone());
        }
        for name in &self.remove {
            headers.remove(name);
        }
    }
}
