//! Cross-origin resource sharing (Fetch standard, section 3.3), as the CORS filter of Gateway API
//! defines it.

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
    /// Whether the policy follows ingress-nginx: see
    /// [`LiteralCors`](crate::model::Filter::LiteralCors).
    follows_nginx: bool,
}

impl CorsPolicy {
    /// Compiles a policy.
    pub(crate) fn new(cors: &Cors) -> Result<CorsPolicy, RouteError> {
        Ok(CorsPolicy {
            origins: cors
                .allow_origins
                .iter()
                .map(|origin| origin.to_ascii_lowercase())
                .collect(),
            allow_credentials: cors.allow_credentials,
            methods: list_header(&cors.allow_methods)?,
            headers: list_header(&cors.allow_headers)?,
            expose_headers: list_header(&cors.expose_headers)?,
            max_age: cors.max_age_seconds.into(),
            follows_nginx: false,
        })
    }

    /// Compiles a policy with the meaning that ingress-nginx gives to it.
    pub(crate) fn literal(cors: &Cors) -> Result<CorsPolicy, RouteError> {
        Ok(CorsPolicy {
            follows_nginx: true,
            ..CorsPolicy::new(cors)?
        })
    }

    /// Returns the value for `Access-Control-Allow-Origin`, or `None` if the request's origin is
    /// not allowed.
    pub(crate) fn allowed_origin(&self, request: &Parts) -> Option<HeaderValue> {
        if self.follows_nginx && self.origins.iter().any(|pattern| pattern == "*") {
            return Some(HeaderValue::from_static("*"));
        }

        let value = request.headers.get(header::ORIGIN)?;
        let origin = value.to_str().ok()?;
        for pattern in &self.origins {
            if !matches_origin(pattern, origin) {
                continue;
            }
            // In ingress-nginx, a wildcard stands for exactly one label.
            if !self.follows_nginx || pattern.matches('.').count() == origin.matches('.').count() {
                return Some(value.clone());
            }
        }
        None
    }

    /// Returns the headers that only the response to a preflight request has. `None` for other
    /// requests.
    pub(crate) fn preflight_headers(&self, request: &Parts) -> Option<HeaderMap> {
        if self.follows_nginx {
            // ingress-nginx treats each OPTIONS request of an allowed origin as a preflight
            // request.
            if request.method == Method::OPTIONS && self.allowed_origin(request).is_some() {
                // `apply` adds the headers, as it does for every response under this policy.
                return Some(HeaderMap::new());
            }
            return None;
        }

        let method = request.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
        if request.method != Method::OPTIONS || !request.headers.contains_key(header::ORIGIN) {
            return None;
        }
        let mut headers = HeaderMap::new();
        if self.allowed_origin(request).is_none() {
            // A preflight response without CORS headers makes the browser refuse the request.
            return Some(headers);
        }

        if let Some(methods) = resolve_wildcard(self.methods.as_ref(), Some(method)) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        }
        let requested_headers = request.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS);
        if let Some(names) = resolve_wildcard(self.headers.as_ref(), requested_headers) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names);
        }
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, self.max_age.clone());
        Some(headers)
    }

    /// Replaces the CORS headers of a response according to this policy. `origin` is from
    /// [`Self::allowed_origin`].
    pub(crate) fn apply(&self, origin: Option<&HeaderValue>, headers: &mut HeaderMap) {
        remove_matching(headers, |name| {
            matches!(
                name,
                "access-control-allow-origin" | "access-control-allow-credentials"
            )
        });
        headers.append(header::VARY, HeaderValue::from_static("Origin"));
        let Some(origin) = origin else { return };

        if self.follows_nginx {
            for (name, value) in [
                (header::ACCESS_CONTROL_ALLOW_METHODS, self.methods.as_ref()),
                (header::ACCESS_CONTROL_ALLOW_HEADERS, self.headers.as_ref()),
                (header::ACCESS_CONTROL_MAX_AGE, Some(&self.max_age)),
            ] {
                if let Some(value) = value {
                    headers.append(name, value.clone());
                }
            }
        }

        // With credentials, browsers take `*` literally, so list the names instead.
        let exposed = match &self.expose_headers {
            Some(list) if list == "*" && self.allow_credentials && !self.follows_nginx => {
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

/// Joins a list into a header value, which is `*` if any item is `*`. Returns `None` for an empty
/// list.
fn list_header(items: &[String]) -> Result<Option<HeaderValue>, RouteError> {
    let text = if items.iter().any(|item| item == "*") {
        "*".to_owned()
    } else {
        items.join(", ")
    };
    if text.is_empty() {
        return Ok(None);
    }

    match HeaderValue::try_from(&text) {
        Ok(value) => Ok(Some(value)),
        Err(_) => Err(RouteError::CorsList(text)),
    }
}

/// Returns `allowed`, but replaces `*` with what the client requested. Browsers take `*` literally
/// if the request has credentials.
fn resolve_wildcard(
    allowed: Option<&HeaderValue>,
    requested: Option<&HeaderValue>,
) -> Option<HeaderValue> {
    match allowed {
        Some(list) if list == "*" => requested.cloned(),
        _ => allowed.cloned(),
    }
}

/// Returns whether an origin matches a pattern such as `https://*.example.com`.
fn matches_origin(pattern: &str, origin: &str) -> bool {
    let pattern = without_default_port(pattern);
    let origin = without_default_port(origin);
    match pattern.split_once('*') {
        None => pattern == origin,
        // The pattern is a bare `*`.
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
    fn nginx_policy_keeps_the_methods_of_the_backend() {
        let cors = Cors {
            allow_methods: vec!["GET".to_owned()],
            ..Cors::default()
        };
        let name = header::ACCESS_CONTROL_ALLOW_METHODS;
        let mut headers = HeaderMap::new();
        headers.insert(&name, HeaderValue::from_static("PUT"));

        let policy = CorsPolicy::literal(&cors).unwrap();
        policy.apply(Some(&HeaderValue::from_static("*")), &mut headers);

        let methods: Vec<_> = headers.get_all(&name).iter().collect();
        assert_eq!(methods, ["PUT", "GET"]);
    }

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
