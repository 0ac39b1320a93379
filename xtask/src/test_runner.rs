//! `cargo xtask test`: builds all tests, runs those whose preconditions hold, and lists the others.

mod ignored_list;
mod process;
mod program;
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

/// Command line.
#[derive(Debug, Default, PartialEq)]
struct Options {
    /// Flags of `cargo test` that select packages and targets. Empty for the whole workspace.
    selection: Vec<String>,
    /// Text in the names of the tests to run.
    filter: Option<String>,
    /// Number of programs that run at the same time, besides those in the background.
    jobs: Option<usize>,
    no_run: bool,
}

/// `test [--no-run] [--jobs N] [-p PACKAGE]... [--test NAME]... [FILTER]`. Returns whether nothing failed.
///
/// With `CI=true`, a test that does not run fails unless `.ci/ignored-tests.txt` names it.
pub fn run(arguments: &[String]) -> Result<bool> {
    let options = Options::parse(arguments)?;
    let list = fs::read_to_string(sources::root().join(ignored_list::PATH));
    let list = IgnoredList::parse(&list.with_context(|| format!("cannot read {}", ignored_list::PATH))?)?;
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

    let started = Instant::now();
    let mut results = schedule::run(programs, options.jobs, |program| {
        let result = run_program(program, options.filter.as_deref());
        println!("{}", summary::progress(&result));
        result
    });
    results.sort_by(|a, b| a.name.cmp(&b.name));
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
            Err(error) => test.outcome = Outcome::Failed(error.to_string()),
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
        let expected = Options { selection, filter: Some("dns".to_owned()), jobs: Some(1), no_run: false };
        assert_eq!(parse("-p orlop-e2e dns --jobs 1"), Some(expected));
        for invalid in ["--jobs", "--jobs many", "--release", "one two"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
