//! Assigns a range of host ids to each pod with `hostUsers: false`, like the kubelet's
//! UsernsManager.
//!
//! Several nodes can share a host, so the ranges are claimed host-wide: for each range, a symbolic
//! link in `/run/orlop/userns` leads to the file `userns` in the directory of its pod. Once that
//! file is gone, the range is free, even if nobody has removed the link.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::Path;

use atomic_file::{Access, Durability};
use cri::IdMapping;
use k8s_openapi::api::core::v1::Pod;
use nix::fcntl::{Flock, FlockArg};
use nodeagent_core::pod;

/// Directory of the links.
const CLAIMS_DIR: &str = "/run/orlop/userns";

/// Name of the file in a pod's directory that has the number of its range.
const RANGE_FILE: &str = "userns";

/// First id of the first range. systemd, useradd and container engines assign nothing between this
/// id and the end of the last range (<https://systemd.io/UIDS-GIDS>).
const FIRST_ID: u32 = 0x7000_0000;

/// Number of ranges.
const RANGES: u32 = 0x0ffe;

/// Returns the ID mapping of a pod, or `None` if it uses the host's user namespace. The first call
/// assigns a range, which the pod keeps until [`release`], even if the agent or the host restarts.
pub(crate) fn id_mapping(pod_dir: &Path, pod: &Pod) -> io::Result<Option<IdMapping>> {
    if pod::spec(pod).host_users != Some(false) {
        return Ok(None);
    }
    let first_candidate = rand::random_range(0..RANGES);
    let range = assign(
        Path::new(CLAIMS_DIR),
        &std::path::absolute(pod_dir)?,
        first_candidate,
    )?;
    Ok(Some(IdMapping {
        host_id: FIRST_ID + range * IdMapping::LENGTH,
    }))
}

/// Frees the range of a pod whose containers have been removed.
pub(crate) fn release(pod_dir: &Path) -> io::Result<()> {
    release_in(Path::new(CLAIMS_DIR), &std::path::absolute(pod_dir)?)
}

/// Gives files that the node has written to the pod: owner N becomes user N of the pod. Does not
/// follow symbolic links.
///
/// This is only needed in a tmpfs, because Linux before 6.3 cannot map its owners. Other volumes
/// keep their owners on disk, and are mapped when they are mounted.
pub(crate) fn give_to_pod(file: &Path, ids: IdMapping) -> io::Result<()> {
    let metadata = fs::symlink_metadata(file)?;
    // `None` leaves an owner unchanged, such as one that is already in the pod's range.
    let new_id = |id: u32| {
        if ids.contains_host(id) {
            None
        } else {
            ids.to_host(id)
        }
    };
    lchown(file, new_id(metadata.uid()), new_id(metadata.gid()))
}

/// Like [`give_to_pod`], for a directory with everything in it. Only for files that no container
/// can change.
pub(crate) fn give_all_to_pod(dir: &Path, ids: IdMapping) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            give_all_to_pod(&entry.path(), ids)?;
        } else {
            give_to_pod(&entry.path(), ids)?;
        }
    }
    give_to_pod(dir, ids)
}

fn assign(claims: &Path, pod_dir: &Path, first_candidate: u32) -> io::Result<u32> {
    let file = pod_dir.join(RANGE_FILE);
    let _lock = lock(claims)?;

    // Prefer the range that the pod had. After a reboot the links are gone, and another node may
    // have taken that range. The pod can then use any other range, because no file on disk is owned
    // by a mapped ID.
    let candidates = (0..RANGES).map(|step| (first_candidate + step) % RANGES);
    for range in read_range(&file).into_iter().chain(candidates) {
        let link = claims.join(range.to_string());
        // A range without a link is free.
        if let Ok(owner) = fs::read_link(&link) {
            if owner == file {
                return Ok(range);
            }
            if read_range(&owner) == Some(range) {
                continue;
            }
            // The pod that claimed this range is gone.
            fs::remove_file(&link)?;
        }

        fs::create_dir_all(pod_dir)?;
        atomic_file::write(
            &file,
            range.to_string().as_bytes(),
            Access::Umask,
            Durability::Unsynced,
        )?;
        symlink(&file, link)?;
        return Ok(range);
    }
    Err(io::Error::other(format!(
        "all {RANGES} ranges of user ids are in use; delete pods with hostUsers: false"
    )))
}

fn release_in(claims: &Path, pod_dir: &Path) -> io::Result<()> {
    let file = pod_dir.join(RANGE_FILE);
    let Some(range) = read_range(&file) else {
        return Ok(());
    };

    let lock = lock(claims)?;
    let link = claims.join(range.to_string());
    if fs::read_link(&link).is_ok_and(|owner| owner == file) {
        fs::remove_file(link)?;
    }
    fs::remove_file(file)?;

    for dir in claims.ancestors().take(2) {
        // Fails if the directory is still in use.
        let _ = fs::remove_dir(dir);
    }
    drop(lock);
    Ok(())
}

/// Returns the range in a pod's file, or `None` if the file is missing or invalid.
fn read_range(file: &Path) -> Option<u32> {
    let text = match atomic_file::if_exists(fs::read_to_string(file)) {
        Ok(text) => text?,
        Err(error) => {
            tracing::warn!(?file, %error, "cannot read a range of user IDs; treating it as free");
            return None;
        }
    };

    match text.parse() {
        Ok(range) if range < RANGES => Some(range),
        _ => {
            // The file is not synced, so a power failure can leave it empty.
            tracing::warn!(?file, "invalid range of user IDs; treating it as free");
            None
        }
    }
}

/// Locks the directory of the links, and creates it if it is missing.
fn lock(claims: &Path) -> io::Result<Flock<File>> {
    loop {
        fs::create_dir_all(claims)?;
        let Some(dir) = atomic_file::if_exists(File::open(claims))? else {
            continue;
        };
        let lock = Flock::lock(dir, FlockArg::LockExclusive).map_err(|(_, error)| error)?;
        // `release` may have removed the directory in the meantime.
        let inode = lock.metadata()?.ino();
        if fs::metadata(claims).is_ok_and(|current| current.ino() == inode) {
            return Ok(lock);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    /// Directory of the links, and directories of three pods of different nodes.
    fn host() -> (tempfile::TempDir, PathBuf, [PathBuf; 3]) {
        let dir = tempfile::tempdir().expect("a directory");
        let pods = ["a/pods/1", "a/pods/2", "b/pods/1"].map(|pod| dir.path().join(pod));
        let claims = dir.path().join("run/orlop/userns");
        (dir, claims, pods)
    }

    #[test]
    fn pods_of_all_nodes_have_different_ranges() {
        let (_dir, claims, [one, two, other_node]) = host();
        assert_eq!(
            assign(&claims, &one, RANGES - 1).expect("a range"),
            RANGES - 1
        );
        assert_eq!(assign(&claims, &two, RANGES - 1).expect("a range"), 0);
        assert_eq!(
            assign(&claims, &other_node, RANGES - 1).expect("a range"),
            1
        );
        assert_eq!(
            assign(&claims, &one, 7).expect("a range"),
            RANGES - 1,
            "a pod keeps its range"
        );
    }

    #[test]
    fn range_is_free_once_its_pod_is_gone() {
        let (_dir, claims, [one, two, three]) = host();
        assign(&claims, &one, 5).expect("a range");
        release_in(&claims, &one).expect("released");
        assert!(!claims.exists(), "nothing is left on the host");
        assert_eq!(assign(&claims, &two, 5).expect("a range"), 5);
        // Somebody has deleted the data directory of the node.
        fs::remove_dir_all(&two).expect("removed");
        assert_eq!(assign(&claims, &three, 5).expect("a range"), 5);
        release_in(&claims, &two).expect("nothing to release");
        assert_eq!(assign(&claims, &one, 5).expect("a range"), 6);
    }

    #[test]
    fn pod_keeps_its_range_when_the_host_restarts_unless_it_is_taken() {
        let (_dir, claims, [one, two, three]) = host();
        assign(&claims, &one, 5).expect("a range");
        assign(&claims, &two, 6).expect("a range");
        fs::remove_dir_all(&claims).expect("removed");
        assert_eq!(assign(&claims, &one, 9).expect("a range"), 5);
        assert_eq!(assign(&claims, &three, 6).expect("a range"), 6);
        assert_eq!(assign(&claims, &two, 6).expect("a range"), 7);
    }
}
