//! RoleBinding: grants a role in one namespace.

use super::bindings;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("rbac.authorization.k8s.io", "RoleBinding", "rolebindings"),
    set_defaults: bindings::set_defaults,
    check_name: names::path_segment,
    validate: |object, errors| bindings::check_binding(object, true, errors),
    validate_update: bindings::validate_update,
    generation: Generation::Absent,
    create_on_update: true,
    columns: bindings::columns,
    access: Access::ADMIN,
    ..Kind::NAMESPACED
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn users_have_an_api_group() {
        check_defaults(
            &KIND,
            json!({"roleRef": {"kind": "Role"}, "subjects": [{"kind": "User"}, {"kind": "ServiceAccount"}]}),
            json!({"roleRef": {"kind": "Role", "apiGroup": "rbac.authorization.k8s.io"},
                "subjects": [{"kind": "User", "apiGroup": "rbac.authorization.k8s.io"}, {"kind": "ServiceAccount"}]}),
        );
    }

    #[test]
    fn checks_role_and_subjects() {
        check_errors(
            &KIND,
            json!({"roleRef": {"kind": "Robot", "name": "r"}, "subjects": [{"kind": "User"}]}),
            &[
                "roleRef.kind: Unsupported value: \"Robot\": supported values: \"ClusterRole\", \"Role\"",
                "subjects[0].name: Required value",
            ],
        );
    }
}
