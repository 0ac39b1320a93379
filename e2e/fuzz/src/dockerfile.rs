//! Target for what a build reads: a Dockerfile, the variables in its arguments, and `.dockerignore`.

use std::collections::BTreeMap;

use dockerfile_core::{Expander, IgnoreRules, Wildcard, has_wildcards, parse};

/// Reads an input as a Dockerfile, as texts with variables, and as patterns.
pub fn dockerfile(input: &[u8]) {
    check_instructions(input);
    let text = String::from_utf8_lossy(input);
    check_expansion(&text);
    check_patterns(&text, input);
}

/// Reads each instruction in all forms. Instructions must be in order, and errors must name a line that exists.
fn check_instructions(input: &[u8]) {
    let lines = 1..=input.split(|byte| *byte == b'\n').count();
    let dockerfile = match parse(input) {
        Ok(dockerfile) => dockerfile,
        Err(error) => return assert!(lines.contains(&(error.line as usize)), "{error}"),
    };
    let mut previous_end = 0;
    for instruction in &dockerfile.instructions {
        assert!(previous_end < instruction.line && instruction.line <= instruction.end_line);
        assert!(
            lines.contains(&(instruction.end_line as usize)) && !instruction.keyword.is_empty()
        );
        previous_end = instruction.end_line;
        assert_eq!(instruction.command().is_ok(), instruction.list().is_ok());
        assert!(
            instruction
                .words()
                .iter()
                .chain(&instruction.fields())
                .all(|word| !word.is_empty())
        );
        assert!(
            instruction
                .heredocs
                .iter()
                .all(|heredoc| heredoc.text().len() <= heredoc.content.len())
        );
        let errors = [
            instruction.key_values().err(),
            instruction.health_check().err(),
            instruction.trigger().err(),
        ];
        assert!(
            errors
                .iter()
                .flatten()
                .all(|error| error.line == instruction.line)
        );
    }
}

/// Expands each line. Splitting the result into words must drop nothing but whitespace.
fn check_expansion(text: &str) {
    let variables = [("a", "src/é x.tar.gz"), ("b", "*\n\\?"), ("empty", "")];
    let variables =
        BTreeMap::from(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let visible = |text: &str| text.replace(char::is_whitespace, "");
    for escape in ['\\', '`'] {
        let expander = Expander::new(escape);
        for line in text.lines() {
            if let (Ok(word), Ok(words)) = (
                expander.word(line, &variables),
                expander.words(line, &variables),
            ) {
                assert_eq!(visible(&word), visible(&words.concat()));
            }
        }
    }
    if let Ok(expanded) = Expander::new('\\').heredoc(text, &variables) {
        assert!(expanded == text || text.contains(['$', '\\']));
    }
}

/// Matches the first lines, as paths, against the patterns. A directory that is skipped must hide no included file.
fn check_patterns(text: &str, input: &[u8]) {
    let paths = Vec::from_iter(input.split(|byte| *byte == b'\n').take(8));
    let paths = Vec::from_iter(
        paths
            .iter()
            .map(|path| path.strip_prefix(b"!").unwrap_or(path)),
    );
    for line in text.lines().take(8) {
        if let Ok(wildcard) = Wildcard::new(line) {
            assert!(wildcard.matches(line) || has_wildcards(line) || line.contains('\\'));
        }
    }
    let Ok(rules) = IgnoreRules::parse(text) else {
        return;
    };
    for path in paths {
        let slashes = (0..path.len()).filter(|at| path[*at] == b'/');
        let is_skipped = slashes.take(8).any(|at| rules.can_skip(&path[..at]));
        assert!(
            rules.is_excluded(path) || !is_skipped,
            "{} is skipped",
            path.escape_ascii()
        );
    }
}
