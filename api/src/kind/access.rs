//! Which default roles of RBAC may use a kind.

/// Least powerful default roles that may read and change a resource or subresource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// May read. `None`: only administrators of the cluster.
    pub read: Option<DefaultRole>,
    /// May create, change and delete. `None`: only administrators of the cluster.
    pub write: Option<DefaultRole>,
}

/// Default role for users of a namespace. Each includes the permissions of the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DefaultRole {
    /// `view`.
    View,
    /// `edit`.
    Edit,
    /// `admin`.
    Admin,
}

// === impl Access ===

impl Access {
    /// Only administrators of the cluster.
    pub const RESTRICTED: Access = Access {
        read: None,
        write: None,
    };
    /// `view` may read, and only administrators of the cluster may write.
    pub const VIEW: Access = Access {
        read: Some(DefaultRole::View),
        write: None,
    };
    /// `view` may read, and `edit` may write.
    pub const EDIT: Access = Access {
        read: Some(DefaultRole::View),
        write: Some(DefaultRole::Edit),
    };
    /// `edit` may read and write. For content that gives power, such as Secrets and shells.
    pub const SENSITIVE: Access = Access {
        read: Some(DefaultRole::Edit),
        write: Some(DefaultRole::Edit),
    };
    /// `admin` may read and write.
    pub const ADMIN: Access = Access {
        read: Some(DefaultRole::Admin),
        write: Some(DefaultRole::Admin),
    };
}
