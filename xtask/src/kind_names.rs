//! Finds comparisons with the group, kind or plural name of an API kind. What is special about a kind belongs into its
//! file in `api/src/kinds`.

use std::collections::BTreeSet;

use crate::sources::{self, Source};

/// Folder with one file per kind.
const KINDS: &str = "api/src/kinds/";

/// Folders of end-to-end tests and tools, which are not checked.
const TOOLS: &[&str] = &["e2e/", "xtask/"];

/// Files and folders that may compare names, with the reason.
const EXCEPTIONS: &[(&str, &str)] = &[
    (
        "api/src/quota_usage/scope.rs",
        "the names of scopes look like kinds",
    ),
    (
        "apiserver/core/src/admission/limit_ranger.rs",
        "the types of limits look like kinds",
    ),
    (
        "apiserver/core/src/admission/node_restriction.rs",
        "pods refer to objects by plural names",
    ),
    (
        "apiserver/core/src/authz/node.rs",
        "rules for nodes name resources, as RBAC roles do",
    ),
    (
        "apiserver/core/src/bootstrap/api_services.rs",
        "APIServices order the API groups",
    ),
    (
        "apiserver/core/src/cluster_state/admission_policies.rs",
        "the index reads storage keys",
    ),
    (
        "apiserver/core/src/cluster_state/rbac.rs",
        "the index reads storage keys, and rules name resources",
    ),
    (
        "apiserver/core/src/request/path.rs",
        "the paths of namespaced objects contain `namespaces`",
    ),
    (
        "controller/core/src/network/gateway/gateway_api/address.rs",
        "a type of addresses looks like a kind",
    ),
    (
        "cli/kubectl/src/",
        "like kubectl, commands know kinds from discovery, and name those that they support",
    ),
    (
        "cli/web/src/streams.rs",
        "the names of streams look like resources",
    ),
    (
        "explain/core/src/",
        "explanations follow references between kinds, and name permissions as roles do",
    ),
    (
        "api/explain/src/",
        "the status of an App names the kinds of workloads, and risks depend on kinds",
    ),
    (
        "nodeagent/src/server/listener.rs",
        "the kubelet API has the path `/pods`",
    ),
    (
        "scheduler/core/src/resources.rs",
        "nodes have the resource `pods`",
    ),
];

/// Returns all violations, one line each.
pub fn check(sources: &[Source]) -> Vec<String> {
    let names = names(sources);
    let is_checked = |path: &str| {
        let is_exception = EXCEPTIONS
            .iter()
            .any(|(exception, _)| path.starts_with(exception));
        !(path.starts_with(KINDS)
            || TOOLS.iter().any(|folder| path.starts_with(folder))
            || is_exception)
    };
    let checked = sources::without_tests(sources)
        .into_iter()
        .filter(|source| is_checked(&source.path));
    checked
        .flat_map(|source| violations(source, &names))
        .collect()
}

/// Returns the groups, kinds and plural names in the definitions of kinds.
fn names(sources: &[Source]) -> BTreeSet<&str> {
    sources
        .iter()
        .filter(|source| source.path.starts_with(KINDS))
        .filter_map(|source| source.text.split_once("Names::new(")?.1.split_once(')'))
        .flat_map(|(arguments, _)| arguments.split('"').skip(1).step_by(2))
        .filter(|name| !name.is_empty())
        .collect()
}

fn violations(source: &Source, names: &BTreeSet<&str>) -> Vec<String> {
    let compared = sources::code_lines(source).filter_map(|(number, line)| {
        let name = compared_literals(line).into_iter().find(|literal| names.contains(literal))?;
        let path = &source.path;
        Some(format!(
            "{path}:{number}: compares with {name:?}: add a field to the kind, or use its constant or type"
        ))
    });
    compared.collect()
}

/// Returns the string literals of a line that are operands of `==` and `!=`, or patterns.
fn compared_literals(line: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let parts: Vec<&str> = line.split('"').collect();
    let mut before = String::new();
    for (index, part) in parts.iter().enumerate() {
        if index % 2 == 1 {
            let after = parts[index + 1..].join("\"");
            let left = before.trim_end_matches(['&', ' ']);
            let is_operand = left.ends_with("==")
                || left.ends_with("!=")
                || after.trim_start().starts_with("==")
                || after.trim_start().starts_with("!=");
            let continues_pattern = ["| \"", "| (\""]
                .iter()
                .any(|start| line.trim().starts_with(start));
            let is_pattern =
                after.contains("=>") || left.contains("matches!(") || continues_pattern;
            if is_operand || is_pattern {
                found.push(*part);
            }
        }
        before.push_str(part);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(path: &str, text: &str) -> Source {
        Source {
            path: path.to_owned(),
            text: text.to_owned(),
        }
    }

    #[test]
    fn each_form_of_comparison_is_found() {
        let kind =
            r#"pub const KIND: Kind = Kind { names: Names::new("apps", "Scale", "scales") };"#;
        let code = r#"//! Code.
if group == "apps" {}
if "scales" != &*plural {}
match kind { "Scale" => {} }
if matches!(kind, "Scale") {}
let path = object("apps", "scales");
if version == "v1" {}
"#;
        let sources = [
            source("api/src/kinds/apps/scale.rs", kind),
            source("api/src/code.rs", code),
        ];
        let found = check(&sources);
        let lines: Vec<&str> = found
            .iter()
            .filter_map(|line| line.split(':').nth(1))
            .collect();
        assert_eq!(lines, ["2", "3", "4", "5"]);
    }

    #[test]
    fn each_exception_is_needed() {
        let sources = sources::all(&["rs"]).unwrap();
        let names = names(&sources);
        assert!(names.len() > 100, "{names:?}");
        let sources = sources::without_tests(&sources);
        for (path, _) in EXCEPTIONS {
            let mut excepted = sources
                .iter()
                .filter(|source| source.path.starts_with(path));
            assert!(
                excepted.any(|source| !violations(source, &names).is_empty()),
                "{path} needs no exception"
            );
        }
    }
}
