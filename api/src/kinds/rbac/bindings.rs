//! What RoleBindings and ClusterRoleBindings share.

use crate::kinds::prelude::*;

const GROUP: &str = "rbac.authorization.k8s.io";

pub fn set_defaults(map: &mut JsonObject) {
    if let Some(role) = child(map, "roleRef") {
        set_default_if_zero(role, "apiGroup", GROUP);
    }
    each(map, "subjects", |subject| {
        if matches!(text_in(subject, "kind"), "User" | "Group") {
            set_default(subject, "apiGroup", GROUP);
        }
    });
}

pub fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let role = &object["roleRef"];
    let subjects = |kind: &'static str| {
        items(&object["subjects"]).iter().filter(move |subject| text(&subject["kind"]) == kind)
    };
    let subject_names = |kind| cell::joined(subjects(kind).map(|subject| text(&subject["name"])));
    let accounts = subjects("ServiceAccount");
    let accounts: Vec<String> = accounts
        .map(|subject| format!("{}/{}", text(&subject["namespace"]), text(&subject["name"])))
        .collect();
    vec![
        Column::name(object),
        Column::text("Role", format!("{}/{}", text(&role["kind"]), text(&role["name"])).into()),
        Column::age(object, now),
        Column::wide("Users", subject_names("User").into()),
        Column::wide("Groups", subject_names("Group").into()),
        Column::wide("ServiceAccounts", accounts.join(", ").into()),
    ]
}

pub fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    if new["roleRef"] != old["roleRef"] {
        errors.invalid(&FieldPath::root("roleRef"), new["roleRef"].clone(), "cannot change roleRef");
    }
}

pub fn check_binding(object: &Value, namespaced: bool, errors: &mut ErrorList) {
    let field_path = FieldPath::root("roleRef");
    let role = &object["roleRef"];
    let not_supported = |path: &FieldPath<'_>, value: &Value, accepted: &[&str]| {
        FieldError::not_supported(path.to_string(), value.clone(), accepted)
    };
    if text(&role["apiGroup"]) != GROUP {
        errors.add(not_supported(&field_path.field("apiGroup"), &role["apiGroup"], &[GROUP]));
    }
    let kinds: &[&str] = if namespaced { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
    if !kinds.contains(&text(&role["kind"])) {
        errors.add(not_supported(&field_path.field("kind"), &role["kind"], kinds));
    }
    errors.required_name(&field_path.field("name"), text(&role["name"]), names::path_segment);
    let subjects = FieldPath::root("subjects");
    for (index, subject) in items(&object["subjects"]).iter().enumerate() {
        let field_path = subjects.index(index);
        if text(&subject["name"]).is_empty() {
            errors.required(&field_path.field("name"), "");
        }
        match text(&subject["kind"]) {
            "ServiceAccount" => {
                let name = text(&subject["name"]);
                if !name.is_empty() {
                    errors.reasons(&field_path.field("name"), name, names::dns1123_subdomain(name));
                }
                if !text(&subject["apiGroup"]).is_empty() {
                    errors.add(not_supported(&field_path.field("apiGroup"), &subject["apiGroup"], &[""]));
                }
                if text(&subject["namespace"]).is_empty() && !namespaced {
                    errors.required(&field_path.field("namespace"), "");
                }
            }
            "User" | "Group" => {
                if text(&subject["apiGroup"]) != GROUP {
                    errors.add(not_supported(&field_path.field("apiGroup"), &subject["apiGroup"], &[GROUP]));
                }
            }
            _ => errors.add(not_supported(
                &field_path.field("kind"),
                &subject["kind"],
                &["Group", "ServiceAccount", "User"],
            )),
        }
    }
}
