//! Resolves references between objects, as far as ReferenceGrants and the rules for namespaces
//! permit them.

use api_typed::gateway_api::{AllowedNamespaces, GROUP, Reference, ReferenceGrant};
use gateway_core::fragment::ServicePort;
use gateway_core::model::Certificate;
use k8s_openapi::api::core::v1::Namespace;

use super::status::Problem;
use crate::framework::cache::{Cache, Key};
use crate::framework::plan::InvolvedObject;
use crate::framework::selector;
use crate::network::gateway::service_port::{self, PortRef};
use crate::network::gateway::tls_cache::TlsReader;

/// Objects that references can name.
#[derive(Clone, Copy)]
pub struct Resolver<'a> {
    /// Cached objects.
    pub cache: Cache<'a>,
    /// Certificates.
    pub tls: &'a TlsReader,
}

/// Whether an object in `namespace` may attach to a parent. `default` replaces a missing `from`.
pub fn allows_namespace(
    allowed: &AllowedNamespaces,
    default: &str,
    is_same: bool,
    namespace: Option<&Namespace>,
) -> bool {
    match (
        allowed.from.as_deref().unwrap_or(default),
        &allowed.selector,
    ) {
        ("All", _) => true,
        ("Same", _) => is_same,
        ("Selector", Some(selector)) => namespace.is_some_and(|namespace| {
            selector::matches(selector, namespace.metadata.labels.as_ref())
        }),
        _ => false,
    }
}

// === impl Resolver ===

impl Resolver<'_> {
    /// Returns the port of a Service.
    ///
    /// # Errors
    ///
    /// Fails if the reference is not permitted, or names no usable port of a Service.
    pub fn service(&self, from: &InvolvedObject, to: &Reference) -> Result<ServicePort, Problem> {
        let key = self.permit(from, to, "Service", "InvalidKind")?;
        let port = service_port::find(
            &self.cache,
            &key,
            PortRef::Number(to.port.unwrap_or_default()),
        );
        port.map_err(|error| Problem::new("BackendNotFound", error.to_string()))
    }

    /// Returns the certificate in a Secret, with its key in the configuration.
    ///
    /// # Errors
    ///
    /// Fails if the reference is not permitted, or with the reason `invalid` if it names no Secret
    /// with a valid certificate.
    pub fn certificate(
        &self,
        from: &InvolvedObject,
        to: &Reference,
        invalid: &'static str,
    ) -> Result<(String, Certificate), Problem> {
        let key = self.permit(from, to, "Secret", invalid)?;
        let certificate = self
            .tls
            .certificate(&key)
            .map_err(|error| Problem::new(invalid, error.to_string()))?;
        Ok((key.to_string(), certificate))
    }

    /// Returns the CA certificates of all valid references to ConfigMaps as PEM, and the problem of
    /// the first other one. `invalid_kind` is the reason for a reference to another kind.
    pub fn ca_pem(
        &self,
        from: &InvolvedObject,
        to: &[Reference],
        invalid_kind: &'static str,
    ) -> (String, Option<Problem>) {
        let mut pem = String::new();
        let mut first_problem = None;
        for reference in to {
            let invalid = |message| Problem::new("InvalidCACertificateRef", message);
            let key = self.permit(from, reference, "ConfigMap", invalid_kind);
            match key.and_then(|key| {
                self.tls
                    .ca_pem(&key)
                    .map_err(|error| invalid(error.to_string()))
            }) {
                Ok(certificates) => pem += &certificates,
                Err(problem) => first_problem = first_problem.or(Some(problem)),
            }
        }
        (pem, first_problem)
    }

    /// Whether an object in `namespace` may attach to one in `parent_namespace`. `default` replaces
    /// a missing `from`.
    pub fn allows(
        &self,
        allowed: &AllowedNamespaces,
        default: &str,
        parent_namespace: &str,
        namespace: &str,
    ) -> bool {
        let object = self
            .cache
            .named::<Namespace>("", namespace)
            .map(AsRef::as_ref);
        allows_namespace(allowed, default, namespace == parent_namespace, object)
    }

    /// Returns the key of an object of the core group that `from` may refer to. The result does not
    /// depend on whether the object exists, so it reveals nothing about other namespaces.
    fn permit(
        &self,
        from: &InvolvedObject,
        to: &Reference,
        kind: &str,
        invalid_kind: &'static str,
    ) -> Result<Key, Problem> {
        let key = Key::new(to.namespace_or(&from.namespace), to.name.as_str());
        if !to.is("", kind) {
            let message = format!(
                "{} {key} of the group \"{}\" is not supported; use a {kind}",
                to.kind, to.group
            );
            return Err(Problem::new(invalid_kind, message));
        }

        let is_from = |granted: &Reference| {
            granted.is(GROUP, &from.kind) && granted.namespace.as_ref() == Some(&from.namespace)
        };
        let is_to = |granted: &Reference| {
            granted.is("", kind) && (granted.name.is_empty() || granted.name == to.name)
        };
        let mut grants = self.cache.in_namespace::<ReferenceGrant>(&key.namespace);
        if *key.namespace == *from.namespace
            || grants
                .any(|grant| grant.spec.from.iter().any(is_from) && grant.spec.to.iter().any(is_to))
        {
            return Ok(key);
        }

        let message = format!(
            "{kind} {key} is in another namespace; create a ReferenceGrant there for the kind {} \
             in {}",
            from.kind, from.namespace
        );
        Err(Problem::new("RefNotPermitted", message))
    }
}
