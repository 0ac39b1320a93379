//! RBAC rules of components, as data.

/// Rule of a role: verbs that are allowed on resources.
///
/// The fields are the same as in a `PolicyRule`. `"*"` allows everything. A subresource needs its
/// own entry, for example `pods/status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    /// API group; `""` is the core group.
    pub group: &'static str,
    /// Plural names of the resources.
    pub resources: &'static [&'static str],
    /// Verbs, for example `get`.
    pub verbs: &'static [&'static str],
}

/// Rules of a component that uses a ServiceAccount in `kube-system`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ComponentRole {
    /// Name of the ServiceAccount.
    pub service_account: &'static str,
    /// Rules of its ClusterRole.
    pub rules: &'static [Rule],
}

/// Verbs that read objects.
pub const READ: &[&str] = &["get", "list", "watch"];

// === impl Rule ===

impl Rule {
    /// Whether the rule allows a verb on a resource, or on a subresource such as `pods/status`.
    pub fn allows(&self, verb: &str, group: &str, resource: &str) -> bool {
        let contains =
            |list: &[&str], item: &str| list.iter().any(|each| *each == "*" || *each == item);
        let any_parent = resource
            .split_once('/')
            .map(|(_, subresource)| format!("*/{subresource}"));
        let has_resource = contains(self.resources, resource)
            || any_parent.is_some_and(|any_parent| contains(self.resources, &any_parent));
        contains(self.verbs, verb) && contains(&[self.group], group) && has_resource
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_allows_only_what_it_lists() {
        let rule = Rule {
            group: "apps",
            resources: &["deployments", "deployments/status"],
            verbs: READ,
        };
        assert!(rule.allows("get", "apps", "deployments/status"));
        assert!(!rule.allows("patch", "apps", "deployments"));
        assert!(!rule.allows("get", "apps", "deployments/scale"));
        assert!(!rule.allows("get", "", "deployments"));
        let everything = Rule {
            group: "*",
            resources: &["*"],
            verbs: &["delete"],
        };
        assert!(
            everything.allows("delete", "example.com", "widgets")
                && !everything.allows("get", "", "pods")
        );
    }
}
