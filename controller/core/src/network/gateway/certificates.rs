//! Selects the certificates for the hostnames of an Ingress, and finds the reasons for which
//! clients would refuse them.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::object::Object as _;
use gateway_core::fragment::{Fragment, NAMESPACE};
use gateway_core::model::{Certificate, Protocol, ServerTls};
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{Ingress, IngressTLS};
use x509_parser::prelude::{GeneralName, parse_x509_pem};

use super::hostname::covers;
use super::tls_cache::{ContentError, TlsError, TlsReader, key_pair};
use crate::framework::cache::Key;

/// Name of the Secret in `kube-system` with the certificate for Ingresses that have no usable one.
pub const DEFAULT_SECRET: &str = "default-certificate";

/// TLS settings of an Ingress.
#[derive(Default)]
pub struct IngressCertificates<'a> {
    /// Settings of the virtual hosts on port 443.
    pub hosts: BTreeMap<&'a str, ServerTls>,
    /// Certificates of these hosts, by their key in the configuration.
    pub certificates: BTreeMap<String, Certificate>,
    /// Reasons for which a hostname has no certificate that clients accept.
    pub problems: Vec<String>,
}

/// Names of the Secrets in `spec.tls` of the served Ingresses, by namespace and host.
#[derive(Default)]
pub struct Secrets<'a>(BTreeMap<(&'a str, &'a str), &'a str>);

/// Use of the default certificate for the hostnames that `spec.tls` does not apply to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// They have no HTTPS.
    Never,
    /// They get it if it is valid for them.
    IfValid,
    /// They get it, because they are redirected to HTTPS.
    Always,
    /// They get it, and cannot be reached without it.
    Required,
}

/// Fields of the first certificate of a chain that clients check.
struct Leaf {
    names: Vec<String>,
    not_before: Timestamp,
    not_after: Timestamp,
}

/// Returns the TLS settings of an Ingress whose rules have these hostnames, and that redirects the
/// `aliases` to them.
///
/// A wildcard in `spec.tls` gets a virtual host only if a rule has it. Otherwise it stands for the
/// hostnames that it matches in the namespace, so that other namespaces can use other names of the
/// domain. As in ingress-nginx, a hostname that no entry lists gets a certificate of the Ingress
/// that is valid for it.
pub fn of_ingress<'a>(
    ingress: &'a Ingress,
    (hostnames, aliases): (&BTreeSet<&'a str>, &'a [String]),
    fallback: Fallback,
    secrets: &Secrets<'_>,
    tls: &TlsReader,
) -> IngressCertificates<'a> {
    let mut selected = IngressCertificates::default();
    let namespace = ingress.namespace();

    // Add the Secrets for the hostnames that `spec.tls` lists.
    let mut wildcards = BTreeMap::new();
    let mut without_secret = BTreeSet::new();
    for entry in entries(ingress) {
        let mut listed = listed(entry, hostnames);
        for wildcard in listed
            .clone()
            .into_iter()
            .filter(|name| name.starts_with('*'))
        {
            wildcards.entry(wildcard).or_insert(secret_name(entry));
            if !hostnames.contains(wildcard) {
                listed.remove(wildcard);
                listed.extend(hostnames.get(""));
            }
        }
        match secret_name(entry) {
            Some(name) => selected.add_secret(&Key::new(namespace, name), &listed, tls),
            None => without_secret.append(&mut listed),
        }
    }

    // Each other hostname uses a wildcard's Secret, a matching certificate, or the default one.
    let mut others: BTreeSet<&str> = hostnames.union(&without_secret).copied().collect();
    others.extend(aliases.iter().map(String::as_str));
    let leaves = leaves(ingress, tls);
    let mut by_secret = BTreeMap::<&str, BTreeSet<&str>>::new();
    for hostname in others
        .into_iter()
        .filter(|name| secrets.get(namespace, name).is_none())
    {
        let (_, domain) = hostname.split_once('.').unwrap_or_default();
        let wildcard = format!("*.{domain}");
        let wildcard_secret = wildcards.get(&*wildcard).copied();
        match wildcard_secret
            .flatten()
            .or_else(|| secrets.get(namespace, &wildcard))
        {
            Some(name) => by_secret.entry(name).or_default().extend([hostname]),
            None if wildcard_secret.is_some() || without_secret.contains(hostname) => {
                selected.add_without_secret(hostname, tls)
            }
            None => {
                // An expired certificate must not displace a valid default one.
                let is_usable = |leaf: &Leaf| {
                    leaf.names.iter().any(|name| covers(name, hostname))
                        && leaf.problem(hostname, &|time| tls.is_past(time)).is_none()
                };
                match leaves.iter().find(|(_, leaf)| is_usable(leaf)) {
                    Some((name, _)) => by_secret.entry(*name).or_default().extend([hostname]),
                    None => selected.add_fallback(hostname, fallback, tls),
                }
            }
        }
    }
    for (name, hostnames) in by_secret {
        selected.add_secret(&Key::new(namespace, name), &hostnames, tls);
    }

    selected.problems.extend(problems(
        selected
            .hosts
            .iter()
            .map(|(name, settings)| (*name, settings)),
        &selected.certificates,
        tls,
    ));
    let mut seen = BTreeSet::new();
    selected
        .problems
        .retain(|problem| seen.insert(problem.clone()));
    selected
}

/// Returns the reasons for which clients would refuse the certificates of the virtual hosts in a
/// fragment.
pub fn problems_of(fragment: &Fragment, tls: &TlsReader) -> Vec<String> {
    let hosts = fragment
        .hosts
        .iter()
        .filter_map(|host| match &host.host.protocol {
            Protocol::Https(settings, _) | Protocol::TlsTerminate(settings, _) => {
                Some((&*host.host.hostname, settings))
            }
            _ => None,
        });
    problems(hosts, &fragment.certificates, tls)
        .into_iter()
        .collect()
}

fn problems<'a>(
    hosts: impl Iterator<Item = (&'a str, &'a ServerTls)>,
    certificates: &BTreeMap<String, Certificate>,
    tls: &TlsReader,
) -> BTreeSet<String> {
    let leaves: BTreeMap<_, _> = certificates
        .iter()
        .filter_map(|(key, certificate)| Some((key, Leaf::parse(certificate)?)))
        .collect();
    let problem = |(hostname, settings): (&str, &ServerTls)| {
        let candidates = || {
            settings
                .certificates
                .iter()
                .filter_map(|key| Some((key, leaves.get(key)?)))
        };
        // The gateway chooses in the same way.
        let (key, leaf) = candidates()
            .find(|(_, leaf)| leaf.is_for(hostname))
            .or_else(|| candidates().next())?;
        let problem = leaf.problem(hostname, &|time| tls.is_past(time))?;
        Some(format!("the certificate in Secret {key} {problem}"))
    };
    hosts.filter_map(problem).collect()
}

/// Returns why clients get no valid certificate for a hostname from a Secret, as the rest of a
/// sentence about the Secret.
pub fn secret_problem(
    secret: &serde_json::Value,
    hostname: &str,
    now: Timestamp,
) -> Option<String> {
    match key_pair(secret) {
        Ok(certificate) => {
            let problem = Leaf::parse(&certificate)?.problem(hostname, &|time| time <= now)?;
            Some(format!("has a certificate that {problem}"))
        }
        Err(problem) => Some(problem.to_string()),
    }
}

fn entries(ingress: &Ingress) -> impl Iterator<Item = &IngressTLS> {
    ingress
        .spec
        .iter()
        .flat_map(|spec| spec.tls.iter().flatten())
}

fn secret_name(entry: &IngressTLS) -> Option<&str> {
    entry.secret_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the certificates in `spec.tls`, by the names of their Secrets.
fn leaves<'a>(ingress: &'a Ingress, tls: &TlsReader) -> BTreeMap<&'a str, Leaf> {
    let leaf = |name: &'a str| {
        // Error ignored: the entry of the Secret reports it.
        let certificate = tls.certificate(&Key::new(ingress.namespace(), name)).ok()?;
        Some((name, Leaf::parse(&certificate)?))
    };
    entries(ingress)
        .filter_map(secret_name)
        .filter_map(leaf)
        .collect()
}

/// Returns the hosts of an entry. One without any applies to all hostnames of its Ingress.
fn listed<'a>(entry: &'a IngressTLS, hostnames: &BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    let listed: BTreeSet<&str> = entry.hosts.iter().flatten().map(String::as_str).collect();
    if listed.is_empty() {
        hostnames.clone()
    } else {
        listed
    }
}

// === impl Secrets ===

impl<'a> Secrets<'a> {
    /// Adds the Secrets of an Ingress whose rules have these hostnames. Earlier Secrets have
    /// precedence.
    pub fn add(&mut self, ingress: &'a Ingress, hostnames: &BTreeSet<&'a str>) {
        for (entry, name) in entries(ingress).filter_map(|entry| Some((entry, secret_name(entry)?)))
        {
            for host in listed(entry, hostnames) {
                self.0.entry((ingress.namespace(), host)).or_insert(name);
            }
        }
    }

    /// Returns the name of the Secret for exactly this host.
    pub fn get<'s>(&'s self, namespace: &str, host: &str) -> Option<&'s str> {
        let secrets: &BTreeMap<(&str, &str), &'s str> = &self.0;
        secrets.get(&(namespace, host)).copied()
    }
}

// === impl IngressCertificates ===

impl<'a> IngressCertificates<'a> {
    fn add_secret(&mut self, key: &Key, hostnames: &BTreeSet<&'a str>, tls: &TlsReader) {
        let certificate = match tls.certificate(key) {
            // The translation is repeated after the read.
            Err(TlsError::NotRead) => return,
            Err(problem) => {
                self.problems.push(problem.to_string());
                None
            }
            Ok(certificate) => Some(certificate),
        };
        let leaf = certificate.as_ref().and_then(Leaf::parse);
        if let Some(certificate) = certificate
            && !hostnames.is_empty()
        {
            self.certificates.insert(key.to_string(), certificate);
        }

        for hostname in hostnames {
            // Without a certificate the host still exists, so that ACME can answer its challenge
            // there.
            let settings = self.hosts.entry(hostname).or_default();
            if leaf.is_some() {
                settings.certificates.push(key.to_string());
            }
            if !leaf.as_ref().is_some_and(|leaf| leaf.is_for(hostname)) {
                self.add_default(hostname, tls);
            }
        }
    }

    fn add_without_secret(&mut self, hostname: &'a str, tls: &TlsReader) {
        if !self.add_default(hostname, tls) {
            self.problems.push(format!(
                "an entry of spec.tls has no secretName, and there is no default certificate; \
                 name a Secret, or create the TLS Secret {NAMESPACE}/{DEFAULT_SECRET}"
            ));
        }
    }

    fn add_fallback(&mut self, hostname: &'a str, fallback: Fallback, tls: &TlsReader) {
        let is_valid = || {
            let certificate = tls.certificate(&Key::new(NAMESPACE, DEFAULT_SECRET)).ok();
            certificate
                .as_ref()
                .and_then(Leaf::parse)
                .is_some_and(|leaf| leaf.is_for(hostname))
        };
        if fallback == Fallback::Never || (fallback == Fallback::IfValid && !is_valid()) {
            return;
        }

        if !self.add_default(hostname, tls) && fallback == Fallback::Required {
            self.problems.push(format!(
                "the annotations allow only HTTPS, but spec.tls names no certificate for a \
                 hostname; name a Secret, or create the TLS Secret {NAMESPACE}/{DEFAULT_SECRET}"
            ));
        }
    }

    /// Adds the default certificate to a virtual host. Returns whether there is one.
    fn add_default(&mut self, hostname: &'a str, tls: &TlsReader) -> bool {
        let key = Key::new(NAMESPACE, DEFAULT_SECRET);
        match tls.certificate(&key) {
            Ok(certificate) => {
                self.hosts
                    .entry(hostname)
                    .or_default()
                    .certificates
                    .push(key.to_string());
                self.certificates.insert(key.to_string(), certificate);
                return true;
            }
            Err(TlsError::Unusable {
                problem: ContentError::Missing,
                ..
            }) => {}
            Err(problem) => self.problems.push(problem.to_string()),
        }
        false
    }
}

// === impl Leaf ===

impl Leaf {
    fn parse(certificate: &Certificate) -> Option<Leaf> {
        // Error ignored: `None` means invalid to the callers.
        let (_, pem) = parse_x509_pem(certificate.chain_pem.as_bytes()).ok()?;
        // Error ignored: `None` means invalid to the callers.
        let certificate = pem.parse_x509().ok()?;
        let extension = certificate.subject_alternative_name().ok().flatten();
        let names = extension
            .iter()
            .flat_map(|extension| &extension.value.general_names)
            .filter_map(|name| match name {
                GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
                _ => None,
            });

        let time = |seconds| Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
        let validity = certificate.validity();
        Some(Leaf {
            names: names.collect(),
            not_before: time(validity.not_before.timestamp()),
            not_after: time(validity.not_after.timestamp()),
        })
    }

    /// Returns why clients refuse the certificate for a hostname.
    fn problem(&self, hostname: &str, is_past: &dyn Fn(Timestamp) -> bool) -> Option<String> {
        if is_past(self.not_after) {
            Some(format!("expired at {}; renew it", self.not_after))
        } else if !is_past(self.not_before) {
            Some(format!(
                "is not valid before {}; check the clocks",
                self.not_before
            ))
        } else if self.is_for(hostname) {
            None
        } else {
            Some(format!(
                "is not valid for {hostname}; it needs the name as a subject alternative name"
            ))
        }
    }

    /// Returns whether the certificate is for a hostname, or for any name that a wildcard or the
    /// empty one matches.
    fn is_for(&self, hostname: &str) -> bool {
        let is_within = |name: &str| {
            hostname
                .strip_prefix('*')
                .is_some_and(|domain| name.ends_with(domain))
        };
        hostname.is_empty()
            || self
                .names
                .iter()
                .any(|name| covers(name, hostname) || is_within(name))
    }
}
