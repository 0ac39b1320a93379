//! RBAC authorizer: an index of all roles and bindings, updated with each write.
//!
//! Bindings are indexed by subject, so a decision visits only the bindings of the user and of the
//! user's groups. The index also resolves *aggregated* ClusterRoles, which include the rules of all
//! ClusterRoles that their label selectors match. An object that cannot be decoded grants nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::selector::LabelSelector;
use bytes::Bytes;
use imbl::OrdMap;
use serde::Deserialize;

use crate::authorizer::{AuthzAttributes, AuthzDecision};
use crate::storage_keys;
use crate::user::User;

/// The API group of the RBAC kinds.
pub const GROUP: &str = "rbac.authorization.k8s.io";

/// One rule of a role.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyRule {
    /// Verbs, or `*`.
    #[serde(deserialize_with = "list")]
    pub verbs: Vec<String>,
    /// API groups, or `*`.
    #[serde(deserialize_with = "list")]
    pub api_groups: Vec<String>,
    /// Resources (`pods`, `pods/log`, `*/scale`), or `*`.
    #[serde(deserialize_with = "list")]
    pub resources: Vec<String>,
    /// Names of objects; empty for all.
    #[serde(deserialize_with = "list")]
    pub resource_names: Vec<String>,
    /// Paths, which may end with `*`.
    #[serde(rename = "nonResourceURLs", deserialize_with = "list")]
    pub non_resource_urls: Vec<String>,
}

/// Subject of a binding.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RbacSubject {
    kind: String,
    name: String,
    namespace: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RoleObject {
    #[serde(deserialize_with = "list")]
    rules: Vec<PolicyRule>,
    metadata: RoleMetadata,
    #[serde(rename = "aggregationRule")]
    aggregation: Option<Aggregation>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RoleMetadata {
    labels: Option<BTreeMap<String, String>>,
}

/// Selects the cluster roles whose rules an aggregated role contains.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Aggregation {
    #[serde(deserialize_with = "list")]
    cluster_role_selectors: Vec<serde_json::Value>,
}

/// A cluster role that is aggregated, or that other roles can select.
struct AggregatedRole {
    direct_rules: Arc<[PolicyRule]>,
    labels: BTreeMap<String, String>,
    selectors: Vec<LabelSelector>,
}

/// Maximum depth of aggregated roles that select other aggregated roles.
const AGGREGATION_DEPTH: usize = 3;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct BindingObject {
    role_ref: RoleRef,
    #[serde(deserialize_with = "list")]
    subjects: Vec<RbacSubject>,
}

/// Reference to the role that a binding grants.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RoleRef {
    /// `Role` or `ClusterRole`.
    pub kind: String,
    /// Name of the role.
    pub name: String,
}

struct RoleBindingEntry {
    /// Empty for a cluster-wide binding.
    namespace: String,
    /// Storage key of the role that the binding grants.
    role: Bytes,
    subjects: Vec<Arc<str>>,
    key: Bytes,
}

/// Index of all roles and bindings. Cheap to clone.
#[derive(Clone, Default)]
pub struct RbacIndex {
    roles: OrdMap<Bytes, Arc<[PolicyRule]>>,
    aggregates: OrdMap<Bytes, Arc<AggregatedRole>>,
    bindings: OrdMap<Bytes, Arc<RoleBindingEntry>>,
    by_subject: OrdMap<Arc<str>, Arc<[Arc<RoleBindingEntry>]>>,
}

/// Decodes a list that may be null.
fn list<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Option::<Vec<T>>::deserialize(input)?.unwrap_or_default())
}

// === impl PolicyRule ===

impl PolicyRule {
    fn allows(&self, attributes: &AuthzAttributes<'_>) -> bool {
        let allows_verb = matches_any(&self.verbs, attributes.verb);
        if !attributes.is_resource {
            return allows_verb
                && self
                    .non_resource_urls
                    .iter()
                    .any(|pattern| path_matches(pattern, attributes.path));
        }
        allows_verb
            && matches_any(&self.api_groups, attributes.group)
            && self.resources.iter().any(|pattern| {
                resource_matches(pattern, attributes.resource, attributes.subresource)
            })
            && (self.resource_names.is_empty()
                || self
                    .resource_names
                    .iter()
                    .any(|name| name == attributes.name))
    }
}

fn matches_any(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == "*" || item == value)
}

/// Whether the resource pattern of a rule matches `resource` and `subresource`.
///
/// As in Kubernetes, the pattern is compared with the joined text `RESOURCE/SUBRESOURCE`, so an
/// access review may have both parts in `resource`. Only `*/SUBRESOURCE` needs them apart.
pub fn resource_matches(rule: &str, resource: &str, subresource: &str) -> bool {
    if rule == "*" {
        return true;
    }
    if subresource.is_empty() {
        return rule == resource;
    }

    let parent = rule
        .strip_suffix(subresource)
        .and_then(|rest| rest.strip_suffix('/'));
    parent.is_some_and(|parent| parent == "*" || parent == resource)
}

/// Whether the path pattern of a rule matches `path`.
pub fn path_matches(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => path.starts_with(prefix),
        None => pattern == path,
    }
}

// === impl RbacIndex ===

impl RbacIndex {
    /// Adds or replaces a role or binding.
    pub fn put(&mut self, key: &Bytes, value: &[u8]) {
        let Some((kind, namespace)) = parse_key(key) else {
            return;
        };
        match kind {
            "roles" | "clusterroles" => match serde_json::from_slice::<RoleObject>(value) {
                Ok(role) => self.insert_role(key, kind, role),
                // Invalid roles grant nothing.
                Err(_) => self.remove_role(key),
            },
            "rolebindings" | "clusterrolebindings" => {
                self.remove_binding(key);
                if let Ok(binding) = serde_json::from_slice::<BindingObject>(value) {
                    self.insert_binding(key, namespace, &binding);
                }
            }
            _ => {}
        }
    }

    /// Removes a role or binding.
    pub fn remove(&mut self, key: &Bytes) {
        self.remove_role(key);
        self.remove_binding(key);
    }

    fn insert_role(&mut self, key: &Bytes, kind: &str, role: RoleObject) {
        let direct_rules: Arc<[PolicyRule]> = role.rules.into();
        self.roles.insert(key.clone(), direct_rules.clone());

        let labels = role.metadata.labels.unwrap_or_default();
        let selectors: Vec<LabelSelector> = role
            .aggregation
            .iter()
            .flat_map(|aggregation| &aggregation.cluster_role_selectors)
            .filter_map(|selector| LabelSelector::from_object(selector).ok())
            .collect();

        let was_aggregated = self.aggregates.remove(key).is_some();
        if kind == "clusterroles" && !(labels.is_empty() && selectors.is_empty()) {
            self.aggregates.insert(
                key.clone(),
                Arc::new(AggregatedRole {
                    direct_rules,
                    labels,
                    selectors,
                }),
            );
            self.recompute_aggregated_roles();
        } else if was_aggregated {
            self.recompute_aggregated_roles();
        }
    }

    fn remove_role(&mut self, key: &Bytes) {
        self.roles.remove(key);
        if self.aggregates.remove(key).is_some() {
            self.recompute_aggregated_roles();
        }
    }

    /// Recomputes the rules of all aggregated roles.
    fn recompute_aggregated_roles(&mut self) {
        let aggregated_roles: Vec<(Bytes, Arc<AggregatedRole>)> = self
            .aggregates
            .iter()
            .filter(|(_, role)| !role.selectors.is_empty())
            .map(|(key, role)| (key.clone(), role.clone()))
            .collect();

        // Each pass resolves one more level of aggregated roles that select each other.
        for _ in 0..AGGREGATION_DEPTH {
            for (key, aggregated) in &aggregated_roles {
                let rules = self.aggregated_rules(key, aggregated);
                self.roles.insert(key.clone(), rules.into());
            }
        }
    }

    /// Returns the direct rules of the role at `key`, followed by the rules of the roles that it
    /// selects.
    fn aggregated_rules(&self, key: &Bytes, aggregated: &AggregatedRole) -> Vec<PolicyRule> {
        let mut rules = aggregated.direct_rules.to_vec();
        for (source_key, source) in &self.aggregates {
            let is_selected = source_key != key
                && aggregated
                    .selectors
                    .iter()
                    .any(|selector| selector.matches(&source.labels));
            if is_selected && let Some(source_rules) = self.roles.get(source_key) {
                for rule in source_rules.iter() {
                    if !rules.contains(rule) {
                        rules.push(rule.clone());
                    }
                }
            }
        }
        rules
    }

    /// Allows a request if a binding of the user grants a matching rule.
    pub fn authorize(&self, user: &User, attributes: &AuthzAttributes<'_>) -> AuthzDecision {
        let mut granting_binding = None;
        self.visit_bindings_until(user, attributes.namespace, |rules, key| {
            if rules.iter().any(|rule| rule.allows(attributes)) {
                granting_binding = Some(key.clone());
            }
            granting_binding.is_some()
        });

        match granting_binding {
            Some(key) => AuthzDecision::Allow(format!(
                "RBAC: allowed by {}",
                String::from_utf8_lossy(&key)
            )),
            None => AuthzDecision::NoOpinion(String::new()),
        }
    }

    /// Returns all rules of the user in a namespace, including cluster-wide ones.
    pub fn rules_of(&self, user: &User, namespace: &str) -> Vec<PolicyRule> {
        let mut user_rules = Vec::new();
        self.visit_bindings_until(user, namespace, |rules, _| {
            user_rules.extend(rules.iter().cloned());
            false
        });
        user_rules
    }

    /// Returns the rules of the role that a binding in `namespace` refers to.
    pub fn role(&self, reference: &RoleRef, namespace: &str) -> Option<&[PolicyRule]> {
        self.roles
            .get(&role_key(reference, namespace))
            .map(Arc::as_ref)
    }

    /// Calls `visitor` with the rules of each binding of the user, until it returns true.
    fn visit_bindings_until(
        &self,
        user: &User,
        namespace: &str,
        mut visitor: impl FnMut(&[PolicyRule], &Bytes) -> bool,
    ) {
        let groups = user.groups.iter().map(|group| group_key(group));
        for subject in std::iter::once(user_key(&user.name)).chain(groups) {
            let Some(bindings) = self.by_subject.get(&*subject) else {
                continue;
            };
            for binding in bindings.iter() {
                if !binding.namespace.is_empty() && binding.namespace != namespace {
                    continue;
                }
                if let Some(rules) = self.roles.get(&binding.role)
                    && visitor(rules, &binding.key)
                {
                    return;
                }
            }
        }
    }

    fn insert_binding(&mut self, key: &Bytes, namespace: &str, object: &BindingObject) {
        let subjects = object
            .subjects
            .iter()
            .filter_map(|subject| subject.key(namespace))
            .map(Arc::from)
            .collect();
        let role = role_key(&object.role_ref, namespace);
        let binding = Arc::new(RoleBindingEntry {
            namespace: namespace.into(),
            role,
            subjects,
            key: key.clone(),
        });

        for subject in &binding.subjects {
            let mut bindings = self
                .by_subject
                .get(subject)
                .map(|bindings| bindings.to_vec())
                .unwrap_or_default();
            bindings.push(binding.clone());
            self.by_subject.insert(subject.clone(), bindings.into());
        }
        self.bindings.insert(key.clone(), binding);
    }

    fn remove_binding(&mut self, key: &Bytes) {
        let Some(binding) = self.bindings.remove(key) else {
            return;
        };
        for subject in &binding.subjects {
            let Some(bindings) = self.by_subject.get(subject) else {
                continue;
            };
            let remaining: Vec<_> = bindings
                .iter()
                .filter(|other| other.key != *key)
                .cloned()
                .collect();
            if remaining.is_empty() {
                self.by_subject.remove(subject);
            } else {
                self.by_subject.insert(subject.clone(), remaining.into());
            }
        }
    }
}

// === impl RbacSubject ===

impl RbacSubject {
    /// Returns the key in the index of bindings; `None` if the subject can match nobody.
    fn key(&self, binding_namespace: &str) -> Option<String> {
        match self.kind.as_str() {
            "User" => Some(user_key(&self.name)),
            "Group" => Some(group_key(&self.name)),
            "ServiceAccount" => {
                let namespace = if self.namespace.is_empty() {
                    binding_namespace
                } else {
                    &self.namespace
                };
                if namespace.is_empty() {
                    return None;
                }
                let user = format!("system:serviceaccount:{namespace}:{}", self.name);
                Some(user_key(&user))
            }
            _ => None,
        }
    }
}

fn user_key(name: &str) -> String {
    format!("u:{name}")
}

fn group_key(name: &str) -> String {
    format!("g:{name}")
}

fn role_key(reference: &RoleRef, namespace: &str) -> Bytes {
    match reference.kind.as_str() {
        "Role" => storage_keys::object(GROUP, "roles", namespace, &reference.name),
        _ => storage_keys::object(GROUP, "clusterroles", "", &reference.name),
    }
}

/// Returns the resource and the namespace of an RBAC key.
fn parse_key(key: &[u8]) -> Option<(&str, &str)> {
    let rest = std::str::from_utf8(key.strip_prefix(storage_keys::RBAC)?).ok()?;
    let (kind, rest) = rest.split_once('/')?;
    let namespace = rest.rsplit_once('/').map_or("", |(namespace, _)| namespace);
    Some((kind, namespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index() -> RbacIndex {
        let mut index = RbacIndex::default();
        let mut put = |key: &str, value: &str| {
            index.put(
                &Bytes::copy_from_slice(format!("/{GROUP}/{key}").as_bytes()),
                value.as_bytes(),
            );
        };
        put(
            "clusterroles/reader",
            r#"{"rules":[{"verbs":["get"],"apiGroups":[""],"resources":["pods","pods/log"]}]}"#,
        );
        put(
            "roles/a/one",
            r#"{"rules":[{"verbs":["*"],"apiGroups":["*"],"resources":["*"],"resourceNames":["x"]}]}"#,
        );
        put(
            "clusterroles/paths",
            r#"{"rules":[{"verbs":["get"],"nonResourceURLs":["/healthz","/api/*"]}]}"#,
        );
        put(
            "clusterrolebindings/r",
            r#"{"roleRef":{"kind":"ClusterRole","name":"reader"},"subjects":[{"kind":"User","name":"ann"}]}"#,
        );
        put(
            "rolebindings/a/o",
            r#"{"roleRef":{"kind":"Role","name":"one"},"subjects":[{"kind":"ServiceAccount","name":"bot"}]}"#,
        );
        put(
            "clusterrolebindings/p",
            r#"{"roleRef":{"kind":"ClusterRole","name":"paths"},"subjects":[{"kind":"Group","name":"all"}]}"#,
        );
        index
    }

    fn is_allowed(user: &User, verb: &str, target: &str) -> bool {
        let index = index();
        let attributes = match target.strip_prefix('/') {
            Some(_) => AuthzAttributes {
                verb,
                path: target,
                ..AuthzAttributes::default()
            },
            None => {
                let parts: Vec<&str> = target.split(' ').collect();
                let (resource, subresource) = parts[1].split_once('/').unwrap_or((parts[1], ""));
                let namespace = parts[0];
                let name = parts[2];
                AuthzAttributes {
                    verb,
                    is_resource: true,
                    resource,
                    subresource,
                    namespace,
                    name,
                    ..AuthzAttributes::default()
                }
            }
        };
        index.authorize(user, &attributes).allowed()
    }

    #[test]
    fn allows_only_granted_requests() {
        let ann = User::authenticated("ann", &["all".into()]);
        assert!(is_allowed(&ann, "get", "a pods x"));
        assert!(is_allowed(&ann, "get", "b pods/log x"));
        assert!(!is_allowed(&ann, "get", "b pods/exec x"));
        assert!(!is_allowed(&ann, "list", "a pods "));
        assert!(is_allowed(&ann, "get", "/healthz"));
        assert!(is_allowed(&ann, "get", "/api/v1"));
        assert!(!is_allowed(&ann, "post", "/healthz"));
        let bot = User::service_account("a", "bot");
        assert!(is_allowed(&bot, "delete", "a secrets x"));
        assert!(!is_allowed(&bot, "delete", "a secrets y"));
        assert!(!is_allowed(&bot, "delete", "b secrets x"));
    }

    #[test]
    fn rule_is_compared_with_the_joined_resource() {
        for (rule, resource, subresource, expected) in [
            ("pods/status", "pods", "status", true),
            ("pods/status", "pods/status", "", true),
            (
                "userextras/example.com/team",
                "userextras",
                "example.com/team",
                true,
            ),
            (
                "userextras/example.com/team",
                "userextras/example.com",
                "team",
                true,
            ),
            ("*/status", "pods", "status", true),
            ("*/status", "pods/status", "", false),
            ("pods", "pods/status", "", false),
            ("pods", "pods", "status", false),
            ("pods/*", "pods", "status", false),
            ("pods/status", "pods", "", false),
        ] {
            assert_eq!(
                resource_matches(rule, resource, subresource),
                expected,
                "{rule}: {resource} {subresource}"
            );
        }
    }

    #[test]
    fn aggregated_roles_contain_rules_of_selected_roles() {
        let mut index = index();
        let key = |name: &str| Bytes::from(format!("/{GROUP}/clusterroles/{name}"));
        let extra = br#"{"metadata":{"labels":{"to":"reader"}},"rules":[{"verbs":["list"],"apiGroups":[""],"resources":["nodes"]}]}"#;
        let reader =
            br#"{"aggregationRule":{"clusterRoleSelectors":[{"matchLabels":{"to":"reader"}}]}}"#;
        index.put(&key("extra"), extra);
        index.put(&key("reader"), reader);
        let list = AuthzAttributes {
            verb: "list",
            is_resource: true,
            resource: "nodes",
            ..AuthzAttributes::default()
        };
        let ann = User::authenticated("ann", &[]);
        assert!(index.authorize(&ann, &list).allowed());
        index.remove(&key("extra"));
        assert!(!index.authorize(&ann, &list).allowed());
    }

    #[test]
    fn removed_binding_grants_nothing() {
        let mut index = index();
        index.remove(&Bytes::from(format!("/{GROUP}/clusterrolebindings/r")));
        let attributes = AuthzAttributes {
            verb: "get",
            is_resource: true,
            resource: "pods",
            ..AuthzAttributes::default()
        };
        assert!(
            !index
                .authorize(&User::authenticated("ann", &[]), &attributes)
                .allowed()
        );
    }
}
