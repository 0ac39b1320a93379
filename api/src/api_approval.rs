//! Approval of CRDs in protected API groups (`*.k8s.io`, `*.kubernetes.io`).
//!
//! Source: KEP-1111, "Protected Groups for CRDs".

use serde_json::Value;

use crate::field_error::{FieldError, quote};
use crate::json::fields::text;

const ANNOTATION: &str = "api-approved.kubernetes.io";
const SOURCE: &str = "https://github.com/kubernetes/enhancements/pull/1111";

/// Approval status of a CRD, from its annotation `api-approved.kubernetes.io`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Approval<'d> {
    /// The group is not protected.
    NotNeeded,
    /// Approved; the value is the URL of the approval.
    Approved(&'d str),
    /// Explicitly not approved; the value starts with `unapproved`.
    Unapproved(&'d str),
    /// The annotation is missing.
    Missing,
    /// The annotation is neither a URL nor starts with `unapproved`.
    Invalid(&'d str),
}

// === impl Approval ===

impl<'d> Approval<'d> {
    /// Returns the approval status of a CRD.
    pub fn of(definition: &'d Value) -> Approval<'d> {
        let group = text(&definition["spec"]["group"]);
        let is_protected = ["k8s.io", "kubernetes.io"].iter().any(|domain| {
            group
                .strip_suffix(domain)
                .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        });
        if !is_protected {
            return Approval::NotNeeded;
        }
        match text(&definition["metadata"]["annotations"][ANNOTATION]) {
            "" => Approval::Missing,
            reason if reason.starts_with("unapproved") => Approval::Unapproved(reason),
            url if is_url(url) => Approval::Approved(url),
            other => Approval::Invalid(other),
        }
    }

    /// Returns status, reason and message of the condition `KubernetesAPIApprovalPolicyConformant`.
    pub(crate) fn condition(&self) -> Option<(&'static str, &'static str, String)> {
        Some(match self {
            Approval::NotNeeded => return None,
            Approval::Approved(url) => ("True", "ApprovedAnnotation", format!("approved in {url}")),
            Approval::Unapproved(reason) => (
                "False",
                "UnapprovedAnnotation",
                format!("not approved: {}", quote(reason)),
            ),
            Approval::Missing => ("False", "MissingAnnotation", missing()),
            Approval::Invalid(_) => ("False", "InvalidAnnotation", invalid()),
        })
    }

    /// Returns the validation error for a missing or invalid annotation.
    pub(crate) fn validation_error(&self) -> Option<FieldError> {
        let field = format!("metadata.annotations[{ANNOTATION}]");
        match self {
            Approval::Missing => Some(FieldError::required(field, missing())),
            Approval::Invalid(value) => Some(FieldError::invalid(field, *value, invalid())),
            Approval::NotNeeded | Approval::Approved(_) | Approval::Unapproved(_) => None,
        }
    }
}

fn missing() -> String {
    format!("protected groups must have approval annotation {ANNOTATION:?}, see {SOURCE}")
}

fn invalid() -> String {
    format!(
        "protected groups must have approval annotation {ANNOTATION:?} with either a URL or a reason starting with \"unapproved\", see {SOURCE}"
    )
}

/// Whether a text is a URL with a scheme and a host.
fn is_url(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once("://") else {
        return false;
    };
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let is_scheme = scheme.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && scheme
            .chars()
            .all(|letter| letter.is_ascii_alphanumeric() || "+-.".contains(letter));
    is_scheme && !host.is_empty() && !text.contains(char::is_whitespace)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn protected_groups_require_approval() {
        let check = |group: &str, annotation: &str, expected: Approval<'_>| {
            let definition = json!({"metadata": {"annotations": {ANNOTATION: annotation}}, "spec": {"group": group}});
            assert_eq!(Approval::of(&definition), expected, "{group} {annotation}");
        };
        check("example.com", "", Approval::NotNeeded);
        check("myk8s.io", "", Approval::NotNeeded);
        check("k8s.io", "", Approval::Missing);
        check("x.k8s.io", "", Approval::Missing);
        check("x.kubernetes.io", "maybe", Approval::Invalid("maybe"));
        check("x.k8s.io", "https:///x", Approval::Invalid("https:///x"));
        check(
            "x.k8s.io",
            "https://example.com/1",
            Approval::Approved("https://example.com/1"),
        );
        check(
            "x.k8s.io",
            "unapproved, for tests",
            Approval::Unapproved("unapproved, for tests"),
        );
    }
}
