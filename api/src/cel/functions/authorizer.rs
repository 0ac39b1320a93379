//! Kubernetes' `authorizer` library: authorization checks in expressions.

use std::fmt;
use std::sync::Arc;

use super::super::value::{CelValue, EvalError, EvalResult};
use super::{Cost, FunctionDef, ONE, OpaqueValue, opaque, text};

/// Makes the authorization decisions for expressions.
pub trait AccessChecker: fmt::Debug + Send + Sync {
    /// Checks access for the user who makes the request, or for a service account given as (namespace, name).
    fn decide(
        &self,
        account: Option<(&str, &str)>,
        attributes: &AccessAttributes,
    ) -> AccessDecision;
}

/// Attributes of an authorization check.
#[derive(Clone, Debug, Default)]
pub struct AccessAttributes {
    /// Verb of the API, or HTTP method in lower case if `path` is set.
    pub verb: String,
    /// Non-resource path; empty for resources.
    pub path: String,
    /// API group.
    pub group: String,
    /// Resource.
    pub resource: String,
    /// Subresource.
    pub subresource: String,
    /// Namespace.
    pub namespace: String,
    /// Object name.
    pub name: String,
    /// Field selector of a request for a collection.
    pub field_selector: String,
}

/// Authorization decision.
#[derive(Clone, Debug, Default)]
pub struct AccessDecision {
    /// Whether access is allowed.
    pub allowed: bool,
    /// Reason of the decision.
    pub reason: String,
}

/// Value of the variable `authorizer`.
#[derive(Clone, Debug)]
pub struct Authorizer<'a> {
    checker: &'a dyn AccessChecker,
    account: Option<Arc<(String, String)>>,
}

/// Authorization check that an expression builds step by step.
#[derive(Clone, Debug)]
pub struct AccessCheck<'a> {
    authorizer: Authorizer<'a>,
    attributes: AccessAttributes,
}

/// Cost of an authorization check. The per-call limit allows two.
const CHECK: Cost = Cost::Fixed(350_000);

pub(super) const FUNCTIONS: &[FunctionDef] = &[
    ("Authorizer.path(string) PathCheck", ONE, |a| {
        let authorizer = authorizer(&a[0])?.clone();
        let path = non_empty(&a[1], "path")?;
        let attributes = AccessAttributes {
            path,
            ..AccessAttributes::default()
        };
        Ok(CelValue::Opaque(OpaqueValue::PathCheck(Arc::new(
            AccessCheck {
                authorizer,
                attributes,
            },
        ))))
    }),
    ("Authorizer.group(string) GroupCheck", ONE, |a| {
        let authorizer = authorizer(&a[0])?.clone();
        let attributes = AccessAttributes {
            group: text(&a[1])?.to_owned(),
            ..AccessAttributes::default()
        };
        Ok(CelValue::Opaque(OpaqueValue::GroupCheck(Arc::new(
            AccessCheck {
                authorizer,
                attributes,
            },
        ))))
    }),
    (
        "Authorizer.serviceAccount(string, string) Authorizer",
        ONE,
        |a| {
            let namespace = text(&a[1])?;
            let name = text(&a[2])?;
            if !crate::names::is_dns1123_subdomain(name) {
                return EvalError::other("Invalid service account name");
            }
            if !crate::names::is_dns1123_label(namespace) {
                return EvalError::other("Invalid service account namespace");
            }
            let account = Some(Arc::new((namespace.to_owned(), name.to_owned())));
            Ok(CelValue::Opaque(OpaqueValue::Authorizer(Authorizer {
                account,
                ..authorizer(&a[0])?.clone()
            })))
        },
    ),
    ("GroupCheck.resource(string) ResourceCheck", ONE, |a| {
        let OpaqueValue::GroupCheck(check) = opaque(&a[0])? else {
            return Err(EvalError::NoOverload);
        };
        let mut check = (**check).clone();
        check.attributes.resource = non_empty(&a[1], "resource")?;
        Ok(CelValue::Opaque(OpaqueValue::ResourceCheck(Arc::new(
            check,
        ))))
    }),
    (
        "ResourceCheck.subresource(string) ResourceCheck",
        ONE,
        |a| with_attribute(a, |attributes| &mut attributes.subresource),
    ),
    ("ResourceCheck.namespace(string) ResourceCheck", ONE, |a| {
        with_attribute(a, |attributes| &mut attributes.namespace)
    }),
    ("ResourceCheck.name(string) ResourceCheck", ONE, |a| {
        with_attribute(a, |attributes| &mut attributes.name)
    }),
    (
        "ResourceCheck.fieldSelector(string) ResourceCheck",
        ONE,
        |a| with_attribute(a, |attributes| &mut attributes.field_selector),
    ),
    // Neither RBAC nor the node authorizer evaluates label selectors.
    (
        "ResourceCheck.labelSelector(string) ResourceCheck",
        ONE,
        |a| Ok(a[0].clone()),
    ),
    ("PathCheck.check(string) Decision", CHECK, check),
    ("ResourceCheck.check(string) Decision", CHECK, check),
    ("Decision.allowed() bool", ONE, |a| {
        Ok(CelValue::Bool(decision(&a[0])?.allowed))
    }),
    ("Decision.reason() string", ONE, |a| {
        Ok(CelValue::text(&decision(&a[0])?.reason))
    }),
    // The server decides from its own state, so a check cannot fail.
    ("Decision.errored() bool", ONE, |a| {
        decision(&a[0]).map(|_| CelValue::Bool(false))
    }),
    ("Decision.error() string", ONE, |a| {
        decision(&a[0]).map(|_| CelValue::text(""))
    }),
];

// === impl CelValue ===

impl<'a> CelValue<'a> {
    /// Returns the value of the variable `authorizer`.
    pub fn authorizer(checker: &'a dyn AccessChecker) -> CelValue<'a> {
        CelValue::Opaque(OpaqueValue::Authorizer(Authorizer {
            checker,
            account: None,
        }))
    }

    /// Returns the value of `authorizer.requestResource`: a check of the request's resource without a verb.
    pub fn request_resource(
        checker: &'a dyn AccessChecker,
        attributes: AccessAttributes,
    ) -> CelValue<'a> {
        let authorizer = Authorizer {
            checker,
            account: None,
        };
        CelValue::Opaque(OpaqueValue::ResourceCheck(Arc::new(AccessCheck {
            authorizer,
            attributes,
        })))
    }
}

fn authorizer<'v, 'a>(value: &'v CelValue<'a>) -> Result<&'v Authorizer<'a>, EvalError> {
    match opaque(value)? {
        OpaqueValue::Authorizer(authorizer) => Ok(authorizer),
        _ => Err(EvalError::NoOverload),
    }
}

fn decision<'v>(value: &'v CelValue<'_>) -> Result<&'v AccessDecision, EvalError> {
    match opaque(value)? {
        OpaqueValue::Decision(decision) => Ok(decision),
        _ => Err(EvalError::NoOverload),
    }
}

fn non_empty(value: &CelValue<'_>, what: &str) -> Result<String, EvalError> {
    match text(value)? {
        text if text.trim().is_empty() => {
            Err(EvalError::Other(format!("{what} must not be empty")))
        }
        text => Ok(text.to_owned()),
    }
}

fn with_attribute<'a>(
    a: &[CelValue<'a>],
    field: fn(&mut AccessAttributes) -> &mut String,
) -> EvalResult<'a> {
    let OpaqueValue::ResourceCheck(check) = opaque(&a[0])? else {
        return Err(EvalError::NoOverload);
    };
    let mut check = (**check).clone();
    *field(&mut check.attributes) = text(&a[1])?.to_owned();
    Ok(CelValue::Opaque(OpaqueValue::ResourceCheck(Arc::new(
        check,
    ))))
}

fn check<'a>(a: &[CelValue<'a>]) -> EvalResult<'a> {
    let (OpaqueValue::PathCheck(check) | OpaqueValue::ResourceCheck(check)) = opaque(&a[0])? else {
        return Err(EvalError::NoOverload);
    };
    let attributes = AccessAttributes {
        verb: text(&a[1])?.to_owned(),
        ..check.attributes.clone()
    };
    let account = check
        .authorizer
        .account
        .as_deref()
        .map(|(namespace, name)| (&**namespace, &**name));
    let decision = check.authorizer.checker.decide(account, &attributes);
    Ok(CelValue::Opaque(OpaqueValue::Decision(Arc::new(decision))))
}
