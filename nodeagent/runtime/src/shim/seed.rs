//! Fills an empty volume with a directory of an image, as Docker does. It runs in a thread of the
//! agent.
//!
//! The copy is made in [`PARTIAL`], synced, and renamed to [`COMPLETE`]; then its entries are moved
//! up. After a crash, the next container discards a partial copy or finishes a complete copy.
//! [`LOCK`] exists for as long as either directory may exist.
//!
//! Running containers can change the volume at any time. So the thread has the volume as its root
//! directory, in a mount without devices, and reaches the image only through its working directory.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use cri::VolumeSeed;
use hostfs::remove_tree;
use rustix::fs::{CWD, RenameFlags, XattrFlags, renameat_with};
use rustix::io::Errno;

use super::copy_tree::{CopyOptions, copy_metadata, copy_tree};
use super::{mount_points, mounts};

const LOCK: &str = "/.orlop-seed.lock";
const PARTIAL: &str = "/.orlop-seed.partial";
const COMPLETE: &str = "/.orlop-seed.complete";
/// Directory that `mkfs.ext4` creates. Databases refuse to initialize a directory that has it.
const LOST_AND_FOUND: &str = "/lost+found";
/// Extended attribute of a volume that was filled. It stays empty if its files are deleted.
const FILLED: &str = "trusted.orlop.filled";
/// Maximum time to wait until another container has filled the volume.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_INTERVAL: Duration = Duration::from_millis(10);

/// Image from which a volume is filled.
pub struct SeedImage<'a> {
    /// Directories of its layers, topmost first.
    pub layers: Vec<PathBuf>,
    /// Returns whether the node still has it. Garbage collection may have removed it during the
    /// copy.
    pub exists: &'a (dyn Fn() -> bool + Sync),
    /// Empty directory at which it can be mounted, and which is only covered in a new mount
    /// namespace.
    pub mount_point: &'a Path,
}

/// Fills a volume unless it has data or was filled before. Returns whether files were copied.
/// Blocks.
///
/// # Errors
/// If the image lacks a required directory, the copy fails, or another container holds the lock for
/// too long.
pub fn fill(seed: &VolumeSeed, image: &SeedImage<'_>) -> io::Result<bool> {
    if is_settled(&seed.target)? {
        return Ok(false);
    }

    let source = hostnet::netns::run_on_new_thread(|| open_source(seed, image))?;
    let (requests, pending) = mpsc::channel::<mpsc::Sender<bool>>();
    std::thread::scope(|scope| {
        // The confined thread would read the image store's paths in the volume, so another thread
        // answers for it.
        let respond = move || {
            pending
                .iter()
                .try_for_each(|response| response.send((image.exists)()))
        };
        std::thread::Builder::new().spawn_scoped(scope, respond)?;
        hostnet::netns::run_on_new_thread(move || {
            let image_exists = || {
                let (response, received) = mpsc::channel();
                requests.send(response).is_ok() && received.recv() == Ok(true)
            };
            fill_confined(seed, source.as_ref(), &image_exists)
        })
    })
}

/// Confines the calling thread to the volume, and fills the volume with the directory `source`.
fn fill_confined(
    seed: &VolumeSeed,
    source: Option<&File>,
    image_exists: &dyn Fn() -> bool,
) -> io::Result<bool> {
    let _mount = confine(&seed.target)?;
    let options = CopyOptions {
        fs_group: seed.fs_group,
        without_devices: true,
    };
    if let Some(source) = source {
        rustix::process::fchdir(source)?;
    }

    if is_present(Path::new(LOCK)) || source.is_some() && fs::read_dir(".")?.next().is_some() {
        let lock = lock()?;
        let outcome = copy_once(source.is_some(), options, image_exists);
        if !is_present(Path::new(PARTIAL)) && !is_present(Path::new(COMPLETE)) {
            fs::remove_file(LOCK)?;
        }
        drop(lock);
        return outcome;
    }

    // Without files, there is no lock file either: it would disturb an `initdb` of another pod.
    if make_empty()? && source.is_some() {
        let from = fs::metadata(".")?;
        let to = fs::metadata("/")?;
        // A proxy that shares the volume must not take it away from the application's user.
        if from.uid() != 0 || to.uid() == 0 {
            copy_metadata(Path::new("."), Path::new("/"), &from, options)?;
        }
    }
    Ok(false)
}

/// Whether nothing has to be done for the volume at `root`.
fn is_settled(root: &Path) -> io::Result<bool> {
    // Check the data first: if there is no lock afterwards, the data is not from a copy in
    // progress.
    Ok(has_data(root)? && !is_present(&mount_points::below(root, Path::new(LOCK))))
}

fn is_present(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Whether the volume at `root` was filled before, or has anything but the files of this module and
/// `lost+found`.
fn has_data(root: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(root)? {
        let path = Path::new("/").join(entry?.file_name());
        if ![LOCK, PARTIAL, COMPLETE, LOST_AND_FOUND]
            .iter()
            .any(|known| path == Path::new(known))
        {
            return Ok(true);
        }
    }
    Ok(rustix::fs::getxattr(root, FILLED, &mut [0u8; 1][..]).is_ok())
}

/// Removes an empty `lost+found` from a volume without data. Returns whether the volume is empty
/// then.
fn make_empty() -> io::Result<bool> {
    if has_data(Path::new("/"))? {
        return Ok(false);
    }
    Ok(!is_present(Path::new(LOST_AND_FOUND)) || fs::remove_dir(LOST_AND_FOUND).is_ok())
}

/// Opens the directory of the image; `None` if it has none. Changes the mount namespace of the
/// calling thread. The image's mount ends with the thread and the result.
fn open_source(seed: &VolumeSeed, image: &SeedImage<'_>) -> io::Result<Option<File>> {
    mounts::enter_mount_namespace()?;
    mounts::mount_layers(&image.layers, image.mount_point)?;
    let path = mount_points::resolve(image.mount_point, &seed.path, &[]);
    match path.map(|path| mount_points::below(image.mount_point, &path)) {
        Ok(path) if path.is_dir() => File::open(path).map(Some),
        _ if seed.required => Err(io::Error::other("the image has no such directory")),
        _ => Ok(None),
    }
}

/// Makes a volume the root and the working directory of the calling thread, for as long as the
/// result exists.
fn confine(volume: &Path) -> io::Result<OwnedFd> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS)?;
    let mount = mounts::clone_mount(
        libc::AT_FDCWD,
        &std::ffi::CString::new(volume.as_os_str().as_bytes())?,
    )?;
    mounts::set_attributes(mount.as_raw_fd(), c"", libc::MOUNT_ATTR_NODEV)?;
    rustix::process::fchdir(&mount)?;
    rustix::process::chroot(".")?;
    Ok(mount)
}

/// Creates and locks [`LOCK`]. A file lock also excludes other nodes, and ends with its process.
fn lock() -> io::Result<File> {
    let started = Instant::now();
    while started.elapsed() < LOCK_TIMEOUT {
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let mut options = File::options();
        let file = options
            .read(true)
            .write(true)
            .create(true)
            .mode(0o600)
            .custom_flags(flags)
            .open(LOCK)?;
        let inode = file.metadata()?.ino();

        match file.try_lock() {
            // The previous holder may have removed this file meanwhile.
            Ok(()) if fs::symlink_metadata(LOCK).is_ok_and(|current| current.ino() == inode) => {
                return Ok(file);
            }
            Ok(()) | Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_INTERVAL),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Err(io::Error::other("another container is still filling it"))
}

/// Finishes an interrupted copy, or else copies the working directory into an empty volume. Needs
/// the lock.
fn copy_once(
    has_source: bool,
    options: CopyOptions,
    image_exists: &dyn Fn() -> bool,
) -> io::Result<bool> {
    discard_partial()?;
    if !is_present(Path::new(COMPLETE)) {
        if !make_empty()? || !has_source {
            return Ok(false);
        }

        let copied = copy_tree(Path::new("."), Path::new(PARTIAL), options).and_then(|()| {
            if !image_exists() {
                return Err(io::Error::other("the image was removed meanwhile"));
            }
            Ok(rustix::fs::syncfs(File::open("/")?)?)
        });
        if let Err(error) = copied {
            // Frees the space. If that fails too, the next attempt does it.
            let _ = discard_partial();
            return Err(error);
        }
        fs::rename(PARTIAL, COMPLETE)?;
    }
    move_up()
}

fn discard_partial() -> io::Result<()> {
    match fs::symlink_metadata(PARTIAL) {
        Ok(meta) if meta.is_dir() => remove_tree(Path::new(PARTIAL)),
        Ok(_) => fs::remove_file(PARTIAL),
        Err(_) => Ok(()),
    }
}

/// Moves the entries of [`COMPLETE`] into the volume, and copies its owner and mode to the volume.
/// Returns whether there were any entries.
fn move_up() -> io::Result<bool> {
    let complete = Path::new(COMPLETE);
    let root = Path::new("/");
    let meta = complete.symlink_metadata()?;
    // Some network file systems skip entries if the directory changes while it is read.
    let entries = if meta.is_dir() {
        fs::read_dir(complete)?.collect::<io::Result<_>>()?
    } else {
        Vec::new()
    };
    if !entries.is_empty() {
        // Without extended attributes, the volume is filled again when it has become empty.
        let _ = rustix::fs::setxattr(root, FILLED, b"1", XattrFlags::empty());
    }

    for entry in &entries {
        let from = entry.path();
        let to = root.join(entry.file_name());
        match renameat_with(CWD, &from, CWD, &to, RenameFlags::NOREPLACE) {
            // NFS does not have the flag.
            Err(Errno::INVAL) if !is_present(&to) => fs::rename(&from, &to)?,
            // A container that does not wait for the copy has written it.
            Ok(()) | Err(Errno::EXIST | Errno::INVAL) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if meta.is_dir() {
        copy_metadata(complete, root, &meta, CopyOptions::default())?;
    }

    fs::rename(complete, PARTIAL)?;
    File::open(root)?.sync_all()?;
    discard_partial()?;
    Ok(!entries.is_empty())
}
