//! Checks that `cargo build` and the tests use each dependency with the same features, so that they share its compiled
//! code. One different feature would compile the dependency again, and everything that depends on it.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};

use crate::cargo;

/// Returns all violations, one line each.
pub fn check() -> Result<Vec<String>> {
    let binary = tree(&["--package=orlop", "--edges=normal,build"])?;
    Ok(violations(&binary, &tree(&["--workspace", "--edges=normal,build,dev"])?))
}

/// Returns a line `PACKAGE|FEATURE,FEATURE` for each compiled package. Build scripts and procedural macros have their
/// own copies of dependencies, so a package can have two different lines.
fn tree(flags: &[&str]) -> Result<String> {
    let mut command =
        cargo::command(&["tree", "--locked", "--color=never", "--prefix=none", "--format={p}|{f}"]);
    let output = command.args(flags).output().context("cannot start cargo")?;
    ensure!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).replace(" (*)", ""))
}

fn violations(binary: &str, tests: &str) -> Vec<String> {
    let (binary, tests) = (packages(binary), packages(tests));
    let violation = |(package, features): &(&str, BTreeSet<&str>)| {
        let variants = tests.iter().filter(|(name, more)| name == package && more.is_superset(features));
        let added: BTreeSet<&str> =
            variants.flat_map(|(_, more)| more.difference(features).copied()).collect();
        format!(
            "{package}: only the tests enable {added:?}; remove what enables them (`cargo tree --workspace --edges \
             features --invert NAME`), or enable them in orlop/shared-features"
        )
    };
    binary.difference(&tests).map(violation).collect()
}

fn packages(tree: &str) -> BTreeSet<(&str, BTreeSet<&str>)> {
    let lines = tree.lines().filter_map(|line| line.split_once('|'));
    lines.map(|(name, features)| (name, features.split_terminator(',').collect())).collect()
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
    fn additional_feature_is_a_violation() {
        let found = violations("a v1|std\nb v1|\n", "a v1|std\nb v1|alloc\nc v1|std\n");
        assert!(matches!(&found[..], [only] if only.starts_with(r#"b v1: only the tests enable {"alloc"}"#)));
    }
}
