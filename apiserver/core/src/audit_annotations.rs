//! Annotations that authorization and admission add to the audit event of a request.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// Key of the authorization decision: `allow` or `forbid`.
pub(crate) const DECISION: &str = "authorization.k8s.io/decision";
/// Key of the reason for the authorization decision.
pub(crate) const REASON: &str = "authorization.k8s.io/reason";
/// Prefix of the keys with the patches of webhooks. They contain data of the object, so they need
/// the level `Request`.
pub(crate) const PATCH_PREFIX: &str = "patch.webhook.admission.k8s.io/";

/// Annotations of one request, shared by all clones. The default discards them, for requests that
/// are not audited.
#[derive(Clone, Debug, Default)]
pub struct AuditAnnotations(Option<Arc<Mutex<BTreeMap<String, String>>>>);

// === impl AuditAnnotations ===

impl AuditAnnotations {
    /// Returns an empty collection that keeps annotations.
    pub fn enabled() -> AuditAnnotations {
        AuditAnnotations(Some(Arc::default()))
    }

    /// Whether annotations are kept.
    pub(crate) fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Adds an annotation unless its key exists: a webhook cannot replace the decision of the
    /// authorizer.
    pub(crate) fn add(&self, key: impl Display, value: impl Display) {
        if let Some(mut entries) = self.lock() {
            entries
                .entry(key.to_string())
                .or_insert_with(|| value.to_string());
        }
    }

    /// Removes all annotations.
    pub(crate) fn clear(&self) {
        if let Some(mut entries) = self.lock() {
            entries.clear();
        }
    }

    /// Returns a copy of all annotations.
    pub fn to_map(&self) -> BTreeMap<String, String> {
        self.lock()
            .map(|entries| entries.clone())
            .unwrap_or_default()
    }

    fn lock(&self) -> Option<MutexGuard<'_, BTreeMap<String, String>>> {
        Some(self.0.as_ref()?.lock())
    }
}
