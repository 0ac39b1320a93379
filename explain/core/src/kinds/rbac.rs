//! ServiceAccounts and bindings: denied requests, and bindings that do not grant what they are meant to.

use api::json::fields::text;
use api_typed::object::Object as _;
use apiserver_core::User;
use apiserver_core::denials::Denials;
use explain_types::fix::{Fix, Risk};
use explain_types::{Finding, ObjectId, Permission};
use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::Value;

use crate::context::{Context, ExplainResult};
use crate::near_match;
use crate::observation::DeniedRequest;

pub const GROUP: &str = "rbac.authorization.k8s.io";
/// Maximum number of ServiceAccounts for which a denied request is authorized.
const MAX_ACCOUNTS: usize = 64;
/// Maximum number of requests, rules and bindings that are shown.
const MAX_SHOWN: usize = 3;

pub fn explain_service_account(cx: &Context<'_>, account: &ServiceAccount) -> ExplainResult {
    let id = ObjectId::of(account);
    let denied = cx
        .denied_requests(account.namespace(), account.name())
        .unwrap_or_default();
    let denied: Vec<&DeniedRequest> = denied
        .iter()
        .filter(|request| !is_allowed(cx, &id, request))
        .collect();
    // The answer names the permissions that are missing. There are too many ClusterRoleBindings to read them always.
    let mut bindings = Vec::new();
    if !denied.is_empty() || id.name != "default" {
        bindings = cx
            .list_json(GROUP, "RoleBinding", &id.namespace)
            .unwrap_or_default();
    }
    if !denied.is_empty() {
        bindings.extend(
            cx.list_json(GROUP, "ClusterRoleBinding", "")
                .unwrap_or_default(),
        );
    }
    let (own, others): (Vec<&Value>, Vec<&Value>) = bindings
        .iter()
        .partition(|binding| accounts(binding).any(|(_, subject)| subject == id));
    let mut causes: Vec<Finding> = own
        .iter()
        .filter_map(|binding| missing_role(cx, binding))
        .collect();
    for binding in others {
        let mut alike = accounts(binding).filter(|(_, subject)| {
            subject.name == id.name
                || (!denied.is_empty()
                    && subject.namespace == id.namespace
                    && near_match::distance(&subject.name, &id.name).is_some())
        });
        causes.extend(
            alike.find_map(|(index, subject)| {
                missing_subject(cx, binding, index, &subject, Some(&id))
            }),
        );
    }
    let Some(first) = denied.first() else {
        return Ok(vec![if causes.is_empty() {
            Finding::healthy(
                "Exists",
                id,
                "exists, and none of its requests is known to be denied",
            )
        } else {
            Finding::notice(
                "BindingIneffective",
                id,
                "does not get a role that is meant for it",
            )
            .because(causes)
        }]);
    };
    let mut finding = Finding::notice(
        "RequestsDenied",
        id,
        format!("may not {}, which it has tried", describe(first)),
    );
    let further = denied.iter().skip(1).take(MAX_SHOWN);
    finding
        .evidence
        .extend(further.map(|request| format!("also denied: {}", describe(request))));
    if causes.is_empty() {
        finding
            .evidence
            .extend(own.iter().find_map(|binding| near_rule(cx, binding, first)));
        finding.evidence.extend(
            own.iter()
                .take(MAX_SHOWN)
                .map(|binding| grants(cx, binding)),
        );
        let kind = if first.namespace.is_empty() {
            "ClusterRole and a ClusterRoleBinding"
        } else {
            "Role and a RoleBinding there"
        };
        // A request alone is no reason to grant a permission, so this is only advice.
        finding = finding.fix(
            Fix::guess(format!("if it needs that, allow it with a {kind}"))
                .risk(Risk::WeakensSecurity),
        );
    }
    Ok(vec![finding.because(causes)])
}

pub fn explain_binding(cx: &Context<'_>, id: &ObjectId, binding: &Value) -> ExplainResult {
    let mut findings: Vec<Finding> = missing_role(cx, binding).into_iter().collect();
    for (index, subject) in accounts(binding) {
        let here = ObjectId {
            namespace: id.namespace.clone(),
            ..subject.clone()
        };
        let meant = if !here.namespace.is_empty() && exists(cx, &here) == Some(true) {
            Some(here)
        } else {
            cx.similar_name(&subject).map(|name| ObjectId {
                name,
                ..subject.clone()
            })
        };
        findings.extend(missing_subject(
            cx,
            binding,
            index,
            &subject,
            meant.as_ref(),
        ));
    }
    if findings.is_empty() {
        findings.push(
            Finding::healthy("Binds", id.clone(), "is in effect").evidence(grants(cx, binding)),
        );
    }
    Ok(findings)
}

/// Returns a request that is denied to an account, and the other accounts of its namespace that are allowed it.
pub fn allowed_accounts(cx: &Context<'_>, account: &ObjectId) -> Option<(String, Vec<String>)> {
    if !cx.may_list("", "serviceaccounts", &account.namespace) {
        return None;
    }
    let denied = cx.denied_requests(&account.namespace, &account.name).ok()?;
    let request = denied
        .iter()
        .find(|request| !is_allowed(cx, account, request))?;
    let mut names = cx.names("", "ServiceAccount", &account.namespace).ok()?;
    names.truncate(MAX_ACCOUNTS);
    names.retain(|name| {
        is_allowed(
            cx,
            &ObjectId::named::<ServiceAccount>(&account.namespace, name),
            request,
        )
    });
    names.truncate(MAX_SHOWN);
    (!names.is_empty()).then(|| (describe(request), names))
}

/// Whether a request would be allowed now. Without access to the roles, the denial stands.
fn is_allowed(cx: &Context<'_>, account: &ObjectId, request: &DeniedRequest) -> bool {
    let list =
        |resource: &str, namespace: &str| Permission::new("list", GROUP, resource, namespace);
    let namespace = request.namespace.as_str();
    let reads = [
        list("roles", namespace),
        list("rolebindings", namespace),
        list("clusterroles", ""),
        list("clusterrolebindings", ""),
    ];
    let Ok(state) = cx.unrestricted(&reads) else {
        return false;
    };
    !Denials::is_still_denied(
        &state,
        &User::service_account(&account.namespace, &account.name),
        request,
    )
}

fn describe(request: &DeniedRequest) -> String {
    let DeniedRequest {
        verb,
        group,
        resource,
        namespace,
        ..
    } = request;
    let permission = Permission::new(verb, group, resource, namespace);
    if group.is_empty() {
        permission.to_string()
    } else {
        format!("{permission} (API group {group})")
    }
}

fn exists(cx: &Context<'_>, id: &ObjectId) -> Option<bool> {
    Some(cx.get_json(id).ok()?.is_some())
}

fn id_of(binding: &Value) -> ObjectId {
    let namespace = text(&binding["metadata"]["namespace"]);
    let kind = if namespace.is_empty() {
        "ClusterRoleBinding"
    } else {
        "RoleBinding"
    };
    ObjectId::new(GROUP, kind, namespace, text(&binding["metadata"]["name"]))
}

fn role_of(binding: &Value) -> ObjectId {
    let kind = text(&binding["roleRef"]["kind"]);
    let namespace = if kind == "Role" {
        text(&binding["metadata"]["namespace"])
    } else {
        ""
    };
    ObjectId::new(GROUP, kind, namespace, text(&binding["roleRef"]["name"]))
}

/// Iterates over the ServiceAccounts among the subjects, with their positions.
fn accounts(binding: &Value) -> impl Iterator<Item = (usize, ObjectId)> {
    let subjects = binding["subjects"]
        .as_array()
        .into_iter()
        .flatten()
        .enumerate();
    subjects
        .filter(|(_, subject)| subject["kind"] == "ServiceAccount")
        .map(move |(index, subject)| {
            let namespace = subject["namespace"]
                .as_str()
                .filter(|namespace| !namespace.is_empty());
            let namespace = namespace.unwrap_or(text(&binding["metadata"]["namespace"]));
            (
                index,
                ObjectId::named::<ServiceAccount>(namespace, text(&subject["name"])),
            )
        })
}

/// Returns what a binding allows.
fn grants(cx: &Context<'_>, binding: &Value) -> String {
    let id = id_of(binding);
    let role = role_of(binding);
    let stored = cx.get_json(&role).ok().flatten().unwrap_or_default();
    let join = |list: &Value| {
        list.as_array()
            .into_iter()
            .flatten()
            .map(text)
            .collect::<Vec<_>>()
            .join(",")
    };
    let rules = stored["rules"]
        .as_array()
        .into_iter()
        .flatten()
        .take(MAX_SHOWN);
    let rules: Vec<String> = rules
        .map(|rule| {
            format!(
                "; {} {} of the API group {:?}",
                join(&rule["verbs"]),
                join(&rule["resources"]),
                join(&rule["apiGroups"])
            )
        })
        .collect();
    let scope = if id.namespace.is_empty() {
        String::new()
    } else {
        format!(", only in namespace {}", id.namespace)
    };
    format!("{id} grants {role}{scope}{}", rules.concat())
}

/// Returns the one field that keeps a rule of a binding from allowing a request for one of its resources.
fn near_rule(cx: &Context<'_>, binding: &Value, request: &DeniedRequest) -> Option<String> {
    let id = id_of(binding);
    let role = role_of(binding);
    let stored = cx.get_json(&role).ok()??;
    stored["rules"]
        .as_array()?
        .iter()
        .enumerate()
        .find_map(|(index, rule)| {
            let has = |field: &str, value: &str| {
                rule[field]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(text)
                    .any(|entry| entry == value || entry == "*")
            };
            let mut lacking = Vec::new();
            for (field, value) in [("apiGroups", &request.group), ("verbs", &request.verb)] {
                if !has(field, value) {
                    lacking.push(format!("rules[{index}].{field} of {role} lacks {value:?}"));
                }
            }
            if rule["resourceNames"]
                .as_array()
                .is_some_and(|names| !names.is_empty())
                && !has("resourceNames", &request.name)
            {
                lacking.push(format!(
                    "rules[{index}].resourceNames of {role} limits it to other objects"
                ));
            }
            if !id.namespace.is_empty() && id.namespace != request.namespace {
                lacking.push(format!("{id} applies only in namespace {}", id.namespace));
            }
            if lacking.len() != 1 || !has("resources", &request.resource) {
                return None;
            }
            let only = lacking.pop()?;
            Some(format!("a rule nearly allows it, but {only}"))
        })
}

fn missing_role(cx: &Context<'_>, binding: &Value) -> Option<Finding> {
    let role = role_of(binding);
    (!exists(cx, &role)?).then(|| {
        Finding::notice("RoleMissing", id_of(binding), "grants nothing")
            .field("roleRef")
            .because([cx.not_found(&role)])
            .advice("create the role, or create the binding again with another one; roleRef cannot change")
    })
}

/// Returns the finding that a subject does not exist. One that exists may be meant as it is, and is never replaced.
fn missing_subject(
    cx: &Context<'_>,
    binding: &Value,
    index: usize,
    subject: &ObjectId,
    meant: Option<&ObjectId>,
) -> Option<Finding> {
    if exists(cx, subject)? {
        return None;
    }
    let id = id_of(binding);
    let message = format!(
        "names the ServiceAccount {} in namespace {}, which does not exist",
        subject.name, subject.namespace
    );
    let finding =
        Finding::notice("SubjectMissing", id.clone(), message).evidence(grants(cx, binding));
    let Some(meant) = meant else {
        return Some(finding.field(format!("subjects[{index}]")));
    };
    let (part, value) = if meant.name == subject.name {
        ("namespace", &meant.namespace)
    } else {
        ("name", &meant.name)
    };
    let field = format!("subjects[{index}].{part}");
    let summary = format!(
        "bind {} to {meant} in namespace {}",
        role_of(binding),
        meant.namespace
    );
    // A tenant can create a ServiceAccount with the name that a binding in another namespace refers to.
    let fix = if meant.namespace == id.namespace {
        Fix::simulated(summary).set(id, field.as_str(), value.as_str())
    } else {
        Fix::guess(format!("{summary}, if you trust that namespace")).risk(Risk::WeakensSecurity)
    };
    Some(finding.field(field).fix(fix))
}

#[test]
fn fixtures() {
    crate::fixture::check(include_str!("testdata/rbac.txt"));
}
