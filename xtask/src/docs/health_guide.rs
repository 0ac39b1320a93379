//! Tests that each statement in the tables of the guide of `orlop status` is quoted by a test with a real cluster.
//!
//! The quote names the assertion that compares the output with the statement: see `e2e/trials/status/guide.py`.

use std::fs;

use crate::sources;

const GUIDE: &str = "docs/guides/cluster-health.md";
/// Folder with the cases that quote the guide.
const TRIALS: &str = "e2e/trials/status";
/// The only other test that does.
const UPGRADE_TESTS: &str = "e2e/tests/operations/upgrades.rs";

/// Statements that no test produces in a real cluster, each with the reason.
const NOT_PRODUCED: [(&str, &str); 6] = [
    ("No leader", "with a quorum, it lasts only for an election"),
    (
        "Its holder is unreachable",
        "with a quorum, it lasts only until another server has the Lease",
    ),
    (
        "It also applies to the CA",
        "the CA that a cluster creates does not expire",
    ),
    (
        "It makes no progress",
        "it needs a host that answers, and neither finishes nor fails its upgrade",
    ),
    (
        "Hosts are more than one protocol version apart",
        "servers refuse such a host",
    ),
    (
        "`connecting`",
        "it lasts only until the first probe is answered or has timed out",
    ),
];

/// Returns each sentence in the table of sections, and the first cell of each row of the other tables.
fn statements(guide: &str) -> Vec<String> {
    let mut found = Vec::new();
    for table in guide.split("\n\n").filter(|block| block.starts_with('|')) {
        // The first two lines are the header.
        for row in table.lines().skip(2).map(without_links) {
            let cells = row.trim_matches('|').split('|').map(str::trim);
            if table.starts_with("| Section ") {
                found.extend(
                    cells
                        .skip(1)
                        .flat_map(|cell| cell.split(". "))
                        .map(str::to_owned),
                );
            } else {
                found.extend(cells.take(1).map(str::to_owned));
            }
        }
    }

    found.retain(|statement| !statement.is_empty());
    found
}

/// Replaces each link by its text.
fn without_links(row: &str) -> String {
    let mut text = row.replace('[', "");
    while let Some(start) = text.find("](") {
        let length = text[start..].find(')').unwrap();
        text.replace_range(start..=start + length, "");
    }
    text
}

#[test]
fn each_statement_is_produced_by_a_cluster() {
    let root = sources::root();
    let trials = fs::read_dir(root.join(TRIALS))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let files = trials
        .filter(|path| path.is_file())
        .chain([root.join(UPGRADE_TESTS)]);
    let tests: String = files
        .map(|path| fs::read_to_string(path).unwrap())
        .collect();
    let is_quoted =
        |text: &str| tests.contains(&format!("'{text}'")) || tests.contains(&format!("\"{text}\""));

    let all = statements(&fs::read_to_string(root.join(GUIDE)).unwrap());
    let unquoted: Vec<&str> = all
        .iter()
        .map(String::as_str)
        .filter(|text| !is_quoted(text))
        .collect();
    let expected = NOT_PRODUCED.map(|(statement, _)| statement);
    assert_eq!(
        unquoted, expected,
        "{GUIDE} has these statements that no case in {TRIALS} quotes"
    );
}

#[test]
fn statements_are_sentences_or_first_cells() {
    let guide = "Text.\n\n| Section | A | B |\n|---|---|---|\n| Jobs (`jobs`) | One. A [link](a.md#b) | |\n\n\
                 | Path | Meaning |\n|---|---|\n| `direct` | Two. Three |\n";
    assert_eq!(statements(guide), ["One", "A link", "`direct`"]);
}
