//! BackendTLSPolicy: TLS from a Gateway to the endpoints of a Service.

use std::cell::RefCell;
use std::collections::BTreeMap;

use api_typed::gateway_api::{BackendTlsPolicy, GROUP, Gateway};
use api_typed::object::Object as _;
use gateway_core::fragment::ServicePort;
use gateway_core::model::BackendTls;
use jiff::Timestamp;
use serde_json::json;

use super::resolver::Resolver;
use super::status::{ACCEPTED, Condition, Problem, RESOLVED_REFS, StatusUpdate, Subject};
use crate::framework::cache::Key;
use crate::framework::plan::{InvolvedObject, PlannedWrite};
use crate::network::gateway::publisher::source;

/// Maximum number of Gateways in the status of a policy.
const MAX_ANCESTORS: usize = 16;

/// All policies, and which Gateways use them.
pub struct Policies<'a> {
    resolver: Resolver<'a>,
    /// Policies by Service and name of the port (`None`: all ports), oldest first. Only the first one is in effect.
    by_target: BTreeMap<(Key, Option<&'a str>), Vec<&'a BackendTlsPolicy>>,
    /// By policy and Gateway: the name of an older policy for a target that the Gateway uses.
    ancestors: RefCell<BTreeMap<Key, BTreeMap<Key, Option<&'a str>>>>,
}

// === impl Policies ===

impl<'a> Policies<'a> {
    /// Indexes the policies.
    pub fn new(resolver: Resolver<'a>) -> Self {
        let mut policies: Vec<&BackendTlsPolicy> = resolver
            .cache
            .all::<BackendTlsPolicy>()
            .map(|each| &**each)
            .collect();
        policies.sort_by_cached_key(|policy| source(*policy));
        let mut by_target: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for policy in policies {
            for target in policy
                .spec
                .target_refs
                .iter()
                .filter(|target| target.is("", "Service"))
            {
                let service = Key::new(policy.namespace(), target.name.as_str());
                by_target
                    .entry((service, target.section_name.as_deref()))
                    .or_default()
                    .push(policy);
            }
        }
        Self {
            resolver,
            by_target,
            ancestors: RefCell::default(),
        }
    }

    /// Returns the settings for TLS from a Gateway to a port, without a client certificate. After an error, the port must
    /// not be used.
    pub fn tls(
        &self,
        gateway: &Gateway,
        port: &ServicePort,
    ) -> Result<Option<BackendTls>, Problem> {
        let service = Key::new(port.namespace.as_str(), port.name.as_str());
        let targets = self
            .by_target
            .range((service.clone(), None)..)
            .take_while(|((each, _), _)| *each == service);
        let mut effective = None;
        // The policy for the port comes after that for all ports, and replaces it.
        for (_, policies) in
            targets.filter(|((_, name), _)| name.is_none_or(|name| name == port.port_name))
        {
            effective = policies.first().copied();
            let mut ancestors = self.ancestors.borrow_mut();
            for (index, policy) in policies.iter().enumerate() {
                let of_policy = ancestors.entry(Key::of_meta(&policy.metadata)).or_default();
                let older = of_policy
                    .entry(Key::of_meta(&gateway.metadata))
                    .or_default();
                *older = older.or(effective.filter(|_| index > 0).map(|it| it.name()));
            }
        }
        effective.map(|policy| self.resolve(policy).0).transpose()
    }

    /// Returns the settings of a policy or why it is not accepted, and the problem of its first invalid reference.
    fn resolve(&self, policy: &BackendTlsPolicy) -> (Result<BackendTls, Problem>, Option<Problem>) {
        let validation = &policy.spec.validation;
        if validation.ca_certificate_refs.is_empty() {
            let message = "wellKnownCACertificates is not supported; use caCertificateRefs";
            return (Err(Problem::new("Invalid", message)), None);
        }
        let (ca_pem, unresolved) = self.resolver.ca_pem(
            &InvolvedObject::of(policy),
            &validation.ca_certificate_refs,
            "InvalidKind",
        );
        if ca_pem.is_empty() {
            let message = "no CA certificate is valid; see the condition ResolvedRefs";
            return (
                Err(Problem::new("NoValidCACertificate", message)),
                unresolved,
            );
        }
        let names = validation
            .subject_alt_names
            .iter()
            .filter_map(|each| each.hostname.clone().or(each.uri.clone()));
        let server_name = validation.hostname.clone();
        let subject_alt_names = names.collect();
        (
            Ok(BackendTls {
                server_name,
                ca_pem,
                subject_alt_names,
                ..BackendTls::default()
            }),
            unresolved,
        )
    }

    /// Returns the writes for the status of all policies. All routes must have been translated.
    pub fn statuses(&self, now: Timestamp) -> Vec<PlannedWrite> {
        let ancestors = self.ancestors.borrow();
        let status = |policy: &BackendTlsPolicy| {
            let gateways = ancestors
                .get(&Key::of_meta(&policy.metadata))
                .into_iter()
                .flatten()
                .take(MAX_ANCESTORS);
            let entries = gateways.map(|(gateway, older)| {
                let (settings, unresolved) = self.resolve(policy);
                let conflict = older
                    .map(|older| Problem::new("Conflicted", format!("the older policy {older} has the same target")));
                let reference =
                    json!({"group": GROUP, "kind": "Gateway", "namespace": &*gateway.namespace, "name": &*gateway.name});
                let accepted = Condition::unless(ACCEPTED, conflict.or(settings.err()).as_ref());
                (reference, vec![accepted, Condition::unless(RESOLVED_REFS, unresolved.as_ref())])
            });
            let subject = Subject::of(policy);
            let mut update = StatusUpdate::new(&subject, now);
            update.set_entries("ancestors", "ancestorRef", entries.collect());
            update.into_write()
        };
        self.resolver
            .cache
            .all::<BackendTlsPolicy>()
            .filter_map(|policy| status(policy))
            .collect()
    }
}
