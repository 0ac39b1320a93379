//! Permissions that a caller lacks, as answers and reports name them.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Permission for a verb on a resource. It is displayed as `get pods/log in namespace shop`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Permission {
    /// Verb, such as `list`.
    pub verb: String,
    /// API group; empty for the core group.
    pub group: String,
    /// Resource with its subresource, such as `pods/log`.
    pub resource: String,
    /// Namespace; empty for the whole cluster.
    pub namespace: String,
}

// === impl Permission ===

impl Permission {
    /// Returns a permission. `resource` may have a subresource.
    pub fn new(verb: &str, group: &str, resource: &str, namespace: &str) -> Self {
        Self {
            verb: verb.into(),
            group: group.into(),
            resource: resource.into(),
            namespace: namespace.into(),
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            verb,
            resource,
            namespace,
            ..
        } = self;
        if namespace.is_empty() {
            write!(f, "{verb} {resource} in the whole cluster")
        } else {
            write!(f, "{verb} {resource} in namespace {namespace}")
        }
    }
}
