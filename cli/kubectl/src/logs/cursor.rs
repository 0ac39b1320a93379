//! Position in the log of a container, which removes the lines that a later response repeats.
//!
//! `sinceTime` has a resolution of one second, and many lines can have the same timestamp. So a position is a timestamp
//! and a number of lines. It holds for all instances of a container, because they run one after the other.

use jiff::Timestamp;

/// Length in bytes at which a line is split, so that a log without line feeds needs bounded memory.
pub(super) const MAX_LINE_BYTES: usize = 1 << 20;
/// Maximum length of an RFC 3339 timestamp with the space that follows it.
const MAX_TIMESTAMP_BYTES: usize = 36;

/// Line of a log, without its line feed.
#[derive(Debug)]
pub(super) struct Line {
    /// Timestamp and content, as the node has sent them.
    pub bytes: Vec<u8>,
    /// Offset of the content in `bytes`.
    pub content_start: usize,
}

/// Timestamp of a line, and the number of lines with this timestamp up to it.
type Position = (Timestamp, usize);

/// Splits the responses for one container into lines, and returns each line once.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// Last line that was returned.
    returned: Option<Position>,
    /// Last line of the current response.
    received: Option<Position>,
    /// Whether the current response has passed `returned`. From then on, timestamps may go back with the node's clock.
    has_advanced: bool,
    incomplete: Vec<u8>,
    /// Unterminated end of an earlier response with its position. The next response may have the whole line.
    fragment: Option<(Line, Option<Position>)>,
}

// === impl Cursor ===

impl Cursor {
    /// Returns a cursor that has returned all lines up to this time.
    pub fn after(time: Timestamp) -> Self {
        Self {
            returned: Some((time, usize::MAX)),
            ..Self::default()
        }
    }

    /// Returns the `sinceTime` for the next request, if a line has been returned.
    pub fn since(&self) -> Option<Timestamp> {
        self.returned
            .and_then(|(time, _)| Timestamp::from_second(time.as_second()).ok())
    }

    /// Returns the position of the last line that was returned.
    pub fn position(&self) -> Option<Position> {
        self.returned
    }

    /// Counts all lines with the last timestamp as returned.
    pub fn skip_timestamp(&mut self) {
        self.returned = self.returned.map(|(time, _)| (time, usize::MAX));
    }

    /// Returns the new lines that the next chunk of a response completes.
    pub fn push(&mut self, chunk: &[u8]) -> Vec<Line> {
        let mut lines = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            let content = part.strip_suffix(b"\n");
            self.incomplete.extend_from_slice(content.unwrap_or(part));
            while self.incomplete.len() > MAX_LINE_BYTES {
                let rest = self.incomplete.split_off(MAX_LINE_BYTES);
                let start = parse_timestamp(&self.incomplete).map_or(0, |(_, start)| start);
                let next = [&self.incomplete[..start], rest.as_slice()].concat();
                lines.extend(self.complete_line());
                self.incomplete = next;
            }
            if content.is_some() {
                lines.extend(self.complete_line());
            }
        }
        lines
    }

    /// Ends a response. Returns whether it had new lines.
    pub fn end_response(&mut self) -> bool {
        // Without a whole timestamp, the rest has no content.
        if parse_timestamp(&self.incomplete).is_some()
            && let Some(line) = self.take_if_new()
        {
            self.fragment = Some((line, self.received));
        }
        self.incomplete = Vec::new();
        self.received = None;
        std::mem::take(&mut self.has_advanced)
    }

    /// Returns the unterminated last line, once it is known that nothing will be added to it.
    pub fn flush(&mut self) -> Option<Line> {
        let (line, position) = self.fragment.take()?;
        self.returned = self.returned.max(position);
        Some(line)
    }

    fn complete_line(&mut self) -> Option<Line> {
        let line = self.take_if_new()?;
        // A line without a timestamp is a message of the node, and has no position.
        if line.content_start > 0 {
            (self.returned, self.has_advanced, self.fragment) = (self.received, true, None);
        }
        Some(line)
    }

    fn take_if_new(&mut self) -> Option<Line> {
        let bytes = std::mem::take(&mut self.incomplete);
        let Some((time, content_start)) = parse_timestamp(&bytes) else {
            return Some(Line {
                bytes,
                content_start: 0,
            });
        };
        let before = self
            .received
            .filter(|(last, _)| *last == time)
            .map_or(0, |(_, count)| count);
        self.received = Some((time, before + 1));
        (self.has_advanced || self.received > self.returned).then_some(Line {
            bytes,
            content_start,
        })
    }
}

/// Returns the timestamp of a line, and the offset of its content.
fn parse_timestamp(line: &[u8]) -> Option<(Timestamp, usize)> {
    let end = line
        .iter()
        .take(MAX_TIMESTAMP_BYTES)
        .position(|byte| *byte == b' ')?;
    Some((
        std::str::from_utf8(&line[..end]).ok()?.parse().ok()?,
        end + 1,
    ))
}
