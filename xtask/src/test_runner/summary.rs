//! Text that `cargo xtask test` prints: a line for each program, and the summary.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::minutes;
use super::results::{Outcome, ProgramResult, TestResult};

/// Number of programs, and of tests, in the lists of the slowest.
const SLOWEST: usize = 12;
/// Maximum number of skipped tests that are named for each reason.
const NAMED_SKIPS: usize = 2;
/// Length of the output of each test in the list of failed tests.
const FAILURE_CHARACTERS: usize = 600;

/// Number of tests with each outcome. The error of a program counts as one failure.
#[derive(Debug, Default)]
pub struct Counts {
    passed: usize,
    /// Number of failures.
    pub failed: usize,
    skipped: usize,
}

impl fmt::Display for Counts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} passed, {} failed, {} skipped",
            self.passed, self.failed, self.skipped
        )
    }
}

/// Counts the outcomes of all programs.
pub fn count(results: &[ProgramResult]) -> Counts {
    let errors = results
        .iter()
        .filter(|result| result.error.is_some())
        .count();
    let mut counts = Counts {
        failed: errors,
        ..Counts::default()
    };
    for (_, test) in tests(results) {
        match test.outcome {
            Outcome::Passed | Outcome::Flaky(_) => counts.passed += 1,
            Outcome::Failed(_) => counts.failed += 1,
            Outcome::Ignored(_) => counts.skipped += 1,
        }
    }
    counts
}

/// Returns the line for a program that has ended.
pub fn progress(label: &str, result: &ProgramResult) -> String {
    let status = if result.has_failed() { "FAIL" } else { "ok" };
    let Counts {
        passed, skipped, ..
    } = count(std::slice::from_ref(result));
    let counts = format!("{passed} of {} tests passed", result.tests.len());
    let skipped = if skipped == 0 {
        String::new()
    } else {
        format!(", {skipped} skipped")
    };
    format!(
        "{status:4} {}  {label:34} {counts}{skipped}",
        minutes(result.time)
    )
}

/// Returns the skipped tests and the times.
pub fn overview(results: &[ProgramResult], stages: &[(&str, Duration)]) -> String {
    let programs = results
        .iter()
        .map(|result| (result.name.clone(), result.time));
    let sections = [
        skipped(results),
        slowest("Slowest programs", programs),
        slowest(
            "Slowest tests",
            tests(results).map(|(name, test)| (name, test.time)),
        ),
        times(
            "Stages",
            stages
                .iter()
                .map(|(name, time)| ((*name).to_owned(), *time)),
        ),
    ];
    sections.concat()
}

/// Returns the failures and the flaky tests. The last line has the totals.
pub fn verdict(results: &[ProgramResult]) -> String {
    let sections = [
        failures(results),
        flaky_tests(results),
        failed_tests(results),
    ];
    format!("{}\n{}\n", sections.concat(), count(results))
}

/// Returns all tests, each with the name of its program before its own.
fn tests(results: &[ProgramResult]) -> impl Iterator<Item = (String, &TestResult)> {
    results.iter().flat_map(|program| {
        program
            .tests
            .iter()
            .map(|(name, test)| (format!("{} {name}", program.name), test))
    })
}

fn skipped(results: &[ProgramResult]) -> String {
    let mut by_reason = BTreeMap::<&str, Vec<String>>::new();
    for (name, test) in tests(results) {
        if let Outcome::Ignored(reason) = &test.outcome {
            by_reason.entry(reason).or_default().push(name);
        }
    }

    let row = |(reason, names): (&str, Vec<String>)| {
        let tests = if names.len() > NAMED_SKIPS {
            format!("{} tests", names.len())
        } else {
            names.join(", ")
        };
        format!("  {reason} ({tests})\n{}", remedies(reason))
    };
    let rows: String = by_reason.into_iter().map(row).collect();
    if rows.is_empty() {
        rows
    } else {
        format!("\nSkipped\n{rows}")
    }
}

/// Returns a line for each need in the reason why a test was skipped, which says how to meet the need.
pub fn remedies(reason: &str) -> String {
    // Other reasons, and the needs of Python tests, contain their own advice.
    let Ok(Some(needs)) = preconditions::parse(reason) else {
        return String::new();
    };
    needs
        .iter()
        .map(|need| format!("    for {}: {}\n", need.name, need.remedy))
        .collect()
}

fn slowest(title: &str, rows: impl Iterator<Item = (String, Duration)>) -> String {
    let mut rows: Vec<_> = rows.filter(|(_, time)| time.as_secs() > 0).collect();
    rows.sort_by_key(|(_, time)| Reverse(*time));
    if rows.is_empty() {
        String::new()
    } else {
        times(title, rows.into_iter().take(SLOWEST))
    }
}

fn times(title: &str, rows: impl Iterator<Item = (String, Duration)>) -> String {
    let rows: String = rows
        .map(|(name, time)| format!("{}  {name}\n", minutes(time)))
        .collect();
    format!("\n{title} (minutes:seconds)\n{rows}")
}

fn failures(results: &[ProgramResult]) -> String {
    let mut text = String::new();
    for program in results.iter().filter(|program| program.has_failed()) {
        for (name, test) in &program.tests {
            if let Outcome::Failed(output) = &test.outcome {
                text.push_str(&format!(
                    "\nFAIL {} {name}\n{}\n",
                    program.name,
                    output.trim()
                ));
            }
        }
        text.extend(
            program
                .error
                .iter()
                .map(|error| format!("\nFAIL {}\n{error}\n", program.name)),
        );
        text.push_str(&program.log);
    }
    text
}

/// Lists the failed tests with the start of their output, for CI systems that show only the end of a log.
fn failed_tests(results: &[ProgramResult]) -> String {
    let failed = tests(results).filter_map(|(name, test)| match &test.outcome {
        Outcome::Failed(output) => Some((name, output)),
        _ => None,
    });
    short_outputs("Failed tests", failed)
}

fn flaky_tests(results: &[ProgramResult]) -> String {
    let flaky = tests(results).filter_map(|(name, test)| match &test.outcome {
        Outcome::Flaky(output) => Some((name, output)),
        _ => None,
    });
    short_outputs(
        "Flaky tests: they failed, and passed when repeated alone. Repair them",
        flaky,
    )
}

/// Returns a section with a line for each test and its output, or nothing if there are no tests.
fn short_outputs<'a>(title: &str, tests: impl Iterator<Item = (String, &'a String)>) -> String {
    let row = |(name, output): (String, &String)| {
        let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
        format!(
            "  {name}: {}\n",
            words.chars().take(FAILURE_CHARACTERS).collect::<String>()
        )
    };
    let rows: String = tests.map(row).collect();
    if rows.is_empty() {
        rows
    } else {
        format!("\n{title}\n{rows}")
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::tests::result;
    use super::*;

    #[test]
    fn summary_has_remedies_times_failures_and_totals() {
        let ignored = Outcome::Ignored("needs nft".to_owned());
        let failed = Outcome::Failed("why".to_owned());
        let time = Duration::from_secs(65);
        let results = [
            ProgramResult {
                time,
                ..result(
                    "one",
                    &[("a", Outcome::Passed), ("b", ignored), ("c", failed)],
                )
            },
            ProgramResult {
                error: Some("crashed".to_owned()),
                ..result("two", &[("d", Outcome::Flaky("late".to_owned()))])
            },
        ];
        let expected = "
Skipped
  needs nft (one b)
    for nft: apt-get install nftables

Slowest programs (minutes:seconds)
  1:05  one

Stages (minutes:seconds)
  1:05  build

FAIL one c
why

FAIL two
crashed

Flaky tests: they failed, and passed when repeated alone. Repair them
  two d: late

Failed tests
  one c: why

2 passed, 2 failed, 1 skipped
";
        assert_eq!(
            overview(&results, &[("build", time)]) + &verdict(&results),
            expected
        );
    }
}
