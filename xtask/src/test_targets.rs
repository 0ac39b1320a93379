//! Checks that each package shares the workspace's build, and that no test is left out of its test programs.

use anyhow::Result;
use cargo_metadata::{DependencyKind, Package};

use crate::sources::{self, Source};
use crate::{dependency_rules, syntax};

/// Package that gives the tests of each other package the features of the whole workspace.
pub const WORKSPACE_HACK: &str = "workspace-hack";

/// Returns all violations, one line each.
pub fn check() -> Result<Vec<String>> {
    let metadata = dependency_rules::metadata()?;
    let sources = sources::all(&["rs"])?;

    let mut found = Vec::new();
    for package in metadata.workspace_packages() {
        let folder = sources::package_folder(&metadata, package)?;
        if package.name != WORKSPACE_HACK && !uses_workspace_hack(package) {
            found.push(format!(
                "{folder}Cargo.toml: add `workspace-hack.workspace = true` to [dev-dependencies]"
            ));
        }

        let paths = package
            .targets
            .iter()
            .map(|target| target.src_path.strip_prefix(&metadata.workspace_root));
        let roots: Vec<&str> = paths
            .map(|path| Ok(path?.as_str()))
            .collect::<Result<_>>()?;
        found.extend(undeclared_tests(&folder, &roots, &sources));

        let runs_examples = package.targets.iter().any(|target| target.doctest);
        found.extend(check_examples(&folder, runs_examples, &sources));
    }
    Ok(found)
}

fn uses_workspace_hack(package: &Package) -> bool {
    package
        .dependencies
        .iter()
        .any(|it| it.name == WORKSPACE_HACK && it.kind == DependencyKind::Development)
}

/// Finds files in `tests` that are neither the root of a program nor a module of `tests/main.rs`.
fn undeclared_tests(folder: &str, roots: &[&str], sources: &[Source]) -> Vec<String> {
    let tests = format!("{folder}tests/");
    let main = sources
        .iter()
        .find(|source| source.path == format!("{tests}main.rs"));
    let code = main
        .map(|main| syntax::without_literals(&main.text))
        .unwrap_or_default();
    let modules: Vec<&str> = syntax::file_modules(&code).collect();

    let violation = |source: &Source| {
        let name = source.path.strip_prefix(&tests)?.strip_suffix(".rs")?;
        let is_declared =
            name.contains('/') || modules.contains(&name) || roots.contains(&&*source.path);
        (!is_declared).then(|| {
            format!(
                "{}: does not run; add `mod {name};` to {tests}main.rs",
                source.path
            )
        })
    };
    sources.iter().filter_map(violation).collect()
}

/// Checks that rustdoc runs for a package if, and only if, its documentation has examples in Rust.
fn check_examples(folder: &str, runs_examples: bool, sources: &[Source]) -> Option<String> {
    let code = format!("{folder}src/");
    let with_example = sources
        .iter()
        .find(|source| source.path.starts_with(&code) && has_example(&source.text));
    match (with_example, runs_examples) {
        (Some(source), false) => Some(format!(
            "{}: its example does not run; remove `doctest = false` from the package",
            source.path
        )),
        (None, true) => Some(format!(
            "{folder}Cargo.toml: there are no examples; add `doctest = false` to [lib]"
        )),
        _ => None,
    }
}

fn has_example(text: &str) -> bool {
    let comments = text
        .lines()
        .map(str::trim)
        .filter_map(|it| it.strip_prefix("//!").or(it.strip_prefix("///")));
    let fences = comments.filter_map(|line| line.trim().strip_prefix("```"));

    // Every second fence begins a block, and may name its language.
    fences
        .step_by(2)
        .any(|language| language.is_empty() || language.starts_with("rust"))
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
    fn all_tests_of_the_workspace_run() {
        let violations = check().unwrap();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    #[test]
    fn file_without_declaration_is_a_violation() {
        let sources = [
            source("a/tests/main.rs", "mod declared;\n// mod forgotten;\n"),
            source("a/tests/declared.rs", ""),
            source("a/tests/declared/part.rs", ""),
            source("a/tests/forgotten.rs", ""),
        ];
        let expected =
            ["a/tests/forgotten.rs: does not run; add `mod forgotten;` to a/tests/main.rs"];
        assert_eq!(
            undeclared_tests("a/", &["a/tests/main.rs"], &sources),
            expected
        );
    }

    #[test]
    fn rustdoc_runs_exactly_for_packages_with_examples() {
        let example = [source("a/src/lib.rs", "//! ```\n//! f();\n//! ```\n")];
        let text = [source("a/src/lib.rs", "//! ```text\n//! a | b\n//! ```\n")];
        assert!(
            check_examples("a/", true, &example).is_none()
                && check_examples("a/", false, &text).is_none()
        );
        assert!(
            check_examples("a/", false, &example).is_some()
                && check_examples("a/", true, &text).is_some()
        );
    }
}
