//! Backends of an Ingress, with the settings of the Ingress and of their Service.

use annotations_core::class::Dialect;
use annotations_core::reading::{is_service_middlewares, read_service};
use annotations_core::settings::Protocol;
use api_typed::object::Object as _;
use gateway_core::fragment::ServicePort;
use gateway_core::model::{Backend, Route};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::IngressBackend;

use super::Translation;
use super::served::Served;
use crate::framework::cache::Key;
use crate::network::gateway::annotations::references::set_protocol;
use crate::network::gateway::annotations::{self, FilterBuilder, blocked, pairs};
use crate::network::gateway::service_port::{self, BackendError, PortRef};

impl Translation<'_> {
    /// Returns the port of a backend, or reports why there is none.
    fn service_port(&mut self, backend: &IngressBackend) -> Option<ServicePort> {
        match self.find_port(backend) {
            Ok(port) => Some(port),
            Err(problem) => {
                self.report(problem);
                None
            }
        }
    }

    fn find_port(&self, backend: &IngressBackend) -> Result<ServicePort, BackendError> {
        let service = backend.service.as_ref().ok_or(BackendError::NotAService)?;
        let port = service.port.as_ref().ok_or(BackendError::NotAService)?;
        let port = match port.name.as_deref() {
            None | Some("") => PortRef::Number(port.number.unwrap_or_default()),
            Some(name) => PortRef::Name(name),
        };

        let key = Key::new(self.ingress.namespace(), service.name.as_str());
        service_port::find(&self.references.cache, &key, port)
    }

    /// Returns a backend to which no annotation applies.
    pub(super) fn plain_backends(&mut self, backend: &IngressBackend) -> Vec<Backend> {
        let service = self
            .service_port(backend)
            .map(|port| service_port::add(&mut self.fragment, port));
        vec![Backend {
            service,
            weight: 1,
            filters: Vec::new(),
        }]
    }

    /// Returns the backend for TLS passthrough, which enforces no restriction of its Service.
    pub(super) fn passthrough_backends(&mut self, backend: &IngressBackend) -> Vec<Backend> {
        let cache = self.references.cache;
        let namespace = self.ingress.namespace();
        let service = backend
            .service
            .as_ref()
            .and_then(|service| cache.named::<Service>(namespace, &service.name));
        self.findings
            .extend(service.and_then(|service| annotations::restriction_of(service, |_, _| false)));
        self.plain_backends(backend)
    }

    /// Gives a route its backend, and the filters that the Service asks for. `primary` has the
    /// settings.
    pub(super) fn add_backend(
        &mut self,
        route: &mut Route,
        backend: &IngressBackend,
        primary: &Served<'_>,
    ) {
        let service = self
            .service_port(backend)
            .map(|port| self.add_port(route, port, primary));
        route.backends = vec![Backend {
            service,
            weight: 1,
            filters: Vec::new(),
        }];
        self.count(route);
    }

    /// Adds a port with its protocol and TLS settings to the fragment, and returns its key.
    fn add_port(
        &mut self,
        route: &mut Route,
        mut port: ServicePort,
        primary: &Served<'_>,
    ) -> String {
        let settings = &primary.settings().backend;
        let service_protocol = self.apply_service_annotations(route, &port, primary);

        // Traefik derives TLS from the port.
        let key = Key::new(port.namespace.as_str(), port.name.as_str());
        let port_443 = service_port::find(&self.references.cache, &key, PortRef::Number(443));
        let is_tls_port = port_443.is_ok_and(|https_port| https_port.port_name == port.port_name)
            || port.port_name.starts_with("https");
        let uses_tls =
            settings.is_passthrough || (primary.dialect == Dialect::Traefik && is_tls_port);
        if let Some(protocol) = settings.protocol.or(service_protocol) {
            set_protocol(&mut port, protocol);
        } else if uses_tls {
            set_protocol(&mut port, Protocol::Https);
        }

        if let Some(tls) = &mut port.service.tls
            && let Err(problem) = self
                .references
                .complete_tls(tls, settings, &mut self.fragment)
        {
            self.findings
                .push(blocked("annotation proxy-ssl-secret", problem));
        }
        service_port::add(&mut self.fragment, port)
    }

    /// Applies the annotations of a Service. Returns the protocol that they name.
    fn apply_service_annotations(
        &mut self,
        route: &mut Route,
        port: &ServicePort,
        primary: &Served<'_>,
    ) -> Option<Protocol> {
        let service = self
            .references
            .cache
            .named::<Service>(&port.namespace, &port.name)?;

        // Charts can put the same annotations on all their objects.
        self.findings
            .extend(annotations::restriction_of(service, |key, value| {
                is_service_middlewares(key)
                    || annotations::has_pair(&primary.ingress.metadata, key, value)
            }));

        let service_annotations = pairs(&service.metadata).filter(|(key, value)| {
            !(key.contains("/router.")
                && annotations::has_pair(&primary.ingress.metadata, key, value.trim()))
        });
        let mut reading = read_service(service_annotations, primary.dialect);
        self.findings.extend(
            reading
                .findings
                .into_iter()
                .map(|finding| annotations::of_service(finding, &port.name)),
        );

        let mut session = std::mem::take(&mut reading.settings.session);
        session
            .name
            .get_or_insert_with(|| format!("_{}", port.name));
        FilterBuilder::new(
            self.references,
            &route.name.clone(),
            &mut self.fragment,
            &mut self.findings,
        )
        .apply(&reading.settings, route);
        route.filters.extend(annotations::session(&session, false));
        reading.settings.backend.protocol
    }
}
