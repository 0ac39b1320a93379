//! Translates the settings from annotations into filters, for Ingresses and for the routes of
//! Gateway API.
//!
//! A *finding* is a setting that cannot be translated. If the setting restricts access, the finding
//! *blocks* the object, and its routes respond with status 503. Other findings are only reported.

pub mod auth;
mod isolation;
pub mod middleware;
pub mod references;

use std::time::Duration;

use annotations_core::class::Dialect;
use annotations_core::reading::{Consequence, Finding, Reading, misplaced, read, read_service};
use annotations_core::settings::{self, Limits, Settings};
use api_typed::object::Object as _;
use gateway_core::fragment::Fragment;
use gateway_core::model::{
    Compression, CookieAttributes, Cors, Filter, HeaderModifier, Limit, Page, Quota,
    RedirectCondition, RedirectTo, Rewrite, Route, Session, SourceRanges, Template,
};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use self::references::{ReferenceError, References};

/// Minimum size of a response that is compressed, in bytes.
const MIN_COMPRESSED_BYTES: u64 = 1024;
/// Defaults of ingress-nginx.
const BURST_MULTIPLIER: u32 = 5;
const CORS_METHODS: &str = "GET,PUT,POST,DELETE,PATCH,OPTIONS";
const CORS_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,\
    Cache-Control,Content-Type,Range,Authorization";
const CORS_MAX_AGE_SECONDS: u32 = 1_728_000;
const SESSION_COOKIE: &str = "INGRESSCOOKIE";

/// Builder of the filters of one object.
pub struct FilterBuilder<'a> {
    references: References<'a>,
    /// Name of the object's routes.
    name: &'a str,
    /// Fragment to which the services of the filters are added.
    fragment: &'a mut Fragment,
    /// List to which the settings that cannot be translated are added.
    findings: &'a mut Vec<Finding>,
    filters: Vec<Filter>,
    /// Smallest limit of the Middleware objects for request bodies, in bytes.
    max_body_bytes: Option<u64>,
    /// Whether a Middleware asks for buffering.
    buffers_requests: bool,
    /// Whether the filters are only inspected. The protection of authentication servers is not
    /// checked then: that check inspects filters itself, and would never end for two namespaces
    /// that name each other.
    only_inspects: bool,
    /// Location to sign in for the next `forwardAuth`, and the subject of the Middleware `errors`
    /// that names it.
    sign_in: Option<(Template, String)>,
}

/// Returns the annotations of an object.
pub fn pairs(meta: &ObjectMeta) -> impl Iterator<Item = (&str, &str)> {
    meta.annotations
        .iter()
        .flatten()
        .map(|(key, value)| (key.as_str(), value.as_str()))
}

/// Returns whether an object has an annotation with this value.
pub fn has_pair(meta: &ObjectMeta, key: &str, value: &str) -> bool {
    meta.annotation(key)
        .is_some_and(|stored| stored.trim() == value)
}

/// Returns a restriction of access in the annotations of a Service. `is_enforced` accepts those
/// that need no finding.
pub fn restriction_of(
    service: &Service,
    is_enforced: impl Fn(&str, &str) -> bool,
) -> Option<Finding> {
    let advice = "it has no effect there; restrict access at the Ingress or route, and remove it \
        from the Service";
    misplaced(pairs(&service.metadata), is_enforced, advice)
        .map(|finding| of_service(finding, service.name()))
}

/// Adds the name of the Service that has the setting to a finding.
pub fn of_service(finding: Finding, name: &str) -> Finding {
    Finding {
        subject: format!("{} of Service {name}", finding.subject),
        ..finding
    }
}

/// Reads Orlop's own annotations of a route of Gateway API. Restrictions of other controllers block
/// it.
pub fn read_route(meta: &ObjectMeta) -> Reading {
    let mut reading = read(
        pairs(meta).filter(|(key, _)| key.starts_with("orlop.dev/")),
        Dialect::Orlop,
    );

    let advice = "a route obeys only the annotations of orlop.dev; use one of these";
    let foreign = misplaced(pairs(meta), |key, _| key.starts_with("orlop.dev/"), advice);
    // The controllers that take restrictions from a Service, such as Kong, take them from a route
    // too.
    reading
        .findings
        .extend(foreign.or_else(|| read_service(pairs(meta), Dialect::Orlop).block().cloned()));

    if reading.settings.access.client.is_enabled() {
        let reason = "use spec.tls.frontend of the Gateway";
        reading
            .findings
            .push(blocked("annotation orlop.dev/client-ca-secret", reason));
    }
    if reading.settings.backend.protocol.is_some() {
        let reason = "use appProtocol in the Service, or a BackendTLSPolicy";
        reading
            .findings
            .push(ignored("annotation orlop.dev/backend-protocol", reason));
    }
    reading
}

/// Returns a finding that blocks the object.
pub fn blocked(subject: impl Into<String>, reason: impl std::fmt::Display) -> Finding {
    Finding::new(subject, reason, Consequence::BlocksIngress)
}

/// Returns a finding that is only reported.
pub fn ignored(subject: impl Into<String>, reason: impl std::fmt::Display) -> Finding {
    Finding::new(subject, reason, Consequence::Ignored)
}

/// Returns the filter of a blocked route. Any client can read its text, so it has no details.
pub fn unavailable(finding: &Finding) -> Filter {
    Filter::Unavailable(format!(
        "{} cannot be enforced; see `kubectl describe` for the reason",
        finding.subject
    ))
}

/// Returns whether a filter keeps some clients out.
pub fn refuses_clients(filter: &Filter) -> bool {
    matches!(
        filter,
        Filter::SourceRanges(_)
            | Filter::BasicAuth(_)
            | Filter::ForwardAuth(_)
            | Filter::ClientCertificate(_)
            | Filter::Unavailable(_)
    )
}

/// Returns a redirect that keeps its status for all methods.
pub fn redirect(condition: RedirectCondition, location: String, status: u16) -> Filter {
    Filter::RedirectTo(RedirectTo {
        condition,
        location: Template(location),
        status,
        preserves_method: false,
    })
}

/// Returns the filter for a sticky cookie, if one is enabled.
pub fn session(settings: &settings::Session, default_http_only: bool) -> Option<Filter> {
    if !settings.is_enabled {
        return None;
    }

    let cookie = CookieAttributes {
        path: settings.path.clone(),
        domain: settings.domain.clone(),
        max_age_seconds: settings.max_age_seconds,
        same_site: settings.same_site.map(str::to_owned),
        secure: settings.secure,
        allow_scripts: !settings.http_only.unwrap_or(default_http_only),
    };
    let name = settings
        .name
        .as_deref()
        .unwrap_or(SESSION_COOKIE)
        .to_owned();
    Some(Filter::Session(Session {
        name,
        cookie: Some(cookie),
        lifetime_seconds: None,
    }))
}

fn page(text: &str) -> Page {
    let media_type = if text.starts_with('<') {
        "text/html"
    } else {
        "text/plain"
    };
    Page {
        status: 503,
        content_type: format!("{media_type}; charset=utf-8"),
        body: format!("{text}\n"),
    }
}

fn cors(settings: &settings::Cors) -> Filter {
    let list = |given: &Option<Vec<String>>, default: &str| {
        given
            .clone()
            .unwrap_or_else(|| default.split(',').map(str::to_owned).collect())
    };
    Filter::LiteralCors(Cors {
        allow_origins: list(&settings.origins, "*"),
        allow_credentials: settings.credentials.unwrap_or(true),
        allow_methods: list(&settings.methods, CORS_METHODS),
        allow_headers: list(&settings.headers, CORS_HEADERS),
        expose_headers: settings.expose_headers.clone(),
        max_age_seconds: settings.max_age_seconds.unwrap_or(CORS_MAX_AGE_SECONDS),
    })
}

// === impl FilterBuilder ===

impl<'a> FilterBuilder<'a> {
    /// Creates a builder for the routes with this name.
    pub fn new(
        references: References<'a>,
        name: &'a str,
        fragment: &'a mut Fragment,
        findings: &'a mut Vec<Finding>,
    ) -> Self {
        Self {
            references,
            name,
            fragment,
            findings,
            filters: Vec::new(),
            max_body_bytes: None,
            buffers_requests: false,
            only_inspects: false,
            sign_in: None,
        }
    }

    /// Gives a route all settings that do not depend on its path or hostname. The filters have the
    /// order of the phases of nginx. The route must not be used if a finding blocks the object.
    pub fn apply(mut self, settings: &Settings, route: &mut Route) {
        if settings.cors.is_enabled {
            self.enforce("CORS", Ok(cors(&settings.cors)));
        }

        let redirects = &settings.redirects;
        let temporary = redirects
            .temporary
            .clone()
            .map(|to| (to, redirects.temporary_status.unwrap_or(302)));
        let permanent = redirects
            .permanent
            .clone()
            .map(|to| (to, redirects.permanent_status.unwrap_or(301)));
        if let Some((location, status)) = temporary.or(permanent) {
            self.enforce(
                "the redirect",
                Ok(redirect(RedirectCondition::Always, location, status)),
            );
        }

        self.add_limits(&settings.limits);
        let access = &settings.access;
        if !access.deny.is_empty() {
            self.filters.push(Filter::SourceRanges(SourceRanges {
                allow: None,
                deny: access.deny.clone(),
            }));
        }
        for list in &access.allow {
            self.filters.push(Filter::SourceRanges(SourceRanges {
                allow: Some(list.clone()),
                deny: Vec::new(),
            }));
        }
        if let Some(text) = &settings.maintenance_page {
            self.filters.push(Filter::Respond(page(text)));
        }

        self.add_basic_auth(&access.basic);
        self.add_forward_auth(&access.forward);
        self.add_middlewares(&access.middlewares);
        self.add_options(settings);

        route.filters.append(&mut self.filters);
        let limit = self
            .max_body_bytes
            .or(settings.max_body_bytes)
            .or(route.max_body_bytes);
        route.max_body_bytes = limit.filter(|bytes| *bytes > 0);
        if let Some(buffers) = settings.buffers_requests {
            route.streams_requests = !buffers;
        } else if self.buffers_requests {
            route.streams_requests = false;
        }
        route.timeouts.read = settings.backend.read_timeout.or(route.timeouts.read);
    }

    /// Adds a filter without which requests must not be forwarded.
    fn enforce(&mut self, subject: &str, filter: Result<Filter, ReferenceError>) {
        let validated = filter.and_then(|filter| {
            filter.validate()?;
            Ok(filter)
        });
        match validated {
            Ok(filter) => {
                if let Filter::BasicAuth(auth) = &filter
                    && let Some(user) = auth.unusable_users().first()
                {
                    let reason = "its hash has an unsupported format or cost; use `htpasswd -B`";
                    self.findings
                        .push(ignored(format!("user {user} of {subject}"), reason));
                }
                self.filters.push(filter);
            }
            Err(problem) => self.findings.push(blocked(subject, problem)),
        }
    }

    /// Adds an optional filter. If it is invalid, that is reported, but does not block the object.
    fn obey(&mut self, subject: &str, filter: Result<Filter, ReferenceError>) {
        let known = self.findings.len();
        self.enforce(subject, filter);
        for finding in &mut self.findings[known..] {
            finding.consequence = Consequence::Ignored;
        }
    }

    fn add_limits(&mut self, limits: &Limits) {
        let multiplier = limits
            .burst_multiplier
            .filter(|multiplier| *multiplier > 0)
            .unwrap_or(BURST_MULTIPLIER);
        let rate = |requests: u32, seconds| Quota::Rate {
            requests,
            period: Duration::from_secs(seconds),
            burst: requests.saturating_mul(multiplier).saturating_add(1),
        };
        let quotas = [
            (
                limits.in_flight,
                "connections",
                Quota::InFlight(limits.in_flight),
            ),
            (limits.per_minute, "rpm", rate(limits.per_minute, 60)),
            (limits.per_second, "rps", rate(limits.per_second, 1)),
        ];
        for (_, zone, quota) in quotas.into_iter().filter(|(limit, ..)| *limit > 0) {
            let zone = format!("{}/{zone}", self.name);
            let limit = Limit {
                zone,
                quota,
                exempt: limits.exempt.clone(),
                status: 503,
            };
            self.enforce("the rate limit", Ok(Filter::Limit(limit)));
        }

        if let Some((requests, period)) = limits.rate {
            let quota = Quota::Rate {
                requests,
                period,
                burst: requests,
            };
            let limit = Limit {
                zone: format!("{}/rate", self.name),
                quota,
                exempt: Vec::new(),
                status: 429,
            };
            self.enforce("the rate limit", Ok(Filter::Limit(limit)));
        }
    }

    /// Adds the filters that restrict nothing.
    fn add_options(&mut self, settings: &Settings) {
        if let Some(host) = &settings.routing.upstream_host {
            let rewrite = Rewrite {
                hostname: Some(host.clone()),
                path: None,
            };
            if host.contains('$') {
                self.findings.push(ignored(
                    "annotation upstream-vhost",
                    "variables are not supported in it",
                ));
            } else {
                self.obey("annotation upstream-vhost", Ok(Filter::Rewrite(rewrite)));
            }
        }

        if let Some(name) = &settings.response_headers {
            let set = self
                .references
                .config_map(name)
                .map(|data| data.clone().into_iter().collect());
            let changes = set.map(|set| HeaderModifier {
                set,
                ..HeaderModifier::default()
            });
            self.obey(
                "annotation custom-headers",
                changes.map(Filter::ResponseHeaders),
            );
        }

        if let Some(name) = &settings.backend.fallback_service {
            let service = self.references.first_port(name, self.fragment);
            self.obey(
                "annotation default-backend",
                service.map(Filter::FallbackService),
            );
        }

        if let Some(filter) = session(&settings.session, true) {
            self.obey("the session cookie", Ok(filter));
        } else if let Some(key) = &settings.backend.hash_by {
            self.obey(
                "annotation upstream-hash-by",
                Ok(Filter::HashBy(Template(key.clone()))),
            );
        }

        if let Some(text) = &settings.unavailable_page {
            self.filters.push(Filter::UnavailablePage(page(text)));
        }
        if settings.compresses {
            let compression = Compression {
                min_bytes: MIN_COMPRESSED_BYTES,
                ..Compression::default()
            };
            self.filters.push(Filter::Compress(compression));
        }
    }
}
