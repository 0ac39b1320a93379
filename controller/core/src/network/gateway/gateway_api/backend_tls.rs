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
    /// Policies by Service and name of the port (`None`: all ports), oldest first. Only the first
    /// one is in effect.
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
            .map(AsRef::as_ref)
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

    /// Returns the settings for TLS from a Gateway to a port, without a client certificate.
    ///
    /// # Errors
    ///
    /// Fails if the policy for the port is invalid. The port must not be used then.
    pub fn tls(
        &self,
        gateway: &Gateway,
        port: &ServicePort,
    ) -> Result<Option<BackendTls>, Problem> {
        let service = Key::new(port.namespace.as_str(), port.name.as_str());
        let targets = self
            .by_target
            .range((service.clone(), None)..)
            .take_while(|((target, _), _)| *target == service);

        let mut effective = None;
        // The policy for the port comes after that for all ports, and replaces it.
        for (_, policies) in
            targets.filter(|((_, name), _)| name.is_none_or(|name| name == port.port_name))
        {
            effective = policies.first().copied();
            let mut ancestors = self.ancestors.borrow_mut();
            for (index, policy) in policies.iter().enumerate() {
                let gateways = ancestors.entry(Key::of_meta(&policy.metadata)).or_default();
                let older = gateways.entry(Key::of_meta(&gateway.metadata)).or_default();
                if index > 0 && older.is_none() {
                    *older = effective.map(|oldest| oldest.name());
                }
            }
        }

        let Some(policy) = effective else {
            return Ok(None);
        };
        let (settings, _) = self.resolve(policy);
        settings.map(Some)
    }

    /// Returns the settings of a policy or why it is not accepted, and the problem of its first
    /// invalid reference.
    fn resolve(&self, policy: &BackendTlsPolicy) -> (Result<BackendTls, Problem>, Option<Problem>) {
        let validation = &policy.spec.validation;
        if validation.ca_certificate_refs.is_empty() {
            let message = "wellKnownCACertificates is not supported; use caCertificateRefs";
            return (Err(Problem::new("Invalid", message)), None);
        }

        let (ca_pem, unresolved) = self.resolver.ca_pem(
            &InvolvedObject::new(policy),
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
            .filter_map(|name| name.hostname.clone().or(name.uri.clone()));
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
        self.resolver
            .cache
            .all::<BackendTlsPolicy>()
            .filter_map(|policy| self.status(policy, now))
            .collect()
    }

    /// Returns the write for the status of a policy, with an entry for each Gateway that uses it.
    fn status(&self, policy: &BackendTlsPolicy, now: Timestamp) -> Option<PlannedWrite> {
        let ancestors = self.ancestors.borrow();
        let gateways = ancestors.get(&Key::of_meta(&policy.metadata));

        let mut entries = Vec::new();
        for (gateway, older) in gateways.into_iter().flatten().take(MAX_ANCESTORS) {
            let (settings, unresolved) = self.resolve(policy);
            let rejection = match older {
                Some(older) => Some(Problem::new(
                    "Conflicted",
                    format!("the older policy {older} has the same target"),
                )),
                None => settings.err(),
            };
            let reference = json!({
                "group": GROUP,
                "kind": "Gateway",
                "namespace": &*gateway.namespace,
                "name": &*gateway.name,
            });
            let conditions = vec![
                Condition::unless(ACCEPTED, rejection.as_ref()),
                Condition::unless(RESOLVED_REFS, unresolved.as_ref()),
            ];
            entries.push((reference, conditions));
        }

        let subject = Subject::new(policy);
        let mut update = StatusUpdate::new(&subject, now);
        update.set_entries("ancestors", "ancestorRef", entries);
        update.into_write()
    }
}
