//! The user of a request, as determined by authentication.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// Group of all authenticated users.
pub const AUTHENTICATED: &str = "system:authenticated";
/// Group of all unauthenticated users.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// User name for requests without credentials.
pub const ANONYMOUS: &str = "system:anonymous";
/// Group that may do everything.
pub const MASTERS: &str = "system:masters";
/// User that lists the problems for alerts, and stores their state.
pub const ALERTS: &str = "system:orlop:alerts";
/// User of the image registry, which writes the status of Images and Builds.
pub const REGISTRY: &str = "system:orlop:registry";
/// Group of the node agents.
pub const NODES: &str = "system:nodes";

/// An authenticated or anonymous user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The user's name, for example `system:node:node-1`.
    pub name: String,
    /// A stable id, if the authenticator knows one.
    pub uid: String,
    /// The groups that the user belongs to.
    pub groups: Vec<String>,
    /// Additional information about the credentials.
    pub extra: BTreeMap<String, Vec<String>>,
}

// === impl User ===

impl User {
    /// Returns the user for requests without credentials.
    pub fn anonymous() -> User {
        User {
            name: ANONYMOUS.into(),
            groups: vec![UNAUTHENTICATED.into()],
            ..User::default()
        }
    }

    /// Returns the user of a client certificate: the common name and the organizations of its
    /// subject.
    pub fn from_certificate(common_name: &str, organizations: &[String]) -> User {
        User::authenticated(common_name, organizations)
    }

    /// Returns a user with these groups and `system:authenticated`.
    pub fn authenticated(name: &str, groups: &[String]) -> User {
        let mut groups = groups.to_vec();
        if !groups.iter().any(|group| group == AUTHENTICATED) {
            groups.push(AUTHENTICATED.into());
        }
        User {
            name: name.into(),
            groups,
            ..User::default()
        }
    }

    /// Returns the user of a service account.
    pub fn service_account(namespace: &str, name: &str) -> User {
        User::authenticated(
            &format!("system:serviceaccount:{namespace}:{name}"),
            &[
                "system:serviceaccounts".into(),
                format!("system:serviceaccounts:{namespace}"),
            ],
        )
    }

    /// Whether the user is in `system:masters`, or has a personal login.
    pub fn is_administrator(&self) -> bool {
        self.in_group(MASTERS) || self.in_group(admin_types::logins::ADMINISTRATORS)
    }

    /// Whether the load of other users must not delay this user: an administrator, or the sender of
    /// alerts.
    pub fn is_exempt_from_limits(&self) -> bool {
        self.is_administrator() || self.name == ALERTS
    }

    /// Whether the user belongs to `group`.
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|name| name == group)
    }

    /// Returns the name of the node if the user is a node agent.
    pub fn node(&self) -> Option<&str> {
        let node = self.name.strip_prefix("system:node:")?;
        if !self.in_group(NODES) || node.is_empty() {
            return None;
        }
        Some(node)
    }

    /// Returns the user as the `UserInfo` of `authentication.k8s.io/v1`.
    pub(crate) fn to_json(&self) -> Value {
        let mut info = json!({"username": self.name});
        if !self.groups.is_empty() {
            info["groups"] = json!(self.groups);
        }
        if !self.uid.is_empty() {
            info["uid"] = self.uid.clone().into();
        }
        if !self.extra.is_empty() {
            info["extra"] = json!(self.extra);
        }
        info
    }
}
