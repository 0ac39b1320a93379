//! Updates all files of a volume atomically, like the kubelet's AtomicWriter: each version has its
//! own directory, and the symlink `..data` is switched to the new one with a rename.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;

use cri::IdMapping;
use nodeagent_core::volume_payload::{FileProjection, VolumePayload};

use crate::container_file;
use crate::userns_manager::give_all_to_pod;

const DATA_DIR: &str = "..data";
const NEW_DATA_DIR: &str = "..data_tmp";
/// Start of the names of the versions' directories.
const VERSION_PREFIX: &str = "..v";
/// Permission bit that lets the `fsGroup` read a file.
const GROUP_READ: u32 = 0o040;

/// Replaces the content of the volume `dir` with `files`. Returns whether anything has changed.
/// With `ids`, the files belong to the users of that user namespace.
pub(crate) fn write(
    dir: &Path,
    files: &VolumePayload,
    fs_group: Option<u32>,
    ids: Option<IdMapping>,
) -> io::Result<bool> {
    fs::create_dir_all(dir)?;
    // The old version is deleted below, so never follow a link that leads out of the volume.
    let old_version = fs::read_link(dir.join(DATA_DIR))
        .ok()
        .filter(|target| is_version(target));
    if let Some(old_version) = &old_version
        && is_unchanged(&dir.join(old_version), files)
    {
        return Ok(false);
    }

    // Write the new version. Its directory is deleted again if this fails.
    let new_version = tempfile::Builder::new()
        .prefix(VERSION_PREFIX)
        .tempdir_in(dir)?;
    fs::set_permissions(new_version.path(), fs::Permissions::from_mode(0o755))?;
    for (path, file) in files {
        write_file(&new_version.path().join(path), file, fs_group)?;
    }
    if let Some(ids) = ids {
        give_all_to_pod(new_version.path(), ids)?;
    }

    // Switch to the new version with one rename.
    let new_version = new_version.keep();
    let name = new_version.file_name().unwrap_or_default();
    let new_link = dir.join(NEW_DATA_DIR);
    atomic_file::ignore_not_found(fs::remove_file(&new_link))?;
    symlink(name, &new_link)?;
    fs::rename(&new_link, dir.join(DATA_DIR))?;
    update_symlinks(dir, files)?;
    if let Some(ids) = ids {
        give_all_to_pod(dir, ids)?;
    }

    if let Some(old_version) = old_version {
        // Processes that have the old files open can still read them.
        if let Err(error) = fs::remove_dir_all(dir.join(old_version)) {
            tracing::debug!(%error, ?dir, "cannot delete the old files of a volume; leaving them");
        }
    }
    Ok(true)
}

fn write_file(path: &Path, projection: &FileProjection, fs_group: Option<u32>) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(&projection.content)?;

    let mut mode = projection.mode;
    if fs_group.is_some() {
        mode |= GROUP_READ;
    }
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    if fs_group.is_some() || projection.owner.is_some() {
        std::os::unix::fs::fchown(&file, projection.owner, fs_group)?;
    }
    Ok(())
}

/// Whether a link leads to the directory of a version, and not to any other path.
fn is_version(target: &Path) -> bool {
    target
        .to_str()
        .is_some_and(|name| name.starts_with(VERSION_PREFIX) && !name.contains('/'))
}

/// Returns whether a version contains exactly these files. A file that cannot be read counts as
/// changed, so that it is written again.
fn is_unchanged(version: &Path, files: &VolumePayload) -> bool {
    let has_same_content = files.iter().all(|(path, file)| {
        // Read one byte more than expected, to notice a file that is longer.
        container_file::read(&version.join(path), file.content.len() as u64 + 1)
            .is_ok_and(|content| content == file.content)
    });
    has_same_content && count_files(version) == files.len()
}

/// Counts the files below `dir`. Entries that cannot be read are not counted.
fn count_files(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| {
            if entry.path().is_dir() {
                count_files(&entry.path())
            } else {
                1
            }
        })
        .sum()
}

/// Links each top-level name of the volume into `..data`, and removes the links of former files.
fn update_symlinks(dir: &Path, files: &VolumePayload) -> io::Result<()> {
    let top_names: std::collections::BTreeSet<&str> = files
        .keys()
        .filter_map(|path| path.split('/').next())
        .collect();
    for name in &top_names {
        let link = dir.join(name);
        if fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA_DIR).join(name), link)?;
        }
    }

    for entry in fs::read_dir(dir)?.flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if !name.starts_with("..") && !top_names.contains(&*name) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodeagent_core::volume_payload::FileProjection;

    #[test]
    fn files_are_replaced_atomically() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = |entries: &[(&str, &str)]| -> VolumePayload {
            entries
                .iter()
                .map(|(path, text)| {
                    (
                        (*path).to_owned(),
                        FileProjection {
                            content: (*text).into(),
                            mode: 0o640,
                            owner: None,
                        },
                    )
                })
                .collect()
        };
        let read = |path: &str| fs::read_to_string(dir.path().join(path)).ok();
        assert!(
            write(dir.path(), &files(&[("a", "1"), ("d/b", "2")]), None, None).expect("written")
        );
        assert_eq!(
            (read("a").as_deref(), read("d/b").as_deref()),
            (Some("1"), Some("2"))
        );
        let mode = fs::metadata(dir.path().join("a"))
            .expect("a file")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o640);
        let before = fs::read_link(dir.path().join(DATA_DIR)).expect("a link");
        assert!(
            !write(dir.path(), &files(&[("a", "1"), ("d/b", "2")]), None, None).expect("written")
        );
        assert_eq!(
            fs::read_link(dir.path().join(DATA_DIR)).expect("a link"),
            before,
            "nothing changed"
        );
        assert!(write(dir.path(), &files(&[("a", "3")]), None, None).expect("written"));
        assert_eq!((read("a").as_deref(), read("d/b")), (Some("3"), None));
        let left = fs::read_dir(dir.path()).expect("a directory").count();
        assert_eq!(left, 3, "one version, ..data and one name");
    }
}
