//! Checks that `cargo build` and the tests of each package use each dependency with the same features, so that they
//! share its compiled code. One different feature would compile the dependency again, and everything that depends on it.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};

use crate::{cargo, dependency_rules};

const BINARY_REMEDY: &str = "remove what enables them (`cargo tree --workspace --edges features --invert NAME`), or \
                             enable them in orlop/Cargo.toml";
const TESTS_REMEDY: &str =
    "run `cargo hakari generate` (to install it: `.ci/install cargo-hakari`)";

/// Returns all violations, one line each.
pub fn check() -> Result<Vec<String>> {
    let workspace = tree(&["--workspace", "--edges=normal,build,dev"])?;
    let binary = tree(&["--package=orlop", "--edges=normal,build"])?;
    let mut found = violations(&binary, &workspace, "cargo build", BINARY_REMEDY);

    // All packages would take half a minute. The cores have the fewest dependencies, so they lack a feature first.
    let metadata = dependency_rules::metadata()?;
    let packages = metadata.workspace_packages().into_iter();
    for package in packages.filter(|package| dependency_rules::is_core(&package.name)) {
        let tests = tree(&["--package", &package.name, "--edges=normal,build,dev"])?;
        found.extend(violations(
            &tests,
            &workspace,
            &format!("cargo test -p {}", package.name),
            TESTS_REMEDY,
        ));
    }
    Ok(found)
}

/// Returns a line `PACKAGE|FEATURE,FEATURE` for each compiled package.
fn tree(flags: &[&str]) -> Result<String> {
    // Without a target, cargo shows the copy of a package for build scripts only if its own features differ.
    let format = [
        "--color=never",
        "--charset=ascii",
        "--format={p}|{f}",
        "--target=host-tuple",
    ];
    let mut command = cargo::command(&["tree", "--locked"]);
    let output = command
        .args(format)
        .args(flags)
        .output()
        .context("cannot start cargo")?;
    ensure!(
        output.status.success(),
        "cargo tree: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(flatten(
        &String::from_utf8_lossy(&output.stdout).replace(" (*)", ""),
    ))
}

/// Removes the indentation of `cargo tree`. Build scripts and procedural macros have their own copies of dependencies,
/// with features of their own; these get the prefix `build-time`.
fn flatten(tree: &str) -> String {
    // For each package above the current line: whether the dependencies that follow are used at build time.
    let mut parents: Vec<bool> = Vec::new();
    let mut flat = String::new();
    let mut is_build_time = Vec::new();
    for line in tree.lines().filter(|line| !line.is_empty()) {
        let text = line.trim_start_matches(['|', '`', '-', ' ']);
        let depth = (line.len() - text.len()) / 4;
        parents.truncate(depth);
        if text.starts_with('[') {
            parents.push(text == "[build-dependencies]" || is_build_time.get(depth) == Some(&true));
            continue;
        }
        let own = parents.last() == Some(&true) || text.contains("(proc-macro)");
        is_build_time.truncate(depth);
        is_build_time.push(own);
        parents.push(own);
        flat.push_str(&format!("{}{text}\n", if own { "build-time " } else { "" }));
    }
    flat
}

/// Compares the packages that `command` compiles with those of the whole workspace.
fn violations(part: &str, workspace: &str, command: &str, remedy: &str) -> Vec<String> {
    let part = packages(part);
    let workspace = packages(workspace);

    let violation = |(package, features): &(&str, BTreeSet<&str>)| {
        let variants = workspace
            .iter()
            .filter(|(name, more)| name == package && more.is_superset(features));
        let added: BTreeSet<&str> = variants
            .flat_map(|(_, more)| more.difference(features).copied())
            .collect();
        format!("{package}: `{command}` lacks the features {added:?} of the workspace; {remedy}")
    };
    part.difference(&workspace).map(violation).collect()
}

fn packages(tree: &str) -> BTreeSet<(&str, BTreeSet<&str>)> {
    let lines = tree.lines().filter_map(|line| line.split_once('|'));
    lines
        .map(|(name, features)| (name, features.split_terminator(',').collect()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_and_tests_use_the_same_features() {
        let violations = check().unwrap();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    #[test]
    fn copies_for_build_scripts_and_macros_are_packages_of_their_own() {
        let tree = "a|\n|-- m (proc-macro)|\n|   `-- b|x\n`-- b|\n[build-dependencies]\n`-- c|\n[dev-dependencies]\n`-- c|\n";
        assert_eq!(
            flatten(tree),
            "a|\nbuild-time m (proc-macro)|\nbuild-time b|x\nb|\nbuild-time c|\nc|\n"
        );
    }

    #[test]
    fn additional_feature_is_a_violation() {
        let found = violations(
            "a v1|std\nb v1|\n",
            "a v1|std\nb v1|alloc\nc v1|std\n",
            "build",
            "add it",
        );
        assert_eq!(
            found,
            [r#"b v1: `build` lacks the features {"alloc"} of the workspace; add it"#]
        );
    }
}
