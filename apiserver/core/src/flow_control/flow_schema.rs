//! FlowSchemas: which requests a schema matches, and to which flow each request belongs.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use api::json::fields::items;
use http::HeaderValue;
use serde_json::Value;

use crate::object::{self, strings};
use crate::request::RequestInfo;
use crate::user::User;

const WILDCARD: &str = "*";

/// A parsed FlowSchema.
pub(super) struct FlowSchema {
    pub(super) name: String,
    pub(super) uid: Option<HeaderValue>,
    pub(super) precedence: u64,
    /// Name of the priority level.
    pub(super) level: String,
    distinguisher: Option<Distinguisher>,
    rules: Vec<Rule>,
}

#[derive(Clone, Copy)]
enum Distinguisher {
    User,
    Namespace,
}

struct Rule {
    subjects: Vec<Subject>,
    resources: Vec<ResourceRule>,
    paths: Vec<PathRule>,
}

enum Subject {
    User(String),
    Group(String),
    /// Start of the user names of all service accounts in a namespace.
    UserPrefix(String),
}

struct ResourceRule {
    verbs: Vec<String>,
    groups: Vec<String>,
    resources: Vec<String>,
    namespaces: Vec<String>,
    cluster_scope: bool,
}

struct PathRule {
    verbs: Vec<String>,
    paths: Vec<String>,
}

// === impl FlowSchema ===

impl FlowSchema {
    pub(super) fn read(schema: &Value) -> FlowSchema {
        let spec = &schema["spec"];
        FlowSchema {
            name: object::meta(schema, "name").to_owned(),
            uid: uid(schema),
            precedence: spec["matchingPrecedence"].as_u64().unwrap_or(u64::MAX),
            level: spec["priorityLevelConfiguration"]["name"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            distinguisher: match spec["distinguisherMethod"]["type"].as_str() {
                Some("ByUser") => Some(Distinguisher::User),
                Some("ByNamespace") => Some(Distinguisher::Namespace),
                _ => None,
            },
            rules: items(&spec["rules"]).iter().map(Rule::read).collect(),
        }
    }

    pub(super) fn matches(&self, user: &User, info: &RequestInfo) -> bool {
        self.rules.iter().any(|rule| rule.matches(user, info))
    }

    /// Returns the hash that identifies the flow of a request.
    pub(super) fn flow(&self, user: &User, info: &RequestInfo) -> u64 {
        let distinguisher = match self.distinguisher {
            Some(Distinguisher::User) => user.name.as_str(),
            Some(Distinguisher::Namespace) => info.namespace.as_str(),
            None => "",
        };
        let mut hasher = DefaultHasher::new();
        (self.name.as_str(), distinguisher).hash(&mut hasher);
        hasher.finish()
    }
}

// === impl Rule ===

impl Rule {
    fn read(rule: &Value) -> Rule {
        let resource = |rule: &Value| ResourceRule {
            verbs: strings(&rule["verbs"]),
            groups: strings(&rule["apiGroups"]),
            resources: strings(&rule["resources"]),
            namespaces: strings(&rule["namespaces"]),
            cluster_scope: rule["clusterScope"] == true,
        };
        let path = |rule: &Value| PathRule {
            verbs: strings(&rule["verbs"]),
            paths: strings(&rule["nonResourceURLs"]),
        };

        Rule {
            subjects: items(&rule["subjects"])
                .iter()
                .filter_map(Subject::read)
                .collect(),
            resources: items(&rule["resourceRules"]).iter().map(resource).collect(),
            paths: items(&rule["nonResourceRules"]).iter().map(path).collect(),
        }
    }

    fn matches(&self, user: &User, info: &RequestInfo) -> bool {
        if !self.subjects.iter().any(|subject| subject.matches(user)) {
            return false;
        }
        if info.is_resource {
            self.resources.iter().any(|rule| rule.matches(info))
        } else {
            self.paths.iter().any(|rule| rule.matches(info))
        }
    }
}

// === impl Subject ===

impl Subject {
    /// Parses a subject. The field that has a value is the one that `kind` names: validation
    /// ensures it.
    fn read(subject: &Value) -> Option<Subject> {
        if let Some(name) = subject["user"]["name"].as_str() {
            return Some(Subject::User(name.to_owned()));
        }
        if let Some(name) = subject["group"]["name"].as_str() {
            return Some(Subject::Group(name.to_owned()));
        }

        let account = &subject["serviceAccount"];
        let user =
            |name: &str| Some(User::service_account(account["namespace"].as_str()?, name).name);
        match account["name"].as_str()? {
            WILDCARD => user("").map(Subject::UserPrefix),
            name => user(name).map(Subject::User),
        }
    }

    fn matches(&self, user: &User) -> bool {
        match self {
            Subject::User(name) => name == WILDCARD || *name == user.name,
            Subject::Group(name) => name == WILDCARD || user.in_group(name),
            Subject::UserPrefix(prefix) => user.name.starts_with(prefix.as_str()),
        }
    }
}

// === impl ResourceRule ===

impl ResourceRule {
    fn matches(&self, info: &RequestInfo) -> bool {
        let matches_resource = |entry: &String| {
            let (resource, subresource) = entry.split_once('/').unwrap_or((entry.as_str(), ""));
            entry == WILDCARD || (resource == info.resource && subresource == info.subresource)
        };
        let in_scope = if info.namespace.is_empty() {
            self.cluster_scope
        } else {
            matches_any(&self.namespaces, &info.namespace)
        };
        in_scope
            && matches_any(&self.verbs, info.verb.as_str())
            && matches_any(&self.groups, &info.group)
            && self.resources.iter().any(matches_resource)
    }
}

// === impl PathRule ===

impl PathRule {
    /// An entry matches its own path and the paths below it, with or without a final `/*`.
    fn matches(&self, info: &RequestInfo) -> bool {
        let matches_verb =
            |verb: &String| verb == WILDCARD || verb.eq_ignore_ascii_case(info.method.as_str());
        let matches_path = |entry: &String| {
            let parent = entry.trim_end_matches('*').trim_end_matches('/');
            *entry == info.path
                || info
                    .path
                    .strip_prefix(parent)
                    .is_some_and(|rest| rest.starts_with('/'))
        };
        self.verbs.iter().any(matches_verb) && self.paths.iter().any(matches_path)
    }
}

/// Returns the UID of an object as the value of a header.
pub(super) fn uid(object: &Value) -> Option<HeaderValue> {
    HeaderValue::from_str(object["metadata"]["uid"].as_str()?).ok()
}

fn matches_any(entries: &[String], value: &str) -> bool {
    entries
        .iter()
        .any(|entry| entry == WILDCARD || entry == value)
}
