//! Results of test programs, parsed from their output.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;

/// Results of one program.
#[derive(Debug, Default)]
pub struct ProgramResult {
    /// Name of the program.
    pub name: String,
    /// Tests by name.
    pub tests: BTreeMap<String, TestResult>,
    /// Failure that is not that of a test: a crash, a timeout, or missing results.
    pub error: Option<String>,
    /// End of the standard error, if something failed.
    pub log: String,
    /// Time from start to exit, added up over all processes of the program.
    pub time: Duration,
}

/// Result of one test.
#[derive(Debug, PartialEq)]
pub struct TestResult {
    /// How it ended.
    pub outcome: Outcome,
    /// Zero if the harness does not report it.
    pub time: Duration,
}

/// How a test ended.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// It ran, and passed.
    Passed,
    /// It failed, with this output.
    Failed(String),
    /// It failed with this output, and passed when it was repeated alone.
    Flaky(String),
    /// It did not run, for this reason.
    Ignored(String),
}

/// Line of `--format json`. `preconditions::harness` reports time and reason in a line without `event`, before the result.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Event {
    #[serde(rename = "type")]
    kind: String,
    event: String,
    name: String,
    test_count: Option<usize>,
    exec_time: Option<f64>,
    message: Option<String>,
    stdout: Option<String>,
}

// === impl ProgramResult ===

impl ProgramResult {
    /// Parses the output of a program that ran with `--format json`. Tests may have printed other lines.
    pub fn from_json(name: &str, output: &str) -> ProgramResult {
        let events = output.lines().filter_map(|line| {
            // What a test prints may not end with a line break.
            line.match_indices('{')
                .find_map(|(at, _)| serde_json::from_str::<Event>(&line[at..]).ok())
        });
        let mut tests = BTreeMap::new();
        let mut expected = None;
        let mut details = BTreeMap::new();
        for event in events {
            expected = expected.or(event.test_count);
            if event.kind != "test" {
                continue;
            }
            let (time, message) = details.entry(event.name.clone()).or_insert((None, None));
            *time = event.exec_time.or(*time);
            *message = event.message.or(message.take());
            let outcome = match event.event.as_str() {
                "ok" => Outcome::Passed,
                "ignored" => {
                    Outcome::Ignored(message.take().unwrap_or_else(|| "no reason".to_owned()))
                }
                "failed" => {
                    Outcome::Failed(event.stdout.into_iter().chain(message.take()).collect())
                }
                _ => continue,
            };
            let time = time
                .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
                .unwrap_or_default();
            tests.insert(event.name, TestResult { outcome, time });
        }
        ProgramResult::new(name, tests, expected)
    }

    /// Parses the output of `cargo test --doc`, which has a section for each package.
    pub fn from_text(name: &str, output: &str) -> ProgramResult {
        let count = |line: &str| {
            line.strip_prefix("running ")?
                .split(' ')
                .next()?
                .parse::<usize>()
                .ok()
        };
        let test = |line: &str| {
            let (name, result) = line.strip_prefix("test ")?.rsplit_once(" ... ")?;
            let outcome = match result {
                "ok" => Outcome::Passed,
                "ignored" => {
                    Outcome::Ignored("its code block has the attribute `ignore`".to_owned())
                }
                _ => Outcome::Failed(
                    output
                        .split_once("\nfailures:")
                        .unwrap_or_default()
                        .1
                        .to_owned(),
                ),
            };
            Some((
                name.to_owned(),
                TestResult {
                    outcome,
                    time: Duration::ZERO,
                },
            ))
        };
        let expected = output.lines().filter_map(count).reduce(|a, b| a + b);
        ProgramResult::new(name, output.lines().filter_map(test).collect(), expected)
    }

    /// Returns the result of a program that cannot even list its tests on this host.
    pub fn skipped(name: &str, reason: String) -> ProgramResult {
        let test = TestResult {
            outcome: Outcome::Ignored(reason),
            time: Duration::ZERO,
        };
        ProgramResult::new(
            name,
            BTreeMap::from([("(all tests)".to_owned(), test)]),
            Some(1),
        )
    }

    /// `expected` is the number of tests that the program has announced.
    fn new(
        name: &str,
        tests: BTreeMap<String, TestResult>,
        expected: Option<usize>,
    ) -> ProgramResult {
        let error = match expected {
            None => Some("the program reported no result".to_owned()),
            Some(count) if count == tests.len() => None,
            Some(count) => Some(format!(
                "the program reported results for {} of {count} tests",
                tests.len()
            )),
        };
        ProgramResult {
            name: name.to_owned(),
            tests,
            error,
            ..ProgramResult::default()
        }
    }

    /// Adds the results of a later run of the same program. They replace earlier results of the same tests.
    pub fn merge(&mut self, later: ProgramResult) {
        self.tests.extend(later.tests);
        self.error = self.error.take().or(later.error);
        self.log.push_str(&later.log);
        self.time += later.time;
    }

    /// Whether there is any result besides skipped tests.
    pub fn has_run(&self) -> bool {
        self.error.is_some()
            || self
                .tests
                .values()
                .any(|test| !matches!(test.outcome, Outcome::Ignored(_)))
    }

    /// Whether the program or one of its tests failed.
    pub fn has_failed(&self) -> bool {
        self.error.is_some()
            || self
                .tests
                .values()
                .any(|test| matches!(test.outcome, Outcome::Failed(_)))
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns the result of a program whose tests have these outcomes.
    pub fn result(name: &str, tests: &[(&str, Outcome)]) -> ProgramResult {
        let test = |(name, outcome): &(&str, Outcome)| {
            (
                (*name).to_owned(),
                TestResult {
                    outcome: outcome.clone(),
                    time: Duration::ZERO,
                },
            )
        };
        ProgramResult::new(name, tests.iter().map(test).collect(), Some(tests.len()))
    }

    fn outcomes(result: &ProgramResult) -> Vec<(&str, Outcome, u64)> {
        result
            .tests
            .iter()
            .map(|(name, test)| (name.as_str(), test.outcome.clone(), test.time.as_secs()))
            .collect()
    }

    #[test]
    fn events_of_both_harnesses_are_parsed() {
        let output = r#"{ "type": "suite", "event": "started", "test_count": 5 }
            { "type": "test", "event": "started", "name": "a" }
            { "type": "test", "event": "timeout", "name": "a" }
            printed {by} a test{ "type": "test", "name": "a", "event": "ok", "exec_time": 61.5 }
            { "type": "test", "name": "b", "event": "failed", "exec_time": 1.0, "stdout": "panicked" }
            { "type": "test", "name": "c", "event": "ignored", "message": "needs root" }
            {"exec_time":2.0,"message":null,"name":"d","type":"test"}
            {"exec_time":0.0,"message":"needs nft","name":"e","type":"test"}
            { "type": "test", "name": "d", "event": "ok" }
            { "type": "test", "name": "e", "event": "ignored" }"#;
        let result = ProgramResult::from_json("program", output);
        let expected = [
            ("a", Outcome::Passed, 61),
            ("b", Outcome::Failed("panicked".to_owned()), 1),
            ("c", Outcome::Ignored("needs root".to_owned()), 0),
            ("d", Outcome::Passed, 2),
            ("e", Outcome::Ignored("needs nft".to_owned()), 0),
        ];
        assert_eq!(
            (outcomes(&result), &result.error),
            (expected.to_vec(), &None)
        );
    }

    #[test]
    fn missing_results_are_an_error() {
        let output = r#"{ "type": "suite", "event": "started", "test_count": 2 }
            { "type": "test", "name": "a", "event": "ok" }
            { "type": "test", "event": "started", "name": "b" }"#;
        assert!(
            ProgramResult::from_json("program", output)
                .error
                .unwrap()
                .contains("1 of 2")
        );
        assert!(ProgramResult::from_json("program", "test a ... ok").has_failed());
        assert!(ProgramResult::from_text("doc", "").has_failed());
    }

    #[test]
    fn documentation_tests_are_parsed() {
        let output = "running 1 test\ntest a.rs - a (line 3) ... ok\n\nrunning 0 tests\n\nrunning 1 test\n\
                      test b.rs - b (line 5) ... FAILED\n\nfailures: why";
        let result = ProgramResult::from_text("doc", output);
        let expected = [
            ("a.rs - a (line 3)", Outcome::Passed, 0),
            ("b.rs - b (line 5)", Outcome::Failed(" why".to_owned()), 0),
        ];
        assert_eq!(
            (outcomes(&result), &result.error),
            (expected.to_vec(), &None)
        );
    }
}
