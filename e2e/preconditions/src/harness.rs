//! Harness for test programs with `harness = false`: runs the tests whose preconditions hold, and reports the others as
//! ignored, with the reason.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Instant;

pub use libtest_mimic::Failed;
use libtest_mimic::{Arguments, Completion, FormatSetting, Trial};
use serde_json::json;

use crate::{Need, declaration, missing, timeouts};

/// Test with its preconditions.
pub struct Test {
    name: String,
    needs: Vec<Need>,
    ignored: Option<&'static str>,
    run: Box<dyn FnOnce() -> Result<(), Failed> + Send>,
}

/// Number of tests of a program that run at the same time.
#[derive(Clone, Copy, Debug)]
pub enum Threads {
    /// One, on the main thread, whatever `--test-threads` says.
    One,
    /// That of `--test-threads`, or this number.
    Default(usize),
    /// That of `--test-threads`, or one for each core.
    PerCore,
}

// === impl Test ===

impl Test {
    /// Creates a test that runs if the host meets all `needs`.
    pub fn new(
        name: &str,
        needs: &[Need],
        run: impl FnOnce() -> Result<(), Failed> + Send + 'static,
    ) -> Test {
        Test {
            name: name.to_owned(),
            needs: needs.to_vec(),
            ignored: None,
            run: Box::new(run),
        }
    }

    /// Makes the test run only with `--ignored` or `--include-ignored`. It then fails if a need is not met.
    #[must_use]
    pub fn ignored(self, reason: &'static str) -> Test {
        Test {
            ignored: Some(reason),
            ..self
        }
    }

    fn into_trial(self, arguments: &Arguments) -> Trial {
        let Test {
            name,
            needs,
            ignored,
            run,
        } = self;
        let is_requested = ignored.is_some() && (arguments.ignored || arguments.include_ignored);
        let is_json = arguments.format == Some(FormatSetting::Json);
        let trial = Trial::ignorable_test(name.clone(), move || {
            let missing = missing(&needs);
            let reason = match ignored {
                Some(reason) if !is_requested => Some(reason.to_owned()),
                _ if missing.is_empty() => None,
                _ if is_requested => return Err(declaration(&missing).into()),
                _ => Some(declaration(&missing)),
            };
            let started = Instant::now();
            let result = match &reason {
                Some(reason) => Ok(Completion::ignored_with(reason)),
                None => run().map(|()| Completion::Completed),
            };
            if is_json {
                // The events of libtest-mimic lack these fields of Rust's harness.
                let seconds = started.elapsed().as_secs_f64();
                println!(
                    "{}",
                    json!({"type": "test", "name": name, "exec_time": seconds, "message": reason})
                );
            }
            result
        });
        trial.with_ignored_flag(is_requested)
    }
}

/// Runs the tests that the command line selects, and returns the exit status of the program.
pub fn run(threads: Threads, tests: impl IntoIterator<Item = Test>) -> ExitCode {
    run_with(
        std::env::args_os().collect(),
        threads,
        tests.into_iter().collect(),
    )
}

/// Like [`run`], for a program with several suites, whose first argument names one of them.
pub fn run_suite(threads: Threads, tests: impl IntoIterator<Item = Test>) -> ExitCode {
    // The name of the suite takes the place of that of the program.
    run_with(
        std::env::args_os().skip(1).collect(),
        threads,
        tests.into_iter().collect(),
    )
}

fn run_with(command_line: Vec<OsString>, threads: Threads, tests: Vec<Test>) -> ExitCode {
    if let Err(error) = timeouts::factor() {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }

    // `cargo xtask test` passes this flag of Rust's harness to all programs.
    let mut arguments = Arguments::from_iter(
        command_line
            .into_iter()
            .filter(|flag| flag != "--report-time"),
    );
    arguments.test_threads = match threads {
        Threads::One => Some(1),
        Threads::Default(count) => arguments.test_threads.or(Some(count)),
        Threads::PerCore => arguments.test_threads,
    };
    let trials = tests
        .into_iter()
        .map(|test| test.into_trial(&arguments))
        .collect();
    libtest_mimic::run(&arguments, trials).exit_code()
}
