//! A *request* describes the certificate that one TLS Secret should contain.
//!
//! Several Ingresses and Gateways can name the same Secret. Their hostnames are then combined, and
//! they must agree on the issuer and the type of the challenge.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api_typed::object::ObjectKey;
use client_core::reflector::Indexer;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use crate::dns::DnsSettings;
use crate::issuer::{self, Issuer, IssuerError};
use crate::source::{CHALLENGE_ANNOTATION, ISSUER_ANNOTATION, Source};
use crate::storage;

/// Maximum number of hostnames in a certificate, as at Let's Encrypt.
const MAX_HOSTNAMES: usize = 100;
/// Maximum number of certificates of a namespace. Each needs a record in `kube-system`.
const MAX_PER_NAMESPACE: usize = 500;

/// Certificate that a Secret should contain.
#[derive(Clone, PartialEq, Eq)]
pub struct Request {
    /// The Secret.
    pub secret: ObjectKey,
    /// DNS names.
    pub hostnames: BTreeSet<String>,
    /// Where to order it.
    pub issuer: Issuer,
    /// How to prove control of the names.
    pub challenge: Challenge,
    /// Addresses at which the sources are served.
    pub addresses: BTreeSet<IpAddr>,
    /// Whether the certificate exists, and the attempt only removes the TXT records of its order.
    pub is_cleanup: bool,
    /// UID of the first source that is a Gateway, or `None` if all are Ingresses. A Gateway may get
    /// certificates for the hostnames of its routes in other namespaces.
    pub(crate) gateway: Option<String>,
}

/// Type of a challenge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Challenge {
    /// HTTP request to port 80 (RFC 8555, section 8.3).
    Http01,
    /// TLS handshake on port 443 (RFC 8737).
    TlsAlpn01,
    /// TXT record (RFC 8555, section 8.4). The issuer has DNS settings.
    Dns01,
}

/// Reason why no certificate can be ordered for a Secret.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("a namespace can have at most {MAX_PER_NAMESPACE} certificates")]
    TooMany,
    #[error("this is not a valid name for a Secret")]
    SecretName,
    #[error("several Ingresses, Gateways or listeners use it with different ACME settings")]
    ConflictingSettings,
    #[error("{ISSUER_ANNOTATION} must be the name of an issuer, such as letsencrypt")]
    IssuerName,
    #[error("{CHALLENGE_ANNOTATION} must be http-01, tls-alpn-01 or dns-01")]
    Challenge,
    #[error("it needs between 1 and {MAX_HOSTNAMES} hostnames, but has {0}")]
    HostnameCount(usize),
    #[error(
        "{0} is a wildcard, which needs the challenge dns-01; use an issuer with a dns-provider, \
         or list the hostnames"
    )]
    Wildcard(String),
    #[error(
        "the challenge dns-01 needs an issuer with a dns-provider; ask an administrator to \
         configure one"
    )]
    NoDnsProvider,
    #[error(
        "the issuer is not for this namespace; ask an administrator to add it to the issuer's \
         namespaces"
    )]
    Namespace,
    #[error(transparent)]
    Issuer(#[from] IssuerError),
}

/// Returns the request for each Secret that a source with an issuer names, or the reason why it is
/// invalid. `settings` are the Secrets of [`storage`].
pub(crate) fn collect(
    sources: &[Source],
    settings: &Indexer<Secret>,
) -> BTreeMap<ObjectKey, Result<Request, RequestError>> {
    let mut users: BTreeMap<ObjectKey, Vec<&Source>> = BTreeMap::new();
    for source in sources {
        for secret in source.secrets.keys() {
            let key = ObjectKey::new(source.target.key.namespace.clone(), secret.as_str());
            users.entry(key).or_default().push(source);
        }
    }

    let mut count_by_namespace = BTreeMap::new();
    let mut requests = BTreeMap::new();
    for (secret, users) in users {
        let count = count_by_namespace
            .entry(secret.namespace.clone())
            .or_insert(0);
        *count += 1;
        let request = if *count > MAX_PER_NAMESPACE {
            Err(RequestError::TooMany)
        } else {
            Request::new(&secret, &users, settings)
        };
        requests.insert(secret, request);
    }
    requests
}

fn check_hostnames(hostnames: &BTreeSet<String>, challenge: Challenge) -> Result<(), RequestError> {
    if !(1..=MAX_HOSTNAMES).contains(&hostnames.len()) {
        return Err(RequestError::HostnameCount(hostnames.len()));
    }
    if challenge != Challenge::Dns01
        && let Some(wildcard) = hostnames.iter().find(|name| name.starts_with('*'))
    {
        return Err(RequestError::Wildcard(wildcard.clone()));
    }
    Ok(())
}

// === impl Request ===

impl Request {
    fn new(
        secret: &ObjectKey,
        sources: &[&Source],
        settings: &Indexer<Secret>,
    ) -> Result<Self, RequestError> {
        if !api::names::is_dns1123_subdomain(&secret.name) {
            return Err(RequestError::SecretName);
        }

        // All sources must agree on the issuer and the challenge.
        let wanted = || {
            sources
                .iter()
                .filter_map(|source| source.secrets.get(&*secret.name))
        };
        let mut issuer_names = wanted()
            .flat_map(|wanted| &wanted.issuers)
            .map(String::as_str);
        let mut challenges = sources.iter().map(|source| source.challenge.as_deref());
        let issuer_name = issuer_names.next();
        let challenge = challenges.next().flatten();
        if issuer_names.any(|other| Some(other) != issuer_name)
            || challenges.any(|other| other != challenge)
        {
            return Err(RequestError::ConflictingSettings);
        }

        // Look up the issuer, and check that the namespace may use it.
        let issuer_name =
            issuer_name.filter(|issuer_name| api::names::is_dns1123_label(issuer_name));
        let issuer_name = issuer_name.ok_or(RequestError::IssuerName)?;
        let issuer_secret = |issuer_name: &str| {
            settings.get_by_name(storage::NAMESPACE, &issuer::secret_name(issuer_name))
        };
        let issuer_name = if issuer_name == issuer::DEFAULT && issuer_secret(issuer_name).is_none()
        {
            issuer::DEFAULT_FALLBACK
        } else {
            issuer_name
        };
        let issuer = Issuer::new(issuer_name, issuer_secret(issuer_name))?;
        if let Some(allowed) = &issuer.namespaces
            && !allowed
                .iter()
                .any(|namespace| namespace.as_str() == &*secret.namespace)
        {
            return Err(RequestError::Namespace);
        }

        // Without an annotation, prefer DNS-01, then HTTP-01, and last TLS-ALPN-01.
        let challenge = match challenge {
            Some("dns-01") | None if issuer.dns.is_some() => Challenge::Dns01,
            Some("dns-01") => return Err(RequestError::NoDnsProvider),
            Some("http-01") => Challenge::Http01,
            Some("tls-alpn-01") => Challenge::TlsAlpn01,
            Some(_) => return Err(RequestError::Challenge),
            None if sources.iter().all(|source| source.serves_http) => Challenge::Http01,
            None => Challenge::TlsAlpn01,
        };

        let hostnames = wanted()
            .flat_map(|wanted| &wanted.hostnames)
            .cloned()
            .collect();
        check_hostnames(&hostnames, challenge)?;

        Ok(Self {
            secret: secret.clone(),
            hostnames,
            issuer,
            gateway: sources.iter().find_map(|source| source.gateway_uid()),
            challenge,
            is_cleanup: false,
            addresses: sources
                .iter()
                .flat_map(|source| source.addresses.iter().copied())
                .collect(),
        })
    }

    /// Returns a digest of everything that an order depends on. If it changes, earlier failures no
    /// longer apply.
    pub(crate) fn digest(&self) -> String {
        let Issuer {
            ca_pem,
            external_account,
            ..
        } = &self.issuer;
        let is_http = self.challenge == Challenge::Http01;
        let inputs = json!([
            self.hostnames,
            is_http,
            self.issuer.account_name(),
            ca_pem,
            external_account
        ]);
        match self.dns() {
            Some(dns) => storage::digest(&json!([inputs, dns])),
            None => storage::digest(&inputs),
        }
    }

    /// Returns the DNS settings if the challenge is DNS-01.
    pub fn dns(&self) -> Option<&DnsSettings> {
        if self.challenge != Challenge::Dns01 {
            return None;
        }
        self.issuer.dns.as_ref()
    }
}
