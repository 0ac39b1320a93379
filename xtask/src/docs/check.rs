//! Checks that each page is in the table of contents and in its index, and that its links, anchors and paths lead somewhere.

use std::collections::BTreeSet;

use anyhow::Result;

use super::{SUMMARY, markdown, security_promises};
use crate::sources::{self, Source};

/// Extensions by which a text in backticks is recognized as a path, even if its first folder does not exist.
const SOURCE_EXTENSIONS: [&str; 5] = ["rs", "md", "toml", "proto", "patch"];
/// Folders whose `README.md` must link to each of their pages.
const INDEXED_FOLDERS: [&str; 2] = ["docs/adr", "docs/guides"];

/// Returns all violations, one line each.
pub fn check() -> Result<Vec<String>> {
    let sources = sources::all(&SOURCE_EXTENSIONS)?;
    let mut found = violations(&sources, |path| sources::root().join(path).exists());
    found.extend(security_promises::violations(&sources));
    Ok(found)
}

/// `exists` tells whether the repository has a file or folder.
fn violations(sources: &[Source], exists: impl Fn(&str) -> bool) -> Vec<String> {
    let summary = sources.iter().find(|source| source.path == SUMMARY);
    let listed: BTreeSet<String> = summary
        .map(super::chapters)
        .unwrap_or_default()
        .into_iter()
        .collect();
    let mut found: Vec<String> = INDEXED_FOLDERS
        .iter()
        .flat_map(|folder| missing_from_index(folder, sources))
        .collect();
    for page in sources.iter().filter(|source| source.path.ends_with(".md")) {
        if page.path != SUMMARY && !listed.contains(&page.path) {
            found.push(format!("{}: add this page to {SUMMARY}", page.path));
        }
        let mut report = |offset: usize, text: &str, problem: &str| {
            let line = page.text[..offset].matches('\n').count() + 1;
            found.push(format!("{}:{line}: {text}: {problem}", page.path));
        };
        for link in markdown::links(&page.text) {
            if let Some(problem) = link_problem(page, &link.destination, sources, &listed, &exists)
            {
                report(link.range.start, &link.destination, problem);
            }
        }
        for (offset, code) in markdown::code_spans(&page.text) {
            if is_path(&code, &exists) && !path_exists(page, &code, sources, &exists) {
                report(offset, &code, "no such file or folder");
            }
        }
    }
    found
}

/// Returns a violation for each page of a folder that its index does not link to.
fn missing_from_index(folder: &str, sources: &[Source]) -> Vec<String> {
    let index_path = format!("{folder}/README.md");
    let index = sources.iter().find(|source| source.path == index_path);
    let listed = index.map(super::chapters).unwrap_or_default();

    let prefix = format!("{folder}/");
    let paths = sources.iter().map(|source| &source.path);
    paths
        .filter(|path| path.starts_with(&prefix) && path.ends_with(".md"))
        .filter(|path| **path != index_path && !listed.contains(path))
        .map(|path| format!("{path}: add this page to {index_path}"))
        .collect()
}

/// Returns why a link of `page` does not work, in the repository or on the site. `listed` are the chapters of the site.
fn link_problem(
    page: &Source,
    destination: &str,
    sources: &[Source],
    listed: &BTreeSet<String>,
    exists: impl Fn(&str) -> bool,
) -> Option<&'static str> {
    let Some((path, anchor)) =
        markdown::resolve(&page.path, destination).filter(|(path, _)| exists(path))
    else {
        return Some("no such file or folder");
    };
    let is_folder = exists(&format!("{path}/."));
    if is_folder && !listed.contains(&path) && !exists(&format!("{path}/README.md")) {
        return Some("the site has no page for this folder: link to a file");
    }
    let target = sources
        .iter()
        .find(|source| source.path == path && path.ends_with(".md"));
    let anchors = anchor
        .and(target)
        .map(|target| markdown::anchors(&target.text))
        .unwrap_or_default();
    anchor
        .filter(|anchor| !anchors.contains(*anchor))
        .map(|_| "no such heading")
}

/// Whether a text in backticks is a path in the repository, without placeholders such as `KIND`.
fn is_path(code: &str, exists: impl Fn(&str) -> bool) -> bool {
    let Some((first, _)) = code.split_once('/') else {
        return false;
    };
    let (name, extension) = code.rsplit_once('.').unwrap_or((code, ""));
    let is_plain = code
        .chars()
        .all(|letter| letter.is_ascii_alphanumeric() || "/._-".contains(letter));
    let is_placeholder =
        |part: &str| part.len() > 1 && part.chars().all(|letter| letter.is_ascii_uppercase());
    let has_placeholder = extension != "md" && name.split('/').any(is_placeholder);
    is_plain
        && !has_placeholder
        && !["", ".", "..", "target"].contains(&first)
        && (exists(first) || SOURCE_EXTENSIONS.contains(&extension))
}

/// Whether a path exists below the root or the folder of the page, or is the end of the path of a source file.
fn path_exists(
    page: &Source,
    path: &str,
    sources: &[Source],
    exists: impl Fn(&str) -> bool,
) -> bool {
    let end = format!("/{path}");
    exists(path)
        || markdown::resolve(&page.path, path).is_some_and(|(path, _)| exists(&path))
        || sources.iter().any(|source| source.path.ends_with(&end))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the violations of a small repository whose page `docs/a.md` has this text.
    fn check_page(text: &str) -> Vec<String> {
        let sources = [
            (SUMMARY, "[A](a.md) [B](../B.md)"),
            (
                "B.md",
                "# `orlop up`, again\n## Twice\n## Twice\n```\n# Comment\n```",
            ),
            ("api/src/kinds/pod.rs", ""),
            ("docs/a.md", text),
        ];
        let sources = sources.map(|(path, text)| Source {
            path: path.to_owned(),
            text: text.to_owned(),
        });
        violations(&sources, |path| {
            let folder = format!("{}/", path.trim_end_matches(['/', '.']));
            sources
                .iter()
                .any(|source| source.path == path || source.path.starts_with(&folder))
        })
    }

    #[test]
    fn documentation_is_consistent() {
        let violations = check().unwrap();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    #[test]
    fn accepts_what_exists_or_is_no_path() {
        let text = "# Top\n[a](#top) [b](../B.md#orlop-up-again) [c](../B.md#twice-1) [d](https://example.com/a) \
                    [e](../api/src/kinds/pod.rs) `api/src/` `kinds/pod.rs` `api/src/KIND.rs` `pods/status` `/etc/a.toml`";
        assert_eq!(check_page(text), [""; 0]);
    }

    #[test]
    fn finds_each_kind_of_mistake() {
        for (text, expected) in [
            ("[a](b.md)", "b.md: no such file or folder"),
            ("<img src=\"b.svg\">", "b.svg: no such file or folder"),
            ("[a](../../B.md)", "../../B.md: no such file or folder"),
            ("[a](../B.md#comment)", "../B.md#comment: no such heading"),
            (
                "[a](../api/)",
                "../api/: the site has no page for this folder: link to a file",
            ),
            ("`api/core`", "api/core: no such file or folder"),
            (
                "`moved/src/lib.rs`",
                "moved/src/lib.rs: no such file or folder",
            ),
        ] {
            assert_eq!(
                check_page(&format!("\n{text}")),
                [format!("docs/a.md:2: {expected}")]
            );
        }
    }

    #[test]
    fn finds_pages_that_are_not_in_their_index() {
        let sources = [
            ("docs/adr/README.md", "[1](1.md)"),
            ("docs/adr/1.md", ""),
            ("docs/adr/2.md", ""),
        ];
        let sources = sources.map(|(path, text)| Source {
            path: path.to_owned(),
            text: text.to_owned(),
        });
        assert_eq!(
            missing_from_index("docs/adr", &sources),
            ["docs/adr/2.md: add this page to docs/adr/README.md"]
        );
    }

    #[test]
    fn finds_pages_that_are_not_listed() {
        let page = Source {
            path: "docs/a.md".to_owned(),
            text: String::new(),
        };
        assert_eq!(
            violations(&[page], |_| true),
            ["docs/a.md: add this page to docs/SUMMARY.md"]
        );
    }
}
