//! Finds and reads the files of the manifests directory.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::path::Path;

use kubectl::manifest;
use serde_json::Value;

/// Extensions of manifest files.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// Extension of files that exclude another file: `web.yaml.skip` excludes `web.yaml`.
const SKIP: &str = ".skip";
/// Maximum depth of subdirectories. Symbolic links can form a cycle.
const MAX_DEPTH: usize = 16;

/// Values that change whenever a file is written or replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileStamp {
    /// Inode number.
    pub inode: u64,
    /// Size in bytes.
    pub size: u64,
    /// Time of the last change of content or metadata (`ctime`), in seconds and nanoseconds.
    pub changed: (i64, i64),
}

/// Why a manifest cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file is not accessible.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The file has a length of 0.
    #[error("the file is empty; to delete its objects, replace them with a comment")]
    Empty,
    /// The content is not a manifest.
    #[error(transparent)]
    Invalid(#[from] kubectl::error::Error),
}

#[cfg(unix)]
fn stamp(file: &Metadata) -> FileStamp {
    use std::os::unix::fs::MetadataExt;
    FileStamp {
        inode: file.ino(),
        size: file.len(),
        changed: (file.ctime(), file.ctime_nsec()),
    }
}

#[cfg(windows)]
fn stamp(file: &Metadata) -> FileStamp {
    use std::os::windows::fs::MetadataExt;
    FileStamp {
        inode: 0,
        size: file.len(),
        changed: (0, file.last_write_time().cast_signed()),
    }
}

/// Returns the manifests in a directory and its subdirectories, by their path relative to it. Ignores hidden files, and
/// those with a `.skip` file. A directory that cannot be read counts as empty.
pub fn scan(root: &Path) -> BTreeMap<String, FileStamp> {
    let mut files = BTreeMap::new();
    scan_into(root, "", MAX_DEPTH, &mut files);
    let is_manifest = |path: &str| {
        let extension = path.rsplit_once('.').map(|(_, extension)| extension);
        extension.is_some_and(|extension| EXTENSIONS.contains(&extension))
    };
    let skipped = |path: &str| files.contains_key(&format!("{path}{SKIP}"));
    let manifests = files
        .iter()
        .filter(|(path, _)| is_manifest(path) && !skipped(path));
    manifests
        .map(|(path, stamp)| (path.clone(), *stamp))
        .collect()
}

fn scan_into(
    directory: &Path,
    prefix: &str,
    depth: usize,
    files: &mut BTreeMap<String, FileStamp>,
) {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        // The directory is optional.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
        Err(error) => {
            tracing::warn!(%error, ?directory, "cannot list manifests; skipping the directory");
            return;
        }
    };

    for entry in entries.flatten() {
        let Ok(name) = entry.file_name().into_string() else {
            tracing::debug!(path = ?entry.path(), "skipping a file whose name is not UTF-8");
            continue;
        };
        if name.starts_with('.') {
            continue;
        }
        let relative = format!("{prefix}{name}");
        // Follows symbolic links.
        match std::fs::metadata(entry.path()) {
            Ok(found) if found.is_dir() && depth > 0 => {
                scan_into(&entry.path(), &format!("{relative}/"), depth - 1, files);
            }
            Ok(found) if found.is_file() => {
                files.insert(relative, stamp(&found));
            }
            Ok(_) => {}
            // Reading the file fails too, and that error is reported.
            Err(_) => {
                files.insert(relative, FileStamp::default());
            }
        }
    }
}

/// Reads the objects of a file.
///
/// # Errors
/// When the file cannot be read or parsed, or has a length of 0. Such a file can result from a crash, and would delete
/// all objects that it had.
pub fn read(path: &Path) -> Result<Vec<Value>, ReadError> {
    let found = std::fs::metadata(path)?;
    if found.len() == 0 {
        return Err(ReadError::Empty);
    }
    let documents = manifest::read_file(path)?;
    Ok(documents
        .into_iter()
        .map(|document| document.value)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifests_in_all_subdirectories_are_found() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        std::fs::create_dir_all(root.join("a/b")).unwrap();
        std::fs::create_dir_all(root.join(".git")).unwrap();
        std::os::unix::fs::symlink("..", root.join("a/loop")).unwrap();
        for name in [
            "web.yaml",
            "db.yml",
            "a/b/x.json",
            "README.md",
            ".hidden.yaml",
            ".git/x.yaml",
            "off.yaml",
            "off.yaml.skip",
        ] {
            std::fs::write(root.join(name), "# nothing").unwrap();
        }
        let found: Vec<String> = scan(root)
            .into_keys()
            .filter(|path| !path.contains("loop"))
            .collect();
        assert_eq!(found, ["a/b/x.json", "db.yml", "web.yaml"]);
        assert_eq!(scan(&root.join("none")), BTreeMap::new());
    }

    #[test]
    fn stamp_changes_when_a_file_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let write =
            |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
        write("web.yaml", "a: 1");
        let before = scan(folder.path());
        write("web.new", "a: 2");
        std::fs::rename(
            folder.path().join("web.new"),
            folder.path().join("web.yaml"),
        )
        .unwrap();
        assert_ne!(scan(folder.path()), before);
    }

    #[test]
    fn file_without_content_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let check = |text: &str, expected: Result<usize, &str>| {
            let path = folder.path().join("web.yaml");
            std::fs::write(&path, text).unwrap();
            match (read(&path), expected) {
                (Ok(found), Ok(count)) => assert_eq!(found.len(), count, "{text}"),
                (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
                (found, _) => panic!("{text}: {found:?}"),
            }
        };
        check("", Err("the file is empty"));
        check("# no objects\n", Ok(0));
        check(
            "apiVersion: v1\nkind: Pod\n---\napiVersion: v1\nkind: Pod\n",
            Ok(2),
        );
        check("kind: Pod\n", Err("apiVersion not set"));
    }
}
