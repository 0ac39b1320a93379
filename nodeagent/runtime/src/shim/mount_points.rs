//! Completes the mounts in a container's OCI spec with what depends on the files of its image:
//! symlinks in mount points, and the directories that the image declares with `VOLUME`.
//!
//! It runs before the container's first process, so nothing changes these files meanwhile. It reads
//! nothing inside volumes, because other containers can change those.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::bundle::{MAP_OWNERS, ShimConfig};
use super::copy_tree::{CopyOptions, copy_tree};

/// Maximum number of symlinks in one path, as in Linux.
const MAX_SYMLINKS: usize = 40;

/// Files of procfs at which runc allows mounts: tools such as lxcfs replace them.
const PROC_MOUNT_POINTS: [&str; 10] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "slabinfo",
    "stat",
    "swaps",
    "sys/crypto/fips_enabled",
    "sys/kernel/ns_last_pid",
    "uptime",
];

/// Error of completing the mounts of a container.
#[derive(Debug, thiserror::Error)]
pub enum MountPointError {
    #[error("cannot update {path}: {cause}")]
    Spec { path: PathBuf, cause: io::Error },
    #[error("cannot mount {volume} at {target}: {cause}")]
    Bind {
        volume: PathBuf,
        target: PathBuf,
        cause: io::Error,
    },
    #[error("cannot create the image's VOLUME {target}: {cause}")]
    DeclaredVolume { target: PathBuf, cause: io::Error },
}

/// Mount point at which a volume would replace files of procfs.
#[derive(Debug, thiserror::Error)]
pub enum ProcMountError {
    #[error("a volume cannot be mounted at /, because it would replace /proc; choose a directory")]
    Root,
    #[error("a volume cannot be mounted at {0}, because it is inside /proc")]
    InsideProc(PathBuf),
}

/// Rewrites `config.json` of the container in `dir`, whose root file system is mounted.
///
/// # Errors
/// If the spec cannot be rewritten, a mount point is invalid, or a declared volume cannot be
/// copied.
pub fn prepare(dir: &Path, config: &ShimConfig) -> Result<(), MountPointError> {
    let file = dir.join("config.json");
    let root = dir.join("rootfs");
    let failed = |cause| MountPointError::Spec {
        path: file.clone(),
        cause,
    };
    let mut spec: Value = fs::read(&file)
        .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
        .map_err(failed)?;
    let Some(mounts) = spec["mounts"].as_array_mut() else {
        return Ok(());
    };

    // Resolve the symlinks in the destination of each bind mount.
    let mut mounted = Vec::new();
    for mount in mounts.iter_mut() {
        let path = |key: &str| PathBuf::from(mount[key].as_str().unwrap_or_default());
        let source = path("source");
        let mut target = path("destination");
        if mount["type"] == "bind" {
            target = bind_target(&root, &source, &target, &mounted).map_err(|cause| {
                MountPointError::Bind {
                    volume: source,
                    target,
                    cause,
                }
            })?;
            mount["destination"] = json!(target.to_string_lossy());
        }
        mounted.push(target);
    }

    // Give each `VOLUME` of the image a directory with a copy of its content.
    let mut declared: Vec<PathBuf> = config
        .declared_volumes
        .iter()
        .filter_map(|path| resolve(&root, path, &mounted).ok())
        .collect();
    declared.sort();
    for (index, target) in declared.into_iter().enumerate() {
        let content = below(&root, &target);
        // An image must not hide the pod's volumes or the kernel's file systems.
        if target.parent().is_none()
            || is_covered(&target, &mounted)
            || content.exists() && !content.is_dir()
        {
            continue;
        }

        let source = dir.join(format!("volume-{index}"));
        copy_tree(&content, &source, CopyOptions::default()).map_err(|cause| {
            MountPointError::DeclaredVolume {
                target: target.clone(),
                cause,
            }
        })?;

        let mut options = vec!["rbind", "rprivate"];
        if !config.image_devices {
            options.push("rnodev");
        }
        if config.user_namespace.is_some() {
            options.push(MAP_OWNERS);
        }
        let from = source.to_string_lossy();
        let to = target.to_string_lossy();
        // It is mounted first, because volumes of the pod may be inside it.
        mounts.insert(
            0,
            json!({"destination": to, "type": "bind", "source": from, "options": options}),
        );
        mounted.push(target);
    }

    fs::write(&file, spec.to_string()).map_err(failed)
}

/// Returns where a bind mount ends up. libcontainer creates missing mount points, but not behind
/// symlinks.
fn bind_target(
    root: &Path,
    source: &Path,
    target: &Path,
    mounted: &[PathBuf],
) -> io::Result<PathBuf> {
    let is_dir = fs::metadata(source)?.is_dir();
    let target = resolve(root, target, mounted)?;
    check_proc_mount(source, &target).map_err(io::Error::other)?;
    if is_covered(&target, mounted) {
        return Ok(target);
    }

    match below(root, &target).symlink_metadata() {
        Ok(existing) if is_dir && !existing.is_dir() => Err(io::Error::other(
            "the volume is a directory, but the image has a file there; \
             set subPath to an existing file of the volume",
        )),
        Ok(existing) if !is_dir && existing.is_dir() => Err(io::Error::other(
            "the volume is a file, but the image has a directory there; \
             add the file name to mountPath",
        )),
        _ => Ok(target),
    }
}

/// Rejects volumes in `/proc`, as runc does: they could replace what security settings rely on
/// (CVE-2019-16884). `target` is absolute and normalized.
///
/// # Errors
/// If `target` is `/` or a protected path in `/proc`.
pub fn check_proc_mount(source: &Path, target: &Path) -> Result<(), ProcMountError> {
    if target == Path::new("/") {
        return Err(ProcMountError::Root);
    }

    let allowed = match target.strip_prefix("/proc") {
        Err(_) => true,
        Ok(below) if below.as_os_str().is_empty() => nix::sys::statfs::statfs(source)
            .is_ok_and(|stat| stat.filesystem_type() == nix::sys::statfs::PROC_SUPER_MAGIC),
        Ok(below) => PROC_MOUNT_POINTS
            .iter()
            .any(|allowed| below == Path::new(allowed)),
    };
    if allowed {
        Ok(())
    } else {
        Err(ProcMountError::InsideProc(target.to_owned()))
    }
}

/// Follows the symlinks in `path` as if `root` were the root directory. The result is absolute, and
/// need not exist. Symlinks at and below the paths in `mounted` are hidden, so they are not
/// followed.
///
/// # Errors
/// If a component cannot be read, there are too many symlinks, or the result is not UTF-8.
pub fn resolve(root: &Path, path: &Path, mounted: &[PathBuf]) -> io::Result<PathBuf> {
    let mut pending: Vec<OsString> = path.iter().rev().map(OsString::from).collect();
    let mut resolved = PathBuf::from("/");
    let mut links = 0;
    while let Some(part) = pending.pop() {
        match part.to_str() {
            Some(".") => {}
            Some("..") => {
                resolved.pop();
            }
            _ => resolved.push(part),
        }
        if is_covered(&resolved, mounted) {
            continue;
        }

        match fs::read_link(below(root, &resolved)) {
            Ok(_) if links == MAX_SYMLINKS => {
                return Err(io::Error::from_raw_os_error(libc::ELOOP));
            }
            Ok(target) => {
                links += 1;
                resolved.pop();
                pending.extend(target.iter().rev().map(OsString::from));
            }
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOENT)) => {}
            Err(error) => return Err(error),
        }
    }

    // The OCI spec is JSON, and a path that is changed for it could lead elsewhere.
    resolved
        .to_str()
        .map(PathBuf::from)
        .ok_or_else(|| io::Error::other("a symlink in the path is not UTF-8"))
}

/// Returns the host's path for a result of [`resolve`].
pub fn below(root: &Path, resolved: &Path) -> PathBuf {
    root.join(resolved.strip_prefix("/").unwrap_or(resolved))
}

fn is_covered(path: &Path, mounted: &[PathBuf]) -> bool {
    mounted.iter().any(|mount| path.starts_with(mount))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_resolved_inside_the_image() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        fs::write(root.join("file"), "").unwrap();
        for (name, target) in [
            ("up", "../../.."),
            ("a", "/b"),
            ("b", "./no/where"),
            ("loop", "loop"),
            ("p", "/proc/sys"),
            ("hidden", "a"),
        ] {
            std::os::unix::fs::symlink(target, root.join(name)).unwrap();
        }
        let target = |path: &str| bind_target(root, root, Path::new(path), &["/hidden".into()]);
        for (path, expected) in [
            ("/up/etc", "/etc"),
            ("a/x", "/no/where/x"),
            ("/a/../x", "/no/x"),
            ("/hidden/x", "/hidden/x"),
        ] {
            assert_eq!(target(path).unwrap(), Path::new(expected));
        }
        for (path, expected) in [
            ("/loop", "symbolic links"),
            ("/p", "inside /proc"),
            ("/file", "subPath"),
            ("/file/x", "Not a directory"),
        ] {
            assert!(
                target(path).unwrap_err().to_string().contains(expected),
                "{path}"
            );
        }
    }
}
