//! Writes a container's output in the CRI log format: `time stream F|P text`.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;

/// Maximum length of a log line. Longer lines are split; all parts except the last have the tag `P`
/// (partial).
const MAX_LINE: usize = 16 * 1024;

/// Output stream of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::AsRefStr)]
#[strum(serialize_all = "lowercase")]
pub enum Stream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// Open CRI log file.
pub struct CriLogWriter {
    path: PathBuf,
    file: File,
    /// Unfinished last line of each stream, indexed by [`Stream`].
    partial: [Vec<u8>; 2],
    /// Formatted entries that the next flush writes.
    out: Vec<u8>,
}

impl CriLogWriter {
    /// Opens the file for appending.
    ///
    /// # Errors
    /// If the file cannot be opened or created.
    pub fn open(path: PathBuf) -> io::Result<CriLogWriter> {
        let file = open(&path)?;
        Ok(CriLogWriter {
            path,
            file,
            partial: [Vec::new(), Vec::new()],
            out: Vec::new(),
        })
    }

    /// Opens a new file at the same path, after log rotation has renamed the old one.
    ///
    /// # Errors
    /// If the new file cannot be opened. The writer then keeps the old file.
    pub fn reopen(&mut self) -> io::Result<()> {
        self.file = open(&self.path)?;
        Ok(())
    }

    /// Logs output that the process wrote at `now` (Unix time in nanoseconds).
    pub fn write(&mut self, stream: Stream, bytes: &[u8], now: i64) {
        let time = timestamp(now);
        let partial = &mut self.partial[stream as usize];
        let mut rest = bytes;

        // Log each complete line, in several entries if it is too long.
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let mut line = &rest[..end];
            rest = &rest[end + 1..];
            while partial.len() + line.len() > MAX_LINE {
                let (part, tail) = line.split_at(MAX_LINE - partial.len());
                append_entry(&mut self.out, &time, stream, b'P', partial, part);
                partial.clear();
                line = tail;
            }
            append_entry(&mut self.out, &time, stream, b'F', partial, line);
            partial.clear();
        }

        // Hold back the unfinished line, except for parts that already fill an entry.
        while partial.len() + rest.len() >= MAX_LINE {
            let (part, tail) = rest.split_at(MAX_LINE - partial.len());
            append_entry(&mut self.out, &time, stream, b'P', partial, part);
            partial.clear();
            rest = tail;
        }
        partial.extend_from_slice(rest);
        self.flush();
    }

    /// Writes an unfinished line at the end of a stream. It is partial, so that readers add no
    /// newline.
    pub fn finish(&mut self, stream: Stream, now: i64) {
        let partial = std::mem::take(&mut self.partial[stream as usize]);
        if !partial.is_empty() {
            append_entry(&mut self.out, &timestamp(now), stream, b'P', &partial, b"");
            self.flush();
        }
    }

    fn flush(&mut self) {
        // On errors such as a full disk, log lines are lost, but the container continues.
        let _ = self.file.write_all(&self.out);
        self.out.clear();
        if self.out.capacity() > 64 * 1024 {
            self.out.shrink_to(MAX_LINE);
        }
    }
}

fn open(path: &PathBuf) -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt;
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o640)
        .custom_flags(libc::O_CLOEXEC)
        .open(path)
}

fn append_entry(out: &mut Vec<u8>, time: &str, stream: Stream, tag: u8, head: &[u8], tail: &[u8]) {
    for part in [
        time.as_bytes(),
        b" ",
        stream.as_ref().as_bytes(),
        b" ",
        &[tag],
        b" ",
        head,
        tail,
        b"\n",
    ] {
        out.extend_from_slice(part);
    }
}

/// Formats a Unix time in nanoseconds as RFC 3339 in UTC.
fn timestamp(now: i64) -> String {
    format!(
        "{:.9}",
        jiff::Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_nanos(now)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(parts: &[(Stream, &[u8])]) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.log");
        let mut log = CriLogWriter::open(path.clone()).unwrap();
        for (stream, bytes) in parts {
            log.write(*stream, bytes, 0);
        }
        log.finish(Stream::Stdout, 0);
        log.finish(Stream::Stderr, 0);
        String::from_utf8(std::fs::read(path).unwrap()).unwrap()
    }

    #[test]
    fn timestamp_is_rfc3339() {
        assert_eq!(timestamp(0), "1970-01-01T00:00:00.000000000Z");
        assert_eq!(
            timestamp(1_709_210_096_000_000_789),
            "2024-02-29T12:34:56.000000789Z"
        );
        assert_eq!(
            timestamp(1_735_689_599_999_999_999),
            "2024-12-31T23:59:59.999999999Z"
        );
        for ns in [
            951_782_400_000_000_000i64,
            4_102_444_800_123_456_789,
            1_763_717_000_000_000_001,
        ] {
            let jiff = jiff::Timestamp::from_nanosecond(i128::from(ns)).unwrap();
            assert_eq!(timestamp(ns), format!("{jiff:.9}"));
        }
    }

    #[test]
    fn line_is_joined_from_several_writes() {
        let text = written(&[
            (Stream::Stdout, b"a"),
            (Stream::Stderr, b"x\n"),
            (Stream::Stdout, b"b\nc"),
        ]);
        assert_eq!(
            text,
            "1970-01-01T00:00:00.000000000Z stderr F x\n1970-01-01T00:00:00.000000000Z stdout F ab\n\
             1970-01-01T00:00:00.000000000Z stdout P c\n"
        );
    }

    #[test]
    fn long_line_is_split_into_partial_entries() {
        let mut long = vec![b'a'; MAX_LINE * 2 + 5];
        long.push(b'\n');
        let text = written(&[(Stream::Stdout, &long)]);
        let tags: Vec<_> = text
            .lines()
            .map(|line| line.split(' ').nth(2).unwrap().to_owned())
            .collect();
        assert_eq!(tags, ["P", "P", "F"]);
        let total: usize = text
            .lines()
            .map(|line| line.split(' ').nth(3).unwrap().len())
            .sum();
        assert_eq!(total, MAX_LINE * 2 + 5);
    }
}
