//! Runs the filters of a request.
//!
//! Some filters cannot finish their work at once, because it concerns the choice of an endpoint or
//! the response. They record that work in [`Effects`], and the gateway applies it later.

use std::net::SocketAddr;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Response, StatusCode};

use super::basic_auth::Password;
use super::forward_auth::ForwardAuth;
use super::headers::HeaderChanges;
use super::matched::Matched;
use super::session::{self, Session, SessionPolicy};
use super::{Filter, Page, compression, rewrite};
use crate::cors::CorsPolicy;
use crate::message::{BrokenRoute, Failure, empty_response, text_response};
use crate::model::{Compression, Limit, Mirror};

/// Work that the filters of a request have deferred.
#[derive(Debug, Default)]
pub struct Effects<'a> {
    /// Services that get a copy of the request, each with the head as it was at its filter.
    pub mirrors: Vec<(&'a str, Parts)>,
    /// Endpoint that gets the request, unless it is unreachable.
    pub preferred_endpoint: Option<SocketAddr>,
    /// Cookies for the client from authentication servers.
    pub(crate) cookies: Vec<HeaderValue>,
    pub(crate) session_policy: Option<&'a SessionPolicy>,
    pub(crate) session: Option<Box<Session<'a>>>,
    pub(crate) fallback_service: Option<&'a str>,
    response_changes: Vec<ResponseChange<'a>>,
    unavailable_page: Option<&'a Page>,
    /// Settings, and whether the client accepts gzip.
    compression: Option<(&'a Compression, bool)>,
    /// Hash that selects the endpoint.
    hash: Option<u64>,
}

#[derive(Debug)]
enum ResponseChange<'a> {
    Headers(&'a HeaderChanges),
    /// Policy, and the origin of the request if it is allowed.
    Cors(&'a CorsPolicy, Option<HeaderValue>),
}

/// Reason why the remaining filters do not run: the request was answered, or it must first pass a
/// check.
#[derive(Debug)]
pub(crate) enum Stop<'a> {
    Respond(Response<Bytes>),
    Check(Check<'a>),
}

/// Condition that the caller must check.
#[derive(Debug)]
pub enum Check<'a> {
    /// The client is within this limit.
    Limit(&'a Limit),
    /// The password is correct.
    Password(Password<'a>),
    /// An authentication server allows the request.
    ForwardAuth(&'a ForwardAuth),
}

impl<'a> Effects<'a> {
    /// Records the filters whose position does not matter, so that they also apply to redirects and
    /// refusals.
    pub(crate) fn prepare(&mut self, filters: &'a [Filter], request: &Parts) {
        for filter in filters {
            match filter {
                Filter::ResponseHeaders(changes) => {
                    self.response_changes.push(ResponseChange::Headers(changes))
                }
                Filter::Cors(policy) => {
                    self.response_changes
                        .push(ResponseChange::Cors(policy, policy.allowed_origin(request)));
                }
                Filter::UnavailablePage(page) => self.unavailable_page = Some(page),
                Filter::FallbackService(service) => self.fallback_service = Some(service),
                Filter::Session(policy) => self.session_policy = Some(policy),
                Filter::Compress(settings) => {
                    self.compression = Some((settings, compression::is_accepted(request)))
                }
                _ => {}
            }
        }
    }

    /// Applies a filter to a request. Returns `None` if the next filter may run.
    pub(crate) fn run(
        &mut self,
        filter: &'a Filter,
        matched: &Matched<'_>,
        request: &mut Parts,
        random: &mut impl FnMut() -> u64,
    ) -> Result<Option<Stop<'a>>, Failure> {
        match filter {
            Filter::RequestHeaders(changes) => changes.apply_to_request(&mut request.headers),
            Filter::ComputedHeaders(headers) => {
                headers.apply(matched, &request.clone(), &mut request.headers)
            }
            Filter::Redirect(redirect) => {
                return Ok(Some(Stop::Respond(matched.redirect(redirect)?)));
            }
            Filter::RedirectTo(redirect) => {
                return Ok(redirect.respond(matched, request)?.map(Stop::Respond));
            }
            Filter::Respond(page) => return Ok(Some(Stop::Respond(page.response()))),
            Filter::Unavailable(page) => {
                let mut response = page.response();
                response.extensions_mut().insert(BrokenRoute);
                return Ok(Some(Stop::Respond(response)));
            }
            Filter::Rewrite { host, path } => {
                if let Some(host) = host {
                    request.headers.insert(header::HOST, host.clone());
                }
                if let Some(path) = path {
                    request.uri = matched.modified_uri(path)?;
                }
            }
            Filter::RegexRewrite(rewrite) => rewrite.apply(matched, request)?,
            Filter::StripPrefix(prefixes) => rewrite::strip_prefix(prefixes, matched, request)?,
            Filter::Mirror(Mirror {
                service,
                numerator,
                denominator,
            }) => {
                let draw = random().checked_rem(u64::from(*denominator));
                if draw.is_some_and(|draw| draw < u64::from(*numerator)) {
                    self.mirrors.push((service, request.clone()));
                }
            }
            Filter::Cors(policy) => {
                if let Some(headers) = policy.preflight_headers(request) {
                    let mut response = empty_response(StatusCode::NO_CONTENT);
                    *response.headers_mut() = headers;
                    return Ok(Some(Stop::Respond(response)));
                }
            }
            Filter::HashBy(value) => {
                let value = value.expand(matched, request, None);
                self.hash = if value.is_empty() {
                    None
                } else {
                    Some(session::hash(0, &value))
                };
            }
            Filter::SourceRanges(ranges) => {
                if !ranges.allows(matched.client) {
                    let text = "this route does not allow requests from your address\n".to_owned();
                    let response = text_response(StatusCode::FORBIDDEN, text);
                    return Ok(Some(Stop::Respond(response)));
                }
            }
            Filter::BasicAuth(auth) => {
                let stop = match auth.take_password(request) {
                    Some(password) => Stop::Check(Check::Password(password)),
                    None => Stop::Respond(auth.refusal()),
                };
                return Ok(Some(stop));
            }
            Filter::ForwardAuth(auth) => return Ok(Some(Stop::Check(Check::ForwardAuth(auth)))),
            Filter::ClientCertificate(policy) => {
                return Ok(policy.apply(matched, request)?.map(Stop::Respond));
            }
            Filter::Limit(limit) => {
                let client = matched.client.to_canonical();
                if !limit.exempt.iter().any(|network| network.contains(&client)) {
                    return Ok(Some(Stop::Check(Check::Limit(limit))));
                }
            }
            // `prepare` has already recorded these filters.
            Filter::ResponseHeaders(_)
            | Filter::UnavailablePage(_)
            | Filter::FallbackService(_)
            | Filter::Session(_)
            | Filter::Compress(_) => {}
        }
        Ok(None)
    }

    /// Sets the preferred endpoint, if a session or a hash selects one.
    pub(crate) fn select_endpoint<'e>(
        &mut self,
        service: &str,
        endpoints: impl Fn() -> &'e [SocketAddr],
    ) {
        let by_session = self
            .session
            .as_ref()
            .and_then(|session| session.endpoint(service, endpoints()));
        self.preferred_endpoint = by_session.or_else(|| {
            // Rendezvous hashing: a value keeps its endpoint when other endpoints are removed.
            let hash = self.hash?;
            endpoints()
                .iter()
                .copied()
                .max_by_key(|endpoint| session::endpoint_hash(hash, *endpoint))
        });
    }

    /// Binds the session of the client to the endpoint that has responded.
    pub fn persist_session(&self, service: &str, endpoint: SocketAddr, headers: &mut HeaderMap) {
        if let Some(session) = &self.session {
            session.persist(service, endpoint, headers);
        }
    }

    /// Returns the response to a failure. If the backend is unavailable and the route has a page
    /// for that case, returns the page.
    pub fn failure_response(&self, failure: Failure, is_grpc: bool) -> Response<Bytes> {
        let is_unavailable = matches!(
            failure,
            Failure::NoEndpoints | Failure::BackendUnavailable | Failure::Timeout
        );
        match self.unavailable_page {
            Some(page) if is_unavailable && !is_grpc => page.response(),
            _ => failure.response(is_grpc),
        }
    }

    /// Changes the headers of the response, whether it is from a backend or from the gateway.
    pub fn apply_to_response(&self, headers: &mut HeaderMap) {
        for cookie in &self.cookies {
            headers.append(header::SET_COOKIE, cookie.clone());
        }
        for change in &self.response_changes {
            match change {
                ResponseChange::Headers(changes) => changes.apply(headers),
                ResponseChange::Cors(policy, origin) => policy.apply(origin.as_ref(), headers),
            }
        }
    }

    /// Decides whether to compress a response with gzip. If so, calls `compressor`, adjusts the
    /// headers, and returns the compressor. If `compressor` returns `None`, the response stays
    /// uncompressed.
    pub fn compress<T>(
        &self,
        status: StatusCode,
        headers: &mut HeaderMap,
        compressor: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        let (settings, client_accepts_gzip) = self.compression?;
        if !compression::applies(settings, status, headers) {
            return None;
        }

        // Caches need this header even if this client gets the uncompressed form.
        headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        if !client_accepts_gzip {
            return None;
        }

        let compressor = compressor()?;
        compression::set_headers(headers);
        Some(compressor)
    }
}
