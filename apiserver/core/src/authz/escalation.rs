//! RBAC privilege escalation check: users can grant only permissions that they have themselves.
//!
//! A granted rule may be covered by several of the user's rules together. So it is split into
//! *pieces*, rules for one verb on one resource or path, and each piece must be covered by a single
//! rule. The verbs `escalate` and `bind` exempt a user from the check.

use api::json::fields::items;
use api::kind::Kind;
use api::kinds;
use api::status::Status;
use api::work;
use serde_json::Value;

use super::{AuthzAttributes, authorize};
use crate::cluster_state::rbac::{GROUP, PolicyRule, RoleRef, path_matches, resource_matches};
use crate::errors::ApiError;
use crate::object::meta;
use crate::request_context::RequestContext;
use crate::user::MASTERS;

/// Maximum number of combinations of verb, resource and name that are checked for one role.
const MAX_PIECES: usize = 20_000;
/// Maximum number of missing permissions in an error message.
const MAX_REPORTED: usize = 100;
/// Work of comparing two rules, as [`work::charge`] measures it.
const RULE_WORK: usize = 64;

/// Checks the write of a role or binding.
pub(crate) fn check(
    call: &RequestContext<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    if call.user.in_group(MASTERS) {
        return Ok(());
    }

    let is_one_of = |kinds: [&Kind; 2]| kinds.into_iter().any(|kind| call.is(kind));
    let is_role = is_one_of([kinds::ROLE, kinds::CLUSTER_ROLE]);
    let is_binding = is_one_of([kinds::ROLE_BINDING, kinds::CLUSTER_ROLE_BINDING]);
    if is_role {
        check_role(call, new, old)
    } else if is_binding {
        check_binding(call, new, old)
    } else {
        Ok(())
    }
}

fn check_role(call: &RequestContext<'_>, new: &Value, old: Option<&Value>) -> Result<(), ApiError> {
    let unchanged = old.is_some_and(|old| {
        old["rules"] == new["rules"] && old["aggregationRule"] == new["aggregationRule"]
    });
    if unchanged || is_allowed(call, "escalate", &call.resource.plural, meta(new, "name")) {
        return Ok(());
    }

    // An aggregated role can collect the rules of any other role.
    if new["aggregationRule"].is_object() {
        return check_covered(call, new, &everything());
    }
    check_covered(call, new, &parse_rules(&new["rules"]))
}

fn check_binding(
    call: &RequestContext<'_>,
    new: &Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    if old.is_some_and(|old| old["roleRef"] == new["roleRef"] && old["subjects"] == new["subjects"])
    {
        return Ok(());
    }

    let text = |field: &str| {
        new["roleRef"][field]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    let reference = RoleRef {
        kind: text("kind"),
        name: text("name"),
    };
    let granted_kind = if reference.kind == kinds::ROLE.names.kind {
        kinds::ROLE
    } else {
        kinds::CLUSTER_ROLE
    };
    let resource = granted_kind.names.plural;
    if may_bind(call, resource, &reference.name) {
        return Ok(());
    }

    let Some(granted) = call
        .state
        .derived
        .rules()
        .role(&reference, call.namespace())
    else {
        let roles = api::status::GroupResource {
            group: GROUP,
            resource,
        };
        return Err(Status::not_found(roles, &reference.name).into());
    };
    check_covered(call, new, granted)
}

/// Whether the user may bind a role of this resource without having its permissions.
pub(crate) fn may_bind(call: &RequestContext<'_>, resource: &str, name: &str) -> bool {
    is_allowed(call, "bind", resource, name)
}

/// Checks that the user has the permissions of a role, which need not be stored.
pub(crate) fn check_binding_to(
    call: &RequestContext<'_>,
    binding: &Value,
    role: &Value,
) -> Result<(), ApiError> {
    check_covered(call, binding, &parse_rules(&role["rules"]))
}

/// Returns rules that allow every request.
pub(crate) fn everything() -> Vec<PolicyRule> {
    let wildcard = || vec!["*".to_owned()];
    vec![
        PolicyRule {
            verbs: wildcard(),
            api_groups: wildcard(),
            resources: wildcard(),
            ..PolicyRule::default()
        },
        PolicyRule {
            verbs: wildcard(),
            non_resource_urls: wildcard(),
            ..PolicyRule::default()
        },
    ]
}

fn parse_rules(value: &Value) -> Vec<PolicyRule> {
    // Error ignored: the authorizer decodes the same type, and a role with an invalid rule grants
    // nothing.
    items(value)
        .iter()
        .filter_map(|rule| serde_json::from_value(rule.clone()).ok())
        .collect()
}

fn is_allowed(call: &RequestContext<'_>, verb: &str, resource: &str, name: &str) -> bool {
    let attributes = AuthzAttributes::new(verb, GROUP, resource).at(call.namespace(), name);
    authorize(&call.state, call.user, &attributes).allowed()
}

/// Fails unless the user holds all `granted` permissions. `new` is the object that grants them.
fn check_covered(
    call: &RequestContext<'_>,
    new: &Value,
    granted: &[PolicyRule],
) -> Result<(), ApiError> {
    let user_rules = call
        .state
        .derived
        .rules()
        .rules_of(call.user, call.namespace());
    let is_held = |rule: &PolicyRule| {
        work::charge(user_rules.len() * RULE_WORK);
        user_rules.iter().any(|held| covers(held, rule))
    };

    // Most rules are covered by one that the user has. Only the others have to be split.
    let uncovered_rules: Vec<&PolicyRule> = granted
        .iter()
        .filter(|rule| !rule.non_resource_urls.is_empty() || !is_held(rule))
        .collect();
    let pieces = uncovered_rules
        .iter()
        .fold(0usize, |sum, rule| sum.saturating_add(piece_count(rule)));
    if pieces > MAX_PIECES {
        let why = format!(
            "cannot check whether user {:?} has these permissions: the rules stand for {pieces} \
             combinations of verb, resource and name; at most {MAX_PIECES} can be checked",
            call.user.name
        );
        return Err(call.forbidden(meta(new, "name"), why));
    }

    let mut missing: Vec<String> = uncovered_rules
        .into_iter()
        .flat_map(split)
        .filter(|rule| !is_held(rule))
        .map(|rule| format_rule(&rule))
        .collect();
    if missing.len() > MAX_REPORTED {
        let more = missing.len() - MAX_REPORTED;
        missing.truncate(MAX_REPORTED);
        missing.push(format!("and {more} more"));
    }
    if missing.is_empty() {
        return Ok(());
    }
    let why = format!(
        "user {:?} (groups={:?}) is attempting to grant RBAC permissions not currently held:\n{}",
        call.user.name,
        call.user.groups,
        missing.join("\n")
    );
    Err(call.forbidden(meta(new, "name"), why))
}

/// Returns the number of rules that [`split`] returns.
fn piece_count(rule: &PolicyRule) -> usize {
    let resources = [
        rule.api_groups.len(),
        rule.resources.len(),
        rule.resource_names.len().max(1),
    ];
    let resources = resources.into_iter().fold(1, usize::saturating_mul);
    rule.verbs
        .len()
        .saturating_mul(resources.saturating_add(rule.non_resource_urls.len()))
}

/// Splits a rule into rules for one verb on one resource or path each.
fn split(rule: &PolicyRule) -> Vec<PolicyRule> {
    let mut pieces = Vec::new();
    let names: Vec<Vec<String>> = match rule.resource_names.as_slice() {
        [] => vec![Vec::new()],
        names => names.iter().map(|name| vec![name.clone()]).collect(),
    };
    for verb in &rule.verbs {
        for group in &rule.api_groups {
            for resource in &rule.resources {
                pieces.extend(names.iter().map(|names| PolicyRule {
                    verbs: vec![verb.clone()],
                    api_groups: vec![group.clone()],
                    resources: vec![resource.clone()],
                    resource_names: names.clone(),
                    non_resource_urls: Vec::new(),
                }));
            }
        }
        pieces.extend(rule.non_resource_urls.iter().map(|url| PolicyRule {
            verbs: vec![verb.clone()],
            non_resource_urls: vec![url.clone()],
            ..PolicyRule::default()
        }));
    }
    pieces
}

/// Whether a rule of the user covers a rule for one verb and one resource or path.
fn covers(held: &PolicyRule, piece: &PolicyRule) -> bool {
    let covers_all = |held: &[String], piece: &[String]| {
        piece.iter().all(|value| {
            held.iter()
                .any(|allowed| allowed == "*" || allowed == value)
        })
    };
    if !covers_all(&held.verbs, &piece.verbs) {
        return false;
    }
    if let Some(url) = piece.non_resource_urls.first() {
        return held
            .non_resource_urls
            .iter()
            .any(|pattern| pattern == url || path_matches(pattern, url));
    }

    let covers_names = held.resource_names.is_empty()
        || (!piece.resource_names.is_empty()
            && piece
                .resource_names
                .iter()
                .all(|name| held.resource_names.contains(name)));
    covers_names
        && covers_all(&held.api_groups, &piece.api_groups)
        && piece.resources.iter().all(|resource| {
            let (parent, subresource) = resource.split_once('/').unwrap_or((resource, ""));
            held.resources.iter().any(|allowed| {
                allowed == resource || resource_matches(allowed, parent, subresource)
            })
        })
}

fn format_rule(rule: &PolicyRule) -> String {
    let quoted = |list: &[String]| {
        list.iter()
            .map(|item| format!("{item:?}"))
            .collect::<Vec<_>>()
            .join(" ")
    };
    let mut parts = Vec::new();
    for (name, list) in [
        ("APIGroups", &rule.api_groups),
        ("Resources", &rule.resources),
        ("ResourceNames", &rule.resource_names),
        ("NonResourceURLs", &rule.non_resource_urls),
        ("Verbs", &rule.verbs),
    ] {
        if !list.is_empty() {
            parts.push(format!("{name}:[{}]", quoted(list)));
        }
    }
    format!("{{{}}}", parts.join(", "))
}
