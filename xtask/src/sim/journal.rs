//! Progress log of a long run: a file with one JSON line per finished part, from which the next invocation continues.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Progress log with the lines of this invocation and of earlier ones.
pub(super) struct ProgressLog<T> {
    path: PathBuf,
    file: Mutex<File>,
    lines: Mutex<Vec<T>>,
}

impl<T: Clone + Serialize + DeserializeOwned> ProgressLog<T> {
    /// Opens or creates a progress log. Removes an incomplete last line.
    ///
    /// # Errors
    /// If the file cannot be read or written, or its content is invalid.
    pub(super) fn open(path: &Path) -> Result<ProgressLog<T>> {
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder)
                .with_context(|| format!("creating {}", folder.display()))?;
        }
        let mut options = OpenOptions::new();
        let file = options.create(true).append(true).open(path);
        let mut file = file.with_context(|| format!("opening {}", path.display()))?;
        let text =
            std::fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
        let complete = text.rfind('\n').map_or(0, |at| at + 1);
        let lines = text[..complete]
            .lines()
            .filter(|line| !line.is_empty())
            .map(|line| {
                serde_json::from_str(line).with_context(|| format!("{}: {line}", path.display()))
            })
            .collect::<Result<Vec<T>>>()?;
        if complete < text.len() {
            file.set_len(complete as u64)
                .with_context(|| format!("truncating {}", path.display()))?;
        }
        file.flush()?;
        Ok(ProgressLog {
            path: path.to_owned(),
            file: Mutex::new(file),
            lines: Mutex::new(lines),
        })
    }

    /// Appends a line.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(super) fn add(&self, line: T) -> Result<()> {
        let text = serde_json::to_string(&line)? + "\n";
        let written = self.file.lock().write_all(text.as_bytes());
        written.with_context(|| format!("writing {}", self.path.display()))?;
        self.lines.lock().push(line);
        Ok(())
    }

    /// Returns all lines.
    pub(super) fn lines(&self) -> Vec<T> {
        self.lines.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_incomplete_last_line() {
        let path = std::env::temp_dir().join(format!("xtask-journal-{}", std::process::id()));
        std::fs::write(&path, "1\n2\n3").unwrap();
        ProgressLog::<u64>::open(&path).unwrap().add(4).unwrap();
        let reopened = ProgressLog::<u64>::open(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert_eq!(reopened.lines(), [1, 2, 4]);
    }
}
