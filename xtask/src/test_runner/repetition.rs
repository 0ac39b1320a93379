//! Repeats failed tests alone, to tell a flaky test from one that has found a bug.

use super::results::{Outcome, ProgramResult};

/// Maximum number of failed tests that are repeated. More failures are no coincidence, and would take long.
const MAX_FAILURES: usize = 8;

/// Runs each failed test once more, and marks it as flaky if it passes.
///
/// `run` gets the names of a program and of one of its tests.
pub fn repeat_failed(
    results: &mut [ProgramResult],
    mut run: impl FnMut(&str, &str) -> Option<ProgramResult>,
) {
    let tests = results.iter().flat_map(|program| program.tests.values());
    if tests
        .filter(|test| matches!(test.outcome, Outcome::Failed(_)))
        .count()
        > MAX_FAILURES
    {
        return;
    }

    for program in results {
        for (name, test) in &mut program.tests {
            let Outcome::Failed(output) = &test.outcome else {
                continue;
            };
            let Some(repeated) = run(&program.name, name) else {
                continue;
            };

            // A program that has found no test of this name does not fail either.
            let has_passed = repeated
                .tests
                .get(name)
                .is_some_and(|it| it.outcome == Outcome::Passed);
            if has_passed && !repeated.has_failed() {
                test.outcome = Outcome::Flaky(output.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::tests::result;
    use super::*;

    fn failed() -> Outcome {
        Outcome::Failed("why".to_owned())
    }

    /// Returns the outcome of a failed test whose repetition has this result.
    fn outcome_after(repeated: ProgramResult) -> Outcome {
        let mut results = [result("one", &[("a", failed()), ("b", Outcome::Passed)])];
        let mut repeated = Some(repeated);
        repeat_failed(&mut results, |program, test| {
            assert_eq!([program, test], ["one", "a"]);
            repeated.take()
        });
        results[0].tests["a"].outcome.clone()
    }

    #[test]
    fn test_is_flaky_only_if_it_passes_alone() {
        let passed = || result("one", &[("a", Outcome::Passed)]);
        assert_eq!(outcome_after(passed()), Outcome::Flaky("why".to_owned()));

        assert_eq!(outcome_after(result("one", &[("a", failed())])), failed());
        assert_eq!(
            outcome_after(result(
                "one",
                &[("a", Outcome::Ignored("needs root".to_owned()))]
            )),
            failed()
        );
        assert_eq!(outcome_after(result("one", &[])), failed());
        assert_eq!(
            outcome_after(ProgramResult {
                error: Some("leak".to_owned()),
                ..passed()
            }),
            failed()
        );
    }

    #[test]
    fn many_failures_are_not_repeated() {
        let mut results: Vec<_> = (0..=MAX_FAILURES)
            .map(|_| result("one", &[("a", failed())]))
            .collect();
        repeat_failed(&mut results, |_, _| panic!("a test was repeated"));
    }
}
