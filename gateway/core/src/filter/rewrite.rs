//! Rewrites and redirects with regular expressions and variables.

use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderName, Method, Response};
use regex::bytes::{Captures, Regex};

use super::headers::{header_value, set_header};
use super::matched::{Matched, redirect_response};
use super::template::Template;
use crate::message::{Failure, with_path};
use crate::model::{self, RedirectCondition};
use crate::pattern::{self, Patterns};
use crate::route_error::RouteError;

/// Maximum number of matches that are replaced. Each replacement can be as long as the head of the
/// request.
const MAX_REPLACEMENTS: usize = 32;
const INVALID_PATH: Failure = Failure::BadRequest("the rewritten path is malformed");

/// Compiled [`model::RegexRewrite`].
#[derive(Debug)]
pub(crate) struct RegexRewrite {
    pattern: Arc<Regex>,
    replacement: Template,
    replaces_matches: bool,
}

/// Compiled [`model::RedirectTo`].
#[derive(Debug)]
pub(crate) struct RedirectTo {
    condition: Condition,
    location: Template,
    status: u16,
    preserves_method: bool,
}

#[derive(Debug)]
enum Condition {
    Always,
    Path(Arc<Regex>),
    Url(Arc<Regex>),
    SchemeIsNot(String),
}

/// Extension of a request whose header `X-Forwarded-Prefix` is from [`strip_prefix`].
#[derive(Clone, Copy)]
pub(super) struct StrippedPrefix;

/// Removes the first of the `prefixes` that the path begins with, and names it in
/// `X-Forwarded-Prefix`.
pub(super) fn strip_prefix(
    prefixes: &[String],
    matched: &Matched<'_>,
    request: &mut Parts,
) -> Result<(), Failure> {
    let path = matched.current_path(request);
    let Some(prefix) = prefixes
        .iter()
        .find(|prefix| path.starts_with(prefix.as_str()))
    else {
        return Ok(());
    };

    // Unless an earlier filter has changed the path, keep the client's spelling of the rest.
    let rest = if path == matched.uri.path() {
        matched.path_after(prefix.len())
    } else {
        &path[prefix.len()..]
    };
    let path = if rest.starts_with('/') {
        rest.to_owned()
    } else {
        format!("/{rest}")
    };
    request.uri = with_path(&request.uri, path).ok_or(INVALID_PATH)?;

    let prefix = header_value(prefix).map_err(|_| Failure::InvalidRoute)?;
    set_header(
        &mut request.headers,
        &HeaderName::from_static("x-forwarded-prefix"),
        Some(prefix),
    );
    request.extensions.insert(StrippedPrefix);
    Ok(())
}

fn replace_matches(
    pattern: &Regex,
    text: &[u8],
    expand: impl Fn(&Captures<'_>) -> Vec<u8>,
) -> Vec<u8> {
    pattern
        .replacen(text, MAX_REPLACEMENTS, expand)
        .into_owned()
}

// === impl RegexRewrite ===

impl RegexRewrite {
    pub(super) fn new(
        rewrite: &model::RegexRewrite,
        patterns: &mut Patterns,
    ) -> Result<RegexRewrite, RouteError> {
        Ok(RegexRewrite {
            pattern: patterns.compile(&pattern::for_normal_path(&rewrite.pattern)?)?,
            replacement: Template::new(&rewrite.replacement)?,
            replaces_matches: rewrite.replaces_matches,
        })
    }

    pub(super) fn apply(&self, matched: &Matched<'_>, request: &mut Parts) -> Result<(), Failure> {
        let path = matched.current_path(request).as_bytes();
        let Some(groups) = self.pattern.captures(path) else {
            return Ok(());
        };

        let expand =
            |groups: &Captures<'_>| self.replacement.expand(matched, request, Some(groups));
        let mut target = if self.replaces_matches {
            replace_matches(&self.pattern, path, expand)
        } else {
            expand(&groups)
        };
        if !target.starts_with(b"/") {
            target.insert(0, b'/');
        }

        // As in nginx, a final `?` drops the query of the request. Otherwise the query is appended.
        if target.ends_with(b"?") {
            target.pop();
        } else if let Some(query) = request.uri.query() {
            target.push(if target.contains(&b'?') { b'&' } else { b'?' });
            target.extend_from_slice(query.as_bytes());
        }

        request.uri = PathAndQuery::try_from(target)
            .map_err(|_| INVALID_PATH)?
            .into();
        Ok(())
    }
}

// === impl RedirectTo ===

impl RedirectTo {
    pub(super) fn new(
        redirect: &model::RedirectTo,
        patterns: &mut Patterns,
    ) -> Result<RedirectTo, RouteError> {
        let model::RedirectTo {
            condition,
            location,
            status,
            preserves_method,
        } = redirect;
        if !(300..400).contains(status) {
            return Err(RouteError::Status(*status));
        }
        // The template must be usable in a `Location` header.
        header_value(&location.0)?;

        let condition = match condition {
            RedirectCondition::Always => Condition::Always,
            RedirectCondition::Path(text) => {
                Condition::Path(patterns.compile(&pattern::for_normal_path(text)?)?)
            }
            RedirectCondition::Url(text) => Condition::Url(patterns.compile(text)?),
            RedirectCondition::SchemeIsNot(scheme) => Condition::SchemeIsNot(scheme.clone()),
        };
        let location = Template::new(location)?;
        Ok(RedirectTo {
            condition,
            location,
            status: *status,
            preserves_method: *preserves_method,
        })
    }

    /// Returns the redirect, if the request meets the condition.
    pub(super) fn respond(
        &self,
        matched: &Matched<'_>,
        request: &Parts,
    ) -> Result<Option<Response<Bytes>>, Failure> {
        let Some(location) = self.location(matched, request) else {
            return Ok(None);
        };

        // After 301 and 302, clients may switch to GET. After 308 and 307, they must keep the
        // method.
        let must_preserve_method =
            self.preserves_method && ![Method::GET, Method::HEAD].contains(&request.method);
        let status = match self.status {
            301 if must_preserve_method => 308,
            302 if must_preserve_method => 307,
            status => status,
        };
        redirect_response(status, &location).map(Some)
    }

    /// Returns the location, or `None` if the request does not meet the condition.
    fn location(&self, matched: &Matched<'_>, request: &Parts) -> Option<Vec<u8>> {
        let expand = |groups: &Captures<'_>| self.location.expand(matched, request, Some(groups));
        match &self.condition {
            Condition::SchemeIsNot(scheme) if scheme == matched.client_scheme() => None,
            Condition::Always | Condition::SchemeIsNot(_) => {
                Some(self.location.expand(matched, request, None))
            }
            Condition::Path(pattern) => {
                let groups = pattern.captures(matched.current_path(request).as_bytes())?;
                Some(expand(&groups))
            }
            Condition::Url(pattern) => {
                // Redirect only to a different URL, because the client would loop otherwise.
                let url = matched.url();
                let location = replace_matches(pattern, &url, expand);
                if location != url {
                    return Some(location);
                }

                // Also try the normal form, so that `//admin` cannot bypass a redirect of `/admin`.
                let normal_url = matched.normal_url_if_different()?;
                let location = replace_matches(pattern, &normal_url, expand);
                if location == normal_url || location == url {
                    return None;
                }
                Some(location)
            }
        }
    }
}
