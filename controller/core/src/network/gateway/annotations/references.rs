//! Resolves the references of annotations to Secrets, ConfigMaps and Services.

use annotations_core::settings::{self, Protocol};
use annotations_core::value::Invalid;
use gateway_core::fragment::{Fragment, ServicePort};
use gateway_core::model::{BackendProtocol, BackendTls, ClientCertificate, Filter, Verification};
use gateway_core::route_error::RouteError;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};

use crate::framework::cache::{Cache, Key};
use crate::framework::write::ObjectRef;
use crate::network::gateway::service_port::{self, BackendError, PortRef};
use crate::network::gateway::tls_cache::{Data, TlsError, TlsReader};

/// Objects that the annotations of one namespace can name.
#[derive(Clone, Copy)]
pub struct References<'a> {
    /// Cached objects.
    pub cache: Cache<'a>,
    /// Secrets and ConfigMaps.
    pub tls: &'a TlsReader,
    /// Namespace.
    pub namespace: &'a str,
}

/// Reason why a setting cannot be translated.
#[derive(Debug, thiserror::Error)]
pub enum ReferenceError {
    #[error("{0} is in another namespace; copy it to this one")]
    OtherNamespace(String),
    #[error("Secret {0} has no key {1}")]
    NoKey(String, &'static str),
    #[error("{0} restricts access, and is not enforced for these requests")]
    Restricted(String),
    #[error(
        "Service {service} is in another namespace, and {protection}; to let all namespaces send \
         requests to the Services there, run `{command}`"
    )]
    ProtectedServer {
        service: Key,
        protection: &'static str,
        command: String,
    },
    #[error("it does not exist")]
    NoMiddleware,
    #[error(
        "its name stands for both {0} and {1}; rename one, or copy it to the namespace of the \
         Ingress"
    )]
    AmbiguousMiddleware(String, String),
    #[error("its type {0} is not supported")]
    MiddlewareType(String),
    #[error("an option is invalid or not supported: {0}")]
    MiddlewareOption(#[from] serde_json::Error),
    #[error(transparent)]
    Content(#[from] TlsError),
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error(transparent)]
    Filter(#[from] RouteError),
    #[error(transparent)]
    Invalid(#[from] Invalid),
}

/// Sets the protocol of a port. With TLS, any certificate is accepted.
pub fn set_protocol(port: &mut ServicePort, protocol: Protocol) {
    let is_http2 = matches!(protocol, Protocol::Grpc | Protocol::Grpcs);
    port.service.protocol = if is_http2 {
        BackendProtocol::Http2
    } else {
        BackendProtocol::Http1
    };
    port.service.tls = match protocol {
        Protocol::Https | Protocol::Grpcs => Some(BackendTls {
            skip_verification: true,
            ..BackendTls::default()
        }),
        _ => None,
    };
}

impl<'a> References<'a> {
    /// Returns the key for `NAME` or `NAMESPACE/NAME`. Like ingress-nginx, it refuses other
    /// namespaces.
    fn key(&self, reference: &str) -> Result<Key, ReferenceError> {
        let (namespace, name) = reference
            .split_once('/')
            .unwrap_or((self.namespace, reference));
        if namespace != self.namespace {
            return Err(ReferenceError::OtherNamespace(reference.to_owned()));
        }

        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
        // The name becomes part of the path of a request.
        if !name.starts_with(char::is_alphanumeric)
            || !name.chars().all(is_allowed)
            || name.len() > 253
        {
            return Err(Invalid("the name of an object is missing or invalid").into());
        }
        Ok(Key::new(namespace, name))
    }

    /// Returns the data of a Secret.
    ///
    /// # Errors
    ///
    /// Fails if the reference is invalid or names another namespace, or if the Secret is missing or
    /// has not been read yet.
    pub fn secret(&self, reference: &str) -> Result<&'a Data, ReferenceError> {
        Ok(self
            .tls
            .data(ObjectRef::of::<Secret>(self.key(reference)?))?)
    }

    /// Returns one value of a Secret.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::secret`], or if the key is missing.
    pub fn secret_value(
        &self,
        reference: &str,
        key: &'static str,
    ) -> Result<String, ReferenceError> {
        let value = self.secret(reference)?.get(key).cloned();
        value.ok_or_else(|| ReferenceError::NoKey(reference.to_owned(), key))
    }

    /// Returns the data of a ConfigMap.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::secret`].
    pub fn config_map(&self, reference: &str) -> Result<&'a Data, ReferenceError> {
        Ok(self
            .tls
            .data(ObjectRef::of::<ConfigMap>(self.key(reference)?))?)
    }

    /// Adds the first port of a Service to a fragment, and returns its key.
    ///
    /// # Errors
    ///
    /// Fails if the reference is invalid, or the Service restricts access or cannot be a backend.
    pub fn first_port(
        &self,
        reference: &str,
        fragment: &mut Fragment,
    ) -> Result<String, ReferenceError> {
        let key = self.key(reference)?;
        let service = self.cache.get::<Service>(&key);
        if let Some(finding) =
            service.and_then(|service| super::restriction_of(service, |_, _| false))
        {
            return Err(ReferenceError::Restricted(finding.subject));
        }

        let ports = service.and_then(|service| service.spec.as_ref()?.ports.as_ref());
        let number = ports
            .and_then(|ports| ports.first())
            .map_or(0, |port| port.port);
        Ok(service_port::add(
            fragment,
            service_port::find(&self.cache, &key, PortRef::Number(number))?,
        ))
    }

    /// Returns the policy for client certificates, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if the Secret has no valid CA certificate, or the resulting policy is invalid.
    pub fn client_certificate(
        &self,
        settings: &settings::ClientCertificate,
    ) -> Result<Option<ClientCertificate>, ReferenceError> {
        if !settings.is_enabled() {
            return Ok(None);
        }
        let Some(secret) = &settings.secret else {
            return Ok(None);
        };

        let policy = ClientCertificate {
            ca_pem: self.tls.secret_ca_pem(&self.key(secret)?)?,
            crl_pem: self
                .secret(secret)?
                .get("ca.crl")
                .cloned()
                .unwrap_or_default(),
            verification: match settings.verification {
                Some(settings::Verification::Optional) => Verification::Optional,
                Some(settings::Verification::OptionalNoCa) => Verification::OptionalNoCa,
                _ => Verification::Required,
            },
            max_intermediates: settings.max_intermediates,
            subject_pattern: settings.subject_pattern.clone(),
            error_page: settings.error_page.clone(),
            pass_certificate: settings.pass_certificate,
        };
        Filter::ClientCertificate(policy.clone()).validate()?;
        Ok(Some(policy))
    }

    /// Completes the settings for TLS to a backend, and adds its client certificate to a fragment.
    ///
    /// # Errors
    ///
    /// Fails if the Secret is unavailable, or a certificate that is needed from it is invalid.
    pub fn complete_tls(
        &self,
        tls: &mut BackendTls,
        settings: &settings::Backend,
        fragment: &mut Fragment,
    ) -> Result<(), ReferenceError> {
        tls.server_name = settings.server_name.clone().unwrap_or_default();
        let Some(secret) = &settings.tls_secret else {
            return Ok(());
        };

        let key = self.key(secret)?;
        if settings.verifies {
            tls.ca_pem = self.tls.secret_ca_pem(&key)?;
            tls.skip_verification = false;
        }
        if self.secret(secret)?.contains_key("tls.crt") {
            fragment
                .certificates
                .insert(key.to_string(), self.tls.certificate(&key)?);
            tls.client_certificate = Some(key.to_string());
        }
        Ok(())
    }
}
