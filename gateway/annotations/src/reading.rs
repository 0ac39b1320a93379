//! Reads the annotations of an object with the table.

use std::fmt;

use crate::class::Dialect;
pub use crate::families::traefik::is_service_middlewares;
use crate::families::{self, nginx, traefik};
use crate::settings::{Settings, Verification};
use crate::table::{Entry, Handling, unknown};
use crate::value::items;

/// Annotation with the keys of annotations that count as missing.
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
    /// Name of the setting, such as `annotation KEY`. It is all that clients learn about a block.
    pub subject: String,
    /// Explanation.
    pub reason: String,
    /// Effect on requests.
    pub consequence: Consequence,
}

/// Effect of a [`Finding`] on requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consequence {
    /// They are served without the setting.
    Ignored,
    /// Those for the paths of the Ingress get status 503.
    BlocksIngress,
    /// Also those for other Ingresses of the namespace with the same hostnames get status 503.
    BlocksHosts,
}

/// Reads the annotations of an Ingress whose class has this dialect.
pub fn read<'a>(
    annotations: impl IntoIterator<Item = (&'a str, &'a str)>,
    dialect: Dialect,
) -> Reading {
    let mut reading = Reading::default();
    for (key, value) in relevant(annotations) {
        let prefix = key.split_once('/').map_or("", |(prefix, _)| prefix);
        let is_nginx = nginx::FAMILY.has_prefix(prefix);
        let is_traefik = traefik::FAMILY.has_prefix(prefix);
        reading.is_for_nginx |= is_nginx;
        reading.is_for_traefik |= is_traefik;
        let is_foreign =
            is_nginx && dialect == Dialect::Traefik || is_traefik && dialect == Dialect::Nginx;
        if let Some(mut entry) = families::find(key) {
            if is_foreign && entry.is_class_bound {
                (entry.handling, entry.note) = (
                    Handling::Report,
                    "the Ingress has the class of another controller",
                );
            }
            reading.apply(key, value, &entry);
        }
    }
    if reading.block().is_none() {
        reading.findings.extend(incomplete(&reading.settings));
    }
    reading
}

/// Reads the annotations of a Service that is the backend of an Ingress whose class has this dialect.
pub fn read_service<'a>(
    annotations: impl IntoIterator<Item = (&'a str, &'a str)>,
    dialect: Dialect,
) -> Reading {
    let mut reading = Reading::default();
    for (key, value) in relevant(annotations) {
        // ingress-nginx has ignored all of them, but a restriction holds in every class.
        if dialect == Dialect::Nginx && !is_service_middlewares(key) {
            continue;
        }
        if let Some((_, name)) = key
            .split_once('/')
            .filter(|(it, _)| traefik::SERVICE.has_prefix(it))
        {
            reading.apply(
                key,
                value,
                &traefik::SERVICE
                    .entry(name)
                    .unwrap_or_else(|| unknown(name)),
            );
        } else if let Some(entry) =
            families::find_restriction_at_service(key).filter(|_| dialect == Dialect::Orlop)
        {
            reading.apply(key, value, &entry);
        }
    }
    reading
}

/// Returns the first annotation of Orlop, ingress-nginx or Traefik that restricts access, for an object on which it has no
/// effect. `is_enforced` accepts the keys and values that have their effect all the same. `advice` is the reason.
pub fn misplaced<'a>(
    annotations: impl IntoIterator<Item = (&'a str, &'a str)>,
    is_enforced: impl Fn(&str, &str) -> bool,
    advice: &'static str,
) -> Option<Finding> {
    let mut reading = Reading::default();
    for (key, value) in relevant(annotations) {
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
fn relevant<'a>(
    annotations: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Vec<(&'a str, &'a str)> {
    let mut all: Vec<_> = annotations
        .into_iter()
        .map(|(key, value)| (key, value.trim()))
        .collect();
    let list = all
        .iter()
        .find(|(key, _)| *key == IGNORE)
        .map_or("", |(_, list)| *list);
    let ignored: std::collections::BTreeSet<&str> = items(list).collect();
    all.retain(|(key, _)| !ignored.contains(key));
    all.sort_unstable();
    all
}

/// Returns a finding if a protection lacks one of its annotations, or cannot be combined with another one.
fn incomplete(settings: &Settings) -> Option<Finding> {
    let access = &settings.access;
    let backend = &settings.backend;
    let wants_certificate = access.client.subject_pattern.is_some()
        || access
            .client
            .verification
            .is_some_and(|it| it != Verification::Off);
    let wants_server =
        access.forward.sign_in.is_some() || !access.forward.response_headers.is_empty();
    let cases = [
        (
            access.basic.is_enabled && access.basic.secret.is_none(),
            "auth-type",
            "auth-secret is missing",
        ),
        (
            !access.basic.is_enabled && access.basic.secret.is_some(),
            "auth-secret",
            "auth-type is missing",
        ),
        (
            wants_server && access.forward.url.is_none(),
            "auth-signin or auth-response-headers",
            "auth-url is missing",
        ),
        (
            wants_certificate && access.client.secret.is_none(),
            "auth-tls-*",
            "auth-tls-secret is missing",
        ),
        (
            access.satisfy_any && access.mechanisms() > 1,
            "satisfy",
            "the value any is not supported; remove it to require all of source ranges and authentications",
        ),
        (
            backend.verifies && (backend.tls_secret.is_none() || backend.server_name.is_none()),
            "proxy-ssl-verify",
            "it needs proxy-ssl-secret and proxy-ssl-name",
        ),
    ];
    let (_, name, reason) = cases.into_iter().find(|(applies, ..)| *applies)?;
    Some(Finding::new(
        format!("annotation {name}"),
        reason,
        Consequence::BlocksIngress,
    ))
}

// === impl Reading ===

impl Reading {
    /// Returns the finding that blocks the most, if any blocks the Ingress.
    pub fn block(&self) -> Option<&Finding> {
        self.findings
            .iter()
            .filter(|it| it.blocks())
            .min_by_key(|it| std::cmp::Reverse(it.consequence))
    }

    fn apply(&mut self, key: &str, value: &str, entry: &Entry) {
        let blocks = if entry.is_host_wide {
            Consequence::BlocksHosts
        } else {
            Consequence::BlocksIngress
        };
        let problem = match entry.handling {
            _ if (entry.is_inert)(value) => None,
            Handling::Harmless => None,
            Handling::Obey(_) if value.is_empty() => None,
            Handling::Obey(parse) => parse(&mut self.settings, value)
                .err()
                .map(|it| (it.0, Consequence::Ignored)),
            Handling::Enforce(parse) => parse(&mut self.settings, value)
                .err()
                .map(|it| (it.0, blocks)),
            Handling::Report => Some((entry.note, Consequence::Ignored)),
            Handling::BlockUnless(restricts_nothing) if restricts_nothing(value) => {
                Some((entry.note, Consequence::Ignored))
            }
            Handling::Block | Handling::BlockUnless(_) => Some((entry.note, blocks)),
        };
        if let Some((reason, consequence)) = problem {
            self.findings.push(Finding::new(
                format!("annotation {key}"),
                reason,
                consequence,
            ));
        }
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
