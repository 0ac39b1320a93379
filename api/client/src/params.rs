//! Parameters of lists, watches and writes.

use client_core::writes::{PatchType, Precondition, Propagation, delete_options};
use serde_json::Value;

/// Parameters of a list or watch.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ListParams {
    /// Label selector, for example `app=web,tier!=db`.
    pub label_selector: Option<String>,
    /// Field selector, for example `spec.nodeName=node-1`.
    pub field_selector: Option<String>,
    /// Maximum number of objects per page.
    pub limit: Option<u32>,
    /// Continue token of the previous page.
    pub continue_token: Option<String>,
    /// Minimum or exact resource version.
    pub resource_version: Option<String>,
}

/// Parameters of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteParams {
    /// Whether to process the write without storing it.
    pub dry_run: bool,
    /// Validation of unknown fields: `Strict`, `Warn` or `Ignore`.
    pub field_validation: Option<String>,
    /// Overrides the client's field manager.
    pub field_manager: Option<String>,
    /// Whether to take over fields of other field managers (server-side apply).
    pub force: bool,
}

/// Patch of an object or a subresource.
#[derive(Clone, Debug, PartialEq)]
pub struct Patch {
    /// Format of the patch.
    pub kind: PatchType,
    /// Body of the patch.
    pub body: Value,
    /// Subresource, for example `status`.
    pub subresource: Option<String>,
    /// Parameters of the write.
    pub params: WriteParams,
}

/// Options of a deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Preconditions of the deletion.
    pub precondition: Precondition,
    /// Overrides the object's own grace period.
    pub grace_period_seconds: Option<i64>,
    /// Deletion of the dependents.
    pub propagation: Option<Propagation>,
    /// Whether to process the request without deleting the object.
    pub dry_run: bool,
}

/// Builder for a path with query parameters.
#[derive(Debug)]
pub(crate) struct Query {
    path: String,
    separator: char,
}

// === impl ListParams ===

impl ListParams {
    /// Returns parameters that select all objects.
    pub fn all() -> Self {
        Self::default()
    }

    /// Selects objects with these labels.
    #[must_use]
    pub fn labels(mut self, selector: impl Into<String>) -> Self {
        self.label_selector = Some(selector.into());
        self
    }

    /// Selects objects with these fields.
    #[must_use]
    pub fn fields(mut self, selector: impl Into<String>) -> Self {
        self.field_selector = Some(selector.into());
        self
    }

    /// Returns the path of a collection with these parameters.
    pub fn append_to(&self, path: String) -> String {
        let mut query = Query::new(path);
        self.add_to(&mut query);
        query.finish()
    }

    pub(crate) fn add_to(&self, query: &mut Query) {
        query.add_opt("labelSelector", self.label_selector.as_deref());
        query.add_opt("fieldSelector", self.field_selector.as_deref());
        query.add_opt(
            "limit",
            self.limit.map(|limit| limit.to_string()).as_deref(),
        );
        query.add_opt("continue", self.continue_token.as_deref());
        query.add_opt("resourceVersion", self.resource_version.as_deref());
    }
}

// === impl WriteParams ===

impl WriteParams {
    pub(crate) fn add_to(&self, query: &mut Query, manager: Option<&str>) {
        if self.dry_run {
            query.add("dryRun", "All");
        }
        query.add_opt("fieldValidation", self.field_validation.as_deref());
        query.add_opt("fieldManager", self.field_manager.as_deref().or(manager));
        if self.force {
            query.add("force", "true");
        }
    }
}

// === impl Patch ===

impl Patch {
    /// Returns a patch of the object itself.
    pub fn new(kind: PatchType, body: Value) -> Self {
        Self {
            kind,
            body,
            subresource: None,
            params: WriteParams::default(),
        }
    }

    /// Applies the patch to a subresource.
    #[must_use]
    pub fn with_subresource(mut self, subresource: impl Into<String>) -> Self {
        self.subresource = Some(subresource.into());
        self
    }
}

// === impl DeleteOptions ===

impl DeleteOptions {
    /// Returns the `DeleteOptions` object of the API.
    pub(crate) fn to_json(&self) -> Value {
        let mut options = delete_options(
            &self.precondition,
            self.grace_period_seconds,
            self.propagation,
        );
        if self.dry_run {
            options["dryRun"] = serde_json::json!(["All"]);
        }
        options
    }
}

// === impl Query ===

impl Query {
    pub(crate) fn new(path: String) -> Self {
        let separator = if path.contains('?') { '&' } else { '?' };
        Self { path, separator }
    }

    pub(crate) fn add(&mut self, name: &str, value: &str) {
        self.path.push(self.separator);
        self.separator = '&';
        self.path.push_str(name);
        self.path.push('=');
        self.path.extend(api::url_encoding::encode(value));
    }

    pub(crate) fn add_opt(&mut self, name: &str, value: Option<&str>) {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            self.add(name, value);
        }
    }

    pub(crate) fn finish(self) -> String {
        self.path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_encoded() {
        let mut query = Query::new("/api/v1/pods".to_owned());
        ListParams::all()
            .labels("app in (a, b)")
            .fields("spec.nodeName=")
            .add_to(&mut query);
        assert_eq!(
            query.finish(),
            "/api/v1/pods?labelSelector=app%20in%20%28a%2C%20b%29&fieldSelector=spec.nodeName%3D"
        );
    }
}
