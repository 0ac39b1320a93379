//! Checks that each promise in `SECURITY.md` names a test, and that each test that the page names exists.
//!
//! A test is named by a link to its file. The text of the link is its name in backticks: that of a Rust test, or that of
//! a script without the extension.

use super::markdown::{self, Link};
use crate::sources::Source;

const PAGE: &str = "SECURITY.md";
/// Heading of the section in which each item of a list is a promise.
const HEADING: &str = "## What is isolated\n";

/// Returns all violations, one line each.
pub fn violations(sources: &[Source]) -> Vec<String> {
    let page = sources
        .iter()
        .find(|source| source.path == PAGE)
        .map_or("", |page| page.text.as_str());
    let Some((_, rest)) = page.split_once(HEADING) else {
        return vec![format!(
            "{PAGE}: the section {:?} is missing",
            HEADING.trim()
        )];
    };
    let section = rest
        .split_once("\n## ")
        .map_or(rest, |(section, _)| section);

    let mut found = Vec::new();
    for promise in section.split("\n- ").skip(1) {
        if !markdown::links(promise).iter().any(is_test) {
            found.push(format!(
                "{PAGE}: name the test of: {}",
                promise.lines().next().unwrap_or(promise)
            ));
        }
    }

    for link in markdown::links(page).into_iter().filter(is_test) {
        let name = page[link.range].split('`').nth(1).unwrap_or("");
        if !has_test(&link.destination, name, sources) {
            found.push(format!("{PAGE}: {} has no test `{name}`", link.destination));
        }
    }
    found
}

fn is_test(link: &Link) -> bool {
    matches!(
        link.destination.rsplit_once('.'),
        Some((_, "rs" | "py" | "js"))
    )
}

fn has_test(path: &str, name: &str, sources: &[Source]) -> bool {
    match sources.iter().find(|source| source.path == path) {
        // Tests with a harness of their own have their names in strings.
        Some(file) => {
            let code: String = file.text.split_whitespace().collect();
            file.text.contains(&format!("fn {name}()")) || code.contains(&format!("(\"{name}\","))
        }
        // The check of links finds a script that does not exist.
        None => path.contains(&format!("/{name}.")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_promises_without_a_test_and_tests_that_do_not_exist() {
        let page = "## What is isolated\n\n- One.\n  - [`a`](t.rs), [`b`](t.rs), [`c`](e2e/c.py)\n\
                    - Two, with a [guide](g.md).\n- Three.\n  - [`gone`](t.rs), [`d`](e2e/c.py)\n\n## Other\n\n- Four.\n";
        let sources = [(PAGE, page), ("t.rs", "fn a() {} (\"b\", run)")];
        let sources = sources.map(|(path, text)| Source {
            path: path.to_owned(),
            text: text.to_owned(),
        });

        let expected = [
            "SECURITY.md: name the test of: Two, with a [guide](g.md).",
            "SECURITY.md: t.rs has no test `gone`",
            "SECURITY.md: e2e/c.py has no test `d`",
        ];
        assert_eq!(violations(&sources), expected);
    }
}
