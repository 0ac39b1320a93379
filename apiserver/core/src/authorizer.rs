//! Input and output of authorizers: the attributes of a request, and the decision.

use crate::request::RequestInfo;

/// Attributes of a request that needs authorization.
#[derive(Clone, Copy, Debug, Default)]
pub struct AuthzAttributes<'a> {
    /// The verb.
    pub verb: &'a str,
    /// Whether the request is for a resource. Otherwise it is for a path.
    pub is_resource: bool,
    /// The API group.
    pub group: &'a str,
    /// The resource.
    pub resource: &'a str,
    /// The subresource.
    pub subresource: &'a str,
    /// The namespace.
    pub namespace: &'a str,
    /// The name of the object.
    pub name: &'a str,
    /// The path, for non-resource requests.
    pub path: &'a str,
    /// The field selector of a collection request.
    pub field_selector: &'a str,
}

/// Decision of an authorizer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthzDecision {
    /// Allowed, with the reason.
    Allow(String),
    /// Not allowed by this authorizer, with the reason if there is one.
    NoOpinion(String),
}

// === impl AuthzAttributes ===

impl<'a> AuthzAttributes<'a> {
    /// Returns the attributes of a request for a resource, without a namespace and a name.
    pub fn new(verb: &'a str, group: &'a str, resource: &'a str) -> AuthzAttributes<'a> {
        AuthzAttributes {
            verb,
            is_resource: true,
            group,
            resource,
            ..AuthzAttributes::default()
        }
    }

    /// Limits the attributes to a namespace and an object. Both can be empty.
    pub fn at(self, namespace: &'a str, name: &'a str) -> AuthzAttributes<'a> {
        AuthzAttributes {
            namespace,
            name,
            ..self
        }
    }

    /// Returns the attributes of a request. `method_verb` is the lower-case HTTP method, the verb
    /// of non-resource requests.
    pub fn from_request(info: &'a RequestInfo, method_verb: &'a str) -> AuthzAttributes<'a> {
        if !info.is_resource {
            return AuthzAttributes {
                verb: method_verb,
                path: &info.path,
                ..AuthzAttributes::default()
            };
        }
        AuthzAttributes {
            verb: info.verb.as_str(),
            is_resource: true,
            group: &info.group,
            resource: &info.resource,
            subresource: &info.subresource,
            namespace: &info.namespace,
            name: &info.name,
            path: &info.path,
            field_selector: &info.options.field_selector,
        }
    }

    /// Returns the resource with its subresource, such as `pods/log`.
    pub fn full_resource(&self) -> String {
        if self.subresource.is_empty() {
            self.resource.to_owned()
        } else {
            format!("{}/{}", self.resource, self.subresource)
        }
    }
}

// === impl AuthzDecision ===

impl AuthzDecision {
    /// Whether the request is allowed.
    pub fn allowed(&self) -> bool {
        matches!(self, AuthzDecision::Allow(_))
    }
}
