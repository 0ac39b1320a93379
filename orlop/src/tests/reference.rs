//! Tests that the generated parts of the documentation match the code. If one does not, they update it, and fail.

mod commands;
mod kinds;

use std::fs;
use std::path::Path;

/// Line after a generated part.
const END: &str = "\n<!-- End of the generated part. -->\n";

/// Replaces the generated parts of a page, which are given with their names. Fails if that changes the page.
fn check(page: &str, parts: &[(&str, String)]) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page);
    let current = fs::read_to_string(&path).unwrap();
    let mut expected = current.clone();
    for (name, content) in parts {
        let begin = format!(
            "<!-- Generated: {name}. Update with `cargo test -p orlop --bin orlop reference`. -->\n"
        );
        let (before, rest) = expected
            .split_once(&begin)
            .unwrap_or_else(|| panic!("{page} lacks {begin}"));
        let (_, after) = rest
            .split_once(END)
            .unwrap_or_else(|| panic!("{page} lacks {END}"));
        expected = format!("{before}{begin}\n{}\n{END}{after}", content.trim());
    }
    if expected != current {
        fs::write(&path, expected).unwrap();
        panic!("{page} did not match the code, and was updated: commit it");
    }
}

/// Returns a Markdown table with two columns, or nothing if there are no rows.
fn table(headings: [&str; 2], rows: impl IntoIterator<Item = (String, String)>) -> String {
    let cell = |text: String| text.replace('|', "\\|");
    let rows: String = rows
        .into_iter()
        .map(|(first, second)| format!("| {} | {} |\n", cell(first), cell(second)))
        .collect();
    if rows.is_empty() {
        rows
    } else {
        format!("| {} |\n|---|---|\n{rows}\n", headings.join(" | "))
    }
}

#[test]
fn commands_are_current() {
    check("docs/reference/cli.md", &[("commands", commands::all())]);
}

#[test]
fn kinds_are_current() {
    let parts = [
        (
            "kinds without a controller",
            kinds::by_version(|resource| resource.behavior.no_controller),
        ),
        (
            "supported kinds",
            kinds::by_version(|resource| !resource.behavior.no_controller),
        ),
        ("subresources", kinds::by_subresource()),
    ];
    check("docs/COMPATIBILITY.md", &parts);
}
