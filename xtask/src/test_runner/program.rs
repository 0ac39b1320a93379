//! Builds the test programs, and makes the commands that start them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use cargo_metadata::{Artifact, MetadataCommand};

use crate::{cargo, dependency_rules, sources};

/// Name of the documentation tests of all packages.
pub const DOC_TESTS: &str = "doc";

/// Executable with tests.
#[derive(Debug)]
pub struct Program {
    /// Name of the package without `orlop-`. Unless it has the tests of the library, `/` and the target follow.
    pub name: String,
    /// `None` for the documentation tests, which cargo runs.
    pub executable: Option<PathBuf>,
    /// Directory for the output.
    pub log_dir: PathBuf,
    package_dir: PathBuf,
    /// The binary for the end-to-end tests.
    orlop: Option<String>,
}

/// Builds the programs that these flags of `cargo test` select. Without a package, they apply to the whole workspace.
pub fn build(selection: &[String]) -> Result<Vec<Program>> {
    let mut arguments = vec!["test", "--no-run"];
    arguments.extend(selection.iter().map(String::as_str));
    if !arguments.contains(&"-p") && !arguments.contains(&"--package") {
        arguments.push("--workspace");
    }
    let artifacts = cargo::executables(&arguments)?;
    let metadata = MetadataCommand::new().current_dir(sources::root()).no_deps().exec()?;
    let log_dir = metadata.target_directory.join("test-logs").into_std_path_buf();
    std::fs::create_dir_all(&log_dir).with_context(|| format!("cannot create {}", log_dir.display()))?;

    let tests = artifacts.iter().filter(|artifact| artifact.profile.test);
    let package = |artifact: &Artifact| dependency_rules::short_name(&metadata[&artifact.package_id].name);
    let orlop = match cargo::binary(&artifacts, "orlop") {
        Some(path) => Some(path.to_owned()),
        None if tests.clone().any(|test| package(test) == "e2e") => Some(cargo::build_orlop("dev")?),
        None => None,
    };
    let program = |artifact: &Artifact| Program {
        name: if artifact.target.is_bin() || artifact.target.is_test() {
            format!("{}/{}", package(artifact), artifact.target.name)
        } else {
            package(artifact).to_owned()
        },
        executable: artifact.executable.clone().map(PathBuf::from),
        log_dir: log_dir.clone(),
        package_dir: artifact.manifest_path.parent().map(PathBuf::from).unwrap_or_default(),
        orlop: orlop.clone(),
    };
    Ok(tests.map(program).collect())
}

// === impl Program ===

impl Program {
    /// Returns the documentation tests. They log to the same directory as the other programs.
    pub fn doc_tests(others: &[Program]) -> Result<Program> {
        let log_dir = &others.first().context("cargo built no tests")?.log_dir;
        Ok(Program::new(DOC_TESTS, None, log_dir))
    }

    /// Creates a program that runs in the root of the workspace.
    pub fn new(name: &str, executable: Option<PathBuf>, log_dir: &Path) -> Program {
        let (name, log_dir) = (name.to_owned(), log_dir.to_owned());
        Program { name, executable, log_dir, package_dir: sources::root(), orlop: None }
    }

    /// Returns the command that runs the tests, in the directory in which cargo would run them.
    pub fn command(&self) -> Result<Command> {
        let Some(executable) = &self.executable else {
            return Ok(cargo::command(&["test", "--workspace", "--locked", "--doc", "--no-fail-fast"]));
        };
        let mut command = Command::new(executable);
        command
            .args(["-Zunstable-options", "--format=json", "--report-time"])
            // Rust's harness accepts these flags only with this variable. Nothing is compiled with it.
            .env("RUSTC_BOOTSTRAP", "1")
            .env("PATH", std::env::join_paths(preconditions::programs::search_path())?)
            .env("CARGO_MANIFEST_DIR", &self.package_dir)
            .current_dir(&self.package_dir);
        if let (Some(orlop), None) = (&self.orlop, std::env::var_os("ORLOP_TEST_BINARY")) {
            command.env("ORLOP_TEST_BINARY", orlop);
        }
        Ok(command)
    }
}
