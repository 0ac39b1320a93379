//! Container log files: reading, following and rotation.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nodeagent_core::logs::{self, LogFormatter, LogOptions};
use tokio::sync::mpsc;

/// Maximum size of a log file before it is rotated.
pub(crate) const MAX_BYTES: u64 = 10 << 20;
/// Maximum number of log files per container, including the current one.
pub(crate) const MAX_FILES: usize = 5;

const CHUNK_BYTES: usize = 32 * 1024;
/// First interval at which a followed log is checked for new lines. It doubles up to the maximum
/// while nothing is written.
const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Reads the last `bytes` of a file, from the start of a line. Returns their offset in the file,
/// and the content.
pub(crate) fn read_tail(path: &Path, bytes: u64) -> io::Result<(u64, Vec<u8>)> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut start = length.saturating_sub(bytes);
    file.seek(SeekFrom::Start(start))?;
    let mut tail = Vec::new();
    file.take(bytes).read_to_end(&mut tail)?;

    // Drop the first line, which may be incomplete.
    if start > 0 {
        let skipped = tail
            .iter()
            .position(|byte| *byte == b'\n')
            .map_or(tail.len(), |at| at + 1);
        tail.drain(..skipped);
        start += skipped as u64;
    }
    Ok((start, tail))
}

/// Returns the rotated files of a log, oldest first, and then the current file.
pub(crate) fn log_files(path: &Path) -> Vec<PathBuf> {
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let rotated_prefix = format!("{name}.");

    let mut files = Vec::new();
    if let Some(dir) = path.parent() {
        for entry in crate::directory::entries(dir) {
            if entry
                .file_name()
                .to_string_lossy()
                .starts_with(&rotated_prefix)
            {
                files.push(entry.path());
            }
        }
    }
    files.sort();
    files.push(path.to_owned());
    files
}

/// Finds the start of the last `lines` lines, which may be in several files. Returns the file's
/// index and the offset.
fn find_tail_start(log_files: &[PathBuf], lines: u64) -> io::Result<(usize, u64)> {
    let mut missing_lines = lines;
    for (index, file) in log_files.iter().enumerate().rev() {
        // Read a growing part of the file's end, until it has enough lines or is the whole file.
        let mut window: u64 = 64 * 1024;
        loop {
            // The file is missing if the log was rotated and nothing was written since.
            let (start, tail) =
                atomic_file::if_exists(read_tail(file, window))?.unwrap_or_default();
            if let Some(at) = logs::tail_start(&tail, missing_lines) {
                return Ok((index, start + at as u64));
            }
            if start == 0 {
                let ends_line = |line: &&[u8]| logs::parse(line).is_none_or(|line| !line.partial);
                let line_count = tail
                    .split_inclusive(|byte| *byte == b'\n')
                    .filter(ends_line)
                    .count();
                missing_lines = missing_lines.saturating_sub(line_count as u64);
                break;
            }
            window *= 4;
        }
    }
    Ok((0, 0))
}

/// Opens a file. Waits for a missing file while `should_wait` returns true; then returns `None`.
fn open(path: &Path, should_wait: impl Fn() -> bool) -> io::Result<Option<File>> {
    loop {
        // Check this before opening, so that a file created just before the end is not missed.
        let wait = should_wait();
        match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => return opened.map(Some),
        }
        if !wait {
            return Ok(None);
        }
        std::thread::sleep(FOLLOW_POLL_INTERVAL);
    }
}

/// Sends a log to `out`. With `follow`, continues until `has_ended` returns true. Blocks.
pub(crate) fn read(
    path: &Path,
    options: LogOptions,
    follow: bool,
    has_ended: impl Fn() -> bool,
    out: &mpsc::Sender<Vec<u8>>,
) -> io::Result<()> {
    let log_files = log_files(path);
    let (first, offset) = match options.tail_lines {
        Some(lines) => find_tail_start(&log_files, lines)?,
        None => (0, 0),
    };
    let start = &log_files[first];
    let should_wait = || start == path && follow && !out.is_closed() && !has_ended();
    let Some(mut opened) = open(start, should_wait)? else {
        // A rotation can remove the oldest file after it was listed.
        return if start == path {
            Ok(())
        } else {
            read(path, options, follow, has_ended, out)
        };
    };
    opened.seek(SeekFrom::Start(offset))?;

    let mut reader = BufReader::with_capacity(CHUNK_BYTES, opened);
    let mut formatter = LogFormatter::new(options);
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    let mut line = Vec::new();
    let mut poll_interval = FOLLOW_POLL_INTERVAL;
    let mut later_files = log_files.len() - first - 1;
    loop {
        let read = reader.read_until(b'\n', &mut line)?;
        if line.ends_with(b"\n") {
            line.pop();
            formatter.print(&line, &mut chunk);
            line.clear();
        }

        // Sending fails if the client has disconnected.
        let at_end = read == 0;
        if (at_end || chunk.len() >= CHUNK_BYTES || formatter.limit_reached())
            && !chunk.is_empty()
            && out.blocking_send(std::mem::take(&mut chunk)).is_err()
        {
            return Ok(());
        }
        if formatter.limit_reached() {
            return Ok(());
        }
        if !at_end {
            poll_interval = FOLLOW_POLL_INTERVAL;
            continue;
        }

        // Without `follow`, the response must end also if the container writes faster than the
        // client reads.
        if out.is_closed() || (!follow && later_files == 0) {
            return Ok(());
        }
        // Check for the end before the last read, so that the container's last lines are not
        // missed.
        let is_final_read = !follow || has_ended();
        let next = next_file(path, reader.get_ref())?;
        // The file may have grown since its end was read.
        if !reader.fill_buf()?.is_empty() {
            continue;
        }
        match next {
            Some((file, has_gap)) => {
                if has_gap {
                    formatter.print_gap(&mut chunk);
                }
                reader = BufReader::with_capacity(CHUNK_BYTES, file);
                later_files = later_files.saturating_sub(1);
            }
            None if is_final_read => return Ok(()),
            None => {
                std::thread::sleep(poll_interval);
                poll_interval = (poll_interval * 2).min(MAX_FOLLOW_POLL_INTERVAL);
            }
        }
    }
}

/// Opens the file of a log that comes after `current`, if there is one. Also returns whether files
/// between them may have been removed.
fn next_file(path: &Path, current: &File) -> io::Result<Option<(File, bool)>> {
    use std::os::unix::fs::MetadataExt;
    let inode = current.metadata()?.ino();
    let is_current = |file: &Path| fs::metadata(file).is_ok_and(|metadata| metadata.ino() == inode);
    while !is_current(path) {
        let files = log_files(path);
        let position = files.iter().position(|file| is_current(file));
        let Some(next) = files.get(position.map_or(0, |position| position + 1)) else {
            break;
        };
        let opened = open(next, || false)?;
        // If the names have changed, a rotation came in between, and the search starts again.
        if log_files(path) == files {
            // If the current file is gone, the files after it may have been removed too.
            let has_gap = position.is_none();
            return Ok(opened.map(|file| (file, has_gap)));
        }
    }
    Ok(None)
}

/// Renames a log that is larger than [`MAX_BYTES`], and passes surplus files to `archive`. Returns
/// whether the shim must open a new file.
pub(crate) fn rotate(
    path: &Path,
    now: jiff::Timestamp,
    archive: impl Fn(&Path) -> io::Result<()>,
) -> io::Result<bool> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.len() > MAX_BYTES => {}
        Ok(_) => return Ok(false),
        Err(error) => {
            tracing::debug!(?path, %error, "cannot read the size of a log; not rotating it");
            return Ok(false);
        }
    }

    let mut rotated = log_files(path);
    rotated.pop();
    let suffix = rotation_suffix(rotated.last(), now);
    // Leave room for two files: the log that is rotated now, and the new current log.
    while rotated.len() + 2 > MAX_FILES {
        archive(&rotated.remove(0))?;
    }

    let name = path.file_name().unwrap_or_default().to_string_lossy();
    fs::rename(path, path.with_file_name(format!("{name}.{suffix}")))?;
    Ok(true)
}

/// Returns the suffix of a rotated file: the current time, but at least a second after the suffix
/// of the `newest` file. The names give the order of the files, also after the clock was set back.
fn rotation_suffix(newest: Option<&PathBuf>, now: jiff::Timestamp) -> String {
    const FORMAT: &str = "%Y%m%d-%H%M%S";
    let after_newest = newest.and_then(|path| {
        let time = jiff::civil::DateTime::strptime(FORMAT, path.extension()?.to_str()?).ok()?;
        time.checked_add(jiff::SignedDuration::from_secs(1)).ok()
    });
    let now = jiff::tz::Offset::UTC.to_datetime(now);
    let time = match after_newest {
        Some(earliest) => earliest.max(now),
        None => now,
    };
    time.strftime(FORMAT).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(path: &Path, options: LogOptions) -> String {
        let (sender, mut receiver) = mpsc::channel(64);
        read(path, options, false, || true, &sender).expect("read");
        drop(sender);
        let mut text = Vec::new();
        while let Some(chunk) = receiver.blocking_recv() {
            text.extend(chunk);
        }
        String::from_utf8(text).expect("text")
    }

    #[test]
    fn follow_ends_when_receiver_is_dropped() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("0.log");
        fs::write(&path, "2026-01-01T00:00:01Z stdout F a\n").expect("written");
        let (sender, mut receiver) = mpsc::channel(64);
        let follower =
            std::thread::spawn(move || read(&path, LogOptions::default(), true, || false, &sender));
        assert_eq!(receiver.blocking_recv().expect("a line"), b"a\n");
        drop(receiver);
        follower.join().expect("ended").expect("read");
    }

    #[test]
    fn slow_follower_gets_all_rotated_files_or_is_told() {
        for is_removed in [false, true] {
            let dir = tempfile::tempdir().expect("a directory");
            let path = dir.path().join("0.log");
            let line = |text: &str| format!("2026-01-01T00:00:01Z stdout F {text}\n");
            fs::write(&path, line("a")).expect("written");

            // The log is rotated twice when the follower has read the first line.
            let calls = std::cell::Cell::new(0);
            let has_ended = || {
                if calls.replace(calls.get() + 1) == 1 {
                    fs::rename(&path, dir.path().join("0.log.1")).expect("renamed");
                    fs::write(dir.path().join("0.log.2"), line("b")).expect("written");
                    fs::write(&path, line("c")).expect("written");
                    if is_removed {
                        fs::remove_file(dir.path().join("0.log.1")).expect("removed");
                    }
                }
                true
            };
            let (sender, mut receiver) = mpsc::channel(64);
            read(&path, LogOptions::default(), true, has_ended, &sender).expect("read");

            let bytes: Vec<u8> = std::iter::from_fn(|| receiver.try_recv().ok())
                .flatten()
                .collect();
            let text = String::from_utf8(bytes).expect("text");
            assert!(
                text.starts_with("a\n") && text.ends_with("\nb\nc\n"),
                "{text}"
            );
            assert_eq!(text.contains("lines may be missing"), is_removed, "{text}");
        }
    }

    #[test]
    fn read_includes_rotated_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("0.log");
        fs::write(
            dir.path().join("0.log.1"),
            "2026-01-01T00:00:01Z stdout F a\n",
        )
        .expect("written");
        fs::write(
            &path,
            "2026-01-01T00:00:02Z stdout F b\n2026-01-01T00:00:03Z stdout F c\n",
        )
        .expect("written");
        assert_eq!(read_all(&path, LogOptions::default()), "a\nb\nc\n");
        assert_eq!(
            read_all(
                &path,
                LogOptions {
                    tail_lines: Some(1),
                    ..LogOptions::default()
                }
            ),
            "c\n"
        );
        assert!(!rotate(&path, jiff::Timestamp::UNIX_EPOCH, |_| Ok(())).expect("looked"));
    }

    #[test]
    fn rotated_files_keep_their_order_when_the_clock_is_set_back() {
        let newest = PathBuf::from("0.log.20300101-120059");
        let now = jiff::Timestamp::UNIX_EPOCH;
        assert_eq!(rotation_suffix(None, now), "19700101-000000");
        assert_eq!(rotation_suffix(Some(&newest), now), "20300101-120100");
    }

    #[test]
    fn tail_spans_rotated_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("0.log");
        let line = |text: &str| format!("2026-01-01T00:00:01Z stdout F {text}\n");
        fs::write(dir.path().join("0.log.1"), line("a") + &line("b")).expect("written");
        fs::write(dir.path().join("0.log.2"), line("c") + &line("d")).expect("written");
        let check = |lines: u64, expected: &str| {
            let options = LogOptions {
                tail_lines: Some(lines),
                ..LogOptions::default()
            };
            assert_eq!(read_all(&path, options), expected, "{lines}");
        };
        // The log was rotated, and there is no new file yet.
        check(0, "");
        check(1, "d\n");
        check(3, "b\nc\nd\n");
        fs::write(&path, line("e")).expect("written");
        check(1, "e\n");
        check(2, "d\ne\n");
        check(3, "c\nd\ne\n");
        check(4, "b\nc\nd\ne\n");
        check(9, "a\nb\nc\nd\ne\n");
    }

    #[test]
    fn follow_waits_for_new_file_after_rotation() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("0.log");
        let (sender, mut receiver) = mpsc::channel(64);
        let has_ended = || {
            fs::write(&path, "2026-01-01T00:00:01Z stdout F a\n").expect("written");
            true
        };
        read(&path, LogOptions::default(), true, has_ended, &sender).expect("read");
        assert_eq!(receiver.try_recv().expect("a line"), b"a\n");
    }
}
