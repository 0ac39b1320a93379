//! Builds the test programs, and makes the commands that start them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cargo_metadata::{Artifact, MetadataCommand};
use preconditions::timeouts;

use super::schedule;
use crate::{cargo, dependency_rules, sources};

/// Name of the documentation tests of all packages.
pub const DOC_TESTS: &str = "doc";
/// Name of the tests that pytest runs. They count as a suite of the end-to-end tests.
pub const PYTHON_TESTS: &str = "e2e/python";
/// Name of the executable with all suites of end-to-end tests. Each suite is run as a program of its own.
const END_TO_END: &str = "e2e/main";
/// Environment variable with the binary under test.
const BINARY_VARIABLE: &str = "ORLOP_TEST_BINARY";

/// What runs the tests of a program.
#[derive(Clone, Debug, PartialEq)]
pub enum Harness {
    /// This executable, which has the command line of Rust's test harness.
    Rust(PathBuf),
    /// `cargo test --doc`.
    Rustdoc,
    /// `e2e/pytest`.
    Pytest,
}

/// Tests that one command runs.
#[derive(Clone, Debug)]
pub struct Program {
    /// Name of the package. Unless it has the tests of the library, `/` and the target or suite follow.
    pub name: String,
    /// What runs the tests.
    pub harness: Harness,
    /// The only test to run, if this is a part of a suite.
    pub test: Option<String>,
    /// Whether the program runs as root through `sudo`. Its log files still belong to the user.
    pub through_sudo: bool,
    /// Directory for the output.
    pub log_dir: PathBuf,
    /// Arguments before those of the harness: the suite of end-to-end tests, or the packages with documentation tests.
    selection: Vec<String>,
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
    let metadata = MetadataCommand::new()
        .current_dir(sources::root())
        .no_deps()
        .exec()?;
    let log_dir = metadata
        .target_directory
        .join("test-logs")
        .into_std_path_buf();
    std::fs::create_dir_all(&log_dir)
        .with_context(|| format!("cannot create {}", log_dir.display()))?;

    let tests = artifacts.iter().filter(|artifact| artifact.profile.test);
    let package = |artifact: &Artifact| metadata[&artifact.package_id].name.as_str();
    let orlop = match cargo::binary(&artifacts, "orlop") {
        Some(path) => Some(path.to_owned()),
        None if tests.clone().any(|test| package(test) == "e2e") => {
            Some(cargo::build_orlop("dev")?)
        }
        None => None,
    };

    let mut programs = Vec::new();
    for artifact in tests {
        let name = if artifact.target.is_bin() || artifact.target.is_test() {
            format!("{}/{}", package(artifact), artifact.target.name)
        } else {
            package(artifact).to_owned()
        };
        let executable = artifact
            .executable
            .clone()
            .with_context(|| format!("{name} has no executable"))?;
        let program = Program {
            package_dir: artifact
                .manifest_path
                .parent()
                .context("a manifest has no folder")?
                .into(),
            orlop: orlop.clone(),
            ..Program::new(&name, Harness::Rust(executable.into()), &log_dir)
        };

        if program.name == END_TO_END {
            programs.extend(program.suites()?);
            programs.push(Program {
                name: PYTHON_TESTS.to_owned(),
                harness: Harness::Pytest,
                ..program
            });
        } else {
            programs.push(program);
        }
    }
    Ok(programs)
}

// === impl Program ===

impl Program {
    /// Returns the documentation tests. They log to the same directory as the other programs.
    pub fn doc_tests(others: &[Program]) -> Result<Program> {
        let log_dir = &others.first().context("cargo built no tests")?.log_dir;

        // With `--workspace`, rustdoc would also run for the packages with `doctest = false`.
        let metadata = dependency_rules::metadata()?;
        let packages = metadata.workspace_packages().into_iter();
        let with_examples =
            packages.filter(|package| package.targets.iter().any(|target| target.doctest));
        let selection = with_examples
            .map(|package| format!("--package={}", package.name))
            .collect();
        Ok(Program {
            selection,
            ..Program::new(DOC_TESTS, Harness::Rustdoc, log_dir)
        })
    }

    /// Returns a program for each suite of the end-to-end tests.
    fn suites(&self) -> Result<Vec<Program>> {
        let suite = |name: &str| Program {
            name: format!("e2e/{name}"),
            selection: vec![name.to_owned()],
            ..self.clone()
        };
        Ok(self
            .output(&["--list-suites"])?
            .lines()
            .map(suite)
            .collect())
    }

    /// Returns the parts that can run side by side: each test that matches the filter if this is a suite whose tests
    /// start their own clusters, and otherwise the whole program.
    pub fn split(&self, filter: Option<&str>) -> Result<Vec<Program>> {
        let is_suite = self.executable().is_some() && !self.selection.is_empty();
        if !is_suite || schedule::SHARED_CLUSTER.contains(&self.name.as_str()) {
            return Ok(vec![self.clone()]);
        }

        let list = self.output(&["--list"])?;
        let mut tests: Vec<&str> = list
            .lines()
            .filter_map(|line| line.strip_suffix(": test"))
            .collect();
        ensure!(!tests.is_empty(), "{} lists no tests", self.name);
        tests.retain(|test| filter.is_none_or(|filter| test.contains(filter)));
        Ok(tests
            .into_iter()
            .map(|test| Program {
                test: Some(test.to_owned()),
                ..self.clone()
            })
            .collect())
    }

    /// Runs the executable with flags that list something, and returns its standard output.
    fn output(&self, flags: &[&str]) -> Result<String> {
        let executable = self
            .executable()
            .with_context(|| format!("{} has no executable", self.name))?;
        let output = Command::new(executable)
            .args(&self.selection)
            .args(flags)
            .output();
        let output = output.with_context(|| format!("cannot start {}", executable.display()))?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "{} {flags:?} failed with {}: {errors}",
            self.name,
            output.status
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the name, followed by the test if this is a part of a suite.
    pub fn label(&self) -> String {
        self.test
            .as_ref()
            .map_or_else(|| self.name.clone(), |test| format!("{} {test}", self.name))
    }

    /// Returns the executable that cargo built for the tests.
    pub fn executable(&self) -> Option<&Path> {
        match &self.harness {
            Harness::Rust(path) => Some(path),
            Harness::Rustdoc | Harness::Pytest => None,
        }
    }

    /// Creates a program that runs in the root of the workspace.
    pub fn new(name: &str, harness: Harness, log_dir: &Path) -> Program {
        Program {
            name: name.to_owned(),
            harness,
            test: None,
            through_sudo: false,
            log_dir: log_dir.to_owned(),
            selection: Vec::new(),
            package_dir: sources::root(),
            orlop: None,
        }
    }

    /// Returns the command that runs the tests, in the directory in which cargo would run them.
    pub fn command(&self) -> Result<Command> {
        let mut command = match &self.harness {
            Harness::Rustdoc => {
                let mut cargo = cargo::command(&["test", "--locked", "--doc", "--no-fail-fast"]);
                cargo.args(&self.selection);
                return Ok(cargo);
            }
            Harness::Pytest => {
                let mut pytest = Command::new(sources::root().join("e2e/pytest"));
                pytest.args(["-p", "lab.json_report"]);
                pytest
            }
            Harness::Rust(executable) => {
                let mut tests = if self.through_sudo {
                    sudo(executable)
                } else {
                    Command::new(executable)
                };
                tests.args(&self.selection).args([
                    "-Zunstable-options",
                    "--format=json",
                    "--report-time",
                ]);
                // Rust's harness accepts these flags only with this variable. Nothing is compiled with it.
                tests.env("RUSTC_BOOTSTRAP", "1");
                tests
            }
        };

        command
            .env(
                "PATH",
                std::env::join_paths(preconditions::programs::search_path())?,
            )
            .env("CARGO_MANIFEST_DIR", &self.package_dir)
            .current_dir(&self.package_dir);
        if let (Some(orlop), None) = (&self.orlop, std::env::var_os(BINARY_VARIABLE)) {
            command.env(BINARY_VARIABLE, orlop);
        }
        Ok(command)
    }
}

/// Returns the command that runs an executable as root, with the variables that configure tests.
fn sudo(executable: &Path) -> Command {
    let mut command = Command::new("sudo");
    command.args(["--", "env"]);
    for name in [BINARY_VARIABLE, timeouts::VARIABLE, "TMPDIR"] {
        command.args(std::env::var_os(name).map(|value| format!("{name}={}", value.display())));
    }
    command.arg(executable);
    command
}
