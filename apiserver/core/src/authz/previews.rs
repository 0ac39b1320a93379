//! What a login for previews may do beyond the RoleBindings in its namespaces (ADR 081).

use admin_types::logins::preview_prefix;
use api::kinds;
use api_typed::preview::CREATOR;
use store_core::Snapshot;

use crate::authorizer::AuthzAttributes;
use crate::user::User;
use crate::{json_scan, storage_keys};

/// Returns whether the user is a login for previews that may make the request. The admission plugin
/// Preview limits the content of its writes.
pub(super) fn allows(snapshot: &Snapshot, user: &User, attributes: &AuthzAttributes<'_>) -> bool {
    let Some(prefix) = preview_prefix(&user.name) else {
        return false;
    };
    let AuthzAttributes {
        verb,
        group,
        resource,
        subresource,
        ..
    } = *attributes;
    let namespaces = kinds::NAMESPACE.names.plural;
    let is_namespace = group.is_empty() && resource == namespaces && subresource.is_empty();
    if is_namespace && verb == "create" {
        return true;
    }

    let name = if is_namespace {
        attributes.name
    } else {
        attributes.namespace
    };
    if !name.starts_with(prefix) {
        return false;
    }

    // `orlop deploy` reads before it creates its namespace, so reads in a missing namespace are
    // allowed. Watches are not: they could still be open when somebody else creates the namespace.
    let Some(entry) = snapshot.get(&storage_keys::namespace_object(name)) else {
        let is_read = matches!(verb, "get" | "list") && subresource.is_empty();
        return is_read || (is_namespace && matches!(verb, "get" | "delete"));
    };

    let stored = entry.value();
    let creator = json_scan::text(&stored, &["metadata", "annotations", CREATOR]);
    let is_creator = creator.as_deref() == Some(user.name.as_str());
    is_namespace && is_creator && matches!(verb, "get" | "patch" | "delete")
}
