//! Listeners of Gateways and ListenerSets: their protocols, certificates and conflicts.

use std::cell::Cell;
use std::collections::BTreeMap;

use api::json::fields::items;
use api_typed::gateway_api::{FrontendValidation, GROUP, Gateway, ListenerSpec};
use gateway_core::model::{Certificate, ClientValidation, Protocol, ServerTls};
use gateway_core::ownership::Transport;
use serde_json::{Value, json};

use super::attachment::{allows_kind, listener_protocol};
use super::resolver::Resolver;
use super::status::{
    ACCEPTED, CONFLICTED, Condition, OVERLAPPING_TLS, PROGRAMMED, Problem, RESOLVED_REFS,
    StatusUpdate,
};
use crate::framework::plan::InvolvedObject;
use crate::network::gateway::hostname;

/// Value of `mode` with which clients need no valid certificate.
pub const INSECURE_FALLBACK: &str = "AllowInsecureFallback";

/// Listener with its resolved references.
pub struct Listener<'a> {
    /// Id of its virtual host.
    pub id: String,
    /// Specification.
    pub spec: &'a ListenerSpec,
    /// Kinds of the routes that may attach.
    pub kinds: Vec<&'static str>,
    /// Protocol of its virtual host; `None` if it has none. An invalid listener keeps its virtual
    /// host, so that a less specific listener does not get its requests.
    pub protocol: Option<Protocol>,
    /// Certificates of its virtual host.
    pub certificates: BTreeMap<String, Certificate>,
    /// Why it is not accepted.
    pub rejection: Option<Problem>,
    /// Problem of its first invalid reference.
    pub unresolved: Option<Problem>,
    /// Why it cannot use its port on the address of the Gateway.
    pub unavailable: Option<Problem>,
    /// Number of attached routes.
    pub attached_routes: Cell<u32>,
    is_conflicted: bool,
    /// Name of another TLS listener on the same port that matches some of its hostnames.
    overlaps: Option<&'a str>,
}

/// Rejects the `listeners` of one object that conflict with the `earlier` ones of other objects, or
/// with each other.
pub fn reject_conflicts<'a>(listeners: &mut [Listener<'a>], earlier: &[&Listener<'a>]) {
    for listener in listeners.iter_mut() {
        let conflict = earlier
            .iter()
            .find_map(|other| listener.conflict_with(other));
        listener.reject_for(conflict);
    }

    // Find all conflicts within the object first, so that both sides of each conflict are rejected.
    let conflict = |listener: &Listener<'a>| {
        listeners
            .iter()
            .find_map(|other| listener.conflict_with(other))
    };
    let conflicts: Vec<_> = listeners.iter().map(conflict).collect();
    for (listener, conflict) in listeners.iter_mut().zip(conflicts) {
        listener.reject_for(conflict);
    }
}

/// Marks the TLS listeners of one Gateway that share a port and some hostnames (GEP-3567).
pub fn mark_overlaps<'l, 'a: 'l>(listeners: impl Iterator<Item = &'l mut Listener<'a>>) {
    let mut tls: Vec<_> = listeners
        .filter(|listener| listener.transport() == Some(Transport::Tls))
        .collect();
    let specs: Vec<&'a ListenerSpec> = tls.iter().map(|listener| listener.spec).collect();
    for listener in &mut tls {
        let spec = listener.spec;
        let mut others = specs
            .iter()
            .copied()
            .filter(|other| other.port == spec.port && other.hostname != spec.hostname);
        let other = others.find(|other| hostname::intersect(&other.hostname, &spec.hostname));
        listener.overlaps = other.map(|other| other.name.as_str());
    }
}

/// Returns the validation of client certificates on a port of a Gateway.
fn frontend_validation(gateway: &Gateway, port: u16) -> Option<&FrontendValidation> {
    let frontend = &gateway.spec.tls.frontend;
    let per_port = frontend.per_port.iter().find(|entry| entry.port == port);
    per_port
        .map_or(&frontend.default, |entry| &entry.tls)
        .validation
        .as_ref()
}

// === impl Listener ===

impl<'a> Listener<'a> {
    /// Resolves a listener of `owner`, which is `gateway` or one of its ListenerSets.
    pub fn new(
        resolver: Resolver<'_>,
        gateway: &Gateway,
        owner: &InvolvedObject,
        spec: &'a ListenerSpec,
    ) -> Self {
        let mut listener = Self {
            id: format!("{}/{}", owner.uid, spec.name),
            spec,
            kinds: Vec::new(),
            protocol: None,
            certificates: BTreeMap::new(),
            rejection: None,
            unresolved: None,
            unavailable: None,
            attached_routes: Cell::new(0),
            is_conflicted: false,
            overlaps: None,
        };

        let Some((mut protocol, kinds)) = listener_protocol(spec) else {
            let message = format!(
                "protocol {} is not supported; use HTTP, HTTPS, TLS or TCP",
                spec.protocol
            );
            listener.rejection = Some(Problem::new("UnsupportedProtocol", message));
            return listener;
        };

        if let Protocol::Https(tls, _) | Protocol::TlsTerminate(tls, _) = &mut protocol {
            *tls = listener.resolve_certificates(resolver, owner);
        }
        if let Protocol::Https(tls, _) = &mut protocol {
            listener.resolve_client_validation(resolver, gateway, tls);
        }

        listener.protocol = Some(protocol);
        listener.select_kinds(kinds);
        if spec.filters.is_some() {
            listener.rejection = Some(Problem::new(
                "UnsupportedValue",
                "filters of listeners are not supported",
            ));
        }
        listener
    }

    fn resolve_certificates(
        &mut self,
        resolver: Resolver<'_>,
        owner: &InvolvedObject,
    ) -> ServerTls {
        let spec = self.spec;
        let mut tls = ServerTls::default();
        if spec.tls.certificate_refs.is_empty() {
            self.unresolved = Some(Problem::new(
                "InvalidCertificateRef",
                "tls.certificateRefs must name a Secret",
            ));
        }

        for reference in &spec.tls.certificate_refs {
            match resolver.certificate(owner, reference, "InvalidCertificateRef") {
                Ok((key, certificate)) => {
                    tls.certificates.push(key.clone());
                    self.certificates.insert(key, certificate);
                }
                Err(problem) => {
                    self.unresolved.get_or_insert(problem);
                }
            }
        }
        tls
    }

    fn resolve_client_validation(
        &mut self,
        resolver: Resolver<'_>,
        gateway: &Gateway,
        tls: &mut ServerTls,
    ) {
        let Some(validation) = frontend_validation(gateway, self.spec.port) else {
            return;
        };
        let (ca_pem, problem) = resolver.ca_pem(
            &InvolvedObject::new(gateway),
            &validation.ca_certificate_refs,
            "InvalidCACertificateKind",
        );
        self.unresolved = self.unresolved.take().or(problem);

        if ca_pem.is_empty() {
            let message = "no CA certificate for clients is valid; see the condition ResolvedRefs";
            self.rejection = Some(Problem::new("NoValidCACertificate", message));
            // Without certificates, all handshakes fail.
            tls.certificates.clear();
            self.certificates.clear();
        } else {
            let insecure_fallback = validation.mode == INSECURE_FALLBACK;
            tls.client_validation = Some(ClientValidation {
                ca_pem,
                insecure_fallback,
                policy: None,
            });
        }
    }

    fn select_kinds(&mut self, supported: &[&'static str]) {
        let allowed = &self.spec.allowed_routes.kinds;
        self.kinds = supported
            .iter()
            .copied()
            .filter(|kind| allows_kind(self.spec, kind))
            .collect();

        if let Some(other) = allowed
            .iter()
            .find(|entry| !supported.iter().any(|kind| entry.is(GROUP, kind)))
        {
            let protocol = &self.spec.protocol;
            let supported = supported.join(" or ");
            let message = format!(
                "{} cannot attach to the protocol {protocol}; allow {supported}",
                other.kind
            );
            self.unresolved = Some(Problem::new("InvalidRouteKinds", message));
        }
    }

    fn transport(&self) -> Option<Transport> {
        self.protocol.as_ref().map(Transport::from_protocol)
    }

    fn conflict_with(&self, other: &Listener<'_>) -> Option<Problem> {
        if self.id == other.id || self.spec.port != other.spec.port {
            return None;
        }

        let (reason, difference) = if self.transport()? != other.transport()? {
            ("ProtocolConflict", "another protocol")
        } else if self.spec.hostname == other.spec.hostname {
            ("HostnameConflict", "the same hostname")
        } else {
            return None;
        };
        Some(Problem::new(
            reason,
            format!(
                "listener {} has the same port and {difference}",
                other.spec.name
            ),
        ))
    }

    fn reject_for(&mut self, conflict: Option<Problem>) {
        if conflict.is_some() {
            self.rejection = conflict;
            self.is_conflicted = true;
            self.protocol = None;
            self.certificates.clear();
        }
    }

    /// Returns why the listener cannot serve routes.
    pub fn problem(&self) -> Option<Problem> {
        let terminates_tls = matches!(
            self.protocol,
            Some(Protocol::Https(..) | Protocol::TlsTerminate(..))
        );
        match &self.rejection {
            Some(conflict) if self.is_conflicted => Some(conflict.clone()),
            Some(rejection) => Some(Problem::new("Invalid", &rejection.message)),
            None if terminates_tls && self.certificates.is_empty() => Some(Problem::new(
                "Invalid",
                "there is no valid certificate; see the condition ResolvedRefs",
            )),
            None => self.unavailable.clone(),
        }
    }

    /// Whether the listener could take connections or requests from one of another Gateway on the
    /// same address. If that is in another namespace, the owners of the hostnames have decided
    /// about wildcards already.
    pub fn interferes_with(&self, other: &Listener<'_>, is_foreign: bool) -> bool {
        let (Some(transport), Some(other_transport)) = (self.transport(), other.transport()) else {
            return false;
        };
        if self.spec.port != other.spec.port {
            return false;
        }
        if transport != other_transport || self.spec.hostname == other.spec.hostname {
            return true;
        }
        !is_foreign && hostname::intersect(&self.spec.hostname, &other.spec.hostname)
    }

    /// Returns the entry for the list `previous` in the status. `too_large` says why its parent is
    /// not served.
    pub fn status(
        &self,
        too_large: Option<&Problem>,
        update: &mut StatusUpdate<'_>,
        previous: &Value,
    ) -> Value {
        let mut conditions = vec![
            Condition::unless(ACCEPTED, self.rejection.as_ref()),
            Condition::unless(PROGRAMMED, self.problem().as_ref().or(too_large)),
            Condition::unless(RESOLVED_REFS, self.unresolved.as_ref()),
            match &self.rejection {
                Some(conflict) if self.is_conflicted => Condition::new(CONFLICTED, true, conflict),
                _ => Condition::new(CONFLICTED, false, &Problem::new("NoConflicts", "")),
            },
        ];
        if let Some(other) = self.overlaps {
            let overlap = Problem::new(
                "OverlappingHostnames",
                format!("listener {other} has overlapping hostnames"),
            );
            conditions.push(Condition::new(OVERLAPPING_TLS, true, &overlap));
        }

        let previous = items(previous)
            .iter()
            .find(|entry| entry["name"] == *self.spec.name);
        let previous_conditions = previous.map_or(&Value::Null, |entry| &entry["conditions"]);
        let kinds: Value = self
            .kinds
            .iter()
            .map(|kind| json!({"group": GROUP, "kind": kind}))
            .collect();
        json!({
            "name": self.spec.name,
            "supportedKinds": kinds,
            "attachedRoutes": self.attached_routes.get(),
            "conditions": update.merge(previous_conditions, &conditions),
        })
    }
}
