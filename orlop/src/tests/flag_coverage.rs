//! Checks that every long flag of every command occurs in a test.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use clap::{Arg, Command, CommandFactory as _};

/// Root folder of the workspace.
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// This file, whose examples do not count.
const OWN_FILE: &str = "orlop/src/tests/flag_coverage.rs";

/// Returns the part of a file that is test code. `path` is relative to the workspace.
///
/// The transcripts of other clients do not count: they run kubectl and helm, which have flags with the same names.
fn test_part<'a>(path: &Path, text: &'a str) -> &'a str {
    let is_test_file = path.starts_with("e2e/src")
        || path.starts_with("e2e/clients/orlop")
        || path.starts_with("e2e/trials")
        || path.ends_with("tests.rs")
        || path.iter().any(|name| name == "tests");
    if is_test_file {
        text
    } else {
        text.split_once("mod tests {")
            .map_or("", |(_, tests)| tests)
    }
}

/// Returns the names of the long flags in the test code of a Rust file, script or transcript, without those in comments.
fn flags_in(path: &Path, text: &str) -> BTreeSet<String> {
    let comment = match path.extension().and_then(|extension| extension.to_str()) {
        Some("rs") => "//",
        Some("txt" | "sh" | "py") => "#",
        _ => return BTreeSet::new(),
    };
    let mut flags = BTreeSet::new();
    for line in test_part(path, text)
        .lines()
        .filter(|line| !line.starts_with(comment))
    {
        // The space tells a comment from a URL.
        let code = line
            .split_once(&format!(" {comment}"))
            .map_or(line, |(code, _)| code);
        let words = code.split(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_');
        flags.extend(
            words
                .filter_map(|word| word.strip_prefix("--"))
                .map(str::to_owned),
        );
    }
    flags
}

/// Returns the long flags in the tests below `folder`, which is relative to the workspace.
fn tested_flags(folder: &Path) -> BTreeSet<String> {
    let mut flags = BTreeSet::new();
    for entry in std::fs::read_dir(Path::new(WORKSPACE).join(folder)).expect("a readable folder") {
        let entry = entry.expect("a readable folder");
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = folder.join(&name);
        if name.starts_with('.') || name == "target" || path == Path::new(OWN_FILE) {
            continue;
        }
        if entry.file_type().expect("a file type").is_dir() {
            flags.extend(tested_flags(&path));
        } else if let Ok(text) = std::fs::read_to_string(entry.path()) {
            flags.extend(flags_in(&path, &text));
        }
    }
    flags
}

/// Returns the long flags of a command and its subcommands that are not in `tested`, each with a command that has it.
fn untested(command: &Command, tested: &BTreeSet<String>) -> BTreeMap<String, String> {
    let mut missing = BTreeMap::new();
    for flag in command
        .get_arguments()
        .filter_map(Arg::get_long)
        .filter(|flag| !tested.contains(*flag))
    {
        missing.insert(flag.to_owned(), command.get_name().to_owned());
    }
    for subcommand in command.get_subcommands() {
        missing.extend(untested(subcommand, tested));
    }
    missing
}

#[test]
fn every_flag_occurs_in_a_test() {
    let missing = untested(&crate::Cli::command(), &tested_flags(Path::new("")));
    assert!(
        missing.is_empty(),
        "write a test that shows the effect of each of these flags: {missing:#?}"
    );
}

#[test]
fn only_whole_flags_in_test_code_count() {
    let serve = Command::new("serve").arg(Arg::new("port").long("port"));
    let command = Command::new("orlop").subcommand(serve);
    let counts =
        |path: &str, text: &str| untested(&command, &flags_in(Path::new(path), text)).is_empty();
    assert!(counts("e2e/clients/orlop/a.txt", "$ orlop serve --port 1"));
    assert!(counts(
        "e2e/trials/apps/test_a.py",
        r#"app.orlop("serve", "--port", 1)"#
    ));
    assert!(counts("a/tests/b.rs", r#"run("https://host", "--port=1")"#));
    assert!(counts("a/src/b.rs", r#"mod tests { run("--port") }"#));
    assert!(!counts("a/src/b.rs", r#"run("--port"); mod tests { }"#));
    assert!(!counts("a/tests/b.rs", "// --port\nrun(); // --port"));
    assert!(!counts(
        "e2e/clients/orlop/a.txt",
        "# --port\n$ orlop serve --port-name a"
    ));
    assert!(!counts("e2e/clients/orlop/README.md", "--port"));
    assert!(!counts(
        "e2e/clients/kubectl/a.txt",
        "$ kubectl proxy --port 1"
    ));
}
