//! What Roles and ClusterRoles share.

use crate::kinds::prelude::*;

pub fn check_role(object: &Value, namespaced: bool, errors: &mut ErrorList) {
    for rule in Field::root(object).get("rules").items() {
        let is_empty = |name: &str| items(&rule.value[name]).is_empty();
        rule.get("verbs")
            .require_with("verbs must contain at least one value", errors);
        if !is_empty("nonResourceURLs") {
            let urls = rule.get("nonResourceURLs");
            if namespaced {
                urls.invalid("namespaced rules cannot apply to non-resource URLs", errors);
            }
            if !is_empty("apiGroups") || !is_empty("resources") || !is_empty("resourceNames") {
                urls.invalid(
                    "rules cannot apply to both regular resources and non-resource URLs",
                    errors,
                );
            }
            continue;
        }
        rule.get("apiGroups")
            .require_with("resource rules must supply at least one api group", errors);
        rule.get("resources")
            .require_with("resource rules must supply at least one resource", errors);
    }
}
