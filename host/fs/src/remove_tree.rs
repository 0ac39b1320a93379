//! Deletes directories with content of containers.

use std::fs;
use std::io;
use std::path::Path;

/// Deletes a directory and everything in it. Succeeds if it does not exist.
///
/// Unlike `std::fs::remove_dir_all`, it needs the same stack and the same number of descriptors for
/// any depth: otherwise a container could stop the agent with deeply nested directories. No process
/// may change the directory any more.
///
/// # Errors
/// If an entry cannot be read, moved or deleted. The call can then be repeated.
pub fn remove_tree(dir: &Path) -> io::Result<()> {
    let mut moved = 0u64;
    loop {
        let Some(entries) = atomic_file::if_exists(fs::read_dir(dir))? else {
            return Ok(());
        };

        let mut is_empty = true;
        for entry in entries {
            let entry = entry?;
            is_empty = false;
            if !entry.file_type()?.is_dir() {
                fs::remove_file(entry.path())?;
                continue;
            }

            // Instead of descending, move the subdirectories up into `dir` for the next pass.
            for child in fs::read_dir(entry.path())? {
                let child = child?;
                if child.file_type()?.is_dir() {
                    moved += 1;
                    fs::rename(child.path(), unused_name(dir, &mut moved))?;
                } else {
                    fs::remove_file(child.path())?;
                }
            }
            fs::remove_dir(entry.path())?;
        }

        if is_empty {
            return fs::remove_dir(dir);
        }
    }
}

/// Returns a path in `dir` that does not exist, and advances `number` as far as that needs.
fn unused_name(dir: &Path, number: &mut u64) -> std::path::PathBuf {
    loop {
        let path = dir.join(format!(".removed-{number}"));
        if path.symlink_metadata().is_err() {
            return path;
        }
        *number += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deep_tree_with_links_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("tree");
        let outside = folder.path().join("outside");
        fs::create_dir_all(dir.join(".removed-1")).unwrap();
        fs::write(&outside, "").unwrap();
        std::os::unix::fs::symlink(&outside, dir.join("link")).unwrap();
        std::os::unix::fs::symlink(folder.path(), dir.join(".removed-1/link")).unwrap();
        // Deeper than a path can be, and than most limits for descriptors.
        let mut deepest =
            rustix::fs::open(&dir, rustix::fs::OFlags::PATH, rustix::fs::Mode::empty()).unwrap();
        for _ in 0..5000 {
            rustix::fs::mkdirat(&deepest, "d", rustix::fs::Mode::RWXU).unwrap();
            deepest = rustix::fs::openat(
                &deepest,
                "d",
                rustix::fs::OFlags::PATH,
                rustix::fs::Mode::empty(),
            )
            .unwrap();
        }
        remove_tree(&dir).unwrap();
        assert!(!dir.exists() && outside.exists());
        remove_tree(&dir).unwrap();
    }
}
