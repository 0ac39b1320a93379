//! A *source* is an Ingress or a Gateway, reduced to the fields that matter for its certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api::json::fields::items;
use api_typed::gateway_api::{Gateway, GatewayKind as _};
use api_typed::object::{Object as _, TypedObject};
use client_core::object::ObjectRef;
use client_core::writes::Precondition;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::Value;

use crate::issuer;

/// Annotation with the name of the issuer. A Gateway's listener can have it in `tls.options`
/// instead, which has precedence. Without either, nothing is ordered.
pub const ISSUER_ANNOTATION: &str = "orlop.dev/acme-issuer";
/// Annotation with the type of the challenge: `http-01`, `tls-alpn-01` or `dns-01`.
pub const CHALLENGE_ANNOTATION: &str = "orlop.dev/acme-challenge";
/// Type of the condition of a Gateway. An Ingress has no conditions, and gets it as an annotation
/// with this name.
pub const CONDITION: &str = "orlop.dev/CertificateReady";

/// Annotation of an Ingress: with the value `true`, it asks for certificates from the default
/// issuer.
const TLS_ACME_ANNOTATION: &str = "kubernetes.io/tls-acme";
/// Annotations with which an Ingress asks cert-manager for its certificates.
const CERT_MANAGER_ANNOTATIONS: [&str; 2] =
    ["cert-manager.io/cluster-issuer", "cert-manager.io/issuer"];

/// Ingress or Gateway.
#[derive(Clone, Debug)]
pub struct Source {
    pub(crate) target: ObjectRef,
    /// UID and resource version.
    pub(crate) version: Precondition,
    pub(crate) generation: Option<i64>,
    /// Creation time, in seconds since 1970.
    pub(crate) created: i64,
    /// Whether the object or one of its listeners names an issuer.
    has_issuer: bool,
    /// Whether only [`TLS_ACME_ANNOTATION`] asks for certificates, which other controllers obey
    /// too.
    pub(crate) has_implicit_issuer: bool,
    /// Value of [`CHALLENGE_ANNOTATION`].
    pub(crate) challenge: Option<String>,
    /// All hostnames, also those without TLS.
    pub(crate) hostnames: BTreeSet<String>,
    /// Certificates that it asks for, by the name of their TLS Secret in the same namespace.
    pub(crate) secrets: BTreeMap<String, Wanted>,
    /// Whether the source serves HTTP on port 80.
    pub(crate) serves_http: bool,
    /// Addresses in the status.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) conditions: Conditions,
}

/// Certificate that a source asks for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wanted {
    pub(crate) hostnames: BTreeSet<String>,
    /// Names of the issuers. There are several if listeners with the same Secret disagree.
    pub(crate) issuers: BTreeSet<String>,
}

/// Conditions of a source.
#[derive(Clone, Debug)]
pub(crate) enum Conditions {
    /// All conditions in the status.
    Status(Vec<Value>),
    /// The single condition in the annotation [`CONDITION`].
    Annotation(Option<Value>),
}

// === impl Source ===

impl Source {
    fn new<K: TypedObject>(object: &K, conditions: Conditions) -> Self {
        let annotation = |name| object.annotation(name).map(str::to_owned);
        Self {
            target: ObjectRef::to(object),
            version: Precondition::same_version(object),
            generation: object.metadata().generation,
            created: object.creation_timestamp().as_second(),
            has_issuer: annotation(ISSUER_ANNOTATION).is_some() && !object.is_terminating(),
            has_implicit_issuer: false,
            challenge: annotation(CHALLENGE_ANNOTATION),
            hostnames: BTreeSet::new(),
            secrets: BTreeMap::new(),
            serves_http: false,
            addresses: Vec::new(),
            conditions,
        }
    }

    /// Reads an Ingress.
    pub fn of_ingress(ingress: &Ingress) -> Self {
        // Error ignored: an invalid condition differs from the wanted one, and so is replaced.
        let condition = ingress
            .annotation(CONDITION)
            .map(|json| serde_json::from_str(json).unwrap_or_default());
        let mut source = Self {
            serves_http: true,
            ..Self::new(ingress, Conditions::Annotation(condition))
        };
        let Some(spec) = &ingress.spec else {
            return source;
        };
        source.hostnames.extend(
            spec.rules
                .iter()
                .flatten()
                .filter_map(|rule| rule.host.clone()),
        );

        // `kubernetes.io/tls-acme` selects the default issuer, unless the Ingress is meant for
        // cert-manager.
        let named_issuer = ingress.annotation(ISSUER_ANNOTATION);
        source.has_implicit_issuer = named_issuer.is_none()
            && ingress.annotation(TLS_ACME_ANNOTATION) == Some("true")
            && CERT_MANAGER_ANNOTATIONS
                .iter()
                .all(|name| ingress.annotation(name).is_none());
        source.has_issuer |= source.has_implicit_issuer && !ingress.is_terminating();
        let issuer = named_issuer.unwrap_or(issuer::DEFAULT);

        for tls in spec.tls.iter().flatten() {
            let hosts = || tls.hosts.iter().flatten().cloned();
            source.hostnames.extend(hosts());
            if source.has_issuer
                && let Some(secret) = &tls.secret_name
                && !secret.is_empty()
            {
                source.add_certificate(secret, issuer, hosts());
            }
        }

        let load_balancers = ingress
            .status
            .as_ref()
            .and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        source.addresses = load_balancers
            .into_iter()
            .flatten()
            .filter_map(|load_balancer| load_balancer.ip.as_ref()?.parse().ok())
            .collect();
        source
    }

    /// Reads a Gateway. Listeners that refer to a Secret of another namespace get no certificate.
    pub fn of_gateway(gateway: &Gateway) -> Self {
        let mut source = Self::new(
            gateway,
            Conditions::Status(items(&gateway.status()["conditions"]).to_vec()),
        );
        for listener in &gateway.spec.listeners {
            let mut hostnames = Vec::new();
            if !listener.hostname.is_empty() {
                hostnames.push(listener.hostname.clone());
                source.hostnames.insert(listener.hostname.clone());
            }
            source.serves_http |= listener.protocol == "HTTP" && listener.port == 80;
            if gateway.is_terminating() {
                continue;
            }

            // The listener's option overrides the Gateway's annotation.
            let issuer = listener
                .tls
                .options
                .get(ISSUER_ANNOTATION)
                .and_then(Value::as_str);
            let Some(issuer) = issuer.or(gateway.annotation(ISSUER_ANNOTATION)) else {
                continue;
            };
            source.has_issuer = true;

            let Some(reference) = listener.tls.certificate_refs.first() else {
                continue;
            };
            // The empty group is the core API group, and an empty kind defaults to Secret.
            let is_local_secret = (reference.is("", "Secret") || reference.is("", ""))
                && reference.namespace_or(gateway.namespace()) == gateway.namespace();
            if is_local_secret && listener.tls.mode != "Passthrough" {
                source.add_certificate(&reference.name, issuer, hostnames);
            }
        }

        let addresses = items(&gateway.status()["addresses"]).iter();
        source.addresses = addresses
            .filter_map(|address| address["value"].as_str()?.parse().ok())
            .collect();
        source
    }

    fn add_certificate(
        &mut self,
        secret: &str,
        issuer: &str,
        hostnames: impl IntoIterator<Item = String>,
    ) {
        let wanted = self.secrets.entry(secret.to_owned()).or_default();
        wanted.hostnames.extend(hostnames);
        wanted.issuers.insert(issuer.to_owned());
    }

    /// Returns the source as if it asked for no certificates.
    pub(crate) fn without_issuer(&self) -> Self {
        Self {
            has_issuer: false,
            secrets: BTreeMap::new(),
            ..self.clone()
        }
    }

    pub(crate) fn uid(&self) -> &str {
        self.version.uid.as_deref().unwrap_or_default()
    }

    /// Returns the UID if this is a Gateway.
    pub(crate) fn gateway_uid(&self) -> Option<String> {
        // Only Gateways have conditions in their status.
        match self.conditions {
            Conditions::Status(_) => Some(self.uid().to_owned()),
            Conditions::Annotation(_) => None,
        }
    }

    /// Returns whether the source asks for certificates.
    pub fn has_issuer(&self) -> bool {
        self.has_issuer
    }
}
