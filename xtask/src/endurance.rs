//! `cargo xtask endurance`: runs `e2e/endurance/run`, by default with a release build.

use std::process::Command;

use anyhow::{Context, Result};

use crate::{cargo, sources};

/// Flags with which nothing has to be built.
const WITHOUT_BUILD: &[&str] = &["--orlop", "--list", "--help", "-h"];

/// Runs the test with its flags, and returns whether it has passed.
pub fn run(arguments: &[String]) -> Result<bool> {
    let status = command(arguments)?.status();
    Ok(status
        .context("cannot start e2e/endurance/run, which needs python3")?
        .success())
}

/// Builds the binary unless the flags name one, and returns the command of the test.
pub fn command(arguments: &[String]) -> Result<Command> {
    let mut command = Command::new(sources::root().join("e2e/endurance/run"));
    let mut flags = arguments
        .iter()
        .filter_map(|argument| argument.split('=').next());
    if !flags.any(|flag| WITHOUT_BUILD.contains(&flag)) {
        command.arg("--orlop").arg(cargo::build_orlop("release")?);
    }
    command.args(arguments);
    Ok(command)
}
