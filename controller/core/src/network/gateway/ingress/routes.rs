//! Routes of an Ingress.
//!
//! A blocked Ingress keeps a route for each of its paths, which responds with status 503. Without
//! them, its requests would go to a shorter path or a default backend, which may lead to the same
//! pods without any restriction.

use std::time::Duration;

use annotations_core::class::Dialect;
use annotations_core::reading::Finding;
use annotations_core::settings::{Limits, Settings};
use api_typed::object::Object as _;
use gateway_core::fragment::Attachment;
use gateway_core::model::{
    Canary, Filter, Page, PathMatch, Protocol, Redirect, RedirectCondition, RedirectTo, Route,
    ServerTls, StreamRoute,
};
use k8s_openapi::api::networking::v1::HTTPIngressPath;

use super::paths;
use super::served::{Host, Served, path_text};
use super::{HTTP_PORT, HTTPS_PORT, Translation, host_id, route_table};
use crate::framework::cache::Key;
use crate::network::gateway::annotations::auth::{SERVER_LABEL, authority};
use crate::network::gateway::annotations::{self, FilterBuilder, blocked, ignored};
use crate::network::gateway::hostname::covers;
use crate::network::gateway::publisher::MAX_BYTES;
use crate::network::gateway::solver::is_solver_path;

/// Defaults of ingress-nginx.
const NGINX_MAX_BODY_BYTES: u64 = 1024 * 1024;
const NGINX_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the filter that redirects requests on port 80 to HTTPS, if they are redirected.
fn https_redirect(served: &Served<'_>, host: &Host<'_>, has_certificate: bool) -> Option<Filter> {
    let Settings {
        redirects, routing, ..
    } = served.settings();
    let is_nginx = served.dialect == Dialect::Nginx
        || (served.dialect == Dialect::Orlop && served.reading.is_for_nginx);
    // A certificate in `spec.tls` can be for more hostnames than its entry lists.
    let has_tls = host.has_tls()
        || (has_certificate
            && served
                .spec
                .tls
                .as_ref()
                .is_some_and(|entries| !entries.is_empty()));
    let is_wanted = redirects.to_https.unwrap_or(is_nginx && has_tls);

    // The loss of a Secret must not make clients send their credentials without TLS.
    let needs_tls =
        served.refuses_clients || (served.reading.is_for_nginx && redirects.to_https == Some(true));
    let omits_http = routing.omits_http || (needs_tls && host.has_tls() && !has_certificate);
    if redirects.forces_https || (is_wanted && omits_http) {
        return Some(Filter::RedirectTo(RedirectTo::to_https()));
    }

    // The nodes skip this conditional redirect while the hostname has no certificate.
    if is_wanted {
        Some(Filter::Redirect(Redirect::to_https()))
    } else {
        None
    }
}

impl<'a> Translation<'a> {
    /// Adds the routes, and reports the findings. `block` is a reason to block the Ingress that the
    /// caller knows.
    pub(super) fn add_routes(&mut self, block: Option<Finding>) {
        self.findings
            .extend(self.served.reading.findings.iter().cloned().chain(block));
        let hosts = self.hosts.for_ingress(self.served);
        if self.served.is_canary() {
            for host in &hosts {
                self.add_canaries(host);
            }
        } else {
            let template = self.template();
            for host in &hosts {
                self.add_host_routes(host, &template);
            }
        }

        // A blocking finding replaces all routes that were translated so far.
        if let Some(finding) = self
            .findings
            .iter()
            .find(|finding| finding.blocks())
            .cloned()
        {
            self.fragment.attachments.clear();
            self.fragment.services.clear();
            if self.served.is_canary() {
                self.report("this canary gets no requests; the primary Ingress is not affected");
            } else {
                for host in &hosts {
                    self.add_blocked(host, &finding);
                }
            }
        }

        if self.served.is_canary() {
            for host in &hosts {
                self.block_paths_without_primary(host);
            }
        }
        self.add_solver_routes();

        let mut findings = std::mem::take(&mut self.findings);
        findings.sort_by_key(|finding| !finding.blocks());
        // The findings come first, so that no limit omits the reason for a block.
        let others = std::mem::take(&mut self.problems);
        for problem in findings.iter().map(Finding::to_string).chain(others) {
            self.report(problem);
        }
    }

    /// Adds a route to the size of the Ingress. Each path has a copy of all filters, such as a
    /// large htpasswd file, so the translation must end long before the fragment is complete.
    pub(super) fn count(&mut self, route: &Route) {
        self.route_bytes += serde_json::to_vec(route).map_or(0, |json| json.len());
        if self.is_too_large() {
            let reason = format!("the routes have more than {MAX_BYTES} bytes; split the Ingress");
            self.findings.push(blocked("the configuration", reason));
        }
    }

    pub(super) fn is_too_large(&self) -> bool {
        self.route_bytes > MAX_BYTES
    }

    pub(super) fn empty_route(&self) -> Route {
        let name = format!(
            "Ingress/{}/{}",
            self.ingress.namespace(),
            self.ingress.name()
        );
        Route {
            name,
            single_label_wildcard: true,
            ..Route::default()
        }
    }

    /// Returns a route with the settings that all paths have.
    fn template(&mut self) -> Route {
        let served = self.served;
        let mut route = self.empty_route();
        route.streams_requests = served.dialect == Dialect::Traefik;
        if served.dialect == Dialect::Nginx {
            route.max_body_bytes = Some(NGINX_MAX_BODY_BYTES);
            route.timeouts.read = Some(NGINX_READ_TIMEOUT);
        }

        if let Some(policy) = &served.client_certificate {
            route
                .filters
                .push(Filter::ClientCertificate(policy.clone()));
        }
        FilterBuilder::new(
            self.references,
            &route.name.clone(),
            &mut self.fragment,
            &mut self.findings,
        )
        .apply(served.settings(), &mut route);

        for filter in &route.filters {
            let Filter::ForwardAuth(auth) = filter else {
                continue;
            };
            let (host, _) = authority(&auth.url.0);
            let trusted = auth.server_namespaces.iter().map(String::as_str);
            let is_served = trusted
                .chain([self.ingress.namespace()])
                .any(|namespace| self.hosts.is_used_in(host, namespace));
            if auth.service.is_none() && !host.starts_with('$') && !is_served {
                self.report(format_args!(
                    "requests get status 503 unless {host}, the host of the authentication \
                     server, is served by a route of this namespace, or of one with the label \
                     {SERVER_LABEL}=true; or name a Service as http://NAME.NAMESPACE.svc"
                ));
            }
        }
        route
    }

    fn add_host_routes(&mut self, host: &Host<'a>, template: &Route) {
        let served = self.served;
        let name = host.hostname;
        self.add_tls_settings(host);
        if self.is_too_large() {
            return;
        }
        if served.reading.block().is_none()
            && let Some(finding) = host.block()
        {
            // Only this hostname of the Ingress is blocked.
            self.add_blocked(host, &finding);
            return self.report(finding);
        }
        if host.ignores_priority_of(served) {
            self.findings.push(ignored(
                "annotation router.priority",
                "the hostname has regular expressions",
            ));
        }

        let template = &self.with_client_certificate_of(host, template);
        self.report_shadowed_paths(host);
        let mut routes = self.outranked_routes(host);
        routes.extend(self.app_root());
        routes.extend(
            served
                .paths(name)
                .into_iter()
                .filter_map(|path| self.path_route(host, path, template)),
        );
        let to_https = https_redirect(served, host, self.has_certificate(name));
        self.attach(routes, name, to_https.as_ref(), false);

        if let Some(backend) = &self.spec.default_backend {
            let mut route = template.clone();
            self.add_backend(&mut route, backend, served);
            // For its own hostnames, it has precedence over the default backends of older
            // Ingresses.
            self.attach(vec![route], name, to_https.as_ref(), true);
        } else if served.paths(name).is_empty() {
            self.add_redirect_without_paths(name, template);
        }
        self.add_www_redirect(name);
    }

    /// Returns whether this Ingress, or another one of its namespace, gives a hostname a
    /// certificate.
    fn has_certificate(&self, hostname: &str) -> bool {
        let namespace = self.ingress.namespace();
        let id = host_id(hostname, HTTPS_PORT);
        let has_own = self
            .fragment
            .hosts
            .iter()
            .any(|host| match &host.host.protocol {
                Protocol::Https(tls, _) => host.id == id && !tls.certificates.is_empty(),
                _ => false,
            });
        let shared = self.hosts.secrets.get(namespace, hostname);
        has_own
            || shared.is_some_and(|name| {
                self.references
                    .tls
                    .certificate(&Key::new(namespace, name))
                    .is_ok()
            })
    }

    /// Returns a route that also requires the client certificate of its hostname. Port 80 has no
    /// other check for it.
    fn with_client_certificate_of(&mut self, host: &Host<'a>, template: &Route) -> Route {
        let own_policy = self.served.client_certificate.as_ref();
        let mut route = template.clone();
        if let Some((first, policy)) = host
            .client_certificate()
            .filter(|(_, policy)| own_policy != Some(*policy))
        {
            route
                .filters
                .insert(0, Filter::ClientCertificate(policy.clone()));
            if own_policy.is_some() {
                self.report(format_args!(
                    "the older Ingress {} has other settings for the client certificates of {}; \
                     clients must meet both",
                    first.ingress.name(),
                    host.hostname
                ));
            }
        }
        route
    }

    /// Adds the paths of cert-manager's solver, which nothing may restrict.
    fn add_solver_routes(&mut self) {
        let spec = self.spec;
        for rule in spec.rules.iter().flatten() {
            for path in rule
                .http
                .iter()
                .flat_map(|http| &http.paths)
                .filter(|path| is_solver_path(path))
            {
                let route = Route {
                    hostnames: rule
                        .host
                        .iter()
                        .filter(|host| !host.is_empty())
                        .cloned()
                        .collect(),
                    matches: paths::matches(PathMatch::Exact(path_text(path).to_owned())),
                    backends: self.plain_backends(&path.backend),
                    ..self.empty_route()
                };
                let route_tables = vec![route_table(HTTPS_PORT), route_table(HTTP_PORT)];
                self.fragment.attachments.push(Attachment {
                    routes: vec![route],
                    route_tables,
                    ..Attachment::default()
                });
            }
        }
    }

    fn path_route(
        &mut self,
        host: &Host<'a>,
        path: &'a HTTPIngressPath,
        template: &Route,
    ) -> Option<Route> {
        if self.is_too_large() {
            return None;
        }

        let served = self.served;
        let text = path_text(path);
        let matched = paths::path_match(path, served, host.uses_regex);
        let subject = format!("path {text}");
        let finding = |reason: String| {
            if served.restricts() {
                blocked(&subject, reason)
            } else {
                ignored(&subject, reason)
            }
        };
        if paths::is_unused_pattern(path, &matched) {
            let reason = "it looks like a pattern, but would match only this text; use a prefix \
                or use-regex";
            if served.restricts() {
                self.findings.push(finding(reason.to_owned()));
            } else {
                self.report(format_args!("{subject}: {reason}"));
            }
        }

        let mut route = Route {
            matches: paths::matches(matched),
            ..template.clone()
        };
        if let Some(problem) = route
            .matches
            .iter()
            .find_map(|conditions| conditions.validate().err())
        {
            self.findings.push(finding(problem.to_string()));
            return None;
        }
        if !self.keeps_route(host, path) {
            return None;
        }

        let rewrite = paths::rewrite(&served.settings().routing, text);
        let problems = rewrite.iter().filter_map(|filter| filter.validate().err());
        self.findings
            .extend(problems.map(|problem| blocked("annotation rewrite-target", problem)));
        route.filters.extend(rewrite);
        paths::scope_cookies(&mut route.filters, text);
        self.add_backend(&mut route, &path.backend, served);
        Some(route)
    }

    /// Reports if another Ingress gets the requests for a path. Returns `false` if the path must
    /// have no route for that.
    fn keeps_route(&mut self, host: &Host<'a>, path: &'a HTTPIngressPath) -> bool {
        let served = self.served;
        let first = host
            .first_with(path, served)
            .filter(|first| !std::ptr::eq(*first, served));
        let (other, reason, keeps_route) = match (host.outranking(path, served), first) {
            (Some(other), _) => (
                other,
                "has it or a prefix of it with a higher router.priority",
                false,
            ),
            (None, Some(other)) if other.refuses_clients && !served.refuses_clients => {
                (other, "has it too, and restricts access", false)
            }
            (None, Some(other)) => (other, "has it too, and is older", true),
            (None, None) => return true,
        };
        self.report(format_args!(
            "path {} is not used: Ingress {} {reason}",
            path_text(path),
            other.ingress.name()
        ));
        keeps_route
    }

    fn redirect_route(&self, path: PathMatch, location: String, status: u16) -> Route {
        let filters = vec![annotations::redirect(
            RedirectCondition::Always,
            location,
            status,
        )];
        Route {
            matches: paths::matches(path),
            filters,
            ..self.empty_route()
        }
    }

    fn app_root(&self) -> Option<Route> {
        let root = self
            .served
            .settings()
            .redirects
            .app_root
            .as_ref()
            .filter(|root| *root != "/")?;
        let location = format!("$scheme://${{http_host}}{}", root.replace('$', "$$"));
        Some(self.redirect_route(PathMatch::Exact("/".to_owned()), location, 302))
    }

    /// Adds the redirect of a rule that has only a hostname. ingress-nginx gives such a rule the
    /// path `/`.
    fn add_redirect_without_paths(&mut self, hostname: &str, template: &Route) {
        let mut route = template.clone();
        route
            .filters
            .extend(paths::rewrite(&self.served.settings().routing, "/"));
        if route
            .filters
            .iter()
            .any(|filter| matches!(filter, Filter::RedirectTo(_)))
        {
            self.count(&route);
            self.attach(vec![route], hostname, None, true);
        }
    }

    fn add_www_redirect(&mut self, hostname: &str) {
        let Some(other) = self.hosts.www_alias(self.served, hostname) else {
            return;
        };
        self.add_host(HTTP_PORT, &other, Protocol::Http(Vec::new()));
        let route = self.redirect_route(
            PathMatch::default(),
            format!("$scheme://{hostname}$request_uri"),
            308,
        );
        self.attach(vec![route], &other, None, true);
    }

    /// Applies client certificates and TLS passthrough to the virtual host on port 443.
    fn add_tls_settings(&mut self, host: &Host<'a>) {
        let served = self.served;
        let name = host.hostname;
        let id = host_id(name, HTTPS_PORT);
        let passthrough = host.passthrough();
        if passthrough.is_some() {
            self.fragment.hosts.retain(|existing| existing.id != id);
        }
        if passthrough.is_some_and(|owner| std::ptr::eq(owner, served)) {
            return self.add_passthrough(name, id);
        }
        if served.settings().backend.is_passthrough && passthrough.is_none() {
            let reason = "it needs a hostname for which no Ingress restricts access, because it \
                would bypass that";
            self.findings
                .push(blocked("annotation ssl-passthrough", reason));
        }

        // All namespaces share the virtual host without a hostname. The routes there refuse clients
        // by their own filter.
        if name.is_empty() {
            return;
        }
        let Some(policy) = &served.client_certificate else {
            return;
        };

        // A hostname that only a wildcard covers needs a virtual host of its own, with the same
        // certificates.
        let mut settings = ServerTls {
            client_validation: Some(policy.clone().into()),
            ..ServerTls::default()
        };
        for existing in self
            .fragment
            .hosts
            .iter()
            .filter(|existing| covers(&existing.host.hostname, name))
        {
            if let Protocol::Https(tls, _) = &existing.host.protocol {
                settings.certificates.extend_from_slice(&tls.certificates);
            }
        }
        self.fragment.hosts.retain(|existing| existing.id != id);
        self.add_host(HTTPS_PORT, name, Protocol::Https(settings, Vec::new()));
    }

    fn add_passthrough(&mut self, hostname: &str, id: String) {
        let root = self
            .served
            .paths(hostname)
            .into_iter()
            .find(|path| path_text(path) == "/");
        let Some(backend) = root
            .map(|path| &path.backend)
            .or(self.spec.default_backend.as_ref())
        else {
            return self
                .findings
                .push(blocked("annotation ssl-passthrough", "it needs the path /"));
        };

        let settings = self.served.settings();
        if settings.limits != Limits::default() || settings.maintenance_page.is_some() {
            self.report(
                "with ssl-passthrough, rate limits and the maintenance page apply only to port 80",
            );
        }

        let backends = self.passthrough_backends(backend);
        let route = StreamRoute {
            name: self.empty_route().name,
            hostnames: Vec::new(),
            backends,
        };
        self.add_host(HTTPS_PORT, hostname, Protocol::TlsPassthrough(Vec::new()));
        let attachment = Attachment {
            hosts: vec![id],
            stream_routes: vec![route],
            ..Attachment::default()
        };
        self.fragment.attachments.push(attachment);
    }

    /// Adds the routes of a canary. They have the matches of their primary routes, and get all else
    /// from these.
    fn add_canaries(&mut self, host: &Host<'a>) {
        let served = self.served;
        let settings = &served.settings().canary;
        let canary = Canary {
            header: settings.header.clone(),
            header_value: settings.header_value.clone(),
            header_pattern: settings.header_pattern.clone(),
            cookie: settings.cookie.clone(),
            weight: settings.weight,
            weight_total: settings.weight_total.max(100),
        };
        if let Err(problem) = canary.validate() {
            self.findings
                .push(blocked("the canary's condition", problem));
        }

        if host.passthrough().is_some() {
            self.fragment
                .hosts
                .retain(|existing| existing.id != host_id(host.hostname, HTTPS_PORT));
        }

        let mut routes = Vec::new();
        for path in served.paths(host.hostname) {
            let Some(primary) = host.first_with(path, served) else {
                self.report(format_args!(
                    "path {} is not used: no primary Ingress has it",
                    path_text(path)
                ));
                continue;
            };
            if served.restricts() && served.settings().access != primary.settings().access {
                let reason = format!(
                    "a canary has the restrictions of Ingress {}",
                    primary.ingress.name()
                );
                self.findings
                    .push(blocked("its own restriction of access", reason));
            }

            let matches = paths::matches(paths::path_match(path, primary, host.uses_regex));
            let mut route = Route {
                matches,
                canary: Some(canary.clone()),
                ..self.empty_route()
            };
            self.add_backend(&mut route, &path.backend, primary);
            if route
                .filters
                .iter()
                .any(|filter| !matches!(filter, Filter::Session(_)))
            {
                self.findings.push(blocked(
                    "annotation service.middlewares",
                    "a canary has no filters of its own",
                ));
            }
            routes.push(route);
            if self.is_too_large() {
                return;
            }
        }

        if self.spec.default_backend.is_some() {
            self.report("the default backend of a canary is not used");
        }
        self.attach(routes, host.hostname, None, false);
    }

    /// Keeps the requests for the restricted paths of a canary from shorter paths, if no primary
    /// Ingress has them.
    fn block_paths_without_primary(&mut self, host: &Host<'a>) {
        let served = self.served;
        let mut orphans = served.paths(host.hostname);
        orphans.retain(|&path| host.first_with(path, served).is_none());
        if !orphans.is_empty() && (served.refuses_clients || served.client_certificate.is_some()) {
            let reason =
                "no primary Ingress has the path; create one, or remove the annotation canary";
            let finding = blocked("the restriction of access of a canary", reason);
            self.block_paths(host, orphans, &finding);
            self.findings.push(finding);
        }
    }

    fn add_blocked(&mut self, host: &Host<'a>, finding: &Finding) {
        self.block_paths(host, self.served.paths(host.hostname), finding);
        if self.spec.default_backend.is_some() {
            let route = Route {
                filters: vec![annotations::unavailable(finding)],
                ..self.empty_route()
            };
            self.attach(vec![route], host.hostname, None, true);
        }
    }

    fn block_paths(&mut self, host: &Host<'a>, listed: Vec<&HTTPIngressPath>, finding: &Finding) {
        let route = Route {
            filters: vec![annotations::unavailable(finding)],
            ..self.empty_route()
        };
        let blocked_path = |path: &HTTPIngressPath| {
            let matched = paths::path_match(path, self.served, host.uses_regex);
            let is_pattern = paths::is_unused_pattern(path, &matched);
            let widest = match (paths::widest_match(path_text(path)), &matched) {
                (PathMatch::RegexPrefix(text), PathMatch::RegexAnywhere(_)) => {
                    PathMatch::RegexAnywhere(text)
                }
                (widest, _) => widest,
            };
            let mut matches = paths::matches(matched);
            if is_pattern
                || matches
                    .iter()
                    .any(|conditions| conditions.validate().is_err())
            {
                matches = paths::matches(widest);
            }
            Route {
                matches,
                ..route.clone()
            }
        };
        let routes = listed.into_iter().map(blocked_path).collect();
        self.attach(routes, host.hostname, None, false);
    }

    /// Restricts routes to a hostname, and adds them to the route tables of their ports.
    fn attach(
        &mut self,
        mut routes: Vec<Route>,
        hostname: &str,
        to_https: Option<&Filter>,
        is_fallback: bool,
    ) {
        if !hostname.is_empty() {
            for route in &mut routes {
                route.hostnames = vec![hostname.to_owned()];
            }
        }

        let served: &'a Served<'a> = self.served;
        let routing = &served.settings().routing;
        let mut attachment = Attachment {
            routes,
            is_fallback,
            ..Attachment::default()
        };

        if routing.omits_https {
            let content_type = "text/plain".to_owned();
            let body = "this path is not served over HTTPS\n".to_owned();
            self.close_port(
                HTTPS_PORT,
                &attachment,
                &Filter::Respond(Page {
                    status: 404,
                    content_type,
                    body,
                }),
            );
        } else {
            attachment.route_tables.push(route_table(HTTPS_PORT));
        }

        if let Some(redirect) = to_https {
            let mut plain = Attachment {
                route_tables: vec![route_table(HTTP_PORT)],
                ..attachment.clone()
            };
            for route in &mut plain.routes {
                route.filters.insert(0, redirect.clone());
            }
            self.fragment.attachments.push(plain);
        } else if routing.omits_http {
            self.close_port(
                HTTP_PORT,
                &attachment,
                &Filter::RedirectTo(RedirectTo::to_https()),
            );
        } else {
            attachment.route_tables.push(route_table(HTTP_PORT));
        }
        self.fragment.attachments.push(attachment);
    }

    /// Keeps the requests for restricted routes from shorter paths, on a port that the Ingress
    /// omits. Another Ingress with the same path still gets them.
    fn close_port(&mut self, port: u16, attachment: &Attachment, response: &Filter) {
        let mut routes = attachment.routes.clone();
        routes.retain(|route| route.filters.iter().any(annotations::refuses_clients));
        if routes.is_empty() {
            return;
        }

        for route in &mut routes {
            route.filters.insert(0, response.clone());
        }
        let closed = Attachment {
            routes,
            route_tables: vec![route_table(port)],
            is_fallback: true,
            ..Attachment::default()
        };
        self.fragment.attachments.push(closed);
    }
}
