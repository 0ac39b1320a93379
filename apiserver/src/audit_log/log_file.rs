//! The audit log file and its rotation.
//!
//! A rotated file is called a *backup*, and is named as in Kubernetes:
//! `audit-2026-01-31T12-00-00.000.log`.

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
    /// Opens the file, and removes expired backups. The path `-` stands for standard output.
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
        let max_bytes = self.rotation.max_bytes;
        let needs_rotation = max_bytes > 0 && size > 0 && size + line.len() as u64 > max_bytes;
        if needs_rotation {
            self.rename_to_backup(now)?;
            self.clean_up(now);
            let new_file = self.file.insert(open_for_append(&self.path)?);
            return new_file.write_all(line.as_bytes());
        }

        // After a failure, remove the partial line. It would make the next event invalid, too.
        let result = file.write_all(line.as_bytes());
        if result.is_err()
            && let Err(error) = file.set_len(size)
        {
            tracing::warn!(%error, "cannot truncate the audit log; a partial event may remain");
        }
        result
    }

    fn rename_to_backup(&self, mut time: Timestamp) -> io::Result<()> {
        let (prefix, suffix) = self.backup_affixes();
        let backup_path = |time: Timestamp| {
            self.path
                .with_file_name(format!("{prefix}{}{suffix}", time.strftime(TIME_FORMAT)))
        };

        // Two rotations in the same millisecond must not overwrite each other.
        while backup_path(time).exists() {
            time += SignedDuration::from_millis(1);
        }

        // Another program may have moved or removed the file.
        atomic_file::ignore_not_found(fs::rename(&self.path, backup_path(time)))
    }

    /// Returns the parts of a rotated file's name before and after the time.
    fn backup_affixes(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default();
        let prefix = format!("{}-", stem.to_string_lossy());
        let suffix = match self.path.extension() {
            Some(extension) => format!(".{}", extension.to_string_lossy()),
            None => String::new(),
        };
        (prefix, suffix)
    }

    fn clean_up(&self, now: Timestamp) {
        if let Err(error) = self.remove_old_backups(now) {
            tracing::warn!(%error, "cannot remove old audit log files");
        }
    }

    /// Returns the time of rotation that a file name states, or `None` if the file is no backup.
    fn backup_time(&self, path: &Path) -> Option<Timestamp> {
        let (prefix, suffix) = self.backup_affixes();
        let name = path.file_name()?.to_str()?;
        let time = name.strip_prefix(&prefix)?.strip_suffix(&suffix)?;
        let time = civil::DateTime::strptime(TIME_FORMAT, time).ok()?;
        TimeZone::UTC.to_timestamp(time).ok()
    }

    fn remove_old_backups(&self, now: Timestamp) -> io::Result<()> {
        // List the backups with their ages, the newest first.
        let mut backups = Vec::new();
        for entry in fs::read_dir(self.path.with_file_name("."))? {
            let path = match entry {
                Ok(entry) => entry.path(),
                Err(error) => {
                    tracing::warn!(%error, "cannot list an old audit log file; keeping it");
                    continue;
                }
            };
            if let Some(time) = self.backup_time(&path) {
                backups.push((now.duration_since(time), path));
            }
        }
        backups.sort();

        let LogRotation {
            max_backups,
            max_age_days,
            ..
        } = self.rotation;
        for (index, (age, path)) in backups.into_iter().enumerate() {
            let is_too_old = max_age_days > 0 && age.as_hours() >= 24 * i64::from(max_age_days);
            let exceeds_count = max_backups > 0 && index >= max_backups;
            if is_too_old || exceeds_count {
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
