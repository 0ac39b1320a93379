//! Filters of routes and backends, compiled, and their effect on requests and responses.

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Response, StatusCode, Uri};

use crate::cors::CorsPolicy;
use crate::message::{
    CDN_LOOP, Failure, empty_response, is_hop_by_hop, remove_spellings, text_response, with_path,
};
use crate::model::{self, HeaderModifier, Mirror, PathModifier, Redirect};
use crate::path::has_parent_segment;
use crate::route_error::RouteError;

/// Compiled [`model::Filter`].
#[derive(Debug)]
pub(crate) enum Filter {
    RequestHeaders(HeaderChanges),
    ResponseHeaders(HeaderChanges),
    Redirect(Redirect),
    Rewrite { host: Option<HeaderValue>, path: Option<PathModifier> },
    Mirror(Mirror),
    Cors(Box<CorsPolicy>),
    Unavailable(String),
}

/// Compiled [`HeaderModifier`].
#[derive(Debug)]
pub(crate) struct HeaderChanges {
    set: Vec<(HeaderName, HeaderValue)>,
    add: Vec<(HeaderName, HeaderValue)>,
    remove: Vec<HeaderName>,
}

/// Request as it was matched, before any filter has changed it.
pub(crate) struct Matched<'a> {
    pub(crate) scheme: &'static str,
    pub(crate) host_name: &'a str,
    /// Port of the listener.
    pub(crate) port: u16,
    /// Normal form of the path, with the query.
    pub(crate) uri: Uri,
    /// Path and query as the client has sent them, unless only the normal form is unambiguous.
    pub(crate) sent: Uri,
    /// Number of bytes of the path that a prefix has matched. `None` after other kinds of matches.
    pub(crate) prefix_length: Option<usize>,
}

/// What the filters of a request leave to do.
#[derive(Debug, Default)]
pub struct Effects<'a> {
    /// Services that get a copy of the request, each with the head as it was at its filter.
    pub mirrors: Vec<(&'a str, Parts)>,
    response_changes: Vec<ResponseChange<'a>>,
}

#[derive(Debug)]
enum ResponseChange<'a> {
    Headers(&'a HeaderChanges),
    /// Policy, and the origin of the request if it is allowed.
    Cors(&'a CorsPolicy, Option<HeaderValue>),
}

// === impl Filter ===

impl model::Filter {
    /// Checks that the gateway can use the filter.
    ///
    /// # Errors
    /// The first value that is invalid.
    pub fn validate(&self) -> Result<(), RouteError> {
        Filter::new(self).map(drop)
    }
}

impl Filter {
    /// Compiles a filter.
    pub(crate) fn new(filter: &model::Filter) -> Result<Filter, RouteError> {
        Ok(match filter {
            model::Filter::RequestHeaders(changes) => Filter::RequestHeaders(HeaderChanges::new(changes)?),
            model::Filter::ResponseHeaders(changes) => Filter::ResponseHeaders(HeaderChanges::new(changes)?),
            model::Filter::Redirect(redirect) => Filter::Redirect(redirect.clone()),
            model::Filter::Rewrite(rewrite) => Filter::Rewrite {
                host: rewrite.hostname.as_deref().map(header_value).transpose()?,
                path: rewrite.path.clone(),
            },
            model::Filter::Mirror(mirror) => Filter::Mirror(mirror.clone()),
            model::Filter::Cors(cors) => Filter::Cors(Box::new(CorsPolicy::new(cors)?)),
            model::Filter::Unavailable(reason) => Filter::Unavailable(reason.clone()),
            _ => Filter::Unavailable("this node cannot apply a filter of the route; upgrade it".to_owned()),
        })
    }
}

fn header_value(text: &str) -> Result<HeaderValue, RouteError> {
    text.parse().map_err(|_| RouteError::HeaderValue(text.to_owned()))
}

// === impl HeaderChanges ===

impl HeaderChanges {
    /// Omits changes of the headers that delimit messages: with them, a route could make one message look like two.
    /// The header that detects loops cannot be changed either.
    fn new(modifier: &HeaderModifier) -> Result<HeaderChanges, RouteError> {
        let name = |text: &String| {
            let name: HeaderName = text.parse().map_err(|_| RouteError::HeaderName(text.to_owned()))?;
            let is_fixed = name == header::CONTENT_LENGTH || name == CDN_LOOP || is_hop_by_hop(name.as_str());
            Ok::<_, RouteError>((!is_fixed).then_some(name))
        };
        let headers = |pairs: &[(String, String)]| {
            let mut headers = Vec::new();
            for (key, value) in pairs {
                headers.extend(name(key)?.zip(Some(header_value(value)?)));
            }
            Ok::<_, RouteError>(headers)
        };
        let remove =
            modifier.remove.iter().filter_map(|key| name(key).transpose()).collect::<Result<_, _>>()?;
        Ok(HeaderChanges { set: headers(&modifier.set)?, add: headers(&modifier.add)?, remove })
    }

    /// Also removes the other spellings of the headers that are set or removed.
    fn apply_to_request(&self, headers: &mut HeaderMap) {
        for name in self.set.iter().map(|(name, _)| name).chain(&self.remove) {
            remove_spellings(headers, name);
        }
        self.apply(headers);
    }

    fn apply(&self, headers: &mut HeaderMap) {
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

// === impl Effects ===

impl<'a> Effects<'a> {
    /// Applies filters to a request, until one of them responds.
    pub(crate) fn run(
        &mut self,
        filters: &'a [Filter],
        matched: &Matched<'_>,
        request: &mut Parts,
        random: &mut impl FnMut() -> u64,
    ) -> Result<Option<Response<Bytes>>, Failure> {
        // Independent of the position of their filters, so that they also apply to redirects.
        self.response_changes.extend(filters.iter().filter_map(|filter| match filter {
            Filter::ResponseHeaders(changes) => Some(ResponseChange::Headers(changes)),
            Filter::Cors(policy) => Some(ResponseChange::Cors(policy, policy.allowed_origin(request))),
            _ => None,
        }));
        for filter in filters {
            match filter {
                Filter::RequestHeaders(changes) => changes.apply_to_request(&mut request.headers),
                Filter::ResponseHeaders(_) => {}
                Filter::Unavailable(reason) => {
                    return Ok(Some(text_response(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))));
                }
                Filter::Redirect(redirect) => return matched.redirect(redirect).map(Some),
                Filter::Rewrite { host, path } => {
                    if let Some(host) = host {
                        request.headers.insert(header::HOST, host.clone());
                    }
                    if let Some(path) = path {
                        request.uri = matched.modified_uri(path)?;
                    }
                }
                Filter::Mirror(Mirror { service, numerator, denominator }) => {
                    if random().checked_rem((*denominator).into()).is_some_and(|n| n < u64::from(*numerator))
                    {
                        self.mirrors.push((service, request.clone()));
                    }
                }
                Filter::Cors(policy) => {
                    if let Some(headers) = policy.preflight_headers(request) {
                        let mut response = empty_response(StatusCode::NO_CONTENT);
                        *response.headers_mut() = headers;
                        return Ok(Some(response));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Changes the headers of the response, whether it is from a backend or from the gateway.
    pub fn apply_to_response(&self, headers: &mut HeaderMap) {
        for change in &self.response_changes {
            match change {
                ResponseChange::Headers(changes) => changes.apply(headers),
                ResponseChange::Cors(policy, origin) => policy.apply(origin.as_ref(), headers),
            }
        }
    }
}

// === impl Matched ===

impl Matched<'_> {
    /// Returns what follows the first `length` bytes of the normal path, if possible as the client has spelled it.
    fn path_after(&self, length: usize) -> &str {
        let (prefix, normal) = self.uri.path().split_at(length);
        let sent = self.sent.path().strip_prefix(prefix);
        sent.filter(|rest| rest.starts_with('/') && !has_parent_segment(rest)).unwrap_or(normal)
    }

    fn modified_uri(&self, modifier: &PathModifier) -> Result<Uri, Failure> {
        let mut path = match (modifier, self.prefix_length) {
            (PathModifier::ReplacePrefix(prefix), Some(length)) => match self.path_after(length) {
                "" => prefix.trim_end_matches('/').to_owned(),
                rest => [prefix.trim_end_matches('/'), rest].concat(),
            },
            (PathModifier::ReplaceFull(path) | PathModifier::ReplacePrefix(path), _) => path.clone(),
        };
        if !path.starts_with('/') {
            path.insert(0, '/');
        }
        with_path(&self.uri, path).ok_or(Failure::InvalidRoute)
    }

    fn redirect(&self, redirect: &Redirect) -> Result<Response<Bytes>, Failure> {
        let scheme = redirect.scheme.as_deref().unwrap_or(self.scheme);
        let default_port = if scheme == "https" { 443 } else { 80 };
        let port = redirect.port.unwrap_or(if redirect.scheme.is_some() { default_port } else { self.port });
        let port = if port == default_port { String::new() } else { format!(":{port}") };
        let host = redirect.hostname.as_deref().unwrap_or(self.host_name);
        if host.is_empty() {
            return Err(Failure::BadRequest("it must name exactly one host"));
        }
        let uri =
            redirect.path.as_ref().map_or_else(|| Ok(self.sent.clone()), |path| self.modified_uri(path))?;
        let location =
            format!("{scheme}://{host}{port}{uri}").try_into().map_err(|_| Failure::InvalidRoute)?;
        let mut response = empty_response(redirect.status.try_into().map_err(|_| Failure::InvalidRoute)?);
        response.headers_mut().insert(header::LOCATION, location);
        Ok(response)
    }
}
