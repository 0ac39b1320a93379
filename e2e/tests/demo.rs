//! The first steps of a user: `orlop demo` succeeds and leaves nothing behind, and the quick start works as written.

mod quick_start;

use std::process::{Command, ExitCode, Stdio};

use anyhow::{Result, ensure};
use e2e::leak_check::HostResources;
use e2e::{binary, harness};
use preconditions::{BASH, CURL, USER_NAMESPACES};

pub fn main() -> ExitCode {
    harness::run_sequentially(&[
        ("demo_succeeds", &[], demo),
        (
            "quick_start_works_as_written",
            &[BASH, CURL, USER_NAMESPACES],
            quick_start::test,
        ),
    ])
}

fn demo() -> Result<()> {
    let folder = tempfile::Builder::new().prefix("orlop-e2e-").tempdir()?;
    let mark = folder.path().to_string_lossy().into_owned();
    let before = HostResources::take(&[&mark])?;
    let output = Command::new(binary::path()?)
        .arg("demo")
        .env("TMPDIR", folder.path())
        .stdin(Stdio::null())
        .output()?;
    let output_text = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    ensure!(output.status.success(), "{}:\n{output_text}", output.status);
    ensure!(
        output_text.contains("✓ kill a container"),
        "the demo ran no containers:\n{output_text}"
    );
    HostResources::take(&[&mark])?
        .since(&before)
        .assert_no_leaks()?;
    ensure!(
        std::fs::read_dir(folder.path())?.next().is_none(),
        "files remain in {mark}"
    );
    Ok(())
}
