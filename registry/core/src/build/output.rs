//! Keeps the last output of the running steps of a build, for the status of one that fails.

use std::collections::BTreeMap;

/// Maximum number of lines in a status.
const MAX_LINES: usize = 20;
/// Maximum number of bytes that are kept of a step.
const MAX_STEP_BYTES: usize = 4096;
/// Maximum number of steps whose output is kept.
const MAX_STEPS: usize = 64;
/// Maximum number of characters of a message in a status.
const MAX_MESSAGE_CHARS: usize = 2048;

/// The end of the output of each step, by its number.
#[derive(Debug, Default)]
pub struct RecentOutput(BTreeMap<u32, String>);

impl RecentOutput {
    /// Adds output of a step.
    pub fn push(&mut self, step: u32, text: &str) {
        if self.0.len() >= MAX_STEPS && !self.0.contains_key(&step) {
            self.0.pop_first();
        }
        let kept = self.0.entry(step).or_default();
        kept.push_str(tail(text));
        let excess = kept.len() - tail(kept).len();
        kept.drain(..excess);
    }

    /// Forgets a step that has succeeded.
    pub fn remove(&mut self, step: u32) {
        self.0.remove(&step);
    }

    /// Returns the last lines of a step, as a terminal would show them, without colours.
    pub fn lines(&self, step: u32) -> Vec<String> {
        let lines = self
            .0
            .get(&step)
            .into_iter()
            .flat_map(|text| text.lines().rev());
        let shown = lines
            .filter_map(|line| line.trim_end().rsplit('\r').next())
            .map(printable);
        let mut last: Vec<String> = shown
            .filter(|line| !line.is_empty())
            .take(MAX_LINES)
            .collect();
        last.reverse();
        last
    }
}

fn tail(text: &str) -> &str {
    let mut starts = text.len().saturating_sub(MAX_STEP_BYTES)..;
    starts
        .find_map(|start| text.get(start..))
        .unwrap_or_default()
}

/// Returns the start of a text from a node, without escape sequences and other control characters.
pub fn printable(text: &str) -> String {
    let mut chars = text.chars().take(MAX_MESSAGE_CHARS).peekable();
    let mut result = String::new();
    while let Some(c) = chars.next() {
        if c == '\x1b' && chars.next_if_eq(&'[').is_some() {
            while chars.next().is_some_and(|c| !('@'..='~').contains(&c)) {}
        } else if matches!(c, '\t' | '\n') {
            result.push(' ');
        } else if !c.is_control() {
            result.push(c);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_those_that_a_terminal_shows() {
        let mut output = RecentOutput::default();
        for text in ["10%\r100%\r\n\n\x1b[1;31mer", "ror\x1b[0m:\tno\x07"] {
            output.push(1, text);
            output.push(2, "other\n");
        }
        assert_eq!(output.lines(1), ["100%", "error: no"]);
        output.remove(1);
        assert!(output.lines(1).is_empty());
    }

    #[test]
    fn memory_is_bounded() {
        let mut output = RecentOutput::default();
        for step in 0..200 {
            output.push(step / 2, &"€\n".repeat(2000));
            output.push(step / 2, "end");
        }
        assert!(
            output.0.len() == MAX_STEPS
                && output.0.values().all(|text| text.len() <= MAX_STEP_BYTES)
        );
        let lines = output.lines(99);
        assert_eq!(
            (lines.len(), lines[MAX_LINES - 1].as_str()),
            (MAX_LINES, "end")
        );
    }
}
