//! Parses query options. Their values are checked in `option_validation`, when the verb is known.

use super::{Consistency, RequestInfo, RequestVerb};
use crate::request::continue_token;
use crate::response::Response;

/// Handling of unknown and duplicate fields in a body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::EnumString)]
pub enum FieldValidation {
    /// Drop them silently.
    Ignore,
    /// Drop them and send a warning.
    #[default]
    Warn,
    /// Reject the request.
    Strict,
}

/// Effect of a deletion on the dependents of the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
pub enum DeletionPropagation {
    /// The dependents are not deleted.
    Orphan,
    /// The garbage collector deletes the dependents after the object.
    Background,
    /// The dependents are deleted before the object.
    Foreground,
}

// === impl DeletionPropagation ===

impl DeletionPropagation {
    pub(super) fn parse(value: &str) -> Option<DeletionPropagation> {
        [Self::Orphan, Self::Background, Self::Foreground]
            .into_iter()
            .find(|policy| policy.as_str() == value)
    }

    /// Returns the value in a query.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Meaning of `resourceVersion` in a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
pub enum VersionMatch {
    /// Exactly that revision.
    Exact,
    /// That revision or a newer one.
    NotOlderThan,
}

/// Options in a query.
#[derive(Clone, Debug, Default)]
pub struct QueryOptions {
    /// Maximum number of objects on a page; 0 for no limit.
    pub limit: u64,
    /// Continue token of the previous page.
    pub continue_token: String,
    /// Label selector.
    pub label_selector: String,
    /// Field selector.
    pub field_selector: String,
    /// `resourceVersion` as sent: empty, `0` or a revision.
    pub resource_version: String,
    /// `resourceVersionMatch`.
    pub version_match: Option<VersionMatch>,
    /// Whether a watch sends bookmarks.
    pub bookmarks: bool,
    /// Whether a watch sends the existing objects first.
    pub send_initial_events: Option<bool>,
    /// Timeout of a list or watch.
    pub timeout_seconds: Option<u64>,
    /// Dry run: nothing is written.
    pub dry_run: bool,
    /// Field manager of the fields that the request writes.
    pub field_manager: String,
    /// Handling of unknown fields.
    pub field_validation: FieldValidation,
    /// Whether an apply takes over fields of other managers.
    pub force: bool,
    /// Propagation policy of a deletion.
    pub propagation: Option<DeletionPropagation>,
    /// Grace period of a deletion, in seconds.
    pub grace_period_seconds: Option<i64>,
}

// === impl QueryOptions ===

impl QueryOptions {
    pub(super) fn parse(query: &[(String, String)]) -> Result<QueryOptions, Box<Response>> {
        let mut options = QueryOptions::default();
        for (key, value) in query {
            options.set(key, value)?;
        }
        Ok(options)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), Box<Response>> {
        match key {
            "limit" => self.limit = parse_number(key, value)?.unwrap_or(0).max(0) as u64,
            "continue" => self.continue_token = value.into(),
            "labelSelector" => self.label_selector = value.into(),
            "fieldSelector" => self.field_selector = value.into(),
            "resourceVersion" => self.resource_version = value.into(),
            "resourceVersionMatch" => self.version_match = value.parse().ok(),
            "allowWatchBookmarks" => self.bookmarks = boolean(value),
            "sendInitialEvents" if !value.is_empty() => {
                self.send_initial_events = Some(boolean(value))
            }
            "timeoutSeconds" => {
                self.timeout_seconds =
                    parse_number(key, value)?.map(|seconds| seconds.max(0) as u64)
            }
            "dryRun" => self.dry_run |= !value.is_empty(),
            "fieldManager" => self.field_manager = value.into(),
            "fieldValidation" => self.field_validation = value.parse().unwrap_or_default(),
            "force" => self.force = boolean(value),
            "propagationPolicy" => self.propagation = DeletionPropagation::parse(value),
            "orphanDependents" if self.propagation.is_none() => {
                let orphan = boolean(value);
                self.propagation = Some(if orphan {
                    DeletionPropagation::Orphan
                } else {
                    DeletionPropagation::Background
                });
            }
            "gracePeriodSeconds" => self.grace_period_seconds = parse_number(key, value)?,
            _ => {}
        }
        Ok(())
    }
}

fn parse_number(key: &str, value: &str) -> Result<Option<i64>, Box<Response>> {
    if value.is_empty() {
        return Ok(None);
    }
    value.parse().map(Some).map_err(|_| {
        Box::new(Response::bad_request(&format!(
            "unable to decode query parameter {key}: {value:?} is not a number"
        )))
    })
}

/// Parses a boolean parameter. As in Kubernetes, everything except `false` and `0` is true, even an
/// empty value.
pub(super) fn boolean(value: &str) -> bool {
    !matches!(value, "false" | "0" | "False" | "FALSE" | "f" | "F")
}

/// Returns the consistency that a request requires of its snapshot.
pub(super) fn consistency(info: &RequestInfo) -> Consistency {
    let options = &info.options;
    if info.verb == RequestVerb::DeleteCollection {
        // Objects that this member does not know yet would not be deleted, and no compare would
        // detect this.
        return Consistency::Latest;
    }
    if !info.is_resource || info.is_write() {
        return Consistency::Any;
    }

    if info.verb == RequestVerb::List && !options.continue_token.is_empty() {
        return match continue_token::ContinueToken::parse(&options.continue_token) {
            Some(token) if token.revision > 0 => Consistency::Exact(token.revision),
            // The token replaces an expired token, and continues at the latest revision.
            Some(_) => Consistency::Latest,
            None => Consistency::Any,
        };
    }
    match options.resource_version.as_str() {
        "" if info.verb == RequestVerb::Watch => Consistency::Latest,
        "" => Consistency::Latest,
        "0" => Consistency::Any,
        text => match text.parse() {
            // A watch continues from the event history, so it does not need a snapshot of that
            // revision. If it sends the existing objects first, it needs one.
            Ok(_)
                if info.verb == RequestVerb::Watch && options.send_initial_events != Some(true) =>
            {
                Consistency::Any
            }
            Ok(revision) if needs_exact_revision(info) => Consistency::Exact(revision),
            Ok(revision) => Consistency::NotOlderThan(revision),
            // Text that is not a number names no revision to wait for.
            Err(_) => Consistency::Any,
        },
    }
}

/// Whether a list needs exactly its `resourceVersion`. Without `resourceVersionMatch`, it does if
/// it has a limit.
fn needs_exact_revision(info: &RequestInfo) -> bool {
    if info.verb != RequestVerb::List {
        return false;
    }
    match info.options.version_match {
        Some(version_match) => version_match == VersionMatch::Exact,
        None => info.options.limit > 0,
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    #[test]
    fn consistency_depends_on_verb_and_options() {
        let check = |line: &str, expected: Consistency| {
            let (method, query) = line.split_once(' ').expect("a method and a query");
            let method: Method = method.parse().expect("a method");
            let info =
                RequestInfo::parse(&method, "/api/v1/namespaces/a/pods", query).expect("parsed");
            assert_eq!(consistency(&info), expected, "{line}");
        };
        check("GET ", Consistency::Latest);
        check("GET resourceVersion=0", Consistency::Any);
        check("GET resourceVersion=7", Consistency::NotOlderThan(7));
        check("GET resourceVersion=7&limit=5", Consistency::Exact(7));
        check("GET watch=1", Consistency::Latest);
        check("GET watch=1&resourceVersion=0", Consistency::Any);
        check("GET watch=1&resourceVersion=7", Consistency::Any);
        let initial_events = "GET watch=1&resourceVersionMatch=NotOlderThan&sendInitialEvents=true";
        check(initial_events, Consistency::Latest);
        check(
            &format!("{initial_events}&resourceVersion=0"),
            Consistency::Any,
        );
        check(
            &format!("{initial_events}&resourceVersion=7"),
            Consistency::NotOlderThan(7),
        );
        // Objects that this member does not know yet must be deleted too.
        check("DELETE ", Consistency::Latest);
        check("POST ", Consistency::Any);
    }
}
