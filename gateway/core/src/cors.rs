//! Cross-origin resource sharing (Fetch standard, section 3.3), as the CORS filter of Gateway API defines it.

use http::Method;
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;

use crate::message::remove_matching;
use crate::model::Cors;
use crate::route_error::RouteError;

/// Compiled [`Cors`].
#[derive(Debug)]
pub(crate) struct CorsPolicy {
    origins: Vec<String>,
    allow_credentials: bool,
    methods: Option<HeaderValue>,
    headers: Option<HeaderValue>,
    expose_headers: Option<HeaderValue>,
    max_age: HeaderValue,
    /// Whether it has the meaning of [`LiteralCors`](crate::model::Filter::LiteralCors).
    is_literal: bool,
}

impl CorsPolicy {
    /// Compiles a policy.
    pub(crate) fn new(cors: &Cors) -> Result<CorsPolicy, RouteError> {
        let list = |items: &[String]| {
            let text = if items.iter().any(|item| item == "*") {
                "*".to_owned()
            } else {
                items.join(", ")
            };
            let value =
                HeaderValue::try_from(&text).map_err(|_| RouteError::CorsList(text.to_owned()))?;
            Ok::<_, RouteError>(Some(value).filter(|value| !value.is_empty()))
        };
        Ok(CorsPolicy {
            origins: cors
                .allow_origins
                .iter()
                .map(|origin| origin.to_ascii_lowercase())
                .collect(),
            allow_credentials: cors.allow_credentials,
            methods: list(&cors.allow_methods)?,
            headers: list(&cors.allow_headers)?,
            expose_headers: list(&cors.expose_headers)?,
            max_age: cors.max_age_seconds.into(),
            is_literal: false,
        })
    }

    /// Compiles a policy with the meaning that ingress-nginx gives to it.
    pub(crate) fn literal(cors: &Cors) -> Result<CorsPolicy, RouteError> {
        Ok(CorsPolicy {
            is_literal: true,
            ..CorsPolicy::new(cors)?
        })
    }

    /// Returns the `Origin` header of a request, if this origin is allowed.
    pub(crate) fn allowed_origin(&self, request: &Parts) -> Option<HeaderValue> {
        if self.is_literal && self.origins.iter().any(|pattern| pattern == "*") {
            return Some(HeaderValue::from_static("*"));
        }
        let value = request.headers.get(header::ORIGIN)?;
        let origin = value.to_str().ok()?;
        // In ingress-nginx, a wildcard stands for one label.
        let has_labels = |pattern: &str| {
            !self.is_literal || pattern.matches('.').count() == origin.matches('.').count()
        };
        self.origins
            .iter()
            .any(|pattern| matches_origin(pattern, origin) && has_labels(pattern))
            .then(|| value.clone())
    }

    /// Returns the headers that only the response to a preflight request has. `None` for other requests.
    pub(crate) fn preflight_headers(&self, request: &Parts) -> Option<HeaderMap> {
        if self.is_literal {
            return self
                .allowed_origin(request)
                .filter(|_| request.method == Method::OPTIONS)
                .map(|_| HeaderMap::new());
        }
        let method = request.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
        if request.method != Method::OPTIONS || !request.headers.contains_key(header::ORIGIN) {
            return None;
        }
        let mut headers = HeaderMap::new();
        if self.allowed_origin(request).is_none() {
            return Some(headers);
        }
        let requested_headers = request.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS);
        for (name, allowed, requested) in [
            (
                header::ACCESS_CONTROL_ALLOW_METHODS,
                &self.methods,
                Some(method),
            ),
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                &self.headers,
                requested_headers,
            ),
        ] {
            // Browsers take `*` literally if the request has credentials.
            let value = allowed.as_ref().and_then(|allowed| {
                if allowed == "*" {
                    requested
                } else {
                    Some(allowed)
                }
            });
            headers.extend(value.map(|value| (name, value.clone())));
        }
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, self.max_age.clone());
        Some(headers)
    }

    /// Replaces the permissions in a response with those of this policy. `origin` is from [`Self::allowed_origin`].
    pub(crate) fn apply(&self, origin: Option<&HeaderValue>, headers: &mut HeaderMap) {
        remove_matching(headers, |name| {
            matches!(
                name,
                "access-control-allow-origin" | "access-control-allow-credentials"
            )
        });
        headers.append(header::VARY, HeaderValue::from_static("Origin"));
        let Some(origin) = origin else { return };
        if self.is_literal {
            for (name, value) in [
                (header::ACCESS_CONTROL_ALLOW_METHODS, self.methods.as_ref()),
                (header::ACCESS_CONTROL_ALLOW_HEADERS, self.headers.as_ref()),
                (header::ACCESS_CONTROL_MAX_AGE, Some(&self.max_age)),
            ] {
                headers.extend(value.map(|value| (name, value.clone())));
            }
        }
        let exposed = match &self.expose_headers {
            Some(all) if all == "*" && self.allow_credentials && !self.is_literal => {
                let names: Vec<&str> = headers.keys().map(|name| name.as_str()).collect();
                HeaderValue::try_from(names.join(", ")).ok()
            }
            exposed => exposed.clone(),
        };
        if let Some(exposed) = exposed {
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
        }
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        if self.allow_credentials {
            headers.insert(
                header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
                HeaderValue::from_static("true"),
            );
        }
    }
}

fn matches_origin(pattern: &str, origin: &str) -> bool {
    let pattern = without_default_port(pattern);
    let origin = without_default_port(origin);
    match pattern.split_once('*') {
        None => pattern == origin,
        Some(("", "")) => true,
        Some((scheme, suffix)) => {
            let labels = origin
                .strip_prefix(scheme)
                .and_then(|host| host.strip_suffix(suffix));
            labels.is_some_and(|labels| !labels.is_empty() && !labels.contains([':', '/']))
        }
    }
}

fn without_default_port(origin: &str) -> &str {
    let port = if origin.starts_with("https:") {
        ":443"
    } else {
        ":80"
    };
    origin.strip_suffix(port).unwrap_or(origin)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_match_by_scheme_host_and_port() {
        for (pattern, origin, expected) in [
            ("*", "https://a.com:8443", true),
            ("https://a.com:443", "https://a.com", true),
            ("https://a.com", "http://a.com", false),
            ("https://a.com", "https://a.com:8443", false),
            ("https://*.a.com", "https://x.y.a.com", true),
            ("https://*.a.com", "https://a.com", false),
            ("https://*.a.com", "https://x.a.com.b.org", false),
            ("https://*", "https://b.org", true),
            ("https://*", "https://b.org:8443", false),
        ] {
            assert_eq!(
                matches_origin(pattern, origin),
                expected,
                "{pattern} {origin}"
            );
        }
    }
}
