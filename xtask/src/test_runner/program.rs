//! Builds the test programs, and makes the commands that start them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cargo_metadata::{Artifact, MetadataCommand};

use crate::{cargo, dependency_rules, sources};

/// Name of the documentation tests of all packages.
pub const DOC_TESTS: &str = "doc";
/// Name of the executable with all suites of end-to-end tests. Each suite is run as a program of its own.
const END_TO_END: &str = "e2e/main";

/// Executable with tests.
#[derive(Clone, Debug)]
pub struct Program {
    /// Name of the package without `orlop-`. Unless it has the tests of the library, `/` and the target or suite follow.
    pub name: String,
    /// `None` for the documentation tests, which cargo runs.
    pub executable: Option<PathBuf>,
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
        selection: Vec::new(),
        package_dir: artifact.manifest_path.parent().map(PathBuf::from).unwrap_or_default(),
        orlop: orlop.clone(),
    };

    let mut programs = Vec::new();
    for program in tests.map(program) {
        if program.name == END_TO_END {
            programs.extend(program.suites()?);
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
        let with_examples = packages.filter(|package| package.targets.iter().any(|target| target.doctest));
        let selection = with_examples.map(|package| format!("--package={}", package.name)).collect();
        Ok(Program { selection, ..Program::new(DOC_TESTS, None, log_dir) })
    }

    /// Returns a program for each suite of the end-to-end tests.
    fn suites(&self) -> Result<Vec<Program>> {
        let executable = self.executable.as_ref().context("cargo built no end-to-end tests")?;
        let output = Command::new(executable).arg("--list-suites").output();
        let output = output.with_context(|| format!("cannot start {}", executable.display()))?;
        ensure!(
            output.status.success(),
            "{} --list-suites failed with {}",
            executable.display(),
            output.status
        );

        let suite = |name: &str| Program {
            name: format!("e2e/{name}"),
            selection: vec![name.to_owned()],
            ..self.clone()
        };
        Ok(String::from_utf8_lossy(&output.stdout).lines().map(suite).collect())
    }

    /// Creates a program that runs in the root of the workspace.
    pub fn new(name: &str, executable: Option<PathBuf>, log_dir: &Path) -> Program {
        Program {
            name: name.to_owned(),
            executable,
            log_dir: log_dir.to_owned(),
            selection: Vec::new(),
            package_dir: sources::root(),
            orlop: None,
        }
    }

    /// Returns the command that runs the tests, in the directory in which cargo would run them.
    pub fn command(&self) -> Result<Command> {
        let Some(executable) = &self.executable else {
            let mut command = cargo::command(&["test", "--locked", "--doc", "--no-fail-fast"]);
            command.args(&self.selection);
            return Ok(command);
        };

        let mut command = Command::new(executable);
        command
            .args(&self.selection)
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
