//! Pod Security labels of a namespace.

use std::fmt;

use crate::field_error::FieldError;
use serde_json::Value;

/// Prefix of all Pod Security labels.
pub const PREFIX: &str = "pod-security.kubernetes.io/";

/// Pod Security level, from lax to strict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SecurityLevel {
    /// Allows everything.
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Also requires a user other than root, and no capabilities.
    Restricted,
}

/// Version of a level: the latest, or the level as Kubernetes 1.x defines it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecurityVersion {
    /// The latest one.
    Latest,
    /// The level as this minor version of Kubernetes defines it.
    Minor(u32),
}

/// A level at a version, such as `baseline:v1.30`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LevelVersion {
    /// The level.
    pub level: SecurityLevel,
    /// Its version.
    pub version: SecurityVersion,
}

/// Levels that the labels of a namespace select.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamespacePolicy {
    /// Pods that violate this level are rejected.
    pub enforce: LevelVersion,
    /// Pods and workloads that violate this level cause a warning.
    pub warn: LevelVersion,
    /// Pods and workloads that violate this level get an audit annotation.
    pub audit: LevelVersion,
}

/// Default without labels: allows everything.
pub const PRIVILEGED_LATEST: LevelVersion = LevelVersion {
    level: SecurityLevel::Privileged,
    version: SecurityVersion::Latest,
};

// === impl NamespacePolicy ===

impl NamespacePolicy {
    /// Parses the labels of a namespace. Returns the levels and the errors in the labels.
    ///
    /// An invalid `enforce` level counts as restricted, an invalid `warn` level as privileged.
    pub fn of(namespace: &Value) -> (NamespacePolicy, Vec<FieldError>) {
        let labels = &namespace["metadata"]["labels"];
        let mut errors = Vec::new();
        let enforce = parse_level(labels, "enforce", SecurityLevel::Restricted, &mut errors);
        let audit = parse_level(labels, "audit", SecurityLevel::Privileged, &mut errors);
        let warn = parse_level(labels, "warn", SecurityLevel::Privileged, &mut errors);
        (
            NamespacePolicy {
                enforce,
                warn,
                audit,
            },
            errors,
        )
    }
}

fn parse_level(
    labels: &Value,
    mode: &str,
    fallback: SecurityLevel,
    errors: &mut Vec<FieldError>,
) -> LevelVersion {
    let mut result = PRIVILEGED_LATEST;
    let mut add_error = |key: &str, value: &str, why: &str| {
        errors.push(FieldError::invalid(
            format!("metadata.labels[{key}]"),
            value,
            why,
        ));
    };
    let key = format!("{PREFIX}{mode}");
    if let Some(value) = labels.get(&key).and_then(Value::as_str) {
        result.level = match value {
            "privileged" => SecurityLevel::Privileged,
            "baseline" => SecurityLevel::Baseline,
            "restricted" => SecurityLevel::Restricted,
            _ => {
                add_error(
                    &key,
                    value,
                    "must be one of privileged, baseline, restricted",
                );
                fallback
            }
        };
    }
    let key = format!("{PREFIX}{mode}-version");
    if let Some(value) = labels.get(&key).and_then(Value::as_str) {
        match version(value) {
            Some(version) => result.version = version,
            None => add_error(&key, value, "must be \"latest\" or \"v1.x\""),
        }
    }
    result
}

fn version(text: &str) -> Option<SecurityVersion> {
    if text == "latest" {
        return Some(SecurityVersion::Latest);
    }
    let digits = text.strip_prefix("v1.")?;
    let plain = digits.bytes().all(|byte| byte.is_ascii_digit())
        && (digits == "0" || !digits.starts_with('0'));
    plain
        .then(|| digits.parse().ok())
        .flatten()
        .map(SecurityVersion::Minor)
}

// === impl LevelVersion ===

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.level {
            SecurityLevel::Privileged => "privileged",
            SecurityLevel::Baseline => "baseline",
            SecurityLevel::Restricted => "restricted",
        })?;
        match self.version {
            SecurityVersion::Latest => f.write_str(":latest"),
            SecurityVersion::Minor(minor) => write!(f, ":v1.{minor}"),
        }
    }
}
