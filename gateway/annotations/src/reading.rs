//! Turns the annotations of an object into a [`Reading`]: the settings that Orlop applies, and a
//! *finding* for each annotation that it does not apply.
//!
//! Reading fails closed. If an annotation that may restrict access cannot be applied, its finding
//! *blocks* the Ingress: requests get status 503, and do not reach an unprotected backend.

use std::fmt;

use crate::class::Dialect;
pub use crate::families::traefik::is_service_middlewares;
use crate::families::{self, nginx, traefik};
use crate::settings::{Settings, Verification};
use crate::table::{Entry, Handling, entry_for_unknown_name};
use crate::value::{Invalid, items};

/// Annotation that lists the keys of other annotations, which are then treated as absent.
const IGNORE: &str = "orlop.dev/ignore-annotations";

/// Meaning of the annotations of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    /// Settings of the annotations that are obeyed.
    pub settings: Settings,
    /// Annotations that are not obeyed.
    pub findings: Vec<Finding>,
    /// Whether an annotation has the prefix of ingress-nginx.
    pub is_for_nginx: bool,
    /// Whether an annotation has the prefix of Traefik.
    pub is_for_traefik: bool,
}

/// Setting that is not obeyed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Name of the setting, such as `annotation KEY`. The 503 response of a blocked Ingress shows
    /// this name, but not the reason.
    pub subject: String,
    /// Explanation.
    pub reason: String,
    /// Effect on requests.
    pub consequence: Consequence,
}

/// Effect of a [`Finding`] on requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consequence {
    /// Requests are served without the setting.
    Ignored,
    /// Requests for the paths of the Ingress get status 503.
    BlocksIngress,
    /// Requests also get status 503 for other Ingresses of the namespace that have the same
    /// hostnames.
    BlocksHosts,
}

/// Reads the annotations of an Ingress whose class has this dialect.
pub fn read<'a>(
    annotations: impl IntoIterator<Item = (&'a str, &'a str)>,
    dialect: Dialect,
) -> Reading {
    let mut reading = Reading::default();
    for (key, value) in without_ignored(annotations) {
        let prefix = key.split_once('/').map_or("", |(prefix, _)| prefix);
        let is_nginx = nginx::FAMILY.has_prefix(prefix);
        let is_traefik = traefik::FAMILY.has_prefix(prefix);
        reading.is_for_nginx |= is_nginx;
        reading.is_for_traefik |= is_traefik;

        let is_for_other_controller = match dialect {
            Dialect::Traefik => is_nginx,
            Dialect::Nginx => is_traefik,
            Dialect::Orlop => false,
        };
        if let Some(mut entry) = families::find(key) {
            if is_for_other_controller && entry.is_skipped_in_foreign_class {
                entry.handling = Handling::Report;
                entry.note = "the Ingress has the class of another controller";
            }
            reading.apply(key, value, &entry);
        }
    }

    if reading.block().is_none()
        && let Some(finding) = check_combinations(&reading.settings)
    {
        reading.findings.push(finding);
    }
    reading
}

/// Reads the annotations of a Service that is the backend of an Ingress whose class has this
/// dialect.
pub fn read_service<'a>(
    annotations: impl IntoIterator<Item = (&'a str, &'a str)>,
    dialect: Dialect,
) -> Reading {
    let mut reading = Reading::default();
    for (key, value) in without_ignored(annotations) {
        // ingress-nginx ignores the annotations of Services. Middlewares can restrict access, so
        // they apply in every class.
        if dialect == Dialect::Nginx && !is_service_middlewares(key) {
            continue;
        }

        if let Some((prefix, name)) = key.split_once('/')
            && traefik::SERVICE.has_prefix(prefix)
        {
            let entry = traefik::SERVICE
                .entry(name)
                .unwrap_or_else(|| entry_for_unknown_name(name));
            reading.apply(key, value, &entry);
        } else if dialect == Dialect::Orlop
            && let Some(entry) = families::find_restriction_at_service(key)
        {
            reading.apply(key, value, &entry);
        }
    }
    reading
}

/// Checks an object on which Ingress annotations have no effect. Returns a finding for the first
/// annotation of Orlop, ingress-nginx or Traefik that was meant to restrict access.
///
/// `is_enforced` tells from a key and its value whether the restriction applies anyway. `advice`
/// becomes the reason of the finding.
pub fn misplaced<'a>(
    annotations: impl IntoIterator<Item = (&'a str, &'a str)>,
    is_enforced: impl Fn(&str, &str) -> bool,
    advice: &'static str,
) -> Option<Finding> {
    let mut reading = Reading::default();
    for (key, value) in without_ignored(annotations) {
        if let Some(entry) = families::find_restriction(key, advice)
            && !value.is_empty()
            && !is_enforced(key, value)
        {
            reading.apply(
                key,
                value,
                &Entry {
                    is_host_wide: false,
                    ..entry
                },
            );
        }
    }
    reading.findings.into_iter().find(Finding::blocks)
}

/// Returns the annotations that [`IGNORE`] does not name, sorted by key.
fn without_ignored<'a>(
    annotations: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Vec<(&'a str, &'a str)> {
    let mut annotations: Vec<_> = annotations
        .into_iter()
        .map(|(key, value)| (key, value.trim()))
        .collect();

    if let Some(&(_, list)) = annotations.iter().find(|(key, _)| *key == IGNORE) {
        let ignored: std::collections::BTreeSet<&str> = items(list).collect();
        annotations.retain(|(key, _)| !ignored.contains(key));
    }

    annotations.sort_unstable();
    annotations
}

/// Returns a finding if a protection lacks one of its annotations, or cannot be combined with
/// another protection.
fn check_combinations(settings: &Settings) -> Option<Finding> {
    let access = &settings.access;
    let backend = &settings.backend;
    let blocked = |name: &str, reason: &str| {
        Some(Finding::new(
            format!("annotation {name}"),
            reason,
            Consequence::BlocksIngress,
        ))
    };

    if access.basic.is_enabled && access.basic.secret.is_none() {
        return blocked("auth-type", "auth-secret is missing");
    }
    if !access.basic.is_enabled && access.basic.secret.is_some() {
        return blocked("auth-secret", "auth-type is missing");
    }

    let wants_auth_server =
        access.forward.sign_in.is_some() || !access.forward.response_headers.is_empty();
    if wants_auth_server && access.forward.url.is_none() {
        return blocked(
            "auth-signin or auth-response-headers",
            "auth-url is missing",
        );
    }

    let wants_certificate = access.client.subject_pattern.is_some()
        || access
            .client
            .verification
            .is_some_and(|mode| mode != Verification::Off);
    if wants_certificate && access.client.secret.is_none() {
        return blocked("auth-tls-*", "auth-tls-secret is missing");
    }

    if access.satisfy_any && access.mechanisms() > 1 {
        return blocked(
            "satisfy",
            "the value any is not supported; remove it to require all of source ranges and \
             authentications",
        );
    }
    if backend.verifies && (backend.tls_secret.is_none() || backend.server_name.is_none()) {
        return blocked(
            "proxy-ssl-verify",
            "it needs proxy-ssl-secret and proxy-ssl-name",
        );
    }
    None
}

// === impl Reading ===

impl Reading {
    /// Returns the first of the most severe findings, or `None` if no finding blocks the Ingress.
    pub fn block(&self) -> Option<&Finding> {
        self.findings
            .iter()
            .filter(|finding| finding.blocks())
            .min_by_key(|finding| std::cmp::Reverse(finding.consequence))
    }

    /// Handles an annotation as its entry says: stores its value, or adds a finding.
    fn apply(&mut self, key: &str, value: &str, entry: &Entry) {
        if (entry.is_harmless_value)(value) {
            return;
        }

        let blocking_consequence = if entry.is_host_wide {
            Consequence::BlocksHosts
        } else {
            Consequence::BlocksIngress
        };
        let (reason, consequence) = match entry.handling {
            Handling::Harmless => return,
            Handling::Obey(_) if value.is_empty() => return,
            Handling::Obey(parse) => match parse(&mut self.settings, value) {
                Ok(()) => return,
                Err(Invalid(reason)) => (reason, Consequence::Ignored),
            },
            Handling::Enforce(parse) => match parse(&mut self.settings, value) {
                Ok(()) => return,
                Err(Invalid(reason)) => (reason, blocking_consequence),
            },
            Handling::Report => (entry.note, Consequence::Ignored),
            Handling::BlockUnless(restricts_nothing) if restricts_nothing(value) => {
                (entry.note, Consequence::Ignored)
            }
            Handling::Block | Handling::BlockUnless(_) => (entry.note, blocking_consequence),
        };

        let subject = format!("annotation {key}");
        self.findings
            .push(Finding::new(subject, reason, consequence));
    }
}

// === impl Finding ===

impl Finding {
    /// Creates a finding.
    pub fn new(
        subject: impl Into<String>,
        reason: impl fmt::Display,
        consequence: Consequence,
    ) -> Finding {
        Finding {
            subject: subject.into(),
            reason: reason.to_string(),
            consequence,
        }
    }

    /// Returns whether requests get status 503 because of it.
    pub fn blocks(&self) -> bool {
        self.consequence != Consequence::Ignored
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = match self.consequence {
            Consequence::Ignored => "is ignored",
            Consequence::BlocksIngress => "cannot be enforced, so requests get status 503",
            Consequence::BlocksHosts => {
                "cannot be enforced, so all requests for the hostnames get status 503"
            }
        };
        write!(f, "{} {effect}: {}", self.subject, self.reason)
    }
}

#[cfg(test)]
mod tests;
