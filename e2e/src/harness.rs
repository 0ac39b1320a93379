//! Common parts of the test programs: isolation, and the preconditions of all tests with clusters.

use std::process::ExitCode;

use anyhow::Result;
use preconditions::harness::{self, Failed};
pub use preconditions::harness::{Test, Threads};
use preconditions::{CONTAINERS, Need, ROOT};

use crate::netns;

/// A test: its name, what it needs besides [`CONTAINERS`], and its function.
pub type Case = (&'static str, &'static [Need], fn() -> Result<()>);

/// Creates a test that needs [`CONTAINERS`] and `needs`.
pub fn test(name: &str, needs: &[Need], run: impl FnOnce() -> Result<()> + Send + 'static) -> Test {
    let run = move || run().map_err(|error| Failed::from(format!("{error:#}")));
    Test::new(name, &[CONTAINERS, needs].concat(), run)
}

/// Runs tests in a new network namespace: clusters under test reach nothing outside, and network resources that remain
/// after a test were leaked by it.
pub fn run(threads: Threads, tests: impl IntoIterator<Item = Test>) -> ExitCode {
    if ROOT.is_met()
        && let Err(error) = netns::isolate()
    {
        eprintln!("{error:#}");
        return ExitCode::FAILURE;
    }
    harness::run_suite(threads, tests)
}

/// Like [`run`], one test at a time, because they use the same ports and check the network namespace for leaks.
/// `cargo xtask test` still runs them side by side: it starts a process for each test.
pub fn run_sequentially(cases: &[Case]) -> ExitCode {
    run(
        Threads::One,
        cases
            .iter()
            .map(|(name, needs, run)| test(name, needs, *run)),
    )
}
