//! Previews: namespaces that are deleted some time after their last deployment (ADR 081).

use k8s_openapi::api::core::v1::Namespace;

use crate::object::Object as _;

/// Annotation of a preview: its lifetime in seconds. Only a new namespace can get it.
pub const TTL: &str = "orlop.dev/ttl-seconds";
/// Annotation of a preview: the start of its lifetime. The server sets its own time if a request removes or changes it.
pub const RENEWED: &str = "orlop.dev/renewed";
/// Annotation of a preview: the user of the login for previews that has created it.
pub const CREATOR: &str = "orlop.dev/preview-of";

/// Returns the lifetime of a preview in seconds; `None` for another namespace.
pub fn ttl(namespace: &Namespace) -> Option<u32> {
    // Error ignored: admission refuses other values, and they are no reason to delete a namespace.
    namespace.annotation(TTL)?.parse().ok()
}
