//! Forward authentication: another server decides whether a request is allowed.
//!
//! The gateway sends the head of each request to the authentication server, and turns the response
//! into a [`Verdict`]. An allowed request receives the *identity headers* of that response, such as
//! the user's name. The client's own values for these headers are removed.
//!
//! The *dialect* says whose conventions the server expects: see [`AuthDialect`].

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode, Uri};

use super::headers::{ComputedHeaders, header_name, header_value, is_reserved};
use super::matched::{Matched, redirect_response};
use super::rewrite::StrippedPrefix;
use super::template::Template;
use crate::message::{
    CDN_LOOP, is_spelling_of, remove_matching, remove_spellings, text_response, with_path,
};
use crate::model::{self, AuthDialect};
use crate::path::{has_parent_segment, normalize};
use crate::route_error::RouteError;

/// Headers from which authentication servers learn what was requested. Many servers understand
/// several dialects, so a client must not be able to send any of these headers.
const DESCRIBING_HEADERS: [&str; 7] = [
    "forwarded",
    "x-original-url",
    "x-original-uri",
    "x-original-method",
    "x-auth-request-redirect",
    "x-forwarded-uri",
    "x-forwarded-method",
];

/// Compiled [`model::ForwardAuth`].
#[derive(Debug)]
pub struct ForwardAuth {
    pub(crate) service: Option<String>,
    pub(crate) server_namespaces: Vec<String>,
    dialect: AuthDialect,
    url: Template,
    method: Option<Method>,
    request_headers: Option<Vec<HeaderName>>,
    set_headers: ComputedHeaders,
    /// Names of the identity headers, in lower case. A name can end with `*`.
    response_headers: Vec<String>,
    sign_in: Option<Template>,
    cookies: Vec<String>,
}

/// Meaning of the response of an authentication server.
#[derive(Debug)]
pub enum Verdict {
    /// The request continues.
    Allow,
    /// The client gets this response.
    Respond(Response<Bytes>),
    /// The client gets the response of the server.
    Relay,
}

impl ForwardAuth {
    pub(super) fn new(auth: &model::ForwardAuth) -> Result<ForwardAuth, RouteError> {
        if !auth.url.0.contains("://") || auth.url.0.contains(char::is_whitespace) {
            return Err(RouteError::Url(auth.url.0.clone()));
        }

        let parse_method =
            |name: &String| name.parse().map_err(|_| RouteError::Method(name.clone()));
        let parse_names = |names: &Vec<String>| {
            names
                .iter()
                .map(|name| header_name(name))
                .collect::<Result<Vec<_>, _>>()
        };
        // Validate the values that are stored as text.
        parse_names(&auth.response_headers)?;
        if let Some(location) = &auth.sign_in {
            header_value(&location.0)?;
        }

        Ok(ForwardAuth {
            service: auth.service.clone(),
            server_namespaces: auth.server_namespaces.clone(),
            dialect: auth.dialect,
            url: Template::new(&auth.url)?,
            method: auth.method.as_ref().map(parse_method).transpose()?,
            request_headers: auth.request_headers.as_ref().map(parse_names).transpose()?,
            set_headers: ComputedHeaders::new(&auth.set_headers)?,
            response_headers: auth
                .response_headers
                .iter()
                .map(|name| name.to_ascii_lowercase())
                .collect(),
            sign_in: auth.sign_in.as_ref().map(Template::new).transpose()?,
            cookies: auth.cookies.clone(),
        })
    }

    /// Whether no request can influence the host in the URL.
    pub(crate) fn has_fixed_host(&self) -> bool {
        let literal = self.url.literal_start().split_once("://");
        literal.is_some_and(|(_, rest)| rest.contains(['/', '?'])) || self.url.is_literal()
    }

    /// Returns the URL of the server, and the head of the request to it. `None` if the URL is
    /// invalid.
    ///
    /// The server has rules for hosts and paths, so it receives both in normal form. The
    /// `X-Forwarded-*` headers that select such rules are replaced even if a trusted proxy sent
    /// them, because many proxies pass on the values of their client.
    pub(crate) fn request(&self, matched: &Matched<'_>, original: &Parts) -> Option<(Uri, Parts)> {
        let sent_uri = matched.request_uri().as_bytes();
        let matched = &matched.normalized()?;
        let url = Uri::try_from(self.url.expand(matched, original, None)).ok()?;
        if has_parent_segment(url.path()) {
            return None;
        }

        // Address a copy of the request to the server.
        let mut request = original.clone();
        let query = url
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        request.uri = format!("{}{query}", url.path()).parse().ok()?;
        let headers = &mut request.headers;
        remove_matching(headers, |name| !self.forwards_header(name));
        headers.insert(header::HOST, url.authority()?.as_str().parse().ok()?);
        headers.insert("x-forwarded-host", matched.host.clone().into_owned());
        headers.insert("x-forwarded-for", matched.client.to_string().parse().ok()?);
        // Keep this header only if one of the gateway's own filters has set it.
        if original.extensions.get::<StrippedPrefix>().is_none() {
            request.headers.remove("x-forwarded-prefix");
        }

        // Describe the original request in the server's dialect.
        let method = original.method.as_str().as_bytes();
        let original_url = matched.url();
        // Traefik sends the URI as earlier filters have left it.
        let current_uri =
            with_path(&original.uri, normalize(original.uri.path())?.into_owned())?.to_string();
        let dialect_headers: Vec<(&'static str, &[u8])> = match self.dialect {
            AuthDialect::Nginx => vec![
                ("x-original-url", original_url.as_slice()),
                ("x-original-method", method),
                ("x-auth-request-redirect", sent_uri),
                ("x-sent-from", "nginx-ingress-controller".as_bytes()),
            ],
            AuthDialect::Traefik => {
                vec![
                    ("x-forwarded-method", method),
                    ("x-forwarded-uri", current_uri.as_bytes()),
                ]
            }
            AuthDialect::GatewayApi => vec![("content-length", "0".as_bytes())],
        };
        for (name, value) in dialect_headers {
            request
                .headers
                .insert(name, HeaderValue::from_bytes(value).ok()?);
        }

        self.set_headers
            .apply(matched, original, &mut request.headers);

        // Only Gateway API defaults to the method of the client.
        if let Some(method) = &self.method {
            request.method = method.clone();
        } else if self.dialect != AuthDialect::GatewayApi {
            request.method = Method::GET;
        }
        Some((url, request))
    }

    /// Whether the server gets a header of the request.
    fn forwards_header(&self, name: &str) -> bool {
        if matches!(name, "content-length" | "connection" | "upgrade" | "te")
            || DESCRIBING_HEADERS
                .iter()
                .any(|header| is_spelling_of(name, header))
        {
            return false;
        }

        let is_listed = self
            .request_headers
            .as_ref()
            .is_none_or(|names| names.iter().any(|listed| listed.as_str() == name));
        is_listed
            || name.starts_with("x-forwarded-")
            || name == CDN_LOOP.as_str()
            || (name == "authorization" && self.dialect == AuthDialect::GatewayApi)
    }

    /// Removes the identity headers, so that a client cannot forge them. A bare `*` is skipped,
    /// because it would remove all headers.
    pub(crate) fn remove_identity(&self, headers: &mut HeaderMap) {
        let patterns = || {
            self.response_headers
                .iter()
                .filter(|pattern| *pattern != "*")
        };
        remove_matching(headers, |name| {
            name != "host" && patterns().any(|pattern| matches_header(pattern, name))
        });
    }

    /// Interprets the server's response. Copies the identity headers to an allowed request, and
    /// adds the cookies that the client should receive to `cookies`.
    pub(crate) fn apply_response(
        &self,
        (status, headers): (StatusCode, &HeaderMap),
        matched: &Matched<'_>,
        request: &mut Parts,
        cookies: &mut Vec<HeaderValue>,
    ) -> Verdict {
        let is_allowed = if self.dialect == AuthDialect::GatewayApi {
            status == StatusCode::OK
        } else {
            status.is_success()
        };
        let relays_refusals = self.dialect != AuthDialect::Nginx && !status.is_informational();
        let sign_in = if status == StatusCode::UNAUTHORIZED {
            self.sign_in.as_ref()
        } else {
            None
        };
        if !is_allowed && relays_refusals && sign_in.is_none() {
            return Verdict::Relay;
        }

        for cookie in headers.get_all(header::SET_COOKIE) {
            if !is_allowed || self.passes_cookie(cookie) {
                cookies.push(cookie.clone());
            }
        }

        if is_allowed {
            self.copy_identity(headers, &mut request.headers);
            return Verdict::Allow;
        }
        if let Some(location) = sign_in {
            let redirect = redirect_response(302, &location.expand(matched, request, None));
            return Verdict::Respond(redirect.unwrap_or_else(|failure| failure.response(false)));
        }

        // As in nginx, any status other than 401 and 403 counts as an error of the server.
        let client_status = match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => status,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let mut response = text_response(
            client_status,
            format!(
                "the authentication server has responded with status {}\n",
                status.as_u16()
            ),
        );
        for challenge in headers.get_all(header::WWW_AUTHENTICATE) {
            response
                .headers_mut()
                .append(header::WWW_AUTHENTICATE, challenge.clone());
        }
        Verdict::Respond(response)
    }

    fn copy_identity(&self, response: &HeaderMap, request: &mut HeaderMap) {
        self.remove_identity(request);

        for name in response.keys() {
            let text = name.as_str();
            let is_identity = self
                .response_headers
                .iter()
                .any(|pattern| matches_header(pattern, text));
            let describes_response =
                matches!(text, "host" | "date" | "set-cookie") || text.starts_with("content-");
            if !is_identity || is_reserved(name) || describes_response {
                continue;
            }

            remove_spellings(request, name);
            for value in response.get_all(name) {
                request.append(name, value.clone());
            }
        }
    }

    fn passes_cookie(&self, set_cookie: &HeaderValue) -> bool {
        let name = set_cookie.as_bytes().split(|byte| *byte == b'=').next();
        self.cookies
            .iter()
            .any(|allowed| allowed == "*" || Some(allowed.as_bytes()) == name)
    }
}

/// Whether a name, which can end with `*`, stands for a header in any spelling.
fn matches_header(pattern: &str, name: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(start) => name
            .get(..start.len())
            .is_some_and(|name| is_spelling_of(name, start)),
        None => is_spelling_of(name, pattern),
    }
}
