//! Checks that transition times of conditions and patches of finalizers are only written by the shared functions.

use crate::sources::{self, Source};

/// Files and folders that are not checked, with the reason.
const EXCEPTIONS: &[(&str, &str)] = &[
    (
        "api/client/core/src/packed_pod.rs",
        "stores the times apart from the conditions",
    ),
    ("api/src/component/condition.rs", "sets conditions in JSON"),
    (
        "api/src/kinds/certificates/pod_certificate_request/status.rs",
        "validates the time",
    ),
    ("api/typed/src/condition.rs", "sets typed conditions"),
    ("api/typed/src/finalizer.rs", "builds the patches"),
    ("cli/kubectl/src/describe/", "prints the time"),
    ("xtask/src/conditions_and_finalizers.rs", "has the list"),
];

const USE_CONDITION: &str = "use api_typed::condition, or api::component::condition for JSON";
const USE_FINALIZER: &str = "use api_typed::finalizer";

/// Code without white space that other files must not contain, and what to do instead.
const BANNED: &[(&str, &str)] = &[
    ("last_transition_time", USE_CONDITION),
    ("lastTransitionTime\"", USE_CONDITION),
    ("\"metadata\":{\"finalizers\"", USE_FINALIZER),
    ("[\"metadata\"][\"finalizers\"]=", USE_FINALIZER),
    ("$deleteFromPrimitiveList/finalizers", USE_FINALIZER),
    ("\"/metadata/finalizers", USE_FINALIZER),
];

/// Returns all violations, one line each.
pub fn check(sources: &[Source]) -> Vec<String> {
    let is_checked = |source: &&Source| {
        !EXCEPTIONS
            .iter()
            .any(|(path, _)| source.path.starts_with(path))
    };
    sources::without_tests(sources)
        .into_iter()
        .filter(is_checked)
        .flat_map(violations)
        .collect()
}

fn violations(source: &Source) -> Vec<String> {
    let code: String = sources::code_lines(source)
        .flat_map(|(_, line)| line.split_whitespace())
        .collect();
    let found = BANNED.iter().filter(|(text, _)| code.contains(text));
    found
        .map(|(text, advice)| format!("{}: contains {text}: {advice}", source.path))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(path: &str, text: &str) -> usize {
        check(&[Source {
            path: path.to_owned(),
            text: text.to_owned(),
        }])
        .len()
    }

    #[test]
    fn each_exception_is_needed() {
        let sources = sources::all(&["rs"]).unwrap();
        let sources = sources::without_tests(&sources);
        for (path, _) in EXCEPTIONS {
            let mut excepted = sources
                .iter()
                .filter(|source| source.path.starts_with(path));
            assert!(
                excepted.any(|source| !violations(source).is_empty()),
                "{path} needs no exception"
            );
        }
    }

    #[test]
    fn only_the_shared_functions_and_tests_may_write_times_and_finalizers() {
        for code in [
            "PodCondition { last_transition_time: Some(now), ..old }",
            r#"condition["lastTransitionTime"] = now;"#,
            "json!({\"metadata\": {\n    \"finalizers\": rest}})",
            r#"body["metadata"]["finalizers"] = json!([name]);"#,
        ] {
            assert_eq!(
                count(
                    "proxy/src/a.rs",
                    &format!("#[cfg(test)]\nmod tests;\n{code}")
                ),
                1,
                "{code}"
            );
            assert_eq!(
                count(
                    "proxy/src/a.rs",
                    &format!("#[cfg(test)]\nmod tests {{\n{code}")
                ),
                0,
                "{code}"
            );
            assert_eq!(count("api/typed/src/condition.rs", code), 0, "{code}");
        }
    }
}
