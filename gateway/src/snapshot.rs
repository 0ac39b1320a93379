//! A *snapshot* is a configuration compiled into the form that connections use.
//!
//! Each configuration yields a new snapshot, while requests in flight keep using theirs. The new
//! snapshot shares with its predecessor whatever has not changed: routes, keys, TLS sessions,
//! connections to backends and metrics.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use gateway_core::error_counts::failures::GatewayError;
use gateway_core::error_counts::probe::{self, Target};
use gateway_core::model::{Certificate, Config, ServerTls, Service};
use gateway_core::router::{Route, Router};
use rustls::sign::CertifiedKey;
use tokio::time::Instant;
use tracing::warn;

use crate::metrics::RouteMetrics;
use crate::tls::backend::Connector;
use crate::tls::frontend::Terminator;
use crate::tls::load_certificate;
use crate::upstream::{Endpoint, Upstream};

#[derive(Default)]
pub(crate) struct Snapshot {
    pub(crate) config: Arc<Config>,
    pub(crate) router: Arc<Router>,
    /// Parsed certificates with their keys, by name. An invalid certificate is `None`.
    keys: HashMap<String, Option<Arc<CertifiedKey>>>,
    /// TLS settings, in the order of [`Router::server_tls`]. With `None`, handshakes fail.
    terminators: Vec<Option<Arc<Terminator>>>,
    upstreams: HashMap<String, Upstream>,
    /// Time until which a service holds requests because its pod is replaced.
    holds_until: Option<Instant>,
    metrics_by_name: BTreeMap<String, Arc<RouteMetrics>>,
    /// By [`Route::index`].
    metrics_by_route: Vec<Arc<RouteMetrics>>,
    /// By [`Route::index`].
    probe_targets: Vec<Option<Arc<Target>>>,
}

impl Snapshot {
    /// Compiles a configuration. Each invalid part is logged when it first appears, and affects no
    /// other.
    pub(crate) fn new(config: Arc<Config>, previous: &Snapshot, workers: usize) -> Snapshot {
        let router = if config.has_same_routing(&previous.config) {
            previous.router.clone()
        } else {
            Arc::new(Router::reusing(&config, &previous.router))
        };
        for problem in router.problems.difference(&previous.router.problems) {
            warn!("{problem}");
        }

        let mut snapshot = Snapshot {
            config: config.clone(),
            router: router.clone(),
            ..Snapshot::default()
        };
        for (name, certificate) in &config.certificates {
            snapshot
                .keys
                .insert(name.clone(), previous.reuse_or_load_key(name, certificate));
        }

        // Reuse unchanged TLS settings, so that clients can resume their sessions.
        let previous_terminators: BTreeMap<_, _> = previous
            .router
            .server_tls
            .iter()
            .zip(&previous.terminators)
            .collect();
        for settings in &router.server_tls {
            let is_unchanged = settings
                .certificates
                .iter()
                .all(|name| snapshot.has_same_certificate(previous, name));
            let terminator = match previous_terminators.get(settings) {
                Some(&terminator) if is_unchanged => terminator.clone(),
                _ => snapshot.compile_terminator(settings),
            };
            snapshot.terminators.push(terminator);
        }

        for (name, service) in &config.services {
            let tls = snapshot.compile_connector(name, service, previous);
            let upstream = Upstream::new(service, tls, previous.upstream(name), workers);
            if let Some(hold) = &upstream.hold {
                snapshot.holds_until = snapshot.holds_until.max(Some(hold.expires_at()));
            }
            snapshot.upstreams.insert(name.clone(), upstream);
        }

        // Routes with the same name share their metrics, also across snapshots.
        let targets = probe::targets(&config);
        for name in &router.route_names {
            let metrics = snapshot
                .metrics_by_name
                .entry(name.clone())
                .or_insert_with(|| {
                    let previous_metrics = previous.metrics_by_name.get(name).cloned();
                    previous_metrics.unwrap_or_else(|| Arc::new(RouteMetrics::new(name.clone())))
                });
            snapshot.metrics_by_route.push(metrics.clone());
            snapshot
                .probe_targets
                .push(targets.get(name.as_str()).cloned());
        }
        snapshot
    }

    /// Returns the key that this snapshot has for a certificate, or else loads it.
    fn reuse_or_load_key(
        &self,
        name: &str,
        certificate: &Certificate,
    ) -> Option<Arc<CertifiedKey>> {
        if self.config.certificates.get(name) == Some(certificate) {
            return self.key(name);
        }
        load_certificate(certificate)
            .inspect_err(|error| warn!(%error, "invalid certificate {name}"))
            .ok()
    }

    fn key(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        self.keys.get(name)?.clone()
    }

    fn has_same_certificate(&self, other: &Snapshot, name: &str) -> bool {
        self.config.certificates.get(name) == other.config.certificates.get(name)
    }

    fn compile_terminator(&self, settings: &ServerTls) -> Option<Arc<Terminator>> {
        let keys = settings
            .certificates
            .iter()
            .filter_map(|name| self.key(name))
            .collect();

        match Terminator::new(keys, settings.client_validation.as_ref()) {
            Ok(terminator) => Some(Arc::new(terminator)),
            Err(error) => {
                let certificates = &settings.certificates;
                warn!(%error, ?certificates, "invalid TLS settings of a listener");
                None
            }
        }
    }

    /// Returns the TLS connector of a service, or `None` if the service does not use TLS. An
    /// unchanged connector is reused, so that its pooled connections stay open.
    fn compile_connector(
        &self,
        name: &str,
        service: &Service,
        previous: &Snapshot,
    ) -> Option<Arc<Connector>> {
        let settings = service.tls.as_ref()?;
        let previous_service = previous.config.services.get(name);
        let has_same_settings = previous_service.is_some_and(|old| old.tls == service.tls);
        let has_same_certificate = settings
            .client_certificate
            .as_ref()
            .is_none_or(|name| self.has_same_certificate(previous, name));
        if has_same_settings && has_same_certificate {
            return previous.upstream(name)?.tls.clone();
        }

        let key = settings
            .client_certificate
            .as_ref()
            .and_then(|name| self.key(name));
        Some(Arc::new(Connector::new(settings, key)))
    }

    /// Returns the settings for [`VirtualHost::tls`](gateway_core::router::VirtualHost::tls).
    pub(crate) fn terminator(&self, index: usize) -> Option<&Terminator> {
        self.terminators.get(index)?.as_deref()
    }

    pub(crate) fn upstream(&self, service: &str) -> Option<&Upstream> {
        self.upstreams.get(service)
    }

    /// Whether any service holds requests because its pod is replaced.
    pub(crate) fn has_holds(&self) -> bool {
        self.holds_until.is_some_and(|until| Instant::now() < until)
    }

    /// Returns the last failure of each service that has one.
    pub(crate) fn last_errors(&self) -> Vec<GatewayError> {
        self.upstreams
            .iter()
            .filter_map(|(key, upstream)| upstream.last_error(key))
            .collect()
    }

    /// Returns the metrics of a route of this snapshot.
    pub(crate) fn metrics_of(&self, route: &Route) -> &Arc<RouteMetrics> {
        &self.metrics_by_route[route.index]
    }

    pub(crate) fn metrics_named(&self, name: &str) -> Option<&RouteMetrics> {
        self.metrics_by_name.get(name).map(Arc::as_ref)
    }

    /// Returns what the probes of the routes with this name request.
    pub(crate) fn probe_target(&self, name: &str) -> Option<&Target> {
        let index = self
            .router
            .route_names
            .iter()
            .position(|route_name| route_name == name)?;
        self.probe_targets.get(index)?.as_deref()
    }

    /// Whether the probes of a route request this path and query.
    pub(crate) fn is_probed(&self, route: &Route, path: &str) -> bool {
        self.probe_targets
            .get(route.index)
            .and_then(Option::as_ref)
            .is_some_and(|target| target.path == path)
    }

    pub(crate) fn route_metrics(&self) -> impl Iterator<Item = &RouteMetrics> {
        self.metrics_by_name.values().map(Arc::as_ref)
    }

    /// Marks the endpoints that `successor` no longer has as removed, and returns them.
    pub(crate) fn remove_endpoints(&self, successor: &Snapshot) -> Vec<Weak<Endpoint>> {
        self.upstreams
            .iter()
            .flat_map(|(name, upstream)| upstream.remove_endpoints(successor.upstream(name)))
            .collect()
    }

    /// Calls [`Upstream::sweep`] for all services, and drops old counts of errors.
    pub(crate) fn sweep(&self) {
        self.route_metrics().for_each(|route| route.errors.sweep());
        self.upstreams.values().for_each(Upstream::sweep);
    }
}
