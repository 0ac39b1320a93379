//! Mounts that the shim makes itself: before libcontainer creates the container, and in the
//! container's init process.

use std::collections::BTreeSet;
use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use rustix::mount::{MoveMountFlags, move_mount};
use serde_json::{Value, json};

use super::bundle::{HOST_DEV, HostDev, ImageVolume, ShimConfig};
use super::idmap::DetachedMount;
use super::mount_points;
use super::syscalls::check;

/// Clones the mount of a file or directory, without the mounts below it. The clone is attached
/// nowhere. An empty path means `dir` itself.
///
/// # Errors
/// If open_tree(2) fails, for example for a mount of another namespace.
pub fn clone_mount(dir: RawFd, path: &CStr) -> io::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | libc::AT_EMPTY_PATH as u32;
    // SAFETY: the path is valid during the call.
    let fd = unsafe { libc::syscall(libc::SYS_open_tree, dir, path.as_ptr(), flags) };
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    check(fd as libc::c_int).map(|fd| unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Attaches a cloned mount to an open file or directory.
///
/// # Errors
/// If move_mount(2) fails.
pub fn attach_mount(mount: &OwnedFd, target: &OwnedFd) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(mount, c"", target, c"", flags)?)
}

/// Makes one mount read-only and keeps its other options. An empty path means `dir` itself.
///
/// # Errors
/// If the path is not a mount point, or the mount has files open for writing.
pub fn make_read_only(dir: RawFd, path: &CStr) -> io::Result<()> {
    set_attributes(dir, path, libc::MOUNT_ATTR_RDONLY)
}

/// Adds `MOUNT_ATTR_*` flags to one mount. An empty path means `dir` itself.
///
/// # Errors
/// If the path is not a mount point, or the kernel rejects the flags.
pub fn set_attributes(dir: RawFd, path: &CStr, flags: u64) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: flags,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    mount_setattr(dir, path, 0, &attributes)
}

/// Calls mount_setattr(2) with the `AT_*` flags. An empty path means `dir` itself.
///
/// # Errors
/// If the path is not a mount point, or the kernel rejects the attributes.
pub fn mount_setattr(
    dir: RawFd,
    path: &CStr,
    flags: i32,
    attributes: &libc::mount_attr,
) -> io::Result<()> {
    let flags = libc::AT_EMPTY_PATH | flags;
    let size = size_of::<libc::mount_attr>();
    // SAFETY: path and attributes are valid during the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            dir,
            path.as_ptr(),
            flags,
            attributes,
            size,
        )
    };
    check(result as libc::c_int).map(drop)
}

/// Makes the cgroup file systems of the calling process read-only. libcontainer ignores this option
/// with cgroup v1.
///
/// # Errors
/// If `/sys/fs/cgroup` cannot be listed, or a mount cannot be changed.
pub fn make_cgroups_read_only() -> io::Result<()> {
    let dir = Path::new("/sys/fs/cgroup");
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        // With cgroup v2, these are cgroups and not mounts.
        if is_file_system(&path, libc::CGROUP_SUPER_MAGIC)? {
            let path = std::ffi::CString::new(path.as_os_str().as_bytes())?;
            make_read_only(libc::AT_FDCWD, &path)?;
        }
    }
    make_read_only(libc::AT_FDCWD, c"/sys/fs/cgroup")
}

/// Whether a path belongs to a type of file system, given by its magic number.
///
/// # Errors
/// If statfs(2) fails, for example because the path does not exist.
pub fn is_file_system(path: &Path, magic: libc::c_long) -> io::Result<bool> {
    Ok(nix::sys::statfs::statfs(path)?.filesystem_type().0 as libc::c_long == magic)
}

/// Mounts the root file system in a new mount namespace, so that the kernel unmounts it when the
/// container exits.
///
/// # Errors
/// If a mount fails, or `/proc`, `/sys` or `/dev` of the image is not a directory.
pub fn mount_root(dir: &Path, config: &ShimConfig) -> io::Result<()> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)?;
    if config.shared_mounts {
        share_only_volumes(dir)?;
    } else {
        stop_propagation_to_host()?;
    }
    if let Some(namespace) = &config.user_namespace {
        namespace.map_layers(layer_mounts(config), dir)?;
    }

    let root = dir.join("rootfs");
    let flags = if config.image_devices {
        MsFlags::empty()
    } else {
        MsFlags::MS_NODEV
    };
    let layers = config
        .layers
        .iter()
        .map(|layer| config.layers_dir.join(layer));
    // The upper directory of a build step becomes a layer, so it must not refer to files of lower
    // layers.
    let options = if config.purpose.is_build_step() {
        ",redirect_dir=off,metacopy=off,index=off"
    } else {
        ""
    };
    mount_overlay(layers, Some(dir), &root, flags, options)?;
    check_mount_points(&root)
}

/// Returns the directories that contain all layers of a container.
fn layer_mounts(config: &ShimConfig) -> BTreeSet<&Path> {
    if !config.purpose.is_build_step() {
        return BTreeSet::from([config.layers_dir.as_path()]);
    }
    let volume_layers = config
        .image_volumes
        .iter()
        .flat_map(|volume| &volume.layers);
    config
        .layers
        .iter()
        .chain(volume_layers)
        .map(Path::new)
        .collect()
}

/// Gives the calling thread its own mount namespace, whose new mounts the host does not see.
///
/// # Errors
/// If the namespace cannot be created, or its propagation cannot be changed.
pub fn enter_mount_namespace() -> io::Result<()> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS)?;
    stop_propagation_to_host()
}

fn stop_propagation_to_host() -> io::Result<()> {
    Ok(mount(
        None::<&str>,
        "/",
        None::<&str>,
        MsFlags::MS_REC | MsFlags::MS_SLAVE,
        None::<&str>,
    )?)
}

/// Lets only the `Bidirectional` volumes propagate mounts to the host, and points the OCI spec to
/// their copies.
///
/// libcontainer ignores the propagation of single mounts. Otherwise every mount inside any volume
/// would stay on the host.
fn share_only_volumes(dir: &Path) -> io::Result<()> {
    let file = dir.join("config.json");
    let mut spec: Value = serde_json::from_slice(&fs::read(&file)?)?;

    // Copy the shared mounts while they still propagate to the host.
    let mut copies = Vec::new();
    for (index, mount) in spec["mounts"]
        .as_array_mut()
        .into_iter()
        .flatten()
        .enumerate()
    {
        let is_shared = mount["options"]
            .as_array()
            .is_some_and(|options| options.iter().any(|option| option == "rshared"));
        let source = Path::new(mount["source"].as_str().unwrap_or_default());
        // Image volumes do not exist yet, and nothing can be mounted in a file.
        if is_shared && source.is_dir() {
            let target = dir.join(format!("shared-{index}"));
            copies.push((DetachedMount::copy_of(source, true)?, target.clone()));
            mount["source"] = json!(target.to_string_lossy());
        }
    }

    stop_propagation_to_host()?;
    for (copy, target) in copies {
        fs::create_dir(&target)?;
        copy.attach(&target)?;
    }
    fs::write(file, spec.to_string())
}

/// Moves the volume with the host's `/dev` over the `/dev` that libcontainer has prepared.
///
/// # Errors
/// If the mount cannot be moved or made read-only.
pub fn use_host_dev(access: HostDev) -> io::Result<()> {
    mount(
        Some(HOST_DEV),
        "/dev",
        None::<&str>,
        MsFlags::MS_MOVE,
        None::<&str>,
    )?;
    if access == HostDev::ReadOnly {
        make_read_only(libc::AT_FDCWD, c"/dev")
    } else {
        Ok(())
    }
}

/// Mounts the image of a volume read-only. Must follow [`mount_root`].
///
/// # Errors
/// If the layers cannot be mounted, or the image lacks the volume's `subPath`.
pub fn mount_image_volume(volume: &ImageVolume, layers_dir: &Path) -> io::Result<()> {
    let root = volume.source.with_extension("root");
    fs::create_dir(&root)?;
    let layers: Vec<PathBuf> = volume
        .layers
        .iter()
        .map(|layer| layers_dir.join(layer))
        .collect();
    mount_layers(&layers, &root)?;

    let content = mount_points::resolve(&root, &volume.sub_path, &[])
        .and_then(|path| mount_points::below(&root, &path).canonicalize())
        .map_err(|error| {
            io::Error::other(format!("subPath {}: {error}", volume.sub_path.display()))
        })?;
    std::os::unix::fs::symlink(content, &volume.source)
}

/// Mounts `layers`, topmost first, read-only at an empty directory. Changes the working directory.
///
/// # Errors
/// If a layer cannot be opened, or overlayfs rejects the mount.
pub fn mount_layers(layers: &[PathBuf], target: &Path) -> io::Result<()> {
    // Without a writable layer, overlayfs needs at least two layers. The empty mount point serves
    // as the second layer.
    let mut layers = layers.to_vec();
    if layers.len() < 2 {
        layers.push(target.to_owned());
    }

    mount_overlay(
        layers.into_iter(),
        None,
        target,
        MsFlags::MS_RDONLY | MsFlags::MS_NODEV,
        "",
    )
}

/// Mounts `layers`, topmost first. `writable` has the directories `upper` and `work`.
fn mount_overlay(
    layers: impl Iterator<Item = PathBuf>,
    writable: Option<&Path>,
    target: &Path,
    flags: MsFlags,
    further_options: &str,
) -> io::Result<()> {
    // The mount options must fit into one page and must not contain special characters: so name
    // each directory by the number of a file descriptor.
    let layers = layers.map(File::open).collect::<io::Result<Vec<_>>>()?;
    let writable = writable.map(File::open).transpose()?;
    let numbers: Vec<String> = layers
        .iter()
        .map(|layer| layer.as_raw_fd().to_string())
        .collect();
    let mut options = format!("lowerdir={}{further_options}", numbers.join(":"));
    if let Some(dir) = writable.as_ref().map(AsRawFd::as_raw_fd) {
        options.push_str(&format!(",upperdir={dir}/upper,workdir={dir}/work"));
    }

    std::env::set_current_dir("/proc/self/fd")?;
    let attempt = |options: &str| {
        mount(
            Some("overlay"),
            target,
            Some("overlay"),
            flags,
            Some(options),
        )
    };
    // A container's writable layer is not needed after a host crash, so it need not be synced.
    if writable.is_none() || attempt(&format!("{options},volatile")).is_err() {
        attempt(&options).map_err(|error| {
            io::Error::other(format!(
                "overlayfs: {error}; `orlop doctor` and `dmesg` on the node say more"
            ))
        })?;
    }
    std::env::set_current_dir("/")
}

/// Rejects images with links in place of the directories of kernel file systems. A link could lead
/// to a volume, where another container could exchange what the next steps rely on (CVE-2019-19921,
/// CVE-2023-27561).
fn check_mount_points(root: &Path) -> io::Result<()> {
    for name in ["proc", "sys", "dev"] {
        if root
            .join(name)
            .symlink_metadata()
            .is_ok_and(|meta| !meta.is_dir())
        {
            return Err(io::Error::other(format!(
                "/{name} of the image is not a directory"
            )));
        }
    }
    Ok(())
}
