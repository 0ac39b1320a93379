//! Generates RBAC roles and role bindings from flags.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::{Value, json};

use super::generators::named_object;
use crate::discovery::Discovery;
use crate::error::{Result, message};

const GROUP: &str = "rbac.authorization.k8s.io";

/// Flags for the rules of a role.
#[derive(Args, Debug)]
pub struct RuleArgs {
    /// Verbs, such as get,list
    #[arg(long, value_delimiter = ',')]
    verb: Vec<String>,
    /// Resources, such as pods or deployments.apps or pods/log
    #[arg(long, value_delimiter = ',')]
    resource: Vec<String>,
    /// Limit the rule to these resource names
    #[arg(long, value_name = "NAME")]
    resource_name: Vec<String>,
}

/// Arguments of `create role`.
#[derive(Args, Debug)]
pub struct CreateRoleArgs {
    /// Name of the Role
    name: String,
    #[command(flatten)]
    rules: RuleArgs,
}

/// Arguments of `create clusterrole`.
#[derive(Args, Debug)]
pub struct CreateClusterRoleArgs {
    /// Name of the ClusterRole
    name: String,
    #[command(flatten)]
    rules: RuleArgs,
    /// Non-resource URL, such as /healthz
    #[arg(long = "non-resource-url", value_name = "URL", value_delimiter = ',')]
    non_resource_url: Vec<String>,
    /// Aggregate the cluster roles with this label
    #[arg(long, value_name = "KEY=VALUE")]
    aggregation_rule: Option<String>,
}

/// Flags for the subjects of a role binding.
#[derive(Args, Debug)]
pub struct SubjectArgs {
    /// Users to bind to the role
    #[arg(id = "user", long = "user", value_name = "USER", value_delimiter = ',')]
    users: Vec<String>,
    /// Groups to bind to the role
    #[arg(long = "group", value_name = "GROUP", value_delimiter = ',')]
    groups: Vec<String>,
    /// Service accounts to bind to the role, as NAMESPACE:NAME
    #[arg(long = "serviceaccount", value_name = "ACCOUNT", value_delimiter = ',')]
    service_accounts: Vec<String>,
}

/// Arguments of `create rolebinding`.
#[derive(Args, Debug)]
pub struct CreateRoleBindingArgs {
    /// Name of the RoleBinding
    name: String,
    /// ClusterRole to grant in the namespace
    #[arg(long)]
    clusterrole: Option<String>,
    /// Role to grant
    #[arg(long)]
    role: Option<String>,
    #[command(flatten)]
    subjects: SubjectArgs,
}

/// Arguments of `create clusterrolebinding`.
#[derive(Args, Debug)]
pub struct CreateClusterRoleBindingArgs {
    /// Name of the ClusterRoleBinding
    name: String,
    /// ClusterRole to grant
    #[arg(long, required = true)]
    clusterrole: String,
    #[command(flatten)]
    subjects: SubjectArgs,
}

// === impl RuleArgs ===

impl RuleArgs {
    fn resource_rules(&self, discovery: &Discovery) -> Result<Vec<Value>> {
        if self.verb.is_empty() {
            return message("at least one verb must be specified");
        }
        let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for word in &self.resource {
            let (word, subresource) = word.split_once('/').unwrap_or((word, ""));
            let (group, plural) = if word == "*" {
                ("*".to_owned(), "*".to_owned())
            } else {
                let api = discovery.find(word)?;
                (
                    api.resource.group.to_string(),
                    api.resource.plural.to_string(),
                )
            };
            let name = if subresource.is_empty() {
                plural
            } else {
                format!("{plural}/{subresource}")
            };
            groups.entry(group).or_default().push(name);
        }
        let mut verbs: Vec<&String> = Vec::new();
        for verb in &self.verb {
            if !verbs.contains(&verb) {
                verbs.push(verb);
            }
        }
        Ok(groups
            .into_iter()
            .map(|(group, resources)| {
                let mut rule =
                    json!({"apiGroups": [group], "resources": resources, "verbs": verbs});
                if !self.resource_name.is_empty() {
                    rule["resourceNames"] = json!(self.resource_name);
                }
                rule
            })
            .collect())
    }
}

// === impl CreateRoleArgs ===

impl CreateRoleArgs {
    /// Returns the Role.
    pub fn object(&self, discovery: &Discovery) -> Result<Value> {
        if self.rules.resource.is_empty() {
            return message("at least one resource must be specified");
        }
        let mut object = named_object(&format!("{GROUP}/v1"), "Role", &self.name);
        object["rules"] = Value::Array(self.rules.resource_rules(discovery)?);
        Ok(object)
    }
}

// === impl CreateClusterRoleArgs ===

impl CreateClusterRoleArgs {
    /// Returns the ClusterRole.
    pub fn object(&self, discovery: &Discovery) -> Result<Value> {
        let mut object = named_object(&format!("{GROUP}/v1"), "ClusterRole", &self.name);
        if let Some(labels) = &self.aggregation_rule {
            let pairs: BTreeMap<&str, &str> = labels
                .split(',')
                .filter_map(|pair| pair.split_once('='))
                .collect();
            object["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": pairs}]});
            object["rules"] = json!([]);
            return Ok(object);
        }
        if self.rules.resource.is_empty() && self.non_resource_url.is_empty() {
            return message("one of resource or nonResourceURL must be specified");
        }
        let mut rules = self.rules.resource_rules(discovery)?;
        if !self.non_resource_url.is_empty() {
            rules.push(json!({"nonResourceURLs": self.non_resource_url, "verbs": self.rules.verb}));
        }
        object["rules"] = Value::Array(rules);
        Ok(object)
    }
}

// === impl SubjectArgs ===

impl SubjectArgs {
    /// Returns the subjects. `namespace` is used for service accounts without one.
    pub fn to_values(&self, namespace: &str) -> Result<Vec<Value>> {
        let subject = |kind: &'static str| move |name: &String| json!({"apiGroup": GROUP, "kind": kind, "name": name});
        let mut subjects: Vec<Value> = self.users.iter().map(subject("User")).collect();
        subjects.extend(self.groups.iter().map(subject("Group")));
        for account in &self.service_accounts {
            let (namespace, name) = match account.split_once(':') {
                Some((namespace, name)) if !namespace.is_empty() && !name.is_empty() => {
                    (namespace, name)
                }
                Some(_) => return message("serviceaccount must be <namespace>:<name>"),
                None => (namespace, account.as_str()),
            };
            subjects.push(json!({"kind": "ServiceAccount", "name": name, "namespace": namespace}));
        }
        Ok(subjects)
    }
}

// === impl CreateRoleBindingArgs ===

impl CreateRoleBindingArgs {
    /// Returns the RoleBinding.
    pub fn object(&self, namespace: &str) -> Result<Value> {
        let (kind, role) = match (&self.clusterrole, &self.role) {
            (Some(role), None) => ("ClusterRole", role),
            (None, Some(role)) => ("Role", role),
            _ => return message("exactly one of clusterrole or role must be specified"),
        };
        let mut object = named_object(&format!("{GROUP}/v1"), "RoleBinding", &self.name);
        object["roleRef"] = json!({"apiGroup": GROUP, "kind": kind, "name": role});
        object["subjects"] = Value::Array(self.subjects.to_values(namespace)?);
        Ok(object)
    }
}

// === impl CreateClusterRoleBindingArgs ===

impl CreateClusterRoleBindingArgs {
    /// Returns the ClusterRoleBinding.
    pub fn object(&self, namespace: &str) -> Result<Value> {
        let mut object = named_object(&format!("{GROUP}/v1"), "ClusterRoleBinding", &self.name);
        object["roleRef"] =
            json!({"apiGroup": GROUP, "kind": "ClusterRole", "name": self.clusterrole});
        object["subjects"] = Value::Array(self.subjects.to_values(namespace)?);
        Ok(object)
    }
}
