//! Compiled filters of routes and backends.
//!
//! A *filter* is one processing step for a request, such as a rewrite or an authentication. Filters
//! are validated and compiled once per configuration. For each request, [`Effects`] runs them in
//! order. A filter can change the request, respond to it, ask the caller for a [`Check`], or leave
//! a change for the response.

mod basic_auth;
mod canary;
mod client_certificate;
mod compression;
mod effects;
mod forward_auth;
mod headers;
mod matched;
mod rewrite;
mod session;
mod template;

use std::net::IpAddr;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Response, StatusCode};
use ipnet::IpNet;

use self::basic_auth::BasicAuth;
pub use self::basic_auth::Password;
pub(crate) use self::canary::Canary;
use self::client_certificate::ClientCertificate;
pub use self::client_certificate::PeerCertificate;
pub(crate) use self::effects::Stop;
pub use self::effects::{Check, Effects};
pub use self::forward_auth::{ForwardAuth, Verdict};
use self::headers::{ComputedHeaders, HeaderChanges, header_value};
pub(crate) use self::matched::Matched;
use self::rewrite::{RedirectTo, RegexRewrite};
use self::session::SessionPolicy;
use self::template::Template;
use crate::cors::CorsPolicy;
use crate::message::empty_response;
use crate::model::{self, Compression, Limit, Mirror, PathModifier, Redirect, SourceRanges};
use crate::pattern::Patterns;
use crate::route_error::RouteError;

/// Compiled [`model::Filter`].
#[derive(Debug)]
pub(crate) enum Filter {
    RequestHeaders(HeaderChanges),
    ResponseHeaders(HeaderChanges),
    ComputedHeaders(ComputedHeaders),
    Redirect(Redirect),
    RedirectTo(Box<RedirectTo>),
    Rewrite {
        host: Option<HeaderValue>,
        path: Option<PathModifier>,
    },
    RegexRewrite(RegexRewrite),
    StripPrefix(Vec<String>),
    Mirror(Mirror),
    Cors(Box<CorsPolicy>),
    SourceRanges(SourceRanges),
    BasicAuth(Box<BasicAuth>),
    ForwardAuth(Box<ForwardAuth>),
    ClientCertificate(Box<ClientCertificate>),
    Limit(Limit),
    Respond(Page),
    /// Response for a route that cannot be served.
    Unavailable(Page),
    /// Page that replaces the error response if the backend cannot be reached.
    UnavailablePage(Page),
    FallbackService(String),
    Session(SessionPolicy),
    HashBy(Template),
    Compress(Compression),
}

/// Compiled [`model::Page`].
#[derive(Debug)]
pub(crate) struct Page {
    status: StatusCode,
    content_type: HeaderValue,
    body: Bytes,
}

// === impl Filter ===

impl model::Filter {
    /// Checks that the gateway can use the filter.
    ///
    /// # Errors
    /// The first value that is invalid.
    pub fn validate(&self) -> Result<(), RouteError> {
        Filter::new(self, &mut Patterns::for_validation()).map(drop)
    }
}

impl Filter {
    /// Compiles a list of filters. A filter that makes the route unavailable replaces the whole
    /// list.
    pub(crate) fn compile(
        filters: &[model::Filter],
        patterns: &mut Patterns,
    ) -> Result<Vec<Filter>, RouteError> {
        for filter in filters {
            if matches!(
                filter,
                model::Filter::Unavailable(_) | model::Filter::Unknown(_)
            ) {
                return Ok(vec![Filter::new(filter, patterns)?]);
            }
        }

        filters
            .iter()
            .map(|filter| Filter::new(filter, patterns))
            .collect()
    }

    /// Returns the filter that responds with status 503 and this reason.
    pub(crate) fn unavailable(reason: &str) -> Filter {
        Filter::Unavailable(Page {
            status: StatusCode::SERVICE_UNAVAILABLE,
            content_type: HeaderValue::from_static("text/plain; charset=utf-8"),
            body: format!("{reason}\n").into(),
        })
    }

    fn new(filter: &model::Filter, patterns: &mut Patterns) -> Result<Filter, RouteError> {
        Ok(match filter {
            model::Filter::RequestHeaders(changes) => {
                Filter::RequestHeaders(HeaderChanges::new(changes)?)
            }
            model::Filter::ResponseHeaders(changes) => {
                Filter::ResponseHeaders(HeaderChanges::new(changes)?)
            }
            model::Filter::ComputedHeaders(headers) => {
                Filter::ComputedHeaders(ComputedHeaders::new(headers)?)
            }
            model::Filter::Redirect(redirect) => Filter::Redirect(redirect.clone()),
            model::Filter::RedirectTo(redirect) => {
                Filter::RedirectTo(Box::new(RedirectTo::new(redirect, patterns)?))
            }
            model::Filter::Rewrite(rewrite) => Filter::Rewrite {
                host: rewrite.hostname.as_deref().map(header_value).transpose()?,
                path: rewrite.path.clone(),
            },
            model::Filter::RegexRewrite(rewrite) => {
                Filter::RegexRewrite(RegexRewrite::new(rewrite, patterns)?)
            }
            model::Filter::StripPrefix(prefixes) => Filter::StripPrefix(prefixes.clone()),
            model::Filter::Mirror(mirror) => Filter::Mirror(mirror.clone()),
            model::Filter::Cors(cors) => Filter::Cors(Box::new(CorsPolicy::new(cors)?)),
            model::Filter::LiteralCors(cors) => Filter::Cors(Box::new(CorsPolicy::literal(cors)?)),
            model::Filter::SourceRanges(ranges) => Filter::SourceRanges(ranges.clone()),
            model::Filter::BasicAuth(auth) => Filter::BasicAuth(Box::new(BasicAuth::new(auth)?)),
            model::Filter::ForwardAuth(auth) => {
                Filter::ForwardAuth(Box::new(ForwardAuth::new(auth)?))
            }
            model::Filter::ClientCertificate(policy) => {
                Filter::ClientCertificate(Box::new(ClientCertificate::new(policy, patterns)?))
            }
            model::Filter::Limit(limit) => Filter::Limit(limit.clone()),
            model::Filter::Respond(page) => Filter::Respond(Page::new(page)?),
            model::Filter::UnavailablePage(page) => Filter::UnavailablePage(Page::new(page)?),
            model::Filter::FallbackService(service) => Filter::FallbackService(service.clone()),
            model::Filter::Session(session) => Filter::Session(SessionPolicy::new(session)?),
            model::Filter::HashBy(value) => Filter::HashBy(Template::new(value)?),
            model::Filter::Compress(settings) => Filter::Compress(settings.clone()),
            model::Filter::Unavailable(reason) => Filter::unavailable(reason),
            model::Filter::Unknown(_) => {
                Filter::unavailable("this node cannot apply a filter of the route; upgrade it")
            }
        })
    }

    /// Returns whether a client's connection may be relayed without parsing its requests. A filter
    /// that must see the requests to protect a backend refuses all such connections.
    pub(crate) fn admits_connection(&self, client: IpAddr) -> bool {
        match self {
            Filter::SourceRanges(ranges) => ranges.allows(client),
            Filter::BasicAuth(_)
            | Filter::ForwardAuth(_)
            | Filter::ClientCertificate(_)
            | Filter::Limit(_)
            | Filter::Unavailable(_)
            | Filter::Respond(_) => false,
            _ => true,
        }
    }
}

// === impl SourceRanges ===

impl SourceRanges {
    /// Returns whether a client is allowed.
    fn allows(&self, client: IpAddr) -> bool {
        let contains_client = |networks: &Vec<IpNet>| {
            networks
                .iter()
                .any(|network| network.contains(&client.to_canonical()))
        };
        self.allow.as_ref().is_none_or(contains_client) && !contains_client(&self.deny)
    }
}

// === impl Page ===

impl Page {
    fn new(page: &model::Page) -> Result<Page, RouteError> {
        let status = match StatusCode::from_u16(page.status) {
            Ok(status) if !status.is_informational() => status,
            _ => return Err(RouteError::Status(page.status)),
        };

        Ok(Page {
            status,
            content_type: header_value(&page.content_type)?,
            body: page.body.clone().into(),
        })
    }

    fn response(&self) -> Response<Bytes> {
        let mut response = empty_response(self.status).map(|_| self.body.clone());
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, self.content_type.clone());
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }
}
