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
        items(&object["subjects"])
            .iter()
            .filter(move |subject| text(&subject["kind"]) == kind)
    };
    let subject_names = |kind| cell::joined(subjects(kind).map(|subject| text(&subject["name"])));
    let accounts = subjects("ServiceAccount");
    let accounts: Vec<String> = accounts
        .map(|subject| format!("{}/{}", text(&subject["namespace"]), text(&subject["name"])))
        .collect();
    vec![
        Column::name(object),
        Column::text(
            "Role",
            format!("{}/{}", text(&role["kind"]), text(&role["name"])).into(),
        ),
        Column::age(object, now),
        Column::wide("Users", subject_names("User").into()),
        Column::wide("Groups", subject_names("Group").into()),
        Column::wide("ServiceAccounts", accounts.join(", ").into()),
    ]
}

pub fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    if new["roleRef"] != old["roleRef"] {
        errors.invalid(
            &FieldPath::root("roleRef"),
            new["roleRef"].clone(),
            "cannot change roleRef",
        );
    }
}

pub fn check_binding(object: &Value, namespaced: bool, errors: &mut ErrorList) {
    let binding = Field::root(object);
    let role = binding.get("roleRef");
    check_supported(role.get("apiGroup"), &[GROUP], errors);
    let kinds: &[&str] = if namespaced {
        &["Role", "ClusterRole"]
    } else {
        &["ClusterRole"]
    };
    check_supported(role.get("kind"), kinds, errors);
    role.get("name").check_required(names::path_segment, errors);
    for subject in binding.get("subjects").items() {
        subject.get("name").require(errors);
        match subject.text_of("kind") {
            "ServiceAccount" => {
                subject
                    .get("name")
                    .empty_or_check(names::dns1123_subdomain, errors);
                check_supported(subject.get("apiGroup"), &[""], errors);
                if !namespaced {
                    subject.get("namespace").require(errors);
                }
            }
            "User" | "Group" => check_supported(subject.get("apiGroup"), &[GROUP], errors),
            _ => check_supported(
                subject.get("kind"),
                &["Group", "ServiceAccount", "User"],
                errors,
            ),
        }
    }
}

/// Checks that a string is one of the `accepted` values. A missing one counts as empty.
fn check_supported(field: Field<'_, '_>, accepted: &[&str], errors: &mut ErrorList) {
    if !accepted.contains(&field.text()) {
        errors.add(FieldError::not_supported(
            field.to_string(),
            field.value.clone(),
            accepted,
        ));
    }
}
