//! The audit log file and its rotation. Rotated files are named as in Kubernetes: `audit-2026-01-31T12-00-00.000.log`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, civil};

/// Format of the time (UTC) in the name of a rotated file.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// Limits of the audit log files. 0 means no limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogRotation {
    /// Size at which the file is rotated.
    pub max_bytes: u64,
    /// Maximum number of rotated files.
    pub max_backups: usize,
    /// Maximum age of rotated files.
    pub max_age_days: u32,
}

/// The file that events are appended to.
pub(super) struct LogFile {
    path: PathBuf,
    rotation: LogRotation,
    /// `None` for standard output.
    file: Option<File>,
}

// === impl LogFile ===

impl LogFile {
    pub(super) fn open(path: PathBuf, rotation: LogRotation) -> io::Result<LogFile> {
        if path == Path::new("-") {
            return Ok(LogFile {
                path,
                rotation,
                file: None,
            });
        }
        let log = LogFile {
            file: Some(open_for_append(&path)?),
            path: std::path::absolute(path)?,
            rotation,
        };
        log.clean_up(Timestamp::now());
        Ok(log)
    }

    /// Appends a line. Rotates the file first if the line does not fit.
    pub(super) fn append(&mut self, line: &str, now: Timestamp) -> io::Result<()> {
        let Some(file) = &mut self.file else {
            return io::stdout().write_all(line.as_bytes());
        };
        let size = file.metadata()?.len();
        let max = self.rotation.max_bytes;
        if max == 0 || size == 0 || size + line.len() as u64 <= max {
            // Remove a partly written line, if possible: it would make the next event invalid too.
            return file
                .write_all(line.as_bytes())
                .inspect_err(|_| drop(file.set_len(size)));
        }
        self.rename_to_backup(now)?;
        self.clean_up(now);
        self.file
            .insert(open_for_append(&self.path)?)
            .write_all(line.as_bytes())
    }

    fn rename_to_backup(&self, mut time: Timestamp) -> io::Result<()> {
        let (prefix, suffix) = self.backup_affixes();
        let backup = |time: Timestamp| {
            self.path
                .with_file_name(format!("{prefix}{}{suffix}", time.strftime(TIME_FORMAT)))
        };
        while backup(time).exists() {
            time += SignedDuration::from_millis(1);
        }
        // Another program may have moved or removed the file.
        atomic_file::ignore_not_found(fs::rename(&self.path, backup(time)))
    }

    /// Returns the parts of a rotated file's name before and after the time.
    fn backup_affixes(&self) -> (String, String) {
        let suffix = self
            .path
            .extension()
            .map(|extension| format!(".{}", extension.to_string_lossy()));
        (
            format!(
                "{}-",
                self.path.file_stem().unwrap_or_default().to_string_lossy()
            ),
            suffix.unwrap_or_default(),
        )
    }

    fn clean_up(&self, now: Timestamp) {
        if let Err(error) = self.remove_old_backups(now) {
            tracing::warn!(%error, "cannot remove old audit log files");
        }
    }

    fn remove_old_backups(&self, now: Timestamp) -> io::Result<()> {
        let (prefix, suffix) = self.backup_affixes();
        let with_age = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let time = name
                .to_str()?
                .strip_prefix(&prefix)?
                .strip_suffix(&suffix)?;
            let time = TimeZone::UTC
                .to_timestamp(civil::DateTime::strptime(TIME_FORMAT, time).ok()?)
                .ok()?;
            Some((now.duration_since(time), entry.path()))
        };
        let entries = fs::read_dir(self.path.with_file_name("."))?;
        let mut backups: Vec<_> = entries.flatten().filter_map(with_age).collect();
        backups.sort();
        let LogRotation {
            max_backups,
            max_age_days,
            ..
        } = self.rotation;
        for (newer, (age, path)) in backups.into_iter().enumerate() {
            let is_too_old = max_age_days > 0 && age.as_hours() >= 24 * i64::from(max_age_days);
            if is_too_old || (max_backups > 0 && newer >= max_backups) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// Opens or creates the file. Only its owner may read it, because bodies can contain Secrets.
fn open_for_append(path: &Path) -> io::Result<File> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotates_by_size_and_keeps_backups_by_number_and_age() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("audit-other.log"), "other").unwrap();
        let rotation = LogRotation {
            max_bytes: 2,
            max_backups: 2,
            max_age_days: 1,
        };
        let mut log = LogFile::open(dir.path().join("audit.log"), rotation).unwrap();
        let contents = || {
            let mut paths: Vec<_> = fs::read_dir(dir.path())
                .unwrap()
                .map(|entry| entry.unwrap().path())
                .collect();
            paths.sort();
            paths
                .iter()
                .map(|path| fs::read_to_string(path).unwrap())
                .collect::<Vec<_>>()
        };
        for line in ["a", "b", "c", "d", "e", "f", "g"] {
            log.append(line, Timestamp::UNIX_EPOCH).unwrap();
        }
        assert_eq!(contents(), ["cd", "ef", "other", "g"]);
        log.append(
            "long",
            Timestamp::UNIX_EPOCH + SignedDuration::from_hours(25),
        )
        .unwrap();
        assert_eq!(contents(), ["g", "other", "long"]);
        assert!(
            dir.path()
                .join("audit-1970-01-02T01-00-00.000.log")
                .exists()
        );
    }
}
