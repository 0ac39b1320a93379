//! Checks the source files: first line, file name, markers for unfinished work, and terms that nobody searches
//! for.

mod ignored_errors;
mod tuple_bindings;

use anyhow::Result;

use crate::sources::{self, Source};
use crate::{conditions_and_finalizers, kind_names, string_errors};

/// File names that do not say what the file contains.
const BANNED_FILES: &[&str] = &["utils.rs", "util.rs", "helpers.rs", "common.rs", "misc.rs"];

/// Private terms, with the usual terms of Kubernetes, Raft and Linux that replace them. Phrases match whole words in
/// comments, strings and identifiers: `the lead over` also matches `hand_the_lead_over`.
const PRIVATE_TERMS: &[(&str, &str)] = &[
    ("ambush", "crash trigger"),
    ("anew", "again"),
    ("befall", "affect"),
    ("befalls", "affects"),
    ("ends by itself", "exits"),
    ("for good", "permanently"),
    ("hand over the lead", "transfer leadership"),
    ("hands over the lead", "transfers leadership"),
    ("heir", "transferee"),
    ("in vain", "without success"),
    ("in whose name", "for which"),
    ("judge", "check, or verifier"),
    ("nobody knows", "unknown"),
    ("nobody leads", "there is no leader"),
    ("stranger", "unauthenticated client, or other cluster"),
    ("strangers", "unauthenticated clients, or other clusters"),
    ("the lead over", "leadership"),
    ("the one before", "the previous one"),
    ("the world", "cluster state"),
    ("turned away", "rejected"),
    ("under way", "in progress"),
    ("what it says", "its output"),
    ("who asked", "the caller"),
    ("who asks", "the caller"),
];

/// Returns all violations, one line each.
pub fn check() -> Result<Vec<String>> {
    let sources = sources::all(&["rs"])?;
    let mut found: Vec<String> = sources.iter().flat_map(violations).collect();
    found.extend(kind_names::check(&sources));
    found.extend(conditions_and_finalizers::check(&sources));
    found.extend(string_errors::check(&sources));
    found.extend(ignored_errors::check(&sources));
    Ok(found)
}

fn violations(source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    let path = &source.path;
    let name = path.rsplit('/').next().unwrap_or(path);
    if BANNED_FILES.contains(&name) {
        found.push(format!(
            "{path}: choose a file name that says what the file contains"
        ));
    }
    let test = path.ends_with("/tests.rs") || path.contains("/tests/");
    if !test && !source.text.starts_with("//!") {
        found.push(format!(
            "{path}:1: the first line must say what the file contains (`//! …`)"
        ));
    }
    // Each word is split into two parts, so that this file does not contain it.
    let unfinished = [concat!("TO", "DO"), concat!("FIX", "ME")];
    for (index, line) in source.text.lines().enumerate() {
        if let Some(word) = unfinished.iter().find(|word| line.contains(**word)) {
            found.push(format!(
                "{path}:{}: {word}: finish the work, or describe it in an issue",
                index + 1
            ));
        }
    }
    found.extend(private_terms(source));
    found.extend(tuple_bindings::check(source));
    found
}

/// Finds private terms in a file, except in their list in this file.
fn private_terms(source: &Source) -> Vec<String> {
    let path = &source.path;
    if path == "xtask/src/tidy.rs" {
        return Vec::new();
    }
    let mut found = Vec::new();
    for (index, line) in source.text.lines().enumerate() {
        let words = words(line);
        for (term, usual) in PRIVATE_TERMS
            .iter()
            .filter(|(term, _)| words.contains(&format!(" {term} ")))
        {
            found.push(format!(
                "{path}:{}: write \"{usual}\" instead of \"{term}\"",
                index + 1
            ));
        }
    }
    found
}

/// Returns the lower-case words of a line, each between two spaces. Splits identifiers: `FirstHeir` has two words.
fn words(line: &str) -> String {
    let mut words = " ".to_owned();
    let mut after_lower = false;
    for letter in line.chars() {
        if (!letter.is_alphanumeric() || after_lower && letter.is_uppercase())
            && !words.ends_with(' ')
        {
            words.push(' ');
        }
        if letter.is_alphanumeric() {
            words.extend(letter.to_lowercase());
        }
        after_lower = letter.is_lowercase();
    }
    words.push(' ');
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workspace_is_tidy() {
        let violations = check().unwrap();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    #[test]
    fn each_rule_can_fail() {
        let text = format!("fn f() {{}} // {}\n", concat!("TO", "DO"));
        let source = Source {
            path: "apiserver/store/src/utils.rs".to_owned(),
            text,
        };
        assert_eq!(violations(&source).len(), 3);

        let text =
            "//! Elections.\nfn first_heir() {}\nstruct NewHeir;\n// The theirs and heirlooms.\n"
                .to_owned();
        let source = Source {
            path: "apiserver/store/src/election.rs".to_owned(),
            text,
        };
        let expected = [2, 3].map(|line| {
            format!(
                "apiserver/store/src/election.rs:{line}: write \"transferee\" instead of \"heir\""
            )
        });
        assert_eq!(violations(&source), expected);
    }
}
