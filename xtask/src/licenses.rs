//! Checks the licenses and sources of all dependencies, with the list of `deny.toml`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cargo_metadata::{Metadata, Package};

use crate::{dependency_rules, sources};

/// Returns all violations, one line each.
pub fn check() -> Result<Vec<String>> {
    let rules =
        std::fs::read_to_string(sources::root().join("deny.toml")).context("reading deny.toml")?;
    let allowed = allowed(&rules).context("deny.toml has no list `allow`")?;
    Ok(violations(&dependency_rules::metadata()?, &allowed))
}

/// Runs all checks of cargo-deny, which downloads the advisories of RustSec.
pub fn run_cargo_deny() -> Result<()> {
    let mut command = Command::new("cargo-deny");
    command.current_dir(sources::root()).args([
        "--workspace",
        "--all-features",
        "--locked",
        "check",
    ]);
    let status = command
        .status()
        .context("running cargo-deny (install it with `.ci/install cargo-deny`)")?;
    ensure!(status.success(), "cargo-deny failed");
    Ok(())
}

/// Returns the licenses of the list `allow`.
fn allowed(rules: &str) -> Option<Vec<&str>> {
    let (_, list) = rules.split_once("\nallow = [")?;
    let (list, _) = list.split_once(']')?;
    Some(list.split('"').skip(1).step_by(2).collect())
}

fn violations(metadata: &Metadata, allowed: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for Package {
        name,
        version,
        license,
        source,
        ..
    } in &metadata.packages
    {
        let license = license.as_deref().unwrap_or("none");
        if !is_allowed(license, allowed) {
            found.push(format!(
                "{name} {version}: license {license} is not allowed in deny.toml"
            ));
        }
        if source.as_ref().is_some_and(|source| !source.is_crates_io()) {
            found.push(format!(
                "{name} {version}: dependencies must come from crates.io"
            ));
        }
    }
    found
}

/// Whether an SPDX expression can be satisfied with the allowed licenses. Some packages write `/` for `OR`, and `+` for
/// later versions.
fn is_allowed(expression: &str, allowed: &[&str]) -> bool {
    let expression = expression
        .replace('/', " OR ")
        .replace('(', " ( ")
        .replace(')', " ) ");
    let words: Vec<&str> = expression.split_whitespace().collect();
    let mut rest = words.as_slice();
    alternatives(&mut rest, allowed) && rest.is_empty()
}

/// Evaluates `TERM OR TERM …`. AND binds more strongly than OR.
fn alternatives(words: &mut &[&str], allowed: &[&str]) -> bool {
    let mut result = term(words, allowed);
    while let ["OR", rest @ ..] = *words {
        *words = rest;
        result |= term(words, allowed);
    }
    result
}

/// Evaluates `LICENSE AND LICENSE …`.
fn term(words: &mut &[&str], allowed: &[&str]) -> bool {
    let mut result = license(words, allowed);
    while let ["AND", rest @ ..] = *words {
        *words = rest;
        result &= license(words, allowed);
    }
    result
}

/// Evaluates a license or an expression in parentheses. An exception (`WITH`) only adds permissions.
fn license(words: &mut &[&str], allowed: &[&str]) -> bool {
    match *words {
        ["(", rest @ ..] => {
            *words = rest;
            let result = alternatives(words, allowed);
            *words = words.strip_prefix(&[")"]).unwrap_or_default();
            result
        }
        [name, "WITH", _, rest @ ..] | [name, rest @ ..] => {
            *words = rest;
            allowed.contains(&name.trim_end_matches('+'))
        }
        [] => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_have_allowed_licenses() {
        let violations = check().unwrap();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    #[test]
    fn evaluates_expressions() {
        let allowed = ["MIT", "Apache-2.0"];
        for expression in [
            "MIT",
            "GPL-3.0/MIT",
            "GPL-3.0 AND MIT OR Apache-2.0",
            "Apache-2.0 WITH LLVM-exception",
            "(GPL-3.0 OR MIT) AND Apache-2.0",
        ] {
            assert!(is_allowed(expression, &allowed), "{expression}");
        }
        for expression in [
            "none",
            "",
            "GPL-3.0",
            "MIT AND GPL-3.0",
            "(MIT OR Apache-2.0) AND GPL-3.0",
            "MIT )",
        ] {
            assert!(!is_allowed(expression, &allowed), "{expression}");
        }
    }
}
