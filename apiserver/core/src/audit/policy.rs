//! The audit `Policy`: the first rule that matches a request decides what is logged
//! (`pkg/audit/policy` in `k8s.io/apiserver`).

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::authorizer::AuthzAttributes;
use crate::request::RequestInfo;
use crate::user::User;

pub(super) const API_VERSION: &str = "audit.k8s.io/v1";

/// Amount of detail in an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub enum AuditLevel {
    /// No event.
    None,
    /// User, verb, object reference and status.
    Metadata,
    /// Also the body of the request.
    Request,
    /// Also the body of the response.
    RequestResponse,
}

/// Point in the handling of a request at which an event is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum AuditStage {
    /// After authentication.
    RequestReceived,
    /// The headers of a watch or stream are sent, or authentication has failed.
    ResponseStarted,
    /// The response is complete.
    ResponseComplete,
    /// The handler has panicked.
    Panic,
}

/// A parsed policy file.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AuditPolicy {
    rules: Vec<Rule>,
    omit_stages: Vec<AuditStage>,
    omit_managed_fields: bool,
}

/// Audit settings for one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditSettings {
    /// Amount of detail.
    pub level: AuditLevel,
    /// Stages without an event.
    pub omit_stages: Vec<AuditStage>,
    /// Whether `managedFields` are removed from logged bodies.
    pub omit_managed_fields: bool,
}

/// Reason why a policy file is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct AuditPolicyError(String);

/// Reason why a rule is invalid. The message starts with the name of the field.
#[derive(Debug, thiserror::Error)]
enum RuleError {
    #[error("level: must be one of None, Metadata, Request, RequestResponse")]
    MissingLevel,
    #[error("nonResourceURLs: cannot be combined with resources or namespaces")]
    UrlsWithResources,
    #[error("nonResourceURLs: {0:?} must begin with /, and only end with *")]
    InvalidUrl(String),
    #[error("resources: {0:?} is not the name of an API group")]
    InvalidGroup(String),
    #[error("resources: resourceNames requires at least one resource")]
    NamesWithoutResource,
}

/// A rule. Empty lists match everything.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    level: Option<AuditLevel>,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<AuditStage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

// === impl AuditPolicy ===

impl AuditPolicy {
    /// Parses a policy in YAML or JSON. Unknown fields are ignored, as in Kubernetes.
    ///
    /// # Errors
    ///
    /// Returns the first error in the policy.
    pub fn parse(text: &str) -> Result<AuditPolicy, AuditPolicyError> {
        let mut document: Value = formats::yaml::parse(text, formats::yaml::Options::default())
            .map_err(|error| AuditPolicyError(error.to_string()))?;
        if document["apiVersion"] != API_VERSION || document["kind"] != "Policy" {
            return Err(AuditPolicyError(format!(
                "expected `apiVersion: {API_VERSION}` and `kind: Policy`"
            )));
        }

        // Fields without a value, such as `users:`, count as absent.
        api::json::remove_nulls(&mut document);
        let policy: AuditPolicy = serde_json::from_value(document)
            .map_err(|error| AuditPolicyError(error.to_string()))?;

        if policy.rules.is_empty() {
            return Err(AuditPolicyError(
                "rules: at least one rule is required".to_owned(),
            ));
        }
        for (index, rule) in policy.rules.iter().enumerate() {
            rule.validate()
                .map_err(|why| AuditPolicyError(format!("rules[{index}].{why}")))?;
        }
        Ok(policy)
    }

    /// Returns what is logged about a request; `None` if nothing is. `user` is the user before
    /// impersonation, or `None` if authentication has failed.
    pub fn evaluate(&self, user: Option<&User>, info: &RequestInfo) -> Option<AuditSettings> {
        let method = info.method_verb();
        let attributes = AuthzAttributes::from_request(info, &method);
        let rule = self
            .rules
            .iter()
            .find(|rule| rule.matches_user(user) && rule.matches_request(&attributes))?;
        Some(AuditSettings {
            level: rule.level.filter(|level| *level != AuditLevel::None)?,
            omit_stages: [&self.omit_stages[..], &rule.omit_stages].concat(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

// === impl Rule ===

impl Rule {
    fn validate(&self) -> Result<(), RuleError> {
        if self.level.is_none() {
            return Err(RuleError::MissingLevel);
        }
        if self.is_for_resources() && !self.non_resource_urls.is_empty() {
            return Err(RuleError::UrlsWithResources);
        }
        for url in self.non_resource_urls.iter().filter(|url| *url != "*") {
            if !url.starts_with('/') || url.strip_suffix('*').unwrap_or(url).contains('*') {
                return Err(RuleError::InvalidUrl(url.clone()));
            }
        }

        for GroupResources {
            group,
            resources,
            resource_names,
        } in &self.resources
        {
            if !matches!(group.as_str(), "" | "*") && !api::names::is_dns1123_subdomain(group) {
                return Err(RuleError::InvalidGroup(group.clone()));
            }
            if resources.is_empty() && !resource_names.is_empty() {
                return Err(RuleError::NamesWithoutResource);
            }
        }
        Ok(())
    }

    fn is_for_resources(&self) -> bool {
        !self.resources.is_empty() || !self.namespaces.is_empty()
    }

    fn matches_user(&self, user: Option<&User>) -> bool {
        let Some(user) = user else {
            return self.users.is_empty() && self.user_groups.is_empty();
        };
        empty_or_any(&self.users, |name| user.name == *name)
            && empty_or_any(&self.user_groups, |group| user.in_group(group))
    }

    fn matches_request(&self, request: &AuthzAttributes<'_>) -> bool {
        if !empty_or_any(&self.verbs, |verb| verb == request.verb) {
            return false;
        }
        if request.is_resource {
            return self.non_resource_urls.is_empty()
                && empty_or_any(&self.namespaces, |namespace| namespace == request.namespace)
                && empty_or_any(&self.resources, |resources| resources.matches(request));
        }
        !self.is_for_resources()
            && empty_or_any(&self.non_resource_urls, |url| match url.strip_suffix('*') {
                Some(prefix) => request.path.starts_with(prefix),
                None => url == request.path,
            })
    }
}

// === impl GroupResources ===

impl GroupResources {
    fn matches(&self, request: &AuthzAttributes<'_>) -> bool {
        let resource = request.resource;
        let subresource = request.subresource;
        (self.group == "*" || self.group == request.group)
            && empty_or_any(&self.resource_names, |name| name == request.name)
            && empty_or_any(&self.resources, |pattern| match pattern.split_once('/') {
                None => pattern == "*" || (pattern == resource && subresource.is_empty()),
                Some((name, "*")) => name == resource,
                Some((name, subresource_pattern)) => {
                    (name == "*" || name == resource)
                        && !subresource_pattern.is_empty()
                        && subresource_pattern == subresource
                }
            })
    }
}

fn empty_or_any<T>(list: &[T], matches: impl Fn(&T) -> bool) -> bool {
    list.is_empty() || list.iter().any(matches)
}
