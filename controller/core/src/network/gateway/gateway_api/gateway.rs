//! A Gateway with its ListenerSets: their virtual hosts and their status.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::gateway_api::{GROUP, Gateway, GatewayClass, ListenerSet, ListenerSpec};
use api_typed::object::Object as _;
use gateway_core::fragment::{Address, Fragment, Host};
use gateway_core::hostname_users;
use gateway_core::model::{Certificate, VirtualHost};
use gateway_core::ownership::{Claim, Name};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::address::{self, Assignment};
use super::class;
use super::listener::{self, INSECURE_FALLBACK, Listener};
use super::resolver::Resolver;
use super::status::{
    ACCEPTED, Condition, INSECURE_VALIDATION, PROGRAMMED, Problem, RESOLVED_REFS, StatusUpdate,
    Subject,
};
use crate::framework::cache::Cache;
use crate::network::gateway::annotations::pairs;
use crate::network::gateway::certificates;
use crate::network::gateway::claims::{Claims, Refusal};
use crate::network::gateway::publisher::{Publication, source};

const LISTENERS_NOT_VALID: &str = "ListenersNotValid";

/// Gateway of Orlop with its resolved references.
pub struct GatewayState<'a> {
    /// Gateway.
    pub gateway: &'a Gateway,
    /// The Gateway itself, and then its ListenerSets in the order of precedence.
    pub parents: Vec<Parent<'a>>,
    /// Certificate for TLS to backends, with its key in the configuration.
    pub client_certificate: Option<Result<(String, Certificate), Problem>>,
    /// Address, or why nothing is served.
    assignment: Result<Assignment, Problem>,
}

/// Gateway or ListenerSet.
pub struct Parent<'a> {
    /// Object.
    pub subject: Subject<'a>,
    /// Listeners. A ListenerSet that the Gateway does not accept has none.
    pub listeners: Vec<Listener<'a>>,
    /// Why it is not accepted.
    rejection: Option<Problem>,
}

/// Returns the ListenerSets that name a Gateway as their parent, oldest first.
fn listener_sets<'a>(cache: &Cache<'a>, gateway: &Gateway) -> Vec<&'a ListenerSet> {
    let is_child = |set: &&ListenerSet| {
        let parent = &set.spec.parent_ref;
        parent.is(GROUP, "Gateway")
            && (parent.namespace_or(set.namespace()), &*parent.name)
                == (gateway.namespace(), gateway.name())
            && !set.is_terminating()
    };
    let mut sets: Vec<&ListenerSet> = cache
        .all::<ListenerSet>()
        .map(AsRef::as_ref)
        .filter(is_child)
        .collect();
    sets.sort_by_cached_key(|set| source(*set));
    sets
}

fn no_valid_listener() -> Problem {
    Problem::new(
        LISTENERS_NOT_VALID,
        "no listener is valid; see the conditions of the listeners",
    )
}

/// Returns why a Gateway with these listeners is not accepted.
fn gateway_rejection(
    gateway: &Gateway,
    class: &GatewayClass,
    listeners: &[Listener<'_>],
) -> Option<Problem> {
    if let Some(problem) = class::problem(class) {
        return Some(problem);
    }

    let infrastructure = &gateway.spec.infrastructure;
    if infrastructure.parameters_ref.is_some() {
        let message = "Orlop has no parameters; remove spec.infrastructure.parametersRef";
        return Some(Problem::new("InvalidParameters", message));
    }

    let annotations = infrastructure
        .annotations
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str()));
    if let Some(problem) = class::restriction(pairs(&gateway.metadata).chain(annotations)) {
        return Some(problem);
    }
    if let Some(problem) = address::unsupported(gateway) {
        return Some(problem);
    }

    // A listener without a certificate is not rejected, because ACME needs the address to obtain
    // one.
    if listeners
        .iter()
        .all(|listener| listener.rejection.is_some())
    {
        return Some(no_valid_listener());
    }
    None
}

// === impl GatewayState ===

impl<'a> GatewayState<'a> {
    /// Resolves the references of a Gateway and its ListenerSets. The `older` Gateways have
    /// precedence.
    pub fn new(
        resolver: Resolver<'a>,
        gateway: &'a Gateway,
        class: &GatewayClass,
        older: &[Self],
        claims: &mut Claims,
    ) -> Self {
        let mut parent = Parent::new(
            resolver,
            gateway,
            Subject::new(gateway),
            &gateway.spec.listeners,
            &[],
        );
        parent.rejection = gateway_rejection(gateway, class, &parent.listeners);

        let reference = gateway.spec.tls.backend.client_certificate_ref.as_ref();
        let client_certificate = reference.map(|to| {
            resolver.certificate(&parent.subject.object, to, "InvalidClientCertificateRef")
        });
        let assignment = match &parent.rejection {
            Some(rejection) => Err(Problem::new("Invalid", &rejection.message)),
            None => address::assignment(&resolver.cache, gateway),
        };

        let mut state = Self {
            gateway,
            parents: vec![parent],
            client_certificate,
            assignment,
        };
        for set in listener_sets(&resolver.cache, gateway) {
            state.add_listener_set(resolver, set);
        }
        listener::mark_overlaps(
            state
                .parents
                .iter_mut()
                .flat_map(|parent| &mut parent.listeners),
        );
        state.claim_names(claims);
        state.check_ports(older);
        state
    }

    /// Returns the claim of a name that this Gateway serves; `None` while it has no address.
    pub fn claim(&self, name: Name, port: u16) -> Option<Claim> {
        Some(Claim {
            name,
            gateway: Some(self.gateway.uid().to_owned()),
            address: self.address()?,
            port: Some(port),
        })
    }

    /// Claims the ports and hostnames of the listeners, and marks those that belong to others.
    fn claim_names(&mut self, claims: &mut Claims) {
        let Ok(Assignment { address, ports, .. }) = &self.assignment else {
            return;
        };

        let gateway = Some(self.gateway.uid().to_owned());
        for Parent {
            subject, listeners, ..
        } in &mut self.parents
        {
            for listener in listeners
                .iter_mut()
                .filter(|listener| ports.contains(&listener.spec.port.into()))
            {
                let Some(protocol) = &listener.protocol else {
                    continue;
                };
                let names = Name::of_host(&listener.spec.hostname, listener.spec.port, protocol);
                let refusal = names.into_iter().find_map(|name| {
                    let claim = Claim {
                        name,
                        gateway: gateway.clone(),
                        address: *address,
                        port: Some(listener.spec.port),
                    };
                    claims
                        .claim(&subject.object, &subject.source, subject.meta, claim)
                        .err()
                });
                listener.unavailable = refusal.map(|refusal| {
                    let reason = if matches!(refusal, Refusal::TooMany) {
                        "Invalid"
                    } else {
                        "Pending"
                    };
                    Problem::new(reason, refusal.to_string())
                });
            }
        }
    }

    /// Marks the listeners that cannot use their port. Gateways on the addresses of the nodes share
    /// ports, but not hostnames.
    fn check_ports(&mut self, older: &[Self]) {
        let address = self.address();
        let mut neighbours = Vec::new();
        for other in older.iter().filter(|other| other.address() == address) {
            let is_foreign = other.gateway.namespace() != self.gateway.namespace();
            let available = other
                .listeners()
                .filter(|listener| listener.unavailable.is_none());
            neighbours.extend(available.map(|listener| (listener, is_foreign)));
        }

        let listeners = self
            .parents
            .iter_mut()
            .flat_map(|parent| &mut parent.listeners);
        for listener in listeners.filter(|listener| listener.unavailable.is_none()) {
            let port = listener.spec.port;
            let message = match &self.assignment {
                Err(problem) => problem.message.clone(),
                Ok(assigned) if !assigned.ports.contains(&port.into()) => {
                    format!("port {port} is not assigned; see the events of the Gateway's Service")
                }
                Ok(_)
                    if neighbours.iter().any(|(other, is_foreign)| {
                        listener.interferes_with(other, *is_foreign)
                    }) =>
                {
                    format!(
                        "an older Gateway has port {port} of the nodes, for these hostnames or \
                         with another protocol; choose another hostname or port, or use a load \
                         balancer pool"
                    )
                }
                Ok(_) => continue,
            };
            listener.unavailable = Some(Problem::new("Pending", message));
        }
    }

    fn address(&self) -> Option<Address> {
        self.assignment
            .as_ref()
            .ok()
            .map(|assigned| assigned.address)
    }

    fn listeners(&self) -> impl Iterator<Item = &Listener<'a>> {
        self.parents.iter().flat_map(|parent| &parent.listeners)
    }

    fn add_listener_set(&mut self, resolver: Resolver<'a>, set: &'a ListenerSet) {
        let gateway = self.gateway;
        let subject = Subject::new(set);
        let allowed = &gateway.spec.allowed_listeners.namespaces;
        let rejection = if !resolver.allows(allowed, "None", gateway.namespace(), set.namespace()) {
            Some(Problem::new(
                "NotAllowed",
                "spec.allowedListeners of the Gateway does not allow this namespace",
            ))
        } else if !self.is_accepted() {
            Some(Problem::new(
                "ParentNotAccepted",
                "the Gateway is not accepted",
            ))
        } else {
            class::restriction(pairs(&set.metadata))
        };

        let parent = match rejection {
            Some(_) => Parent {
                subject,
                listeners: Vec::new(),
                rejection,
            },
            None => {
                let mut parent = Parent::new(
                    resolver,
                    gateway,
                    subject,
                    &set.spec.listeners,
                    &self.parents,
                );
                if !parent.has_valid_listener() {
                    parent.rejection = Some(no_valid_listener());
                }
                parent
            }
        };
        self.parents.push(parent);
    }

    fn is_accepted(&self) -> bool {
        self.parents
            .first()
            .is_some_and(|parent| parent.rejection.is_none())
    }

    /// Adds the fragments, the Service and the status of the Gateway and its ListenerSets.
    pub fn publish(
        &self,
        resolver: Resolver<'_>,
        now: Timestamp,
        publication: &mut Publication<'_>,
    ) {
        let ports: BTreeSet<u16> = self
            .listeners()
            .filter(|listener| listener.protocol.is_some())
            .map(|listener| listener.spec.port)
            .collect();
        // An invalid Gateway keeps its Service, and so its address.
        if self.is_accepted() {
            publication.write(address::sync_service(&resolver.cache, self.gateway, &ports));
        }

        for (index, parent) in self.parents.iter().enumerate() {
            let fragment = self
                .assignment
                .as_ref()
                .ok()
                .map(|assigned| parent.fragment(self.gateway, assigned));
            let mut too_large = None;
            if let Some(fragment) = fragment.filter(|fragment| !fragment.hosts.is_empty()) {
                let problems = certificates::problems_of(&fragment, resolver.tls);
                let published = publication.publish(&parent.subject.object, &fragment, problems);
                too_large = published
                    .err()
                    .map(|error| Problem::new("Invalid", error.to_string()));
            }

            let mut update = StatusUpdate::new(&parent.subject, now);
            let previous = &parent.subject.status["listeners"];
            let status = |listener: &Listener<'_>| {
                listener.status(too_large.as_ref(), &mut update, previous)
            };
            let listeners: Value = parent.listeners.iter().map(status).collect();
            update.set("listeners", listeners);
            if index == 0 {
                self.set_gateway_status(parent, too_large.as_ref(), &mut update);
            } else {
                let rejection = parent.rejection.as_ref();
                let pending = self
                    .assignment
                    .as_ref()
                    .err()
                    .map(|problem| Problem::new("Pending", &problem.message));
                update.set_conditions(&[
                    Condition::unless(ACCEPTED, rejection),
                    Condition::unless(
                        PROGRAMMED,
                        rejection.or(pending.as_ref()).or(too_large.as_ref()),
                    ),
                ]);
            }
            publication.write(update.into_write());
        }
    }

    fn set_gateway_status(
        &self,
        parent: &Parent<'_>,
        too_large: Option<&Problem>,
        update: &mut StatusUpdate<'_>,
    ) {
        let names = |has_problem: fn(&Listener<'_>) -> bool| {
            let names: Vec<&str> = parent
                .listeners
                .iter()
                .filter(|listener| has_problem(listener))
                .map(|listener| &*listener.spec.name)
                .collect();
            if names.is_empty() {
                return None;
            }
            Some(format!(
                "see the conditions of these listeners: {}",
                names.join(", ")
            ))
        };
        let accepted = match (
            &parent.rejection,
            names(|listener| listener.rejection.is_some()),
        ) {
            (None, Some(message)) => {
                Condition::new(ACCEPTED, true, &Problem::new(LISTENERS_NOT_VALID, message))
            }
            (rejection, _) => Condition::unless(ACCEPTED, rejection.as_ref()),
        };

        let mut idle = None;
        if !self.parents.iter().any(Parent::has_valid_listener) {
            let message = "no listener is served; see the conditions of the listeners";
            idle = Some(Problem::new("Invalid", message));
        }
        let unresolved = self
            .client_certificate
            .clone()
            .and_then(Result::err)
            .or_else(|| {
                names(|listener| listener.unresolved.is_some())
                    .map(|message| Problem::new("ListenersNotResolved", message))
            });
        let mut conditions = vec![
            accepted,
            Condition::unless(
                PROGRAMMED,
                self.assignment
                    .as_ref()
                    .err()
                    .or(idle.as_ref())
                    .or(too_large),
            ),
            Condition::unless(RESOLVED_REFS, unresolved.as_ref()),
        ];

        let frontend = &self.gateway.spec.tls.frontend;
        let settings = frontend
            .per_port
            .iter()
            .map(|port| &port.tls)
            .chain([&frontend.default]);
        if settings
            .filter_map(|tls| tls.validation.as_ref())
            .any(|validation| validation.mode == INSECURE_FALLBACK)
        {
            let insecure = Problem::new(
                "ConfigurationChanged",
                "clients without a valid certificate are accepted",
            );
            conditions.push(Condition::new(INSECURE_VALIDATION, true, &insecure));
        }
        update.set_conditions(&conditions);

        let ips = self.assignment.iter().flat_map(|assigned| &assigned.ips);
        update.set(
            "addresses",
            ips.map(|ip| json!({"type": "IPAddress", "value": ip}))
                .collect(),
        );
        let sets = self
            .parents
            .iter()
            .skip(1)
            .filter(|set| set.rejection.is_none());
        update.set("attachedListenerSets", sets.count().into());
    }
}

// === impl Parent ===

impl<'a> Parent<'a> {
    /// Resolves the listeners of an object. The listeners of the `earlier` parents have precedence.
    fn new(
        resolver: Resolver<'a>,
        gateway: &Gateway,
        subject: Subject<'a>,
        specs: &'a [ListenerSpec],
        earlier: &[Parent<'a>],
    ) -> Self {
        let mut listeners: Vec<_> = specs
            .iter()
            .map(|spec| Listener::new(resolver, gateway, &subject.object, spec))
            .collect();
        let earlier: Vec<_> = earlier
            .iter()
            .flat_map(|parent| &parent.listeners)
            .collect();
        listener::reject_conflicts(&mut listeners, &earlier);
        Self {
            subject,
            listeners,
            rejection: None,
        }
    }

    fn has_valid_listener(&self) -> bool {
        self.listeners
            .iter()
            .any(|listener| listener.problem().is_none())
    }

    /// Returns the virtual hosts of the listeners that can use their port.
    fn fragment(&self, gateway: &Gateway, assigned: &Assignment) -> Fragment {
        let address = assigned.address;
        // Only the addresses of the nodes are shared, so only their hosts need a list of users.
        let users = if address == Address::Node {
            vec![
                gateway.namespace().to_owned(),
                hostname_users::gateway(gateway.uid()),
            ]
        } else {
            Vec::new()
        };

        let mut hosts = Vec::new();
        let mut certificates = BTreeMap::new();
        for listener in self
            .listeners
            .iter()
            .filter(|listener| listener.unavailable.is_none())
        {
            let ListenerSpec { port, hostname, .. } = listener.spec;
            let Some(protocol) = &listener.protocol else {
                continue;
            };
            let host = VirtualHost {
                users: users.clone(),
                source_ranges: assigned.source_ranges.clone(),
                ..VirtualHost::new(hostname, protocol.clone())
            };
            hosts.push(Host {
                id: listener.id.clone(),
                address,
                port: *port,
                host,
            });
            certificates.extend(listener.certificates.clone());
        }
        Fragment {
            source: self.subject.source.clone(),
            hosts,
            certificates,
            ..Fragment::default()
        }
    }
}
