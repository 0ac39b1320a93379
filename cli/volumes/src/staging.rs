//! Replaces the files of a directory in a volume, so that a crash loses neither the present files
//! nor, once those are touched, the imported files.
//!
//! The imported files are in a directory of [`WORKSPACE`], whose name records the phase:
//!
//! | Name | Meaning | After a crash |
//! |---|---|---|
//! | [`PARTIAL`] | They are being extracted | Discard them |
//! | [`VERIFIED`] | They are complete | Discard them |
//! | [`CLEARING`] | The present files are being deleted | Continue |
//! | [`MOVING`] | They are being moved into place | Continue |
//!
//! The client keeps all other pods away from the claim during the last two phases.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use filetime::FileTime;
use kubectl::report;
use rustix::fs::{Access, access};

use crate::archive::{self, Entry, Summary, in_file, wait_for_space};

const WORKSPACE: &str = ".orlop-import";
const PARTIAL: &str = "partial";
const VERIFIED: &str = "verified";
const CLEARING: &str = "clearing";
const MOVING: &str = "moving";
/// File with the path of the directory to replace, as JSON.
const TARGET: &str = "target";

/// Returns the path of a directory of the volume. Fails if a link or `..` leads to it.
pub(crate) fn resolve(root: &Path, directory: &Path) -> io::Result<PathBuf> {
    let mut path = root.to_owned();
    for component in directory.components() {
        path.push(component);
        if !matches!(component, Component::Normal(_) | Component::CurDir)
            || path.is_symlink()
            || path.is_file()
        {
            return Err(io::Error::other(format!(
                "{directory:?} is not a directory of the volume"
            )));
        }
    }
    Ok(path)
}

/// Extracts and verifies the files that are to replace the files of `directory`.
pub(crate) fn stage(root: &Path, directory: &Path, input: &mut dyn Read) -> io::Result<Summary> {
    let target = resolve(root, directory)?;
    check_removable(&target)?;
    let workspace = root.join(WORKSPACE);
    let partial = workspace.join(PARTIAL);
    wait_for_space(|| fs::create_dir(&workspace))?;
    fs::create_dir(&partial)?;
    fs::write(workspace.join(TARGET), serde_json::to_vec(directory)?)?;

    // The directory keeps its owner and mode if the archive has no entry for it.
    let model = if target.exists() {
        target.as_path()
    } else {
        root
    };
    archive::set_metadata(&partial, &describe(model)?)?;

    let summary = archive::extract(input, &partial)?;
    advance(&workspace, PARTIAL, VERIFIED)?;
    Ok(summary)
}

/// Replaces the present files with the staged files.
pub(crate) fn commit(root: &Path) -> io::Result<()> {
    advance(&root.join(WORKSPACE), VERIFIED, CLEARING)?;
    recover(root).map(drop)
}

/// Finishes a commit that has begun, and removes the workspace. Returns whether a commit had begun.
pub(crate) fn recover(root: &Path) -> io::Result<bool> {
    let workspace = resolve(root, Path::new(WORKSPACE))?;
    if !workspace.try_exists()? {
        return Ok(false);
    }

    let is_committed =
        workspace.join(CLEARING).try_exists()? || workspace.join(MOVING).try_exists()?;
    if is_committed {
        let directory: PathBuf = serde_json::from_slice(&fs::read(workspace.join(TARGET))?)?;
        replace(&workspace, &resolve(root, &directory)?)?;
    }

    let modified = FileTime::from_last_modification_time(&root.metadata()?);
    remove_tree(&workspace)?;
    // Error ignored: only its owner can keep the time of the root, and no data depends on it.
    let _ = filetime::set_file_mtime(root, modified);
    archive::sync(root)?;
    Ok(is_committed)
}

fn replace(workspace: &Path, target: &Path) -> io::Result<()> {
    if workspace.join(CLEARING).try_exists()? {
        fs::create_dir_all(target)?;
        make_writable(target)?;
        for child in fs::read_dir(target)? {
            let child = child?;
            if archive::is_reserved(Path::new(&child.file_name())) {
                continue;
            }
            let path = child.path();
            if child.file_type()?.is_dir() {
                remove_tree(&path).map_err(in_file(&path))?;
            } else {
                fs::remove_file(&path).map_err(in_file(&path))?;
            }
        }
        advance(workspace, CLEARING, MOVING)?;
    }

    let staged = workspace.join(MOVING);
    let metadata = describe(&staged)?;
    make_writable(&staged)?;
    for child in fs::read_dir(&staged)? {
        let child = child?;
        let path = target.join(child.file_name());
        let original = make_writable(&child.path())?;
        wait_for_space(|| fs::rename(child.path(), &path)).map_err(in_file(&path))?;
        if let Some(permissions) = original {
            fs::set_permissions(&path, permissions)?;
        }
    }
    match archive::set_metadata(target, &metadata) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            report!("warning: the volume's top directory keeps its owner and mode: {error}");
        }
        Err(error) => return Err(error),
    }
    fs::remove_dir(&staged)
}

/// Fails if this user cannot delete the files of a directory. A commit could then never finish.
fn check_removable(directory: &Path) -> io::Result<()> {
    let user = rustix::process::geteuid();
    if user.is_root() || !directory.try_exists()? {
        return Ok(());
    }

    archive::walk(directory, &mut |entry, _| {
        if entry.kind.is_dir()
            && entry.owner.0 != user.as_raw()
            && !is_writable(&directory.join(&entry.path))
        {
            return Err(io::Error::other(format!(
                "{:?} belongs to the user {}, and the namespace forbids root; import into a new claim",
                entry.path, entry.owner.0
            )));
        }
        Ok(())
    })
}

fn is_writable(directory: &Path) -> bool {
    access(
        directory,
        Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK,
    )
    .is_ok()
}

/// Lets a user other than root empty or move a read-only directory. Returns its original
/// permissions if it changed them.
fn make_writable(path: &Path) -> io::Result<Option<Permissions>> {
    let metadata = path.symlink_metadata()?;
    if !metadata.is_dir() || is_writable(path) {
        return Ok(None);
    }
    let original = metadata.permissions();
    fs::set_permissions(path, Permissions::from_mode(original.mode() | 0o700))?;
    Ok(Some(original))
}

/// Removes a directory, also if it contains read-only directories.
fn remove_tree(root: &Path) -> io::Result<()> {
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        make_writable(&directory)?;
        for child in fs::read_dir(&directory)? {
            let child = child?;
            if child.file_type()?.is_dir() {
                pending.push(child.path());
            }
        }
    }
    fs::remove_dir_all(root)
}

fn describe(directory: &Path) -> io::Result<Entry> {
    Entry::new(directory, Path::new(""), &directory.metadata()?)
}

fn advance(workspace: &Path, from: &str, to: &str) -> io::Result<()> {
    fs::rename(workspace.join(from), workspace.join(to))?;
    archive::sync(workspace)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stages `a` and `b` in a volume with the file `old`, runs `crash`, and recovers.
    fn check(crash: impl Fn(&Path, &Path), expected: &[&str]) {
        let source = tempfile::tempdir().unwrap();
        fs::write(source.path().join("a"), "").unwrap();
        fs::write(source.path().join("b"), "").unwrap();
        let mut packed = Vec::new();
        archive::pack(source.path(), &mut packed).unwrap();
        let volume = tempfile::tempdir().unwrap();
        let root = volume.path();
        fs::write(root.join("old"), "").unwrap();

        stage(root, Path::new(""), &mut packed.as_slice()).unwrap();
        crash(root, &root.join(WORKSPACE));
        recover(root).unwrap();

        let children = fs::read_dir(root).unwrap();
        let mut names: Vec<_> = children.map(|child| child.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, expected);
    }

    #[test]
    fn recovery_leaves_all_present_files_or_all_imported_files() {
        check(|_, _| {}, &["old"]);
        check(
            |_, workspace| advance(workspace, VERIFIED, CLEARING).unwrap(),
            &["a", "b"],
        );
        let half_moved = |root: &Path, workspace: &Path| {
            fs::remove_file(root.join("old")).unwrap();
            advance(workspace, VERIFIED, MOVING).unwrap();
            fs::rename(workspace.join(MOVING).join("a"), root.join("a")).unwrap();
        };
        check(half_moved, &["a", "b"]);
        check(|root, _| commit(root).unwrap(), &["a", "b"]);
    }
}
