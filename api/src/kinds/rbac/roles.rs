//! What Roles and ClusterRoles share.

use crate::kinds::prelude::*;

pub fn check_role(object: &Value, namespaced: bool, errors: &mut ErrorList) {
    let rules = FieldPath::root("rules");
    for (index, rule) in items(&object["rules"]).iter().enumerate() {
        let field_path = rules.index(index);
        if items(&rule["verbs"]).is_empty() {
            errors.required(&field_path.field("verbs"), "verbs must contain at least one value");
        }
        if !items(&rule["nonResourceURLs"]).is_empty() {
            let urls = field_path.field("nonResourceURLs");
            if namespaced {
                errors.invalid(
                    &urls,
                    rule["nonResourceURLs"].clone(),
                    "namespaced rules cannot apply to non-resource URLs",
                );
            }
            if !items(&rule["apiGroups"]).is_empty()
                || !items(&rule["resources"]).is_empty()
                || !items(&rule["resourceNames"]).is_empty()
            {
                errors.invalid(
                    &urls,
                    rule["nonResourceURLs"].clone(),
                    "rules cannot apply to both regular resources and non-resource URLs",
                );
            }
            continue;
        }
        if items(&rule["apiGroups"]).is_empty() {
            errors.required(
                &field_path.field("apiGroups"),
                "resource rules must supply at least one api group",
            );
        }
        if items(&rule["resources"]).is_empty() {
            errors
                .required(&field_path.field("resources"), "resource rules must supply at least one resource");
        }
    }
}
