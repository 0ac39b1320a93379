//! Role: permissions in one namespace.

use super::roles;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("rbac.authorization.k8s.io", "Role", "roles"),
    check_name: names::path_segment,
    validate: |object, errors| roles::check_role(object, true, errors),
    generation: Generation::Absent,
    create_on_update: true,
    access: Access::ADMIN,
    ..Kind::NAMESPACED
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn rule_needs_verbs() {
        check_errors(
            &KIND,
            json!({"rules": [{"resources": ["pods"], "apiGroups": [""]}]}),
            &["rules[0].verbs: Required value: verbs must contain at least one value"],
        );
    }
}
