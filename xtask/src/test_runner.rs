//! `cargo xtask test`: builds the selected tests, runs those whose preconditions hold, and says what it left out.

mod changes;
mod ignored_list;
mod process;
mod program;
mod quick;
mod repetition;
mod results;
pub mod schedule;
mod summary;
mod times;

use std::collections::BTreeMap;
use std::fs;
use std::num::NonZero;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;

use crate::sources;
use ignored_list::IgnoredList;
pub use process::PYTEST_NO_TESTS;
use program::{Harness, Program};
use results::{Outcome, ProgramResult};
use times::RecordedTimes;

/// Default revision of `--changed`.
const MAIN_BRANCH: &str = "main";

/// Command line.
#[derive(Debug, Default, PartialEq)]
struct Options {
    /// Whether to run all tests of the gate.
    all: bool,
    /// Flags of `cargo test` that select packages and targets. Empty for the whole workspace.
    selection: Vec<String>,
    /// Suites of the end-to-end tests to run. Empty for all.
    suites: Vec<String>,
    /// Revision of git. Only the tests that the changes since then can affect are run.
    changed_since: Option<String>,
    /// Text in the names of the tests to run.
    filter: Option<String>,
    /// Number of tests that run at the same time, besides those in the background.
    jobs: Option<NonZero<usize>>,
    no_run: bool,
}

/// Runs the tests that the arguments select; without a selection, the quick tests.
/// Returns whether nothing failed.
///
/// With `CI=true`, a test that does not run fails unless `.ci/ignored-tests.txt` names it.
pub fn run(arguments: &[String]) -> Result<bool> {
    let mut options = Options::parse(arguments)?;
    preconditions::timeouts::factor()?;
    let list = fs::read_to_string(sources::root().join(ignored_list::PATH));
    let list =
        IgnoredList::parse(&list.with_context(|| format!("cannot read {}", ignored_list::PATH))?)?;

    if let Some(revision) = &options.changed_since {
        let packages = changes::affected_packages(revision)?;
        if packages.is_empty() {
            println!("No file has changed since {revision}, so no test was run.");
            return Ok(true);
        }
        println!(
            "Changes since {revision} affect: {}",
            Vec::from_iter(packages.clone()).join(" ")
        );
        options.selection.extend(
            packages
                .into_iter()
                .flat_map(|package| ["-p".to_owned(), package]),
        );
    }
    let is_complete = options.all && options.filter.is_none();
    let is_quick = options.is_quick();
    if is_quick {
        options.selection = quick::selection()?;
    }
    // Ask for the password before the build, while the user is still watching.
    let has_sudo = (is_quick || is_complete) && !options.no_run && quick::ask_for_sudo()?;

    let started = Instant::now();
    let mut programs = program::build(&options.selection)?;
    let build_time = started.elapsed();
    if options.no_run {
        return Ok(true);
    }
    if is_complete {
        schedule::check_names(&programs)?;
        programs.push(Program::doc_tests(&programs)?);
    }
    if !options.suites.is_empty() {
        programs = select_suites(&programs, &options.suites)?;
    }
    for program in &mut programs {
        program.through_sudo = has_sudo && program.name == quick::SMOKE_TEST;
    }

    let started = Instant::now();
    let mut results = run_programs(&programs, &options)?;
    repeat_failed(&programs, &mut results);
    ensure!(
        results
            .iter()
            .any(|it| !it.tests.is_empty() || it.error.is_some()),
        "no test was selected"
    );
    if std::env::var("CI").is_ok_and(|value| value == "true") {
        list.fail_unlisted(&mut results);
    }
    if is_complete {
        results.push(list.check_entries(&results));
    }

    let overview = if is_quick {
        quick::left_out(&results)
    } else {
        summary::overview(
            &results,
            &[("build", build_time), ("tests", started.elapsed())],
        )
    };
    print!("{overview}{}", summary::verdict(&results));
    Ok(summary::count(&results).failed == 0)
}

fn select_suites(programs: &[Program], suites: &[String]) -> Result<Vec<Program>> {
    let find = |suite: &String| {
        let program = programs
            .iter()
            .find(|program| program.name.strip_prefix("e2e/") == Some(suite));
        program
            .cloned()
            .with_context(|| format!("there is no suite {suite}; e2e/tests/main.rs lists them"))
    };
    suites.iter().map(find).collect()
}

/// Runs the programs side by side, and records their times. Returns the results, sorted by name.
fn run_programs(programs: &[Program], options: &Options) -> Result<Vec<ProgramResult>> {
    let filter = options.filter.as_deref();
    let slots = options
        .jobs
        .map_or_else(schedule::default_slots, NonZero::get);
    let mut times = RecordedTimes::load()?;
    let mut parts = programs
        .iter()
        .map(|program| program.split(filter))
        .collect::<Result<Vec<_>>>()?
        .concat();
    schedule::sort(&mut parts, &times);

    let ended = Mutex::new(Vec::new());
    schedule::run(&parts, slots, |part| {
        let started = Instant::now();
        let mut result = match (&part.harness, &part.test) {
            (_, Some(test)) => process::run(part, test, &["--exact", test]),
            (Harness::Pytest, None) => run_python_tests(part, filter, slots),
            (_, None) => run_rust_tests(part, filter),
        };
        result.time = started.elapsed();

        let mut ended = ended.lock();
        if result.has_run() {
            println!(
                "[{:3}/{}] {}",
                ended.len() + 1,
                parts.len(),
                summary::progress(&part.label(), &result)
            );
        }
        ended.push((part.label(), result));
    });

    let mut by_name = BTreeMap::<String, ProgramResult>::new();
    for (label, result) in ended.into_inner() {
        if filter.is_none() && result.has_run() && !result.has_failed() {
            times.set(label, result.time);
        }
        let empty = ProgramResult {
            name: result.name.clone(),
            ..ProgramResult::default()
        };
        by_name
            .entry(result.name.clone())
            .or_insert(empty)
            .merge(result);
    }
    times.save()?;
    Ok(by_name.into_values().collect())
}

/// Runs each failed test alone.
fn repeat_failed(programs: &[Program], results: &mut [ProgramResult]) {
    repetition::repeat_failed(results, |name, test| {
        let program = programs.iter().find(|program| program.name == name)?;
        let arguments = match program.harness {
            Harness::Rust(_) => vec!["--include-ignored", "--exact", test],
            Harness::Pytest => vec![test],
            // Cargo cannot select one documentation test by its name.
            Harness::Rustdoc => return None,
        };
        println!("repeating {name} {test}");
        Some(process::run(program, &format!("repeat-{test}"), &arguments))
    });
}

/// Runs the Python tests that have the marker `gate`, if this host can start the lab.
fn run_python_tests(program: &Program, filter: Option<&str>, slots: usize) -> ProgramResult {
    let missing =
        preconditions::missing(&[preconditions::CONTAINERS, preconditions::PYTEST].concat());
    if !missing.is_empty() {
        return ProgramResult::skipped(&program.name, preconditions::declaration(&missing));
    }

    // Workers take few tests at a time, so that they finish together.
    let workers = schedule::python_workers(slots).to_string();
    let mut arguments = vec!["-m", "gate", "-n", &workers, "--maxschedchunk=1"];
    arguments.extend(filter.into_iter().flat_map(|filter| ["-k", filter]));

    let mut result = process::run(program, "all", &arguments);
    if filter.is_none() && result.tests.is_empty() {
        result
            .error
            .get_or_insert_with(|| "no test has the marker `gate`".to_owned());
    }
    result
}

/// Runs a program, and then those of its ignored tests whose declared needs this host meets.
fn run_rust_tests(program: &Program, filter: Option<&str>) -> ProgramResult {
    let mut result = process::run(program, "all", &Vec::from_iter(filter));
    if program.through_sudo {
        // The program has probed its needs as root, which this process cannot do.
        return result;
    }

    let mut runnable = Vec::new();
    for (name, test) in &mut result.tests {
        let Outcome::Ignored(reason) = &test.outcome else {
            continue;
        };
        match preconditions::parse(reason)
            .map(|needs| needs.map(|needs| preconditions::missing(&needs)))
        {
            Ok(None) => {}
            Ok(Some(missing)) if missing.is_empty() => runnable.push(name.clone()),
            Ok(Some(missing)) => {
                test.outcome = Outcome::Ignored(preconditions::declaration(&missing))
            }
            Err(error) => result.error = Some(format!("{name}: {error}")),
        }
    }
    if !runnable.is_empty() {
        let flags = ["--ignored", "--exact"]
            .into_iter()
            .chain(runnable.iter().map(String::as_str));
        result.merge(process::run(
            program,
            "with-needs",
            &flags.collect::<Vec<_>>(),
        ));
    }
    result
}

/// Formats a duration as minutes and seconds.
pub fn minutes(time: Duration) -> String {
    format!("{:3}:{:02}", time.as_secs() / 60, time.as_secs() % 60)
}

// === impl Options ===

impl Options {
    fn is_quick(&self) -> bool {
        !self.all
            && self.selection.is_empty()
            && self.changed_since.is_none()
            && self.filter.is_none()
    }

    fn parse(arguments: &[String]) -> Result<Options> {
        let mut options = Options::default();
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let mut value = || {
                arguments
                    .next()
                    .with_context(|| format!("{argument} needs a value"))
            };
            match argument.as_str() {
                "--all" => options.all = true,
                "--no-run" => options.no_run = true,
                "--changed" => options.changed_since = Some(MAIN_BRANCH.to_owned()),
                flag if let Some(revision) = flag.strip_prefix("--changed=") => {
                    options.changed_since = Some(revision.to_owned());
                }
                "--suite" => options.suites.push(value()?.clone()),
                "--jobs" => {
                    options.jobs = Some(value()?.parse().context("--jobs needs a positive number")?)
                }
                "-p" | "--package" | "--test" => options
                    .selection
                    .extend([argument, value()?].map(String::clone)),
                filter if !filter.starts_with('-') && options.filter.is_none() => {
                    options.filter = Some(filter.to_owned());
                }
                _ => bail!("unexpected argument {argument}"),
            }
        }

        let ways = [
            options.all,
            !options.selection.is_empty(),
            !options.suites.is_empty(),
            options.changed_since.is_some(),
        ];
        let used = ways.into_iter().filter(|is_used| *is_used).count();
        ensure!(
            used <= 1,
            "select tests in one way only: with --all, with --changed, with --suite, or with -p and --test"
        );
        if !options.suites.is_empty() {
            options.selection = ["-p", "e2e", "--test", "main"].map(str::to_owned).into();
        }
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_parsed() {
        let parse = |line: &str| {
            Options::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()).ok()
        };
        let selection = ["-p", "e2e"].map(str::to_owned).to_vec();
        let expected = Options {
            selection,
            filter: Some("dns".to_owned()),
            jobs: NonZero::new(1),
            ..Options::default()
        };
        assert_eq!(parse("-p e2e dns --jobs 1"), Some(expected));
        assert_eq!(parse("--changed").unwrap().changed_since.unwrap(), "main");
        assert_eq!(
            parse("--changed=HEAD~2").unwrap().changed_since.unwrap(),
            "HEAD~2"
        );
        assert!(parse("--no-run --jobs 2").unwrap().is_quick());
        for selection in ["--all", "dns", "--changed", "--suite web", "-p xtask"] {
            assert!(!parse(selection).unwrap().is_quick(), "{selection}");
        }
        for invalid in [
            "--changed -p xtask",
            "--suite web --test main",
            "--jobs",
            "--jobs many",
            "--jobs 0",
            "--all -p xtask",
            "--release",
            "one two",
        ] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
