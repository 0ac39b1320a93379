//! Resolves `subPath` of a volume mount so that symlinks cannot lead out of the volume, and pins
//! the result with a bind mount.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Component, Path};

use cri::IdMapping;
use nix::mount::{MsFlags, mount};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, fchmod, fstat, mkdirat, openat, openat2};

use crate::userns_manager;

/// Opens `path` below `root`. Creates missing directories with the mode of `root`, as the kubelet
/// does.
pub(crate) fn open(root: &Path, path: &str) -> io::Result<OwnedFd> {
    let root = &root.canonicalize()?;
    let base = openat(CWD, root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;

    // Open one component at a time, so that each missing directory is created in a checked parent.
    let mut current = base.try_clone()?;
    let mut walked = root.clone();
    for part in Path::new(path).components() {
        let name = match part {
            Component::Normal(name) => name,
            Component::CurDir => continue,
            _ => return Err(outside_of_volume()),
        };

        walked.push(name);
        current = match open_below(&base, root, &walked) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                create_dir(&current, name, Mode::from_raw_mode(fstat(&base)?.st_mode))?;
                open_below(&base, root, &walked)?
            }
            next => next?,
        };
    }
    Ok(current)
}

/// Opens `path` if it resolves to something below `root`, which is the canonical path of `base`.
fn open_below(base: &OwnedFd, root: &Path, path: &Path) -> io::Result<OwnedFd> {
    let resolved = path.canonicalize()?;
    let relative = resolved
        .strip_prefix(root)
        .map_err(|_| outside_of_volume())?;
    let relative = Path::new(".").join(relative);

    // The resolved path had no symlinks, but a container may have added one since, so refuse them.
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    Ok(openat2(base, &relative, flags, Mode::empty(), resolve)?)
}

fn outside_of_volume() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidInput,
        "subPath must not lead out of the volume",
    )
}

/// Creates a directory with exactly this mode: `mkdir` applies the umask, and ignores the setgid
/// bit.
fn create_dir(parent: &OwnedFd, name: &OsStr, mode: Mode) -> io::Result<()> {
    match mkdirat(parent, name, mode) {
        // Another container of the pod has the same subPath, and is being created at the same time.
        Err(rustix::io::Errno::EXIST) => return Ok(()),
        outcome => outcome?,
    }

    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(fchmod(openat(parent, name, flags, Mode::empty())?, mode)?)
}

/// Gives the directories that [`open`] has created to the root user of a user namespace.
pub(crate) fn give_to_pod(root: &Path, path: &str, ids: IdMapping) -> io::Result<()> {
    for part in Path::new(path)
        .ancestors()
        .filter(|part| !part.as_os_str().is_empty())
    {
        let file = open(root, &part.to_string_lossy())?;
        let dir = format!("/proc/self/fd/{}/.", file.as_raw_fd());
        if Path::new(&dir).is_dir() {
            userns_manager::give_to_pod(Path::new(&dir), ids)?;
        }
    }
    Ok(())
}

/// Bind-mounts the result of [`open`] at `target`, so that later changes of symlinks have no
/// effect.
pub(crate) fn bind(file: &OwnedFd, target: &Path) -> io::Result<()> {
    let source = format!("/proc/self/fd/{}", file.as_raw_fd());

    // The mount point must be a directory for a directory, and a file for anything else.
    if Path::new(&source).is_dir() {
        std::fs::create_dir_all(target)?;
    } else {
        if let Some(parent) = target.parent() {
            std::fs::create_dir_all(parent)?;
        }
        std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(target)?;
    }

    mount(
        Some(source.as_str()),
        target,
        None::<&str>,
        MsFlags::MS_BIND | MsFlags::MS_REC,
        None::<&str>,
    )?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlink_cannot_lead_out_of_volume() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("volume");
        std::fs::create_dir_all(root.join("in")).expect("made");
        std::fs::create_dir_all(dir.path().join("out")).expect("made");
        std::fs::write(dir.path().join("out/secret"), "x").expect("written");
        std::os::unix::fs::symlink("../out", root.join("link")).expect("linked");
        std::os::unix::fs::symlink(dir.path().join("out"), root.join("absolute")).expect("linked");
        assert!(open(&root, "in/new/deep").is_ok());
        assert!(root.join("in/new/deep").is_dir());
        std::os::unix::fs::symlink("../", root.join("parent")).expect("linked");
        for path in [
            "link/secret",
            "link/new",
            "absolute/secret",
            "parent",
            "../out",
        ] {
            let error = open(&root, path).expect_err(path);
            assert_eq!(
                error.to_string(),
                "subPath must not lead out of the volume",
                "{path}"
            );
        }
    }

    #[test]
    fn symlink_within_volume_is_followed() {
        let volume = tempfile::tempdir().expect("a directory");
        let root = volume.path();
        std::fs::create_dir(root.join("in")).expect("made");
        std::os::unix::fs::symlink("in", root.join("relative")).expect("linked");
        std::os::unix::fs::symlink(root.join("in"), root.join("absolute")).expect("linked");
        open(root, "relative/a").expect("created");
        open(root, "absolute/b").expect("created");
        assert!(root.join("in/a").is_dir() && root.join("in/b").is_dir());
    }

    #[test]
    fn concurrent_symlink_swap_cannot_lead_out_of_volume() {
        use rustix::fs::{RenameFlags, renameat_with};
        use std::os::unix::fs::MetadataExt as _;
        use std::sync::atomic::{AtomicBool, Ordering};
        const ROUNDS: usize = 2000;
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("volume");
        let out = dir.path().join("out");
        std::fs::create_dir_all(root.join("inner/secret")).expect("made");
        std::fs::create_dir_all(out.join("secret")).expect("made");
        std::os::unix::fs::symlink(&out, root.join("link")).expect("linked");
        let secret = std::fs::metadata(out.join("secret")).expect("there").ino();
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                // Simulates a container that swaps a directory and a symlink while another
                // container with a subPath starts.
                let inner = root.join("inner");
                let link = root.join("link");
                while !over.load(Ordering::Relaxed) {
                    renameat_with(CWD, &inner, CWD, &link, RenameFlags::EXCHANGE)
                        .expect("exchanged");
                }
            });
            let leads_out = |_| {
                let found = open(&root, "inner/secret").ok();
                found.is_some_and(|found| {
                    rustix::fs::fstat(&found).is_ok_and(|found| found.st_ino == secret)
                })
            };
            let led_out = (0..ROUNDS).any(leads_out);
            over.store(true, Ordering::Relaxed);
            assert!(!led_out, "subPath led out of the volume");
        });
    }

    #[test]
    fn created_directories_have_the_mode_of_the_volume() {
        use std::os::unix::fs::PermissionsExt as _;
        let volume = tempfile::tempdir().expect("a directory");
        std::fs::set_permissions(volume.path(), std::fs::Permissions::from_mode(0o2777))
            .expect("changed");
        open(volume.path(), "data/db").expect("created");
        for path in ["data", "data/db"] {
            let mode = std::fs::metadata(volume.path().join(path))
                .expect("there")
                .permissions()
                .mode();
            assert_eq!(mode & 0o7777, 0o2777, "{path}");
        }
    }
}
