//! API verbs that a resource can support.

/// API verb of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
pub const ALL_VERBS: &[ResourceVerb] = &[
    ResourceVerb::Create,
    ResourceVerb::Delete,
    ResourceVerb::DeleteCollection,
    ResourceVerb::Get,
    ResourceVerb::List,
    ResourceVerb::Patch,
    ResourceVerb::Update,
    ResourceVerb::Watch,
];

// === impl ResourceVerb ===

impl ResourceVerb {
    /// Returns the name of the verb in discovery and RBAC.
    pub fn as_str(self) -> &'static str {
        match self {
            ResourceVerb::Create => "create",
            ResourceVerb::Delete => "delete",
            ResourceVerb::DeleteCollection => "deletecollection",
            ResourceVerb::Get => "get",
            ResourceVerb::List => "list",
            ResourceVerb::Patch => "patch",
            ResourceVerb::Update => "update",
            ResourceVerb::Watch => "watch",
        }
    }
}
