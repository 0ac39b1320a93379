//! The tests of `cargo xtask test` without arguments: the unit tests of the API and the cores, and the smoke test.

use std::process::Command;

use anyhow::{Context, Result};
use cargo_metadata::MetadataCommand;

use super::results::{Outcome, ProgramResult};
use crate::dependency_rules::is_core;
use crate::sources;

/// Program that takes one cluster through a release cycle.
pub const SMOKE_TEST: &str = "orlop/smoke";

/// Returns the flags of `cargo test` that select the tests.
pub fn selection() -> Result<Vec<String>> {
    let metadata = MetadataCommand::new()
        .current_dir(sources::root())
        .no_deps()
        .exec()?;
    let names = metadata
        .workspace_packages()
        .into_iter()
        .map(|package| package.name.as_str());
    let cores = names
        .filter(|name| is_core(name))
        .flat_map(|name| ["-p", name]);
    Ok(cores
        .chain(["--lib", "-p", "orlop", "--test", "smoke"])
        .map(str::to_owned)
        .collect())
}

/// Returns whether the smoke test must and can run through `sudo`, which may ask for a password.
pub fn ask_for_sudo() -> Result<bool> {
    // SAFETY: the function has no preconditions.
    let is_root = unsafe { libc::geteuid() } == 0;
    if is_root || preconditions::programs::find("sudo").is_none() {
        return Ok(false);
    }

    println!("Containers need root, so one cluster test ({SMOKE_TEST}) runs through sudo.");
    Ok(Command::new("sudo")
        .arg("true")
        .status()
        .context("cannot start sudo")?
        .success())
}

/// Returns the lines that say which tests did not run, and how to run them.
pub fn left_out(results: &[ProgramResult]) -> String {
    let smoke_tests = results
        .iter()
        .filter(|result| result.name == SMOKE_TEST)
        .flat_map(|it| it.tests.values());
    let mut text = String::new();
    for test in smoke_tests {
        if let Outcome::Ignored(reason) = &test.outcome {
            text.push_str(&format!(
                "\nContainers cannot run here, so the cluster had simulated nodes. The test with containers {reason}.\n{}",
                super::summary::remedies(reason)
            ));
        }
    }

    text + "\nThese were the unit tests of the API and the cores, and one cluster. Left out:\n  \
            cargo xtask test --all   the other crates, the simulator and the cluster tests; best as root\n  \
            cargo xtask nightly      also conformance, all trials, load and a virtual machine; many hours\n"
}
