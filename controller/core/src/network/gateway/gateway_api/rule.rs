//! Translates the rules of a route: matches, filters, backends, timeouts and retries.

mod dropped;
mod external_auth;
mod session;

use std::collections::BTreeSet;
use std::time::Duration;

use api_typed::gateway_api::{
    BackendRef, FilterSpec, Header, HeaderFilter, MatchSpec, MethodMatch, MirrorFilter, PathChange,
    Reference, RetrySpec, RouteSpec, RuleSpec, TextMatch,
};
use gateway_core::fragment::{Attachment, Fragment, ServicePort};
use gateway_core::model::{
    Backend, BackendProtocol, Cors, Filter, HeaderModifier, Match, Mirror, PathMatch, PathModifier,
    Redirect, RedirectTo, Retry, Rewrite, Route, StreamRoute, Timeouts, ValueMatch,
};
use gateway_core::route_error::RouteError;
use k8s_openapi::api::core::v1::Service;

use super::backend_tls::Policies;
use super::gateway::GatewayState;
use super::resolver::Resolver;
use super::status::{Problem, Subject};
use crate::network::gateway::annotations::references::References;
use crate::network::gateway::annotations::{self, FilterBuilder};
use crate::network::gateway::service_port;

/// Maximum number of retries, whatever a rule asks for. Each one multiplies the load on a failing
/// backend.
const MAX_RETRIES: u32 = 10;
/// Delay before the first retry, unless the rule has one.
const DEFAULT_BACKOFF: Duration = Duration::from_millis(25);
const REGEX: &str = "RegularExpression";

/// Translates the rules of one route.
pub struct RuleTranslator<'r, 'a> {
    resolver: Resolver<'a>,
    route: &'r Subject<'a>,
    /// Gateway and policies that decide about TLS to backends. `None`: no TLS.
    backend_tls: Option<(&'r GatewayState<'a>, &'r Policies<'a>)>,
    /// Services and certificates of the translated rules.
    pub fragment: Fragment,
    /// Problems of the translated rules.
    pub problems: RuleProblems,
}

/// Problems in the rules of a route.
#[derive(Default)]
pub struct RuleProblems {
    /// Why the whole route is invalid.
    pub rejection: Option<String>,
    /// One message for each invalid rule.
    pub dropped: Vec<String>,
    /// Problem of the first invalid reference.
    pub unresolved: Option<Problem>,
}

/// Reason why a rule is dropped.
#[derive(Debug, thiserror::Error)]
enum RuleError {
    #[error("{0} is not a duration")]
    Duration(String),
    #[error(transparent)]
    Match(#[from] RouteError),
}

// === impl RuleTranslator ===

impl<'r, 'a> RuleTranslator<'r, 'a> {
    /// Creates the translator.
    pub fn new(
        resolver: Resolver<'a>,
        route: &'r Subject<'a>,
        backend_tls: Option<(&'r GatewayState<'a>, &'r Policies<'a>)>,
    ) -> Self {
        Self {
            resolver,
            route,
            backend_tls,
            fragment: Fragment::default(),
            problems: RuleProblems::default(),
        }
    }

    /// Returns the routes of the valid rules.
    pub fn translate(&mut self, spec: &RouteSpec) -> Attachment {
        let route = self.route;
        let name = format!(
            "{}/{}/{}",
            route.object.kind, route.object.namespace, route.object.name
        );
        let hostnames = spec.hostnames.clone();
        let mut attachment = Attachment::default();
        let annotated = self.annotated_route(&name);

        if matches!(&*route.object.kind, "TLSRoute" | "TCPRoute") {
            let backends = spec
                .rules
                .iter()
                .flat_map(|rule| &rule.backend_refs)
                .map(|backend| self.backend(backend));
            let mut backends: Vec<Backend> = backends.collect();
            for backend in &mut backends {
                backend.filters.extend_from_slice(&annotated.filters);
            }
            attachment.stream_routes.push(StreamRoute {
                name,
                hostnames,
                backends,
            });
            return attachment;
        }

        let Route {
            max_body_bytes,
            streams_requests,
            ..
        } = annotated;
        let template = Route {
            name,
            hostnames,
            max_body_bytes,
            streams_requests,
            ..Route::default()
        };
        for (index, rule) in spec.rules.iter().enumerate() {
            match self.rule(rule, &template, index) {
                Ok(mut route) => {
                    route.filters = [annotated.filters.clone(), route.filters].concat();
                    route.timeouts.read = annotated.timeouts.read;
                    attachment.routes.push(route);
                }
                Err(problem) => {
                    let closed = dropped::closed_route(rule, &template, &annotated.filters);
                    let effect = if closed.is_some() {
                        "; it restricts access, so its requests get status 503"
                    } else {
                        ""
                    };
                    self.problems
                        .dropped
                        .push(format!("Dropped Rule {index}: {problem}{effect}"));
                    attachment.routes.extend(closed);
                }
            }
        }

        if attachment.routes.is_empty() && !self.problems.dropped.is_empty() {
            self.problems.rejection = Some(self.problems.dropped.join("; "));
        }
        attachment
    }

    /// Returns a route with the settings from annotations, and reports those that are not obeyed.
    fn annotated_route(&mut self, name: &str) -> Route {
        let Resolver { cache, tls } = self.resolver;
        let references = References {
            cache,
            tls,
            namespace: &self.route.object.namespace,
        };
        let mut reading = annotations::read_route(self.route.meta);
        let mut route = Route::default();
        if reading.settings.redirects.to_https == Some(true) {
            route
                .filters
                .push(Filter::RedirectTo(RedirectTo::to_https()));
        }
        FilterBuilder::new(references, name, &mut self.fragment, &mut reading.findings)
            .apply(&reading.settings, &mut route);

        if let Some(finding) = reading.block() {
            route.filters = vec![annotations::unavailable(finding)];
        }
        if let Some(finding) = reading.block().or(reading.findings.first()) {
            self.report(Problem::new("UnsupportedValue", finding.to_string()));
        }
        route
    }

    fn rule(
        &mut self,
        rule: &RuleSpec,
        template: &Route,
        index: usize,
    ) -> Result<Route, RuleError> {
        let mut route = Route {
            matches: rule.matches.iter().map(request_match).collect(),
            timeouts: Timeouts {
                request: duration(rule.timeouts.request.as_deref())?,
                backend_request: duration(rule.timeouts.backend_request.as_deref())?,
                read: None,
            },
            retry: rule.retry.as_ref().map(retry).transpose()?,
            ..template.clone()
        };
        route.matches.iter().try_for_each(Match::validate)?;

        // With an unsupported filter, the rule is left without backends, and responds with status
        // 500.
        if let Some(filters) = self.filters(&rule.filters) {
            route.filters = filters;
            if let Some(spec) = &rule.session_persistence {
                route.filters.extend(self.session(spec, index));
            }
            route.backends = rule
                .backend_refs
                .iter()
                .map(|backend| self.backend(backend))
                .collect();
        }
        Ok(route)
    }

    fn backend(&mut self, backend: &BackendRef) -> Backend {
        let filters = self.filters(&backend.filters);
        // Resolve the Service in any case, so that its problems are reported.
        let service = self.service(&backend.reference);
        Backend {
            service: if filters.is_some() { service } else { None },
            weight: backend.weight.unwrap_or(1),
            filters: filters.unwrap_or_default(),
        }
    }

    /// Adds the port of a Service to the fragment. Returns its key, or `None` if it cannot be used.
    fn service(&mut self, reference: &Reference) -> Option<String> {
        let mut port = match self.resolver.service(&self.route.object, reference) {
            Ok(port) => port,
            Err(problem) => {
                self.report(problem);
                return None;
            }
        };
        let service = self
            .resolver
            .cache
            .named::<Service>(&port.namespace, &port.name)?;

        let meta = self.route.meta;
        // An annotation names objects in its own namespace, so equal annotations only mean the same
        // within one namespace.
        let is_local = port.namespace == self.route.object.namespace;
        let is_enforced =
            |key: &str, value: &str| is_local && annotations::has_pair(meta, key, value);
        if let Some(finding) = annotations::restriction_of(service, is_enforced) {
            let message = format!(
                "{} cannot be enforced, so the Service gets no requests: {}",
                finding.subject, finding.reason
            );
            self.report(Problem::new("UnsupportedValue", message));
            return None;
        }

        if self.route.object.kind == "GRPCRoute" {
            port.service.protocol = BackendProtocol::Http2;
        }
        self.add_tls(&mut port)?;
        Some(service_port::add(&mut self.fragment, port))
    }

    /// Sets the TLS settings of a port. Returns `None` if it needs TLS, but they are invalid. The
    /// status of the policy or of the Gateway has the reason.
    fn add_tls(&mut self, port: &mut ServicePort) -> Option<()> {
        let Some((gateway, policies)) = self.backend_tls else {
            return Some(());
        };
        port.service.tls = policies.tls(gateway.gateway, port).ok()?;
        if let (Some(tls), Some(client_certificate)) =
            (&mut port.service.tls, &gateway.client_certificate)
        {
            let (key, certificate) = client_certificate.as_ref().ok()?;
            tls.client_certificate = Some(key.clone());
            self.fragment
                .certificates
                .insert(key.clone(), certificate.clone());
        }
        Some(())
    }

    /// Returns `None` if a filter is not supported. It might be one that authenticates, so it must
    /// not be skipped.
    fn filters(&mut self, specs: &[FilterSpec]) -> Option<Vec<Filter>> {
        let mut filters = Vec::new();
        for spec in specs {
            if let Some(mirror) = &spec.request_mirror {
                filters.extend(self.mirror(mirror));
            } else if let Some(auth) = &spec.external_auth {
                filters.push(self.external_auth(auth));
            } else if let Some(filter) = filter(spec) {
                filters.push(filter);
            } else {
                let message = format!(
                    "filters of the type {} are not supported; requests get status 500",
                    spec.r#type
                );
                self.report(Problem::new("InvalidKind", message));
                return None;
            }
        }
        Some(filters)
    }

    fn mirror(&mut self, mirror: &MirrorFilter) -> Option<Filter> {
        let (numerator, denominator) = match &mirror.fraction {
            Some(fraction) => (fraction.numerator, fraction.denominator.unwrap_or(100)),
            None => (mirror.percent.unwrap_or(100), 100),
        };
        Some(Filter::Mirror(Mirror {
            service: self.service(&mirror.backend_ref)?,
            numerator,
            denominator,
        }))
    }

    fn report(&mut self, problem: Problem) {
        self.problems.unresolved.get_or_insert(problem);
    }
}

/// Translates a filter that has no references. Returns `None` for other types.
fn filter(spec: &FilterSpec) -> Option<Filter> {
    Some(match spec {
        FilterSpec {
            request_header_modifier: Some(headers),
            ..
        } => Filter::RequestHeaders(header_modifier(headers)),
        FilterSpec {
            response_header_modifier: Some(headers),
            ..
        } => Filter::ResponseHeaders(header_modifier(headers)),
        FilterSpec {
            request_redirect: Some(url),
            ..
        } => Filter::Redirect(Redirect {
            is_conditional: false,
            scheme: url.scheme.clone(),
            hostname: url.hostname.clone(),
            port: url.port,
            path: path_modifier(&url.path),
            status: url.status_code.unwrap_or(302),
        }),
        FilterSpec {
            url_rewrite: Some(url),
            ..
        } => Filter::Rewrite(Rewrite {
            hostname: url.hostname.clone(),
            path: path_modifier(&url.path),
        }),
        FilterSpec {
            cors: Some(cors), ..
        } => Filter::Cors(Cors {
            allow_origins: cors.allow_origins.clone(),
            allow_credentials: cors.allow_credentials,
            allow_methods: cors.allow_methods.clone(),
            allow_headers: cors.allow_headers.clone(),
            expose_headers: cors.expose_headers.clone(),
            max_age_seconds: cors.max_age,
        }),
        _ => return None,
    })
}

fn header_modifier(filter: &HeaderFilter) -> HeaderModifier {
    let pairs = |headers: &[Header]| {
        headers
            .iter()
            .map(|header| (header.name.clone(), header.value.clone()))
            .collect()
    };
    HeaderModifier {
        set: pairs(&filter.set),
        add: pairs(&filter.add),
        remove: filter.remove.clone(),
    }
}

fn path_modifier(change: &PathChange) -> Option<PathModifier> {
    if let Some(path) = &change.replace_full_path {
        return Some(PathModifier::ReplaceFull(path.clone()));
    }
    change
        .replace_prefix_match
        .clone()
        .map(PathModifier::ReplacePrefix)
}

/// Translates a match of a rule.
pub fn request_match(spec: &MatchSpec) -> Match {
    let mut result = Match {
        headers: value_matches(&spec.headers, str::to_ascii_lowercase),
        query: value_matches(&spec.query_params, str::to_owned),
        ..Match::default()
    };
    if let Some(TextMatch { r#type, value, .. }) = &spec.path {
        result.path = match r#type.as_str() {
            "Exact" => PathMatch::Exact(value.clone()),
            REGEX => PathMatch::Regex(value.clone()),
            _ => PathMatch::Prefix(value.clone()),
        };
    }

    match &spec.method {
        Some(MethodMatch::Http(method)) => result.method = Some(method.clone()),
        Some(MethodMatch::Grpc {
            r#type,
            service,
            method,
        }) => {
            result.path = grpc_path(r#type.as_deref(), service.as_deref(), method.as_deref());
        }
        None => {}
    }
    result
}

/// Returns the condition for the path of a gRPC request, which is `/SERVICE/METHOD`.
fn grpc_path(r#type: Option<&str>, service: Option<&str>, method: Option<&str>) -> PathMatch {
    if r#type == Some(REGEX) {
        let [service, method] = [service, method].map(|part| part.unwrap_or("[^/]+"));
        return PathMatch::Regex(format!("/(?:{service})/(?:{method})"));
    }
    match (service, method) {
        (Some(service), Some(method)) => PathMatch::Exact(format!("/{service}/{method}")),
        (Some(service), None) => PathMatch::Prefix(format!("/{service}")),
        (None, Some(method)) => PathMatch::GrpcMethod(method.to_owned()),
        (None, None) => PathMatch::default(),
    }
}

/// Translates conditions for headers or query parameters. Of those whose normalized names are
/// equal, the first counts.
fn value_matches(specs: &[TextMatch], normalize: fn(&str) -> String) -> Vec<(String, ValueMatch)> {
    let mut names = BTreeSet::new();
    let translate = |spec: &TextMatch| match spec.r#type.as_str() {
        REGEX => (normalize(&spec.name), ValueMatch::Regex(spec.value.clone())),
        _ => (normalize(&spec.name), ValueMatch::Exact(spec.value.clone())),
    };
    specs
        .iter()
        .filter(|spec| names.insert(normalize(&spec.name)))
        .map(translate)
        .collect()
}

fn retry(spec: &RetrySpec) -> Result<Retry, RuleError> {
    let attempts = spec.attempts.unwrap_or(1).clamp(0, MAX_RETRIES.into());
    Ok(Retry {
        attempts: attempts.try_into().unwrap_or(MAX_RETRIES),
        codes: spec.codes.clone(),
        backoff: duration(spec.backoff.as_deref())?.unwrap_or(DEFAULT_BACKOFF),
    })
}

fn duration(text: Option<&str>) -> Result<Option<Duration>, RuleError> {
    let Some(text) = text else {
        return Ok(None);
    };
    match formats::units::parse_duration(text) {
        Some(duration) => Ok(Some(duration)),
        None => Err(RuleError::Duration(text.to_owned())),
    }
}
