//! Escapes control characters in text from the cluster, so that no object can control the user's terminal
//! (CVE-2021-25743).
//!
//! Tables, descriptions, messages and errors are always escaped. Data for other programs (logs, `-o jsonpath`,
//! `get --raw`) is escaped only if it is printed to a terminal. The streams of `exec` and `attach` are never changed.

use std::borrow::Cow;
use std::io::IsTerminal as _;

/// Maximum length in bytes of a colour sequence that is recognized.
const MAX_COLOR_BYTES: usize = 64;

/// Prints a line to stderr like `eprintln!`, with control characters escaped.
#[macro_export]
macro_rules! report {
    ($($arguments:tt)*) => {
        $crate::terminal_text::print_message(&format!($($arguments)*))
    };
}

/// Prints a line to stderr, with control characters escaped.
pub fn print_message(line: &str) {
    use std::io::Write as _;
    // Nothing can be done if stderr is closed.
    let _ = writeln!(std::io::stderr(), "{}", escape(line));
}

/// Replaces control characters other than line feed and tab by visible text. As in kubectl, ESC becomes `^[` and a
/// carriage return `\r`.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            _ if !needs_escape(c) => out.push(c),
            '\r' => out.push_str("\\r"),
            _ if c.is_ascii() => out.extend(['^', char::from(c as u8 ^ 0x40)]),
            _ => out.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    Cow::Owned(out)
}

/// Like [`escape`], for a cell of a table: line feeds and tabs become blanks.
pub fn escape_cell(text: &str) -> String {
    escape(text).replace(['\n', '\t'], " ")
}

/// Whether `c` is a C0 or C1 control character, or changes the direction of the text that follows.
fn needs_escape(c: char) -> bool {
    (c.is_control() && c != '\n' && c != '\t')
        || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Filter for data that arrives in chunks, such as a log. It removes colours, and escapes other control characters.
#[derive(Debug)]
pub struct StreamFilter {
    enabled: bool,
    /// End of the last chunk, if it may be the start of a character or a sequence.
    pending: Vec<u8>,
}

// === impl StreamFilter ===

impl StreamFilter {
    /// Returns a filter that is always enabled.
    pub fn enabled() -> Self {
        Self {
            enabled: true,
            pending: Vec::new(),
        }
    }

    /// Returns a filter that changes nothing unless stdout is a terminal.
    pub fn for_stdout() -> Self {
        Self {
            enabled: std::io::stdout().is_terminal(),
            pending: Vec::new(),
        }
    }

    /// Returns the bytes to print for the next chunk.
    pub fn push<'a>(&mut self, chunk: &'a [u8]) -> Cow<'a, [u8]> {
        if !self.enabled {
            return Cow::Borrowed(chunk);
        }
        self.pending.extend_from_slice(chunk);
        let rest = self
            .pending
            .split_off(self.pending.len() - incomplete_bytes(&self.pending));
        Cow::Owned(filter(&std::mem::replace(&mut self.pending, rest)))
    }

    /// Returns the bytes to print for the last chunk, which may be empty.
    pub fn finish(mut self, chunk: &[u8]) -> Cow<'_, [u8]> {
        if !self.enabled {
            return Cow::Borrowed(chunk);
        }
        self.pending.extend_from_slice(chunk);
        Cow::Owned(filter(&self.pending))
    }
}

/// Returns the length of an incomplete colour sequence, line ending or UTF-8 character at the end of `bytes`.
fn incomplete_bytes(bytes: &[u8]) -> usize {
    let tail = &bytes[bytes.len().saturating_sub(MAX_COLOR_BYTES)..];
    let start = tail
        .iter()
        .rposition(|byte| matches!(byte, 0x1b | b'\r' | 0xc0..));
    let end = &tail[start.unwrap_or(tail.len())..];
    let is_incomplete = match end {
        [b'\r'] | [0x1b] => true,
        [0x1b, b'[', parameters @ ..] => parameters
            .iter()
            .all(|byte| is_color_parameter(char::from(*byte))),
        _ => std::str::from_utf8(end).is_err_and(|error| error.error_len().is_none()),
    };
    if is_incomplete { end.len() } else { 0 }
}

fn is_color_parameter(c: char) -> bool {
    c.is_ascii_digit() || c == ';' || c == ':'
}

fn filter(bytes: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(bytes).replace("\r\n", "\n");
    let mut parts = text.split("\x1b[");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part
            .trim_start_matches(is_color_parameter)
            .strip_prefix('m')
        {
            Some(rest) => plain.push_str(rest),
            None => plain.extend(["\x1b[", part]),
        }
    }
    escape(&plain).into_owned().into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_become_visible() {
        assert_eq!(
            escape("a\x1b]0;title\x07\r\x08\x7f\u{9b}2J\u{202e}"),
            "a^[]0;title^G\\r^H^?\\u009b2J\\u202e"
        );
        assert_eq!(escape("größe\tx\n"), "größe\tx\n");
        assert_eq!(escape_cell("a\tb\nc\0"), "a b c^@");
    }

    #[test]
    fn streams_are_filtered_wherever_a_chunk_ends() {
        let log = [
            "\x1b[1;31mgrößer\x1b[0m\r\n\x1b[2J\u{9b}".as_bytes(),
            b"\x9b\x1b",
        ]
        .concat();
        for at in 0..=log.len() {
            let mut filter = StreamFilter::enabled();
            let mut out = filter.push(&log[..at]).into_owned();
            out.extend_from_slice(&filter.finish(&log[at..]));
            assert_eq!(
                String::from_utf8(out).unwrap(),
                "größer\n^[[2J\\u009b\u{fffd}^[",
                "{at}"
            );
        }
    }
}
