//! API verbs that a resource can support.

/// API verb of a resource. The variants are in the order of discovery documents.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "lowercase")]
pub enum ResourceVerb {
    /// POST of a new object.
    Create,
    /// DELETE of one object.
    Delete,
    /// DELETE of a whole collection.
    DeleteCollection,
    /// GET of one object.
    Get,
    /// GET of a collection.
    List,
    /// PATCH of one object.
    Patch,
    /// PUT of one object.
    Update,
    /// GET of a collection's changes.
    Watch,
}

/// All verbs of a regular stored resource, in the order of discovery documents.
pub const ALL_VERBS: &[ResourceVerb] = <ResourceVerb as strum::VariantArray>::VARIANTS;

// === impl ResourceVerb ===

impl ResourceVerb {
    /// Returns the name of the verb in discovery and RBAC.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
