//! Checks that the data directory's file system can hold containers, by writing a file through an overlay mount.

use std::fs;
use std::io;
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::CloneFlags;

use super::advice::HostKind;
use super::{Problem, in_new_namespaces};

/// Mounts an overlay below `data_dir`, or below its first existing parent, and writes a file through it.
pub fn check(host: HostKind, data_dir: &Path) -> Result<String, Problem> {
    let existing = data_dir
        .ancestors()
        .find(|dir| dir.is_dir())
        .unwrap_or(Path::new("/"));
    let folder = tempfile::Builder::new()
        .prefix(".orlop-doctor-")
        .tempdir_in(existing)
        .map_err(|error| {
            if is_full(&error) {
                return disk_full(existing);
            }
            let description = format!("cannot write to {} ({error})", existing.display());
            Problem::new(description, "choose another directory with --data-dir")
        })?;
    in_new_namespaces(CloneFlags::CLONE_NEWNS, host, || {
        write_through_overlay(folder.path()).map_err(|error| {
            // Without space for its work directory, an overlay is mounted read-only, and the error does not say why.
            let cause = fs::create_dir(folder.path().join("space"))
                .err()
                .filter(is_full);
            problem(host, existing, &cause.unwrap_or(error))
        })
    })?;
    Ok(format!("works in {}", existing.display()))
}

fn write_through_overlay(dir: &Path) -> io::Result<()> {
    // Otherwise, the mount would also appear on the host.
    mount(
        None::<&str>,
        "/",
        None::<&str>,
        MsFlags::MS_REC | MsFlags::MS_PRIVATE,
        None::<&str>,
    )?;
    let [lower, upper, work, merged] =
        ["lower", "upper", "work", "merged"].map(|name| dir.join(name));
    for dir in [&lower, &upper, &work, &merged] {
        fs::create_dir(dir)?;
    }
    fs::write(lower.join("file"), "image")?;
    let options = format!(
        "lowerdir={},upperdir={},workdir={}",
        lower.display(),
        upper.display(),
        work.display()
    );
    mount(
        Some("overlay"),
        &merged,
        Some("overlay"),
        MsFlags::empty(),
        Some(&*options),
    )?;
    let written = fs::write(merged.join("file"), "container");
    umount2(&merged, MntFlags::MNT_DETACH)?;
    written?;
    if fs::read(upper.join("file"))? == b"container" && fs::read(lower.join("file"))? == b"image" {
        Ok(())
    } else {
        Err(io::Error::other(
            "a written file is not in the upper directory",
        ))
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

fn disk_full(dir: &Path) -> Problem {
    let description = format!("the disk of {} is full", dir.display());
    let fix = "free some space; until then, the node cannot start pods";
    Problem {
        is_disk_full: true,
        ..Problem::new(description, fix)
    }
}

fn problem(host: HostKind, dir: &Path, error: &io::Error) -> Problem {
    if is_full(error) {
        return disk_full(dir);
    }
    if error.raw_os_error() == Some(nix::libc::ENODEV) {
        return Problem::new("the kernel has no overlayfs", host.fix_modules("overlay"));
    }
    let description = format!("cannot use overlayfs in {} ({error})", dir.display());
    match host {
        // The root directory of a container is an overlay itself, which cannot be the upper layer of another one.
        HostKind::Container => Problem::new(
            description,
            "start this container with a volume for the data: `docker run -v /var/lib/orlop`",
        ),
        _ => Problem::new(
            description,
            "choose a directory on ext4, xfs, btrfs or tmpfs with --data-dir",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_told_apart_from_other_errors() {
        let of = |code| {
            problem(
                HostKind::Container,
                Path::new("/data"),
                &io::Error::from_raw_os_error(code),
            )
        };
        assert!(of(nix::libc::ENOSPC).is_disk_full);
        assert_eq!(
            of(nix::libc::ENOSPC).description,
            "the disk of /data is full"
        );
        assert!(!of(nix::libc::EINVAL).is_disk_full);
    }
}
