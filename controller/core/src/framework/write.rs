//! Types for API writes, most of them re-exported from `client-core`.

pub use api_typed::object::ObjectKey;
pub use client_core::object::{ObjectRef, RestMapping};
pub use client_core::writes::{ApiWrite, PatchType, Precondition, Propagation};

/// Resource of a controller's write, to recognise the object in its response.
#[derive(Clone, Debug)]
pub struct WriteTarget {
    /// Resource of the written object.
    pub resource: RestMapping,
    /// Whether it was a deletion. If the returned object has no deletion timestamp, it is already
    /// gone.
    pub is_deletion: bool,
}

// === impl WriteTarget ===

impl WriteTarget {
    /// Returns the target of `write`, or `None` if its response is not the written object.
    pub fn from_write(write: &ApiWrite) -> Option<Self> {
        let (resource, is_deletion) = match write {
            ApiWrite::Patch {
                subresource: Some("scale"),
                ..
            } => return None,
            ApiWrite::Create { resource, .. } => (resource, false),
            ApiWrite::Patch { target, .. } | ApiWrite::ReplaceSubresource { target, .. } => {
                (&target.resource, false)
            }
            ApiWrite::Delete { target, .. } => (&target.resource, true),
            ApiWrite::CreateSubresource { .. } | ApiWrite::Event(_) => return None,
        };
        Some(Self {
            resource: resource.clone(),
            is_deletion,
        })
    }
}
