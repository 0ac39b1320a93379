//! Semantic versions (<https://semver.org>).

use std::cmp::Ordering;
use std::sync::Arc;

use super::super::value::{CelValue, EvalError, EvalResult};
use super::{FunctionDef, ONE, OpaqueValue, TRAVERSE, opaque, text};

/// Semantic version.
#[derive(Debug)]
pub struct Semver {
    pub(super) text: Box<str>,
    numbers: [u64; 3],
    /// Dot-separated identifiers of the pre-release, such as `alpha.1`.
    prerelease: Vec<Box<str>>,
}

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("semver(string) Semver", TRAVERSE, |a| {
        parse_arguments(a).map(semver_value)
    }),
    ("semver(string, bool) Semver", TRAVERSE, |a| {
        parse_arguments(a).map(semver_value)
    }),
    ("isSemver(string) bool", TRAVERSE, |a| {
        Ok(CelValue::Bool(parse_arguments(a).is_ok()))
    }),
    ("isSemver(string, bool) bool", TRAVERSE, |a| {
        Ok(CelValue::Bool(parse_arguments(a).is_ok()))
    }),
    ("Semver.major() int", ONE, |a| {
        Ok(CelValue::Int(version(&a[0])?.numbers[0] as i64))
    }),
    ("Semver.minor() int", ONE, |a| {
        Ok(CelValue::Int(version(&a[0])?.numbers[1] as i64))
    }),
    ("Semver.patch() int", ONE, |a| {
        Ok(CelValue::Int(version(&a[0])?.numbers[2] as i64))
    }),
    ("Semver.isGreaterThan(Semver) bool", ONE, |a| {
        Ok(CelValue::Bool(compare(a)?.is_gt()))
    }),
    ("Semver.isLessThan(Semver) bool", ONE, |a| {
        Ok(CelValue::Bool(compare(a)?.is_lt()))
    }),
    ("Semver.compareTo(Semver) int", ONE, |a| {
        Ok(CelValue::Int(compare(a)? as i64))
    }),
];

/// Parses a version.
pub(in crate::cel) fn value_of<'a>(text: &str) -> EvalResult<'a> {
    Semver::parse(text).map(semver_value)
}

fn semver_value<'a>(version: Semver) -> CelValue<'a> {
    CelValue::Opaque(OpaqueValue::Semver(Arc::new(version)))
}

fn version<'v>(value: &'v CelValue<'_>) -> Result<&'v Semver, EvalError> {
    match opaque(value)? {
        OpaqueValue::Semver(version) => Ok(version),
        _ => Err(EvalError::NoOverload),
    }
}

fn compare(a: &[CelValue<'_>]) -> Result<Ordering, EvalError> {
    Ok(version(&a[0])?.compare(version(&a[1])?))
}

/// Parses the first argument. If the second is true, removes a leading `v` and leading zeros and adds missing numbers
/// first.
fn parse_arguments(a: &[CelValue<'_>]) -> Result<Semver, EvalError> {
    match a.get(1) {
        Some(CelValue::Bool(true)) => Semver::parse(&normalized(text(&a[0])?)?),
        _ => Semver::parse(text(&a[0])?),
    }
}

fn normalized(text: &str) -> Result<String, EvalError> {
    let text = text.strip_prefix('v').unwrap_or(text);
    let mut parts: Vec<String> = text
        .splitn(3, '.')
        .map(|part| {
            let trimmed = part.trim_start_matches('0');
            if part.len() < 2 {
                part.to_owned()
            } else if trimmed.starts_with(|first: char| first.is_ascii_digit()) {
                trimmed.to_owned()
            } else {
                format!("0{trimmed}")
            }
        })
        .collect();
    if parts.len() < 3 && parts.last().is_some_and(|last| last.contains(['+', '-'])) {
        return EvalError::other("short version cannot contain PreRelease/Build meta data");
    }
    parts.resize(3, "0".to_owned());
    Ok(parts.join("."))
}

// === impl Semver ===

impl Semver {
    fn parse(text: &str) -> Result<Semver, EvalError> {
        if text.is_empty() {
            return EvalError::other("Version string empty");
        }
        let (rest, build) = split_suffix(text, '+');
        let (core, prerelease) = split_suffix(rest, '-');
        let parts: Vec<&str> = core.split('.').collect();
        let [major, minor, patch] = parts[..] else {
            return EvalError::other("No Major.Minor.Patch elements found");
        };
        let numbers = [
            number(major, "major")?,
            number(minor, "minor")?,
            number(patch, "patch")?,
        ];
        for identifier in prerelease.iter().chain(&build) {
            let is_valid = |ch: char| ch.is_ascii_alphanumeric() || ch == '-';
            if identifier.is_empty() || !identifier.chars().all(is_valid) {
                return EvalError::other(format!(
                    "Invalid character(s) found in prerelease {identifier:?}"
                ));
            }
        }
        let is_number = |identifier: &str| identifier.bytes().all(|digit| digit.is_ascii_digit());
        if let Some(identifier) = prerelease.iter().find(|identifier| {
            is_number(identifier) && identifier.len() > 1 && identifier.starts_with('0')
        }) {
            return EvalError::other(format!(
                "Numeric PreRelease version must not contain leading zeroes {identifier:?}"
            ));
        }
        Ok(Semver {
            text: text.into(),
            numbers,
            prerelease: prerelease.into_iter().map(Box::from).collect(),
        })
    }

    /// Compares two versions by precedence; build metadata does not count.
    pub(super) fn compare(&self, other: &Semver) -> Ordering {
        // A release is higher than its pre-releases.
        let release = |version: &Semver| (version.numbers, version.prerelease.is_empty());
        release(self)
            .cmp(&release(other))
            .then_with(|| self.identifiers().cmp(other.identifiers()))
    }

    /// Returns the identifiers of the pre-release. Numeric ones are `Ok`, so they are lower than alphanumeric ones.
    fn identifiers(&self) -> impl Iterator<Item = Result<u64, &str>> {
        self.prerelease
            .iter()
            .map(|identifier| identifier.parse::<u64>().map_err(|_| &**identifier))
    }
}

fn number(text: &str, part: &'static str) -> Result<u64, EvalError> {
    if text.is_empty() || !text.bytes().all(|digit| digit.is_ascii_digit()) {
        return EvalError::other(format!(
            "Invalid character(s) found in {part} number {text:?}"
        ));
    }
    if text.len() > 1 && text.starts_with('0') {
        return EvalError::other(format!(
            "{part} number must not contain leading zeroes {text:?}"
        ));
    }
    text.parse()
        .map_err(|_| EvalError::Other(format!("{part} number {text:?} is too large")))
}

/// Splits off the dot-separated identifiers after a separator.
fn split_suffix(text: &str, separator: char) -> (&str, Vec<&str>) {
    text.split_once(separator)
        .map_or((text, Vec::new()), |(rest, suffix)| {
            (rest, suffix.split('.').collect())
        })
}
