//! Runs the Kubernetes conformance suite; see `conformance/README.md`. It is ignored unless it is requested.

use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use e2e::{binary, harness};
use preconditions::GO;
use preconditions::harness::Threads;

fn main() -> ExitCode {
    let test = harness::test("conformance_suite_passes", &[GO], || {
        run_script("build", None)?;
        run_script("images", None)?;
        run_script("run", Some(binary::path()?))
    });
    // The build needs the network. The script `run` creates a network namespace for the cluster.
    preconditions::harness::run(Threads::One, [test.ignored("long tier")])
}

fn run_script(name: &str, argument: Option<&Path>) -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("conformance").join(name);
    let status = Command::new(&script)
        .args(argument)
        .status()
        .with_context(|| format!("starting {}", script.display()))?;
    ensure!(status.success(), "{} exited with {status}", script.display());
    Ok(())
}
