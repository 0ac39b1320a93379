//! Matches requests against webhooks and admission policies: by operation, resource, name, and the
//! labels of object and namespace.
//!
//! Rules are parsed when their configuration is written, and evaluated for each request.

use api::json::fields::items;
use api::kinds;
use api::registry::Resource;
use api::selector::LabelSelector;
use serde_json::Value;

use crate::object;

/// Operation of a request, as in the `operations` of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "UPPERCASE")]
pub(crate) enum AdmissionOperation {
    Create,
    Update,
    Delete,
    /// Connection to a subresource, such as `pods/exec`.
    Connect,
}

/// Attributes of a request in admission. The new object is passed separately, because plugins
/// change it.
#[derive(Clone, Copy)]
pub(crate) struct AdmissionAttributes<'a> {
    pub operation: AdmissionOperation,
    /// The resource and version of the request.
    pub resource: &'a Resource,
    pub subresource: &'a str,
    /// Empty if not known yet: for an object created with `generateName`.
    pub name: &'a str,
    /// The previous object; null for a creation.
    pub old: &'a Value,
}

/// Rules and selectors of a webhook, or the `matchConstraints` or `matchResources` of a policy.
#[derive(Debug)]
pub(crate) struct MatchConstraints {
    rules: Vec<MatchRule>,
    excluded: Vec<MatchRule>,
    /// `matchPolicy: Exact`: other versions of a resource do not match.
    exact: bool,
    objects: LabelSelector,
    namespaces: LabelSelector,
}

/// Group, version and plural name of a resource.
pub(crate) type GroupVersionResource = (String, String, String);

#[derive(Debug)]
struct MatchRule {
    groups: Vec<String>,
    versions: Vec<String>,
    operations: Vec<String>,
    /// Includes subresources, such as `pods/exec`.
    resources: Vec<String>,
    names: Vec<String>,
    scope: RuleScope,
}

/// The `scope` of a rule: which resources it can match.
#[derive(Debug)]
enum RuleScope {
    Cluster,
    Namespaced,
    Any,
}

/// Group of the admission configuration. Webhooks and policies never apply to it.
const ADMISSION_GROUP: &str = "admissionregistration.k8s.io";

/// Whether webhooks and policies skip a resource. Otherwise a webhook that rejects everything could
/// not be deleted.
pub(crate) fn is_excluded(resource: &Resource) -> bool {
    resource.group == ADMISSION_GROUP
}

// === impl AdmissionOperation ===

impl AdmissionOperation {
    /// Returns the name that rules and reviews use.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

// === impl MatchConstraints ===

impl MatchConstraints {
    /// Parses a configuration. `rules_field` is `rules` for a webhook, and `resourceRules` for a
    /// policy or binding.
    pub fn parse(spec: &Value, rules_field: &str) -> MatchConstraints {
        let parse_rules = |field: &str| items(&spec[field]).iter().map(MatchRule::parse).collect();
        let selector = |field: &str| {
            if !spec[field].is_object() {
                return LabelSelector::everything();
            }
            // Invalid selectors were rejected when the configuration was written.
            LabelSelector::from_object(&spec[field]).unwrap_or_else(|_| LabelSelector::nothing())
        };
        MatchConstraints {
            rules: parse_rules(rules_field),
            excluded: parse_rules("excludeResourceRules"),
            exact: spec["matchPolicy"] == "Exact",
            objects: selector("objectSelector"),
            namespaces: selector("namespaceSelector"),
        }
    }

    /// Returns the version of the resource that the rules match; `None` if the request does not
    /// match. The requested version is preferred to the `equivalents`, which serve the same
    /// objects.
    pub fn matching_version<'r>(
        &self,
        target: &AdmissionAttributes<'r>,
        equivalents: &[&'r Resource],
    ) -> Option<&'r Resource> {
        let any_matches = |rules: &[MatchRule], resource: &Resource| {
            rules.iter().any(|rule| rule.matches(target, resource))
        };
        let equivalents = if self.exact { &[] } else { equivalents };
        let candidates = || std::iter::once(target.resource).chain(equivalents.iter().copied());

        if candidates().any(|resource| any_matches(&self.excluded, resource)) {
            return None;
        }
        candidates().find(|resource| any_matches(&self.rules, resource))
    }

    /// Whether the request matches the rules in the `matchResources` of a binding. A binding only
    /// narrows its policy, so without rules it matches unless it excludes the requested version.
    /// The `equivalents` are considered only if there are rules.
    pub fn matches_binding_rules<'r>(
        &self,
        target: &AdmissionAttributes<'r>,
        equivalents: &[&'r Resource],
    ) -> bool {
        if !self.rules.is_empty() {
            return self.matching_version(target, equivalents).is_some();
        }
        let excluded = self
            .excluded
            .iter()
            .any(|rule| rule.matches(target, target.resource));
        !excluded
    }

    /// Returns the resources that the rules name completely, without `*` and without subresources.
    pub fn explicit_resources(&self) -> Vec<GroupVersionResource> {
        let mut resources = Vec::new();
        for resource in self.rules.iter().flat_map(MatchRule::explicit_resources) {
            if !resources.contains(&resource) {
                resources.push(resource);
            }
        }
        resources
    }

    /// Whether the selectors match. `object` is null for a deletion, `namespace` for a
    /// cluster-scoped object.
    pub fn selects(
        &self,
        target: &AdmissionAttributes<'_>,
        object: &Value,
        namespace: &Value,
    ) -> bool {
        self.matches_namespace(target, object, namespace) && self.matches_object(target, object)
    }

    fn matches_namespace(
        &self,
        target: &AdmissionAttributes<'_>,
        object: &Value,
        namespace: &Value,
    ) -> bool {
        if self.namespaces.is_everything() {
            return true;
        }

        let selects = |namespace: &Value| self.namespaces.matches(&namespace["metadata"]["labels"]);
        if target.resource.namespaced() {
            selects(namespace)
        } else if target.resource.behavior.is(kinds::NAMESPACE) {
            // The selector applies to the labels of the Namespace itself.
            selects(if object.is_null() { target.old } else { object })
        } else {
            true
        }
    }

    fn matches_object(&self, target: &AdmissionAttributes<'_>, object: &Value) -> bool {
        let matches = |object: &Value| {
            object.is_object() && self.objects.matches(&object["metadata"]["labels"])
        };
        self.objects.is_everything() || matches(object) || matches(target.old)
    }
}

// === impl MatchRule ===

impl MatchRule {
    fn parse(rule: &Value) -> MatchRule {
        let texts = |field: &str| object::strings(&rule[field]);
        MatchRule {
            groups: texts("apiGroups"),
            versions: texts("apiVersions"),
            operations: texts("operations"),
            resources: texts("resources"),
            names: texts("resourceNames"),
            scope: match rule["scope"].as_str() {
                Some("Cluster") => RuleScope::Cluster,
                Some("Namespaced") => RuleScope::Namespaced,
                _ => RuleScope::Any,
            },
        }
    }

    /// Returns each combination of group, version and resource without `*` or a subresource.
    fn explicit_resources(&self) -> Vec<GroupVersionResource> {
        let mut resources = Vec::new();
        for group in &self.groups {
            for version in &self.versions {
                for resource in &self.resources {
                    let has_wildcard = group == "*" || version == "*" || resource == "*";
                    if !has_wildcard && !resource.contains('/') {
                        resources.push((group.clone(), version.clone(), resource.clone()));
                    }
                }
            }
        }
        resources
    }

    fn matches(&self, target: &AdmissionAttributes<'_>, resource: &Resource) -> bool {
        let matches_any = |patterns: &[String], value: &str| {
            patterns
                .iter()
                .any(|pattern| pattern == "*" || pattern == value)
        };
        let is_in_scope = match self.scope {
            RuleScope::Cluster => !resource.namespaced(),
            RuleScope::Namespaced => resource.namespaced(),
            RuleScope::Any => true,
        };

        is_in_scope
            && matches_any(&self.operations, target.operation.as_str())
            && matches_any(&self.groups, &resource.group)
            && matches_any(&self.versions, &resource.version)
            && self
                .resources
                .iter()
                .any(|pattern| resource_matches(pattern, &resource.plural, target.subresource))
            && (self.names.is_empty() || self.names.iter().any(|name| name == target.name))
    }
}

/// Whether a resource pattern of a rule matches: `pods`, `pods/exec`, `*`, `*/scale`, `pods/*`,
/// `*/*`.
fn resource_matches(pattern: &str, plural: &str, subresource: &str) -> bool {
    let (name, subresource_pattern) = pattern.split_once('/').unwrap_or((pattern, ""));
    (name == "*" || name == plural)
        && (subresource_pattern == "*" || subresource_pattern == subresource)
}

#[cfg(test)]
mod tests {
    use api::registry::ResourceRegistry;
    use serde_json::json;

    use super::*;

    fn matches(spec: Value, plural: &str, subresource: &str, object: Value) -> bool {
        let registry = ResourceRegistry::builtin();
        let (group, version) = if plural == "horizontalpodautoscalers" {
            ("autoscaling", "v2")
        } else {
            ("", "v1")
        };
        let resource = registry.resource(group, version, plural).unwrap();
        let others: Vec<&Resource> = registry.resource(group, "v1", plural).into_iter().collect();
        let target = AdmissionAttributes {
            operation: AdmissionOperation::Create,
            resource,
            subresource,
            name: "a",
            old: &Value::Null,
        };
        let namespace = json!({"metadata": {"labels": {"env": "test"}}});
        let constraints = MatchConstraints::parse(&spec, "rules");
        constraints.selects(&target, &object, &namespace)
            && constraints.matching_version(&target, &others).is_some()
    }

    fn rule(groups: &str, versions: &str, resources: &str) -> Value {
        json!({"apiGroups": [groups], "apiVersions": [versions], "resources": [resources], "operations": ["CREATE"]})
    }

    #[test]
    fn rules_match_groups_versions_resources_and_subresources() {
        for (word, subresource, expected) in [
            ("pods", "", true),
            ("pods", "exec", false),
            ("pods/*", "exec", true),
            ("pods/*", "", true),
            ("*", "", true),
            ("*", "exec", false),
            ("*/exec", "exec", true),
            ("*/*", "exec", true),
            ("services", "", false),
        ] {
            let found = matches(
                json!({"rules": [rule("", "v1", word)]}),
                "pods",
                subresource,
                json!({}),
            );
            assert_eq!(found, expected, "{word} {subresource}");
        }
        assert!(!matches(
            json!({"rules": [rule("apps", "v1", "pods")]}),
            "pods",
            "",
            json!({})
        ));
        assert!(!matches(
            json!({"rules": [rule("", "v2", "pods")]}),
            "pods",
            "",
            json!({})
        ));
    }

    #[test]
    fn other_versions_match_unless_match_policy_is_exact() {
        let rules = json!([rule("autoscaling", "v1", "horizontalpodautoscalers")]);
        assert!(matches(
            json!({"rules": rules}),
            "horizontalpodautoscalers",
            "",
            json!({})
        ));
        let exact = json!({"rules": rules, "matchPolicy": "Exact"});
        assert!(!matches(exact, "horizontalpodautoscalers", "", json!({})));
    }

    #[test]
    fn selectors_names_scopes_and_exclusions_limit_matches() {
        let labelled = json!({"metadata": {"labels": {"app": "web"}}});
        let with = |field: &str, value: Value| {
            let mut spec = json!({"rules": [rule("", "v1", "pods")]});
            spec[field] = value;
            matches(spec, "pods", "", labelled.clone())
        };
        assert!(with(
            "objectSelector",
            json!({"matchLabels": {"app": "web"}})
        ));
        assert!(!with(
            "objectSelector",
            json!({"matchLabels": {"app": "db"}})
        ));
        assert!(with(
            "namespaceSelector",
            json!({"matchLabels": {"env": "test"}})
        ));
        assert!(!with(
            "namespaceSelector",
            json!({"matchLabels": {"env": "live"}})
        ));
        assert!(!with("excludeResourceRules", json!([rule("*", "*", "*")])));
        let narrowed = |field: &str, value: Value| {
            let mut rule = rule("", "v1", "pods");
            rule[field] = value;
            matches(json!({"rules": [rule]}), "pods", "", json!({}))
        };
        assert!(narrowed("resourceNames", json!(["a"])));
        assert!(!narrowed("resourceNames", json!(["b"])));
        assert!(narrowed("scope", json!("Namespaced")));
        assert!(!narrowed("scope", json!("Cluster")));
        assert!(!narrowed("operations", json!(["DELETE"])));
        assert!(narrowed("operations", json!(["*"])));
    }
}
