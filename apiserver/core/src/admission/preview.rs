//! Preview: admits previews, which are namespaces that are deleted when their TTL expires (ADR
//! 081). Kubernetes does not have this plugin.
//!
//! The plugin records when the lifetime of a preview starts, and keeps existing namespaces from
//! becoming previews. It also restricts a *login for previews*, a user who may manage only the
//! previews that they have created.

use admin_types::logins::preview_prefix;
use api::registry::ResourceRegistry;
use api_typed::preview::{CREATOR, RENEWED, TTL};
use store_core::{Compare, Condition, Txn};

use super::plugin::prelude::*;
use crate::authorizer::AuthzAttributes;
use crate::{authz, errors, json_scan, storage_keys, system_objects};

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.call.is(kinds::NAMESPACE),
    mutate,
    validate,
};

/// Maximum lifetime of the previews of a login.
const MAX_TTL_SECONDS: u32 = 30 * 24 * 3600;
/// Maximum number of previews of a login.
const MAX_PREVIEWS: usize = 20;
/// Key that each creation by a login writes, so that concurrent ones cannot exceed the limit.
const CREATION_LOCK_KEY: &str = "/claims/previews";

fn annotation<'a>(namespace: &'a Value, key: &str) -> Option<&'a str> {
    namespace["metadata"]["annotations"][key].as_str()
}

fn mutate(admission: &mut Admission<'_>, new: &mut Value) -> PlanResult<()> {
    let user = &admission.call.user.name;
    let is_new = admission.creates(kinds::NAMESPACE);
    let Some(ttl) = annotation(new, TTL).map(str::to_owned) else {
        return Ok(());
    };

    // Labels could select the namespace for the NetworkPolicies and Gateways of others, and
    // finalizers could keep it.
    if is_new && preview_prefix(user).is_some() {
        let name = meta(new, "name").to_owned();
        let labels = json!({
            "kubernetes.io/metadata.name": name,
            "pod-security.kubernetes.io/enforce": "baseline",
        });
        new["metadata"] =
            json!({"name": name, "labels": labels, "annotations": {TTL: ttl, CREATOR: user}});
        new["spec"] = json!({});
    }

    let is_renewed =
        is_new || annotation(new, RENEWED) != annotation(admission.attributes.old, RENEWED);
    let annotations = object::map_field_mut(object::meta_mut(new), "annotations");
    if admission.is_restore {
        // Whoever restores a namespace wants to keep it.
        annotations.retain(|key, _| ![TTL, RENEWED, CREATOR].contains(&key.as_str()));
    } else if is_renewed {
        annotations.insert(RENEWED.to_owned(), admission.call.now.to_string().into());
    }
    Ok(())
}

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let user = &admission.call.user.name;
    if let Some(why) = refusal(user, admission.attributes.old, new) {
        return Err(admission.forbidden(new, why));
    }

    // An expiry is a deletion, so it needs the same permission.
    if annotation(new, TTL)
        .is_some_and(|ttl| Some(ttl) != annotation(admission.attributes.old, TTL))
    {
        let name = meta(new, "name");
        let deletion = AuthzAttributes::new("delete", "", kinds::NAMESPACE.names.plural);
        let deletion = AuthzAttributes {
            name,
            namespace: name,
            ..deletion
        };
        authz::check(&admission.call.state, admission.call.user, &deletion)?;
    }

    if admission.creates(kinds::NAMESPACE) && preview_prefix(user).is_some() {
        return grant_edit_role(admission, new);
    }
    Ok(())
}

/// Returns why a user may not write a namespace. `old` is null for a creation, and `new` for a
/// deletion.
fn refusal(user: &str, old: &Value, new: &Value) -> Option<String> {
    let ttl = annotation(new, TTL).map(str::parse::<u32>);
    if matches!(ttl, Some(Ok(0) | Err(_))) {
        return Some(format!(
            "the annotation {TTL} must be a positive number of seconds"
        ));
    }
    if ttl.is_some() && !old.is_null() && annotation(old, TTL).is_none() {
        return Some("it has no expiry, and only a new namespace can get one".to_owned());
    }

    // The remaining rules apply only to logins for previews.
    let prefix = preview_prefix(user)?;
    let existing = if old.is_null() { new } else { old };
    let has_allowed_ttl = new.is_null() || matches!(ttl, Some(Ok(..=MAX_TTL_SECONDS)));
    let belongs_to_login =
        meta(existing, "name").starts_with(prefix) && annotation(existing, CREATOR) == Some(user);
    if !belongs_to_login || !has_allowed_ttl || annotation(existing, TTL).is_none() {
        return Some(format!(
            "this login only has its own namespaces {prefix}*, with a --ttl up to 720h"
        ));
    }

    if !new.is_null() && fixed_metadata(new) != fixed_metadata(existing) {
        return Some("this login can only change the expiry".to_owned());
    }
    None
}

/// Returns the metadata that a login for previews cannot change.
fn fixed_metadata(namespace: &Value) -> [Value; 4] {
    let mut fields = ["annotations", "labels", "finalizers", "ownerReferences"]
        .map(|field| namespace["metadata"][field].clone());
    let [annotations, ..] = &mut fields;
    object::map_of(annotations).retain(|key, _| key != TTL && key != RENEWED);
    fields
}

/// Gives the login the role `edit` in its new namespace. Fails if the login has too many previews.
fn grant_edit_role(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let call = admission.call;
    let snapshot = call.state.snapshot;
    let prefix = storage_keys::prefix("", kinds::NAMESPACE.names.plural);
    let previews = snapshot.prefix(prefix.as_bytes()).filter(|(_, entry)| {
        json_scan::text(&entry.value(), &["metadata", "annotations", CREATOR]).as_deref()
            == Some(call.user.name.as_str())
    });
    if previews.count() >= MAX_PREVIEWS {
        let why =
            format!("this login has {MAX_PREVIEWS} previews; run `orlop delete namespace NAME`");
        return Err(admission.forbidden(new, why));
    }

    let expect = snapshot
        .get(CREATION_LOCK_KEY.as_bytes())
        .map_or(Condition::Absent, |entry| {
            Condition::Revision(entry.mod_revision)
        });
    admission.txn.compares.push(Compare {
        key: CREATION_LOCK_KEY.into(),
        expect,
    });
    admission
        .txn
        .ops
        .extend(Txn::put(CREATION_LOCK_KEY, "").ops);

    let names = &kinds::ROLE_BINDING.names;
    let bindings = ResourceRegistry::builtin().by_type("rbac.authorization.k8s.io/v1", names.kind);
    let bindings = bindings.ok_or_else(|| errors::internal("RoleBindings are not served"))?;
    let binding = json!({
        "metadata": {"name": "orlop-preview", "namespace": meta(new, "name")},
        "roleRef": {
            "apiGroup": names.group,
            "kind": kinds::CLUSTER_ROLE.names.kind,
            "name": "edit",
        },
        "subjects": [{"apiGroup": names.group, "kind": "User", "name": call.user.name}],
    });
    // Admission has no random numbers, so the UID is derived from the UID of the namespace.
    let uid = format!(
        "00000000{}",
        meta(new, "uid").trim_start_matches(|c: char| c != '-')
    );
    admission.txn.ops.push(system_objects::put_object(
        bindings, binding, &uid, call.now,
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOGIN: &str = "system:orlop:login:shop-pr-*:ci";

    fn namespace(name: &str, ttl: Option<&str>, creator: &str) -> Value {
        json!({"metadata": {"name": name, "annotations": {TTL: ttl, CREATOR: creator}}})
    }

    #[test]
    fn only_a_new_namespace_gets_an_expiry() {
        let preview = namespace("shop", Some("60"), "");
        let permanent = namespace("shop", None, "");
        assert_eq!(refusal("ada", &Value::Null, &preview), None);
        assert_eq!(refusal("ada", &preview, &permanent), None);
        assert!(refusal("ada", &permanent, &preview).is_some());
        assert!(refusal("ada", &Value::Null, &namespace("shop", Some("0"), "")).is_some());
    }

    #[test]
    fn login_only_creates_renews_and_deletes_its_own_previews() {
        let own = namespace("shop-pr-1", Some("60"), LOGIN);
        let kept = namespace("shop-pr-1", None, LOGIN);
        let mut labelled = own.clone();
        labelled["metadata"]["labels"] = json!({"a": "b"});

        for (old, new, is_allowed) in [
            (&Value::Null, &own, true),
            (&own, &namespace("shop-pr-1", Some("2592000"), LOGIN), true),
            (&own, &Value::Null, true),
            (&own, &namespace("shop-pr-1", Some("2592001"), LOGIN), false),
            (&own, &labelled, false),
            (&own, &kept, false),
            (&kept, &Value::Null, false),
            (&Value::Null, &namespace("shop", Some("60"), LOGIN), false),
            (
                &namespace("shop-pr-1", Some("60"), "other"),
                &Value::Null,
                false,
            ),
        ] {
            assert_eq!(
                refusal(LOGIN, old, new).is_none(),
                is_allowed,
                "{old} {new}"
            );
        }
    }
}
