//! Limits the length of files and functions. Blank lines and comments do not count.

use crate::sources::{self, Source};
use crate::syntax;

/// Maximum number of lines of code in a file, without its tests.
const MAX_FILE_LINES: usize = 500;
/// Maximum number of lines of code in a file, with its tests.
const MAX_FILE_LINES_WITH_TESTS: usize = 600;
/// Maximum number of lines of code in the body of a function. Tests are exempt: the long ones are tables of cases.
const MAX_FUNCTION_LINES: usize = 70;

/// Returns all violations, one line each.
pub fn check(sources: &[Source]) -> Vec<String> {
    let is_handwritten = |source: &&Source| !source.text.starts_with("//! Generated from ");
    let mut found: Vec<String> = sources
        .iter()
        .filter(is_handwritten)
        .filter_map(check_with_tests)
        .collect();
    found.extend(
        sources::without_tests(sources)
            .into_iter()
            .filter(is_handwritten)
            .flat_map(check_without_tests),
    );
    found
}

fn check_with_tests(source: &Source) -> Option<String> {
    let path = &source.path;
    let lines = count_lines(&source.text);
    (lines > MAX_FILE_LINES_WITH_TESTS).then(|| {
        format!(
            "{path}: {lines} lines of code with tests, the maximum is {MAX_FILE_LINES_WITH_TESTS}"
        )
    })
}

fn check_without_tests(source: &Source) -> Vec<String> {
    let path = &source.path;
    let mut found = Vec::new();

    let lines = sources::code_lines(source)
        .filter(|(_, line)| !line.is_empty())
        .count();
    if lines > MAX_FILE_LINES {
        found.push(format!(
            "{path}: {lines} lines of code, the maximum is {MAX_FILE_LINES}"
        ));
    }

    let code = syntax::code(&source.text);
    for at in syntax::occurrences(&code, "fn") {
        // The type of a function pointer has no name, and a declaration in a trait has no body.
        let open = syntax::find_outside_brackets(&code, at, b";{");
        if !code[at..].starts_with("fn ") || !code[open..].starts_with('{') {
            continue;
        }

        let lines = count_lines(&source.text[open + 1..syntax::block_end(&code, open)]);
        if lines > MAX_FUNCTION_LINES {
            let line = code[..at].matches('\n').count() + 1;
            let name = syntax::words(&code[at..]).nth(1).unwrap_or_default();
            found.push(format!(
                "{path}:{line}: `{name}` has {lines} lines of code, the maximum is {MAX_FUNCTION_LINES}"
            ));
        }
    }
    found
}

/// Counts the lines that are neither blank nor comments.
fn count_lines(text: &str) -> usize {
    text.lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with("//"))
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_file(path: &str, text: String) -> Vec<String> {
        check(&[Source {
            path: path.to_owned(),
            text,
        }])
    }

    /// Returns lines of code, each with a comment and a blank line.
    fn code(lines: usize) -> String {
        "// Comment.\n\"literal\"\n\n".repeat(lines)
    }

    #[test]
    fn files_are_limited() {
        assert!(check_file("a/src/b.rs", code(500)).is_empty());
        assert_eq!(
            check_file("a/src/b.rs", code(501)),
            ["a/src/b.rs: 501 lines of code, the maximum is 500"]
        );
        assert!(
            check_file(
                "a/src/b.rs",
                format!("//! Generated from c.\n{}", code(700))
            )
            .is_empty()
        );
    }

    #[test]
    fn tests_count_only_towards_the_higher_limit() {
        let with_tests = |lines| {
            format!(
                "{}#[cfg(test)]\nmod tests {{\n{}}}\n",
                code(500),
                code(lines)
            )
        };
        assert!(check_file("a/src/b.rs", with_tests(97)).is_empty());
        assert_eq!(check_file("a/src/b.rs", with_tests(98)).len(), 1);

        assert!(check_file("a/tests/b.rs", code(600)).is_empty());
        assert_eq!(check_file("a/tests/b.rs", code(601)).len(), 1);
    }

    #[test]
    fn functions_are_limited_except_in_tests() {
        let function = |lines| format!("fn long(\n    a: fn(),\n) {{\n{}}}\n", code(lines));
        assert!(check_file("a/src/b.rs", function(70)).is_empty());
        assert_eq!(
            check_file("a/src/b.rs", function(71)),
            ["a/src/b.rs:1: `long` has 71 lines of code, the maximum is 70"]
        );

        assert!(check_file("a/src/b.rs", format!("#[cfg(test)]\n{}", function(71))).is_empty());
        assert!(check_file("a/tests/b.rs", function(71)).is_empty());
    }
}
