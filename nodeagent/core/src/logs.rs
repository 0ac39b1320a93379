//! Parses container logs in CRI format (`time stream P|F content`) and applies the options of
//! `kubectl logs`.

use jiff::Timestamp;

/// Limits of a termination message that is taken from a log.
const TERMINATION_MESSAGE_LINES: u64 = 80;
const TERMINATION_MESSAGE_BYTES: usize = 2048;

/// Options of a log request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Only lines since this time.
    pub since: Option<Timestamp>,
    /// Only this many lines from the end.
    pub tail_lines: Option<u64>,
    /// Maximum output size in bytes.
    pub limit_bytes: Option<u64>,
    /// Print the timestamp before each line.
    pub timestamps: bool,
}

/// One entry of a log file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CriLogLine<'a> {
    /// Timestamp as written, for example `2026-11-21T10:00:00.123456789Z`.
    pub time: &'a str,
    /// `stdout` or `stderr`.
    pub stream: &'a str,
    /// The line continues in the next entry.
    pub partial: bool,
    /// Output of the container.
    pub content: &'a [u8],
}

/// Parses one entry without its line end. Returns `None` if it is not in CRI format.
pub fn parse(line: &[u8]) -> Option<CriLogLine<'_>> {
    let mut parts = line.splitn(4, |byte| *byte == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let stream = std::str::from_utf8(parts.next()?).ok()?;
    let partial = match parts.next()? {
        b"P" => true,
        b"F" => false,
        tags if tags.starts_with(b"P:") => true,
        tags if tags.starts_with(b"F:") => false,
        _ => return None,
    };
    Some(CriLogLine {
        time,
        stream,
        partial,
        content: parts.next().unwrap_or_default(),
    })
}

/// Formats log entries for the client, up to the size limit.
#[derive(Clone, Debug)]
pub struct LogFormatter {
    options: LogOptions,
    remaining: Option<u64>,
    /// The previous entry was partial and was printed, so the next one gets no timestamp.
    is_mid_line: bool,
}

// === impl LogFormatter ===

impl LogFormatter {
    /// Creates a formatter. It ignores `tail_lines`: find the start with [`tail_start`].
    pub fn new(options: LogOptions) -> Self {
        Self {
            remaining: options.limit_bytes,
            options,
            is_mid_line: false,
        }
    }

    /// Returns whether the size limit is reached.
    pub fn limit_reached(&self) -> bool {
        self.remaining == Some(0)
    }

    /// Appends the formatted entry `raw` (without its line end) to `out`.
    pub fn print(&mut self, raw: &[u8], out: &mut Vec<u8>) {
        let Some(line) = parse(raw) else { return };
        if let Some(since) = self.options.since
            && line
                .time
                .parse::<Timestamp>()
                .is_ok_and(|time| time < since)
        {
            return;
        }

        if self.options.timestamps && !self.is_mid_line {
            self.write(line.time.as_bytes(), out);
            self.write(b" ", out);
        }
        self.write(line.content, out);
        if !line.partial {
            self.write(b"\n", out);
        }
        self.is_mid_line = line.partial;
    }

    /// Appends a line to `out` that tells the reader of lost entries. Unlike the container's lines,
    /// it never has a timestamp.
    pub fn print_gap(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.is_mid_line) {
            self.write(b"\n", out);
        }
        self.write(
            b"orlop: lines may be missing here, because the log was rotated faster than it was \
             read\n",
            out,
        );
    }

    fn write(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        let max_bytes = match self.remaining {
            Some(remaining) => usize::try_from(remaining).unwrap_or(usize::MAX),
            None => usize::MAX,
        };
        let written = &bytes[..bytes.len().min(max_bytes)];
        out.extend_from_slice(written);
        if let Some(remaining) = &mut self.remaining {
            *remaining -= written.len() as u64;
        }
    }
}

/// Returns the offset of the last `lines` complete lines in `end`, the end of a log file, or `None`
/// if it has fewer.
pub fn tail_start(end: &[u8], lines: u64) -> Option<usize> {
    if lines == 0 {
        return Some(end.len());
    }

    let mut count = 0;
    let mut offset = end.len();
    for line in end.split_inclusive(|byte| *byte == b'\n').rev() {
        if parse(line).is_none_or(|line| !line.partial) {
            if count == lines {
                return Some(offset);
            }
            count += 1;
        }
        offset -= line.len();
    }
    None
}

/// Returns the end of a container's output as termination message: the last 80 lines, at most 2048
/// bytes.
pub fn termination_message_from_logs(log: &[u8]) -> String {
    let out = tail(log, TERMINATION_MESSAGE_LINES);
    let cut = out.len().saturating_sub(TERMINATION_MESSAGE_BYTES);
    String::from_utf8_lossy(&out[cut..]).into_owned()
}

/// Returns the last `lines` of a container's output, as far as they fit into `max_bytes`. No line
/// is cut: a part of a Secret would not be masked.
pub fn last_lines(log: &[u8], lines: u64, max_bytes: usize) -> Vec<u8> {
    let out = tail(log, lines);
    let mut rest = out.as_slice();
    while rest.len() > max_bytes {
        let next = rest
            .iter()
            .position(|byte| *byte == b'\n')
            .map_or(rest.len(), |at| at + 1);
        rest = &rest[next..];
    }
    rest.to_vec()
}

fn tail(log: &[u8], lines: u64) -> Vec<u8> {
    let start = tail_start(log, lines).unwrap_or(0);
    let mut formatter = LogFormatter::new(LogOptions::default());
    let mut out = Vec::new();
    for line in log[start..].split(|byte| *byte == b'\n') {
        formatter.print(line, &mut out);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &[u8] = b"2026-01-01T00:00:01Z stdout F one\n2026-01-01T00:00:02Z stdout P tw\n2026-01-01T00:00:02Z stdout F o\n2026-01-01T00:00:03Z stderr F three\n";

    fn check(options: LogOptions, expected: &str) {
        let start = options
            .tail_lines
            .and_then(|lines| tail_start(LOG, lines))
            .unwrap_or(0);
        let mut formatter = LogFormatter::new(options);
        let mut out = Vec::new();
        for line in LOG[start..].split(|byte| *byte == b'\n') {
            formatter.print(line, &mut out);
        }
        assert_eq!(String::from_utf8_lossy(&out), expected);
    }

    #[test]
    fn last_lines_are_whole() {
        assert_eq!(last_lines(LOG, 2, 100), b"two\nthree\n");
        assert_eq!(last_lines(LOG, 9, 9), b"three\n");
        assert_eq!(last_lines(LOG, 9, 5), b"");
    }

    #[test]
    fn applies_log_options() {
        check(LogOptions::default(), "one\ntwo\nthree\n");
        check(
            LogOptions {
                tail_lines: Some(2),
                ..LogOptions::default()
            },
            "two\nthree\n",
        );
        check(
            LogOptions {
                tail_lines: Some(0),
                ..LogOptions::default()
            },
            "",
        );
        check(
            LogOptions {
                tail_lines: Some(9),
                ..LogOptions::default()
            },
            "one\ntwo\nthree\n",
        );
        check(
            LogOptions {
                limit_bytes: Some(5),
                ..LogOptions::default()
            },
            "one\nt",
        );
        let since = "2026-01-01T00:00:02Z".parse().ok();
        check(
            LogOptions {
                since,
                timestamps: true,
                ..LogOptions::default()
            },
            "2026-01-01T00:00:02Z two\n2026-01-01T00:00:03Z three\n",
        );
    }
}
