//! Finds public functions and trait methods of libraries whose error is a string. Their callers cannot tell the cases
//! apart.

use crate::sources::{self, Source};
use crate::syntax;

/// Returns all violations, one line each.
pub fn check(sources: &[Source]) -> Vec<String> {
    let libraries: Vec<&str> = sources
        .iter()
        .filter_map(|source| source.path.strip_suffix("lib.rs"))
        .filter(|folder| folder.ends_with("/src/"))
        .collect();
    let is_in_library = |source: &&Source| {
        libraries
            .iter()
            .any(|folder| source.path.starts_with(folder))
    };
    sources::without_tests(sources)
        .into_iter()
        .filter(is_in_library)
        .flat_map(violations)
        .collect()
}

fn violations(source: &Source) -> Vec<String> {
    let code = syntax::code(&source.text);
    let traits = syntax::blocks(&code, "trait");
    let is_visible =
        |at: &usize| is_public(&code[..*at]) || traits.iter().any(|body| body.contains(at));
    let results = syntax::occurrences(&code, "fn")
        .filter(is_visible)
        .filter(|&at| {
            let signature = &code[at..syntax::find_outside_brackets(&code, at, b";{")];
            let arrow = syntax::find_outside_brackets(signature, 0, b"-");
            has_string_error(&signature[arrow..])
        });
    // An alias would hide the type from this check.
    let aliases = syntax::occurrences(&code, "type")
        .filter(|at| has_string_error(&code[*at..syntax::find_outside_brackets(&code, *at, b";")]));
    let describe = |at: usize| {
        let line = code[..at].matches('\n').count() + 1;
        let name = syntax::words(&code[at..]).nth(1);
        format!(
            "{}:{line}: the error of `{}` is a string; give it a type",
            source.path,
            name.unwrap_or_default()
        )
    };
    results.chain(aliases).map(describe).collect()
}

/// Whether the text before the keyword `fn` makes a function public.
fn is_public(before: &str) -> bool {
    let mut qualifiers = before.split_whitespace().rev();
    qualifiers.find(|word| !matches!(*word, "async" | "const" | "unsafe" | "extern")) == Some("pub")
}

/// Whether a type contains a `Result` whose error is `String` or `&str`.
fn has_string_error(text: &str) -> bool {
    let text = text
        .replace("->", "")
        .replace("'static", "")
        .split_whitespace()
        .collect::<String>();
    text.match_indices("Result<").any(|(at, start)| {
        let mut depth = 1;
        let rest = &text[at + start.len()..];
        let end = rest.find(|letter| {
            depth += i32::from(letter == '<') - i32::from(letter == '>');
            depth == 0
        });
        let arguments = rest[..end.unwrap_or_default()].trim_end_matches(',');
        arguments.ends_with(",String") || arguments.ends_with(",&str")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_count(path: &str, text: &str, expected: usize) {
        let found = check(&[Source {
            path: path.to_owned(),
            text: text.to_owned(),
        }]);
        assert_eq!(found.len(), expected, "{text}: {found:?}");
    }

    #[test]
    fn string_errors_are_found() {
        for text in [
            "pub fn f() -> Result<(), String> {}",
            "pub async fn f(\n    a: [u8; 2],\n) -> Result<\n    Vec<u8>,\n    String,\n> {}",
            "pub const fn f() -> Result<u8, &'static str> {}",
            "pub trait T { fn f(&self) -> BoxFuture<'_, Result<Box<dyn Fn() -> u8>, String>>; }",
            "type Parsed<T> = Result<T, String>;",
        ] {
            check_count("a/src/lib.rs", text, 1);
            check_count("a/src/main.rs", text, 0);
        }
    }

    #[test]
    fn other_uses_of_strings_are_allowed() {
        for text in [
            "pub fn f() -> Result<String, Error> {}",
            "pub fn f() -> Result<BTreeMap<String, String>> {}",
            "pub fn f() -> Result<(u8, String)> {}",
            "pub(crate) fn f() -> Result<(), String> {}",
            "#[cfg(test)]\npub fn f() -> Result<(), String> {}",
        ] {
            check_count("a/src/lib.rs", text, 0);
        }
    }
}
