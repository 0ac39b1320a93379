//! `cargo xtask test`: builds all tests, runs those whose preconditions hold, and lists the others.

mod changes;
mod ignored_list;
mod process;
mod program;
mod repetition;
mod results;
mod schedule;
mod summary;

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::sources;
use ignored_list::IgnoredList;
use program::Program;
use results::{Outcome, ProgramResult};

/// Default revision of `--changed`.
const MAIN_BRANCH: &str = "main";

/// Command line.
#[derive(Debug, Default, PartialEq)]
struct Options {
    /// Flags of `cargo test` that select packages and targets. Empty for the whole workspace.
    selection: Vec<String>,
    /// Suites of the end-to-end tests to run. Empty for all.
    suites: Vec<String>,
    /// Revision of git. Only the tests that the changes since then can affect are run.
    changed_since: Option<String>,
    /// Text in the names of the tests to run.
    filter: Option<String>,
    /// Number of programs that run at the same time, besides those in the background.
    jobs: Option<usize>,
    no_run: bool,
}

/// `test [--no-run] [--jobs N] [--changed[=REVISION]] [-p PACKAGE]... [--test NAME]... [--suite NAME]... [FILTER]`.
/// Returns whether nothing failed.
///
/// With `CI=true`, a test that does not run fails unless `.ci/ignored-tests.txt` names it.
pub fn run(arguments: &[String]) -> Result<bool> {
    let mut options = Options::parse(arguments)?;
    preconditions::timeouts::factor()?;
    let list = fs::read_to_string(sources::root().join(ignored_list::PATH));
    let list = IgnoredList::parse(&list.with_context(|| format!("cannot read {}", ignored_list::PATH))?)?;

    if let Some(revision) = &options.changed_since {
        let packages = changes::affected_packages(revision)?;
        if packages.is_empty() {
            println!("No file has changed since {revision}, so no test was run.");
            return Ok(true);
        }
        println!("Changes since {revision} affect: {}", Vec::from_iter(packages.clone()).join(" "));
        options.selection.extend(packages.into_iter().flat_map(|package| ["-p".to_owned(), package]));
    }
    let is_complete = options.selection.is_empty() && options.filter.is_none();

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

    let started = Instant::now();
    let mut results = run_programs(&programs, &options);
    ensure!(results.iter().any(|it| !it.tests.is_empty() || it.error.is_some()), "no test was selected");
    if std::env::var("CI").is_ok_and(|value| value == "true") {
        list.fail_unlisted(&mut results);
    }
    if is_complete {
        results.push(list.check_entries(&results));
    }

    print!("{}", summary::summary(&results, &[("build", build_time), ("tests", started.elapsed())]));
    Ok(summary::count(&results).failed == 0)
}

fn select_suites(programs: &[Program], suites: &[String]) -> Result<Vec<Program>> {
    let find = |suite: &String| {
        let program = programs.iter().find(|program| program.name.strip_prefix("e2e/") == Some(suite));
        program.cloned().with_context(|| format!("there is no suite {suite}; e2e/tests/main.rs lists them"))
    };
    suites.iter().map(find).collect()
}

/// Runs the programs side by side, and then each failed test alone. Returns the results, sorted by name.
fn run_programs(programs: &[Program], options: &Options) -> Vec<ProgramResult> {
    let mut results = schedule::run(programs, options.jobs, |program| {
        let result = run_program(program, options.filter.as_deref());
        println!("{}", summary::progress(&result));
        result
    });
    results.sort_by(|a, b| a.name.cmp(&b.name));

    repetition::repeat_failed(&mut results, |name, test| {
        // Cargo cannot select one documentation test by its name.
        let program = programs.iter().find(|program| program.name == name && program.executable.is_some())?;
        println!("repeating {name} {test}");
        Some(process::run(program, &format!("repeat-{test}"), &["--include-ignored", "--exact", test]))
    });
    results
}

/// Runs a program, and then those of its ignored tests whose declared needs this host meets.
fn run_program(program: &Program, filter: Option<&str>) -> ProgramResult {
    let started = Instant::now();
    let mut result = process::run(program, "all", &Vec::from_iter(filter));
    let mut runnable = Vec::new();
    for (name, test) in &mut result.tests {
        let Outcome::Ignored(reason) = &test.outcome else { continue };
        match preconditions::parse(reason).map(|needs| needs.map(|needs| preconditions::missing(&needs))) {
            Ok(None) => {}
            Ok(Some(missing)) if missing.is_empty() => runnable.push(name.clone()),
            Ok(Some(missing)) => test.outcome = Outcome::Ignored(preconditions::declaration(&missing)),
            Err(error) => result.error = Some(format!("{name}: {error}")),
        }
    }
    if !runnable.is_empty() {
        let flags = ["--ignored", "--exact"].into_iter().chain(runnable.iter().map(String::as_str));
        result.merge(process::run(program, "with-needs", &flags.collect::<Vec<_>>()));
    }
    result.time = started.elapsed();
    result
}

/// Formats a duration as minutes and seconds.
pub fn minutes(time: Duration) -> String {
    format!("{:3}:{:02}", time.as_secs() / 60, time.as_secs() % 60)
}

// === impl Options ===

impl Options {
    fn parse(arguments: &[String]) -> Result<Options> {
        let mut options = Options::default();
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().with_context(|| format!("{argument} needs a value"));
            match argument.as_str() {
                "--no-run" => options.no_run = true,
                "--changed" => options.changed_since = Some(MAIN_BRANCH.to_owned()),
                flag if let Some(revision) = flag.strip_prefix("--changed=") => {
                    options.changed_since = Some(revision.to_owned());
                }
                "--suite" => options.suites.push(value()?.clone()),
                "--jobs" => options.jobs = Some(value()?.parse().context("--jobs needs a number")?),
                "-p" | "--package" | "--test" => {
                    options.selection.extend([argument, value()?].map(String::clone))
                }
                filter if !filter.starts_with('-') && options.filter.is_none() => {
                    options.filter = Some(filter.to_owned());
                }
                _ => bail!("unexpected argument {argument}"),
            }
        }

        let ways =
            [!options.selection.is_empty(), !options.suites.is_empty(), options.changed_since.is_some()];
        let used = ways.into_iter().filter(|is_used| *is_used).count();
        ensure!(
            used <= 1,
            "select tests in one way only: with --changed, with --suite, or with -p and --test"
        );
        if !options.suites.is_empty() {
            options.selection = ["-p", "orlop-e2e", "--test", "main"].map(str::to_owned).into();
        }
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_parsed() {
        let parse = |line: &str| Options::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()).ok();
        let selection = ["-p", "orlop-e2e"].map(str::to_owned).to_vec();
        let expected =
            Options { selection, filter: Some("dns".to_owned()), jobs: Some(1), ..Options::default() };
        assert_eq!(parse("-p orlop-e2e dns --jobs 1"), Some(expected));
        assert_eq!(parse("--changed").unwrap().changed_since.unwrap(), "main");
        assert_eq!(parse("--changed=HEAD~2").unwrap().changed_since.unwrap(), "HEAD~2");
        for invalid in
            ["--changed -p xtask", "--suite web --test main", "--jobs", "--jobs many", "--release", "one two"]
        {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
