//! Attaches routes of all kinds to listeners, and computes their status.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::gateway_api::{GROUP, Reference, RouteKind, RouteSpec};
use gateway_core::fragment::{Attachment, Fragment};
use gateway_core::model::Protocol;
use gateway_core::ownership::Name;
use jiff::Timestamp;

use super::attachment::{names_listener, shares_hostname};
use super::backend_tls::Policies;
use super::gateway::{GatewayState, Parent};
use super::listener::Listener;
use super::resolver::Resolver;
use super::rule::{RuleProblems, RuleTranslator};
use super::shadowing::PublicRules;
use super::status::{
    ACCEPTED, Condition, PARTIALLY_INVALID, Problem, RESOLVED_REFS, StatusUpdate, Subject,
};
use crate::framework::merge_patch::to_json;
use crate::network::gateway::claims::{Claims, remove_hostnames};
use crate::network::gateway::hostname;
use crate::network::gateway::publisher::{Publication, by_age};

/// Translates routes for the Gateways of Orlop.
pub struct RouteTranslator<'a> {
    resolver: Resolver<'a>,
    gateways: &'a [GatewayState<'a>],
    policies: &'a Policies<'a>,
    /// Parents by kind, namespace and name, each with the index of its Gateway.
    parents: BTreeMap<(&'a str, &'a str, &'a str), (usize, &'a Parent<'a>)>,
    now: Timestamp,
}

/// Reference of a route to a parent of Orlop.
struct Binding<'a> {
    reference: &'a Reference,
    /// Index of the Gateway.
    gateway: usize,
    /// Listeners that accept the route, or why none does.
    listeners: Result<Vec<&'a Listener<'a>>, Problem>,
    /// Hostnames of the route that belong to another namespace.
    refused: BTreeSet<String>,
}

// === impl RouteTranslator ===

impl<'a> RouteTranslator<'a> {
    /// Indexes the parents.
    pub fn new(
        resolver: Resolver<'a>,
        gateways: &'a [GatewayState<'a>],
        policies: &'a Policies<'a>,
        now: Timestamp,
    ) -> Self {
        let mut parents = BTreeMap::new();
        for (index, gateway) in gateways.iter().enumerate() {
            for parent in &gateway.parents {
                let object = &parent.subject.object;
                parents.insert(
                    (&*object.kind, &*object.namespace, &*object.name),
                    (index, parent),
                );
            }
        }
        Self {
            resolver,
            gateways,
            policies,
            parents,
            now,
        }
    }

    /// Adds the fragments and the status of all routes of a kind, and counts them in their
    /// listeners.
    pub fn translate_all<K: RouteKind>(&self, publication: &mut Publication<'_>) {
        let mut public = PublicRules::default();
        for route in by_age::<K>(&self.resolver.cache) {
            self.translate(route, &mut public, publication);
        }
    }

    fn translate<K: RouteKind>(
        &self,
        object: &'a K,
        public: &mut PublicRules,
        publication: &mut Publication<'_>,
    ) {
        let route = &Subject::new(object);
        let spec = object.spec();
        let mut bindings: Vec<Binding<'a>> = spec
            .parent_refs
            .iter()
            .filter_map(|reference| self.bind(route, spec, reference))
            .collect();
        for binding in &mut bindings {
            self.claim_hostnames(route, spec, binding, &mut publication.claims);
        }
        publication.claims.keep(
            object,
            &route.source,
            spec.hostnames.iter().map(String::as_str),
        );

        let mut rejection = None;
        let mut problems = RuleProblems::default();
        if !bindings.is_empty() {
            // The problems of the rules are the same for all parents.
            let mut rules = RuleTranslator::new(self.resolver, route, None);
            rules.translate(spec);
            problems = rules.problems;
            let fragment = self.fragment(route, spec, &bindings);
            let mut unsupported = problems.rejection.clone();
            if unsupported.is_none() && !fragment.attachments.is_empty() {
                let published =
                    publication.publish(&route.object, &fragment, public.add(&fragment));
                unsupported = published.err().map(|error| error.to_string());
            }
            rejection = unsupported.map(|message| Problem::new("UnsupportedValue", message));
        }

        // Each parent has an entry in the status. A listener counts the route only once.
        let mut entries = Vec::new();
        let mut counted = BTreeSet::new();
        for Binding {
            reference,
            listeners,
            ..
        } in &bindings
        {
            let rejection = listeners.as_ref().err().or(rejection.as_ref());
            let mut conditions = vec![
                Condition::unless(ACCEPTED, rejection),
                Condition::unless(RESOLVED_REFS, problems.unresolved.as_ref()),
            ];
            if rejection.is_none() {
                for listener in listeners
                    .iter()
                    .flatten()
                    .filter(|listener| counted.insert(&listener.id))
                {
                    listener.attached_routes.update(|count| count + 1);
                }
                if !problems.dropped.is_empty() {
                    let dropped = Problem::new("UnsupportedValue", problems.dropped.join("; "));
                    conditions.push(Condition::new(PARTIALLY_INVALID, true, &dropped));
                }
            }
            entries.push((to_json(reference), conditions));
        }

        let mut update = StatusUpdate::new(route, self.now);
        update.set_entries("parents", "parentRef", entries);
        publication.write(update.into_write());
    }

    /// Claims the hostnames of a route that are more specific than its listeners' hostnames. A
    /// route whose hostnames are all refused is not accepted.
    fn claim_hostnames(
        &self,
        route: &Subject<'_>,
        spec: &RouteSpec,
        binding: &mut Binding<'a>,
        claims: &mut Claims,
    ) {
        let (Ok(listeners), Some(gateway)) =
            (&binding.listeners, self.gateways.get(binding.gateway))
        else {
            return;
        };

        let mut last_refusal = None;
        let mut has_hostname = false;
        for name in spec.hostnames.iter().filter(|name| {
            listeners
                .iter()
                .any(|listener| hostname::intersect(name, &listener.spec.hostname))
        }) {
            let wider = listeners.iter().filter(|listener| {
                listener.unavailable.is_none()
                    && listener.spec.hostname != *name
                    && hostname::contains(&listener.spec.hostname, name)
            });
            let ports: BTreeSet<u16> = wider.map(|listener| listener.spec.port).collect();
            let mut port_claims = ports
                .into_iter()
                .filter_map(|port| gateway.claim(Name::Hostname(name.clone()), port));
            match port_claims.find_map(|claim| {
                claims
                    .claim(&route.object, &route.source, route.meta, claim)
                    .err()
            }) {
                Some(refusal) => {
                    binding.refused.insert(name.clone());
                    last_refusal = Some(refusal);
                }
                None => has_hostname = true,
            }
        }

        if !has_hostname && let Some(refusal) = last_refusal {
            binding.listeners = Err(Problem::new("HostnameConflict", refusal.to_string()));
        }
    }

    /// Selects the listeners of a parent. Returns `None` if the parent is not one of Orlop's.
    fn bind(
        &self,
        route: &Subject<'_>,
        spec: &RouteSpec,
        reference: &'a Reference,
    ) -> Option<Binding<'a>> {
        if reference.group != GROUP {
            return None;
        }
        let parent_namespace = reference.namespace_or(&route.object.namespace);
        let &(gateway, parent) =
            self.parents
                .get(&(&*reference.kind, parent_namespace, &*reference.name))?;

        Some(Binding {
            reference,
            gateway,
            listeners: self.accepting_listeners(route, spec, reference, parent),
            refused: BTreeSet::new(),
        })
    }

    /// Returns the listeners of a parent that accept a route, or why there are none.
    fn accepting_listeners(
        &self,
        route: &Subject<'_>,
        spec: &RouteSpec,
        reference: &Reference,
        parent: &'a Parent<'a>,
    ) -> Result<Vec<&'a Listener<'a>>, Problem> {
        let mut listeners: Vec<_> = parent.listeners.iter().collect();
        listeners.retain(|listener| names_listener(reference, listener.spec));
        if listeners.is_empty() {
            let message = "the parent has no listener with this name and port";
            return Err(Problem::new("NoMatchingParent", message));
        }

        let kind = &*route.object.kind;
        let namespace = &*route.object.namespace;
        let parent_namespace = reference.namespace_or(namespace);
        listeners.retain(|listener| {
            let allowed = &listener.spec.allowed_routes.namespaces;
            listener.kinds.contains(&kind)
                && self
                    .resolver
                    .allows(allowed, "Same", parent_namespace, namespace)
        });
        if listeners.is_empty() {
            let message = "no listener allows routes of this kind and namespace";
            return Err(Problem::new("NotAllowedByListeners", message));
        }

        listeners.retain(|listener| shares_hostname(spec, listener.spec));
        if listeners.is_empty() {
            let message = "no listener has a matching hostname";
            return Err(Problem::new("NoMatchingListenerHostname", message));
        }
        Ok(listeners)
    }

    /// Returns the routes for all listeners that are served.
    fn fragment(
        &self,
        route: &Subject<'a>,
        spec: &'a RouteSpec,
        bindings: &[Binding<'a>],
    ) -> Fragment {
        // TLS to backends depends on the Gateway, and is impossible if the listener only forwards
        // bytes.
        let mut groups: BTreeMap<(usize, bool), BTreeSet<&str>> = BTreeMap::new();
        for binding in bindings {
            for listener in binding
                .listeners
                .iter()
                .flatten()
                .filter(|listener| listener.problem().is_none())
            {
                let forwards = matches!(
                    listener.protocol,
                    Some(Protocol::TlsPassthrough(_) | Protocol::Tcp(_))
                );
                groups
                    .entry((binding.gateway, forwards))
                    .or_default()
                    .insert(&listener.id);
            }
        }

        let mut fragment = Fragment {
            source: route.source.clone(),
            ..Fragment::default()
        };
        for ((gateway, forwards), hosts) in groups {
            let gateway_bindings = bindings.iter().filter(|binding| binding.gateway == gateway);
            let refused: BTreeSet<&str> = gateway_bindings
                .flat_map(|binding| &binding.refused)
                .map(String::as_str)
                .collect();
            let Some(gateway) = self.gateways.get(gateway) else {
                continue;
            };

            let backend_tls = if forwards {
                None
            } else {
                Some((gateway, self.policies))
            };
            let mut rules = RuleTranslator::new(self.resolver, route, backend_tls);
            let mut attachment = rules.translate(spec);
            remove_hostnames(&mut attachment, |hostname| refused.contains(hostname));
            fragment.attachments.push(Attachment {
                hosts: hosts.into_iter().map(str::to_owned).collect(),
                ..attachment
            });
            fragment.services.append(&mut rules.fragment.services);
            fragment
                .certificates
                .append(&mut rules.fragment.certificates);
        }
        fragment
    }
}
