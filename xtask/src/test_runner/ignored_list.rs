//! The checked-in list of the tests that may be ignored in CI.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};

use super::results::{Outcome, ProgramResult};

/// Path of the list in the workspace.
pub const PATH: &str = ".ci/ignored-tests.txt";

/// Names of programs and their tests.
#[derive(Debug)]
pub struct IgnoredList(BTreeSet<(String, String)>);

impl IgnoredList {
    /// Parses lines of the form `PROGRAM TEST # REASON`. Empty lines, and lines that begin with `#`, are skipped.
    pub fn parse(text: &str) -> Result<IgnoredList> {
        let mut entries = BTreeSet::new();
        for line in text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let Some((program, test)) = line
                .split_once(" # ")
                .and_then(|(name, _)| name.trim().split_once(' '))
            else {
                bail!("{PATH}: expected `PROGRAM TEST # REASON`, found `{line}`");
            };
            ensure!(
                entries.insert((program.to_owned(), test.trim().to_owned())),
                "{PATH}: `{line}` is repeated"
            );
        }
        Ok(IgnoredList(entries))
    }

    /// Turns each ignored test that is not in the list into a failure.
    pub fn fail_unlisted(&self, results: &mut [ProgramResult]) {
        for program in results {
            for (name, test) in &mut program.tests {
                if let Outcome::Ignored(reason) = &test.outcome
                    && !self.0.contains(&(program.name.clone(), name.clone()))
                {
                    test.outcome =
                        Outcome::Failed(format!("did not run ({reason}), and is not in {PATH}"));
                }
            }
        }
    }

    /// Returns a result that has an error if an entry matches no test. `results` are those of all tests.
    pub fn check_entries(&self, results: &[ProgramResult]) -> ProgramResult {
        let exists = |(program, test): &&(String, String)| {
            // A program that has crashed does not report all of its tests.
            results.iter().any(|it| {
                it.name == *program && (it.error.is_some() || it.tests.contains_key(test))
            })
        };
        let unknown = self.0.iter().filter(|entry| !exists(entry));
        let error = unknown.map(|(program, test)| format!("there is no test `{program} {test}`"));
        let error = error.reduce(|a, b| format!("{a}\n{b}"));
        ProgramResult {
            name: PATH.to_owned(),
            error,
            ..ProgramResult::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::tests::result;
    use super::*;

    #[test]
    fn entries_need_a_program_a_test_and_a_reason() {
        assert_eq!(
            IgnoredList::parse("# remark\n\ne2e/a   b::c   # slow\n")
                .unwrap()
                .0
                .len(),
            1
        );
        for invalid in ["a b", "a b # ", "a # slow", "a b # slow\na  b # again"] {
            assert!(IgnoredList::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn ignored_test_fails_unless_it_is_listed() {
        let list = IgnoredList::parse("one a # slow").unwrap();
        let ignored = || Outcome::Ignored("needs root".to_owned());
        let mut results = [
            result("one", &[("a", ignored()), ("b", Outcome::Passed)]),
            result("one", &[("b", ignored())]),
            result("two", &[("a", ignored())]),
        ];
        list.fail_unlisted(&mut results);
        assert_eq!(
            results.map(|result| result.has_failed()),
            [false, true, true]
        );
    }

    #[test]
    fn entry_must_match_a_test() {
        let results = [result("one", &[("a", Outcome::Passed)])];
        let error = |text| {
            IgnoredList::parse(text)
                .unwrap()
                .check_entries(&results)
                .error
        };
        assert_eq!(error("one a # slow"), None);
        assert_eq!(error("one b # slow").unwrap(), "there is no test `one b`");
        assert!(error("two a # slow").is_some());
    }
}
