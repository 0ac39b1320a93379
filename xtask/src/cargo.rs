//! Starts cargo, and finds the executables that it builds.

use std::io::BufReader;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cargo_metadata::{Artifact, Message};

use crate::sources;

/// Prefixes of the variables that `cargo run` sets for xtask. Some build scripts run again if these have changed, so
/// `cargo build` and a cargo that inherits them would rebuild each other's output.
const OWN_VARIABLES: [&str; 2] = ["CARGO_PKG_", "CARGO_MANIFEST_"];

/// Returns a cargo command for the workspace.
pub fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(sources::root()).args(arguments);
    for (name, _) in std::env::vars_os() {
        if OWN_VARIABLES
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a cargo command that builds, and returns the artifacts that are executables.
pub fn executables(arguments: &[&str]) -> Result<Vec<Artifact>> {
    let mut built = artifacts(command(arguments))?;
    built.retain(|artifact| artifact.executable.is_some());
    Ok(built)
}

/// Runs a cargo command that builds, and returns all artifacts.
pub fn artifacts(mut command: Command) -> Result<Vec<Artifact>> {
    let mut cargo = command
        .args(["--locked", "--message-format=json-render-diagnostics"])
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start cargo")?;
    let mut artifacts = Vec::new();
    for message in Message::parse_stream(BufReader::new(
        cargo.stdout.take().context("cargo has no output")?,
    )) {
        if let Message::CompilerArtifact(artifact) =
            message.context("cannot read the output of cargo")?
        {
            artifacts.push(artifact);
        }
    }

    let arguments: Vec<_> = command
        .get_args()
        .map(|argument| argument.to_string_lossy())
        .collect();
    ensure!(
        cargo.wait()?.success(),
        "cargo {} failed",
        arguments.join(" ")
    );
    Ok(artifacts)
}

/// Returns the path of the binary `name` among the artifacts.
pub fn binary<'a>(artifacts: &'a [Artifact], name: &str) -> Option<&'a str> {
    let is_binary = |artifact: &&Artifact| artifact.target.name == name && !artifact.profile.test;
    Some(
        artifacts
            .iter()
            .find(is_binary)?
            .executable
            .as_ref()?
            .as_str(),
    )
}

/// Builds `orlop` with a profile, and returns its path.
pub fn build_orlop(profile: &str) -> Result<String> {
    let artifacts = executables(&["build", "--package", "orlop", "--profile", profile])?;
    Ok(binary(&artifacts, "orlop")
        .context("cargo did not build orlop")?
        .to_owned())
}
