//! Runs the Kubernetes conformance suite; see `conformance/README.md`. It is ignored unless it is requested.

use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use e2e::{binary, harness};
use libtest_mimic::Arguments;

fn main() -> ExitCode {
    let has_go = Command::new("go").arg("version").output().is_ok_and(|output| output.status.success());
    let reason = if has_go { "slow: run it with --ignored" } else { "needs Go" };
    let test = harness::test_or_ignore("conformance_suite_passes", Some(reason), || {
        run_script("build", None)?;
        run_script("images", None)?;
        run_script("run", Some(binary::path()?))
    });
    libtest_mimic::run(&Arguments::from_args(), vec![test]).exit_code()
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
