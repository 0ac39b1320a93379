//! Driver of `local` PersistentVolumes: a directory or block device that an administrator has
//! prepared.

use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::process::Command;

use hostfs::mounts::is_mount_point;
use nodeagent_core::volume::spec::VolumeSpec;

use super::driver::{Capabilities, DriverFuture, NodeDriver, Request, blocking};
use super::mount;

/// Exit code of blkid(8) if it recognizes nothing on the device.
const NOTHING_FOUND: i32 = 2;

pub(super) struct LocalPathDriver;

impl NodeDriver for LocalPathDriver {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            stage: true,
            ..Capabilities::default()
        }
    }

    fn stage<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        let volume = request.volume.clone();
        let staging = request.staging.clone().unwrap_or_default();
        blocking(&staging.clone(), move || {
            if is_device(&volume)? && !volume.is_block && !is_mount_point(&staging)? {
                let fs_type = format_if_empty(&volume)?;
                let device = volume.attribute("path");
                let options = &volume.mount_options;
                let mut command = mount::command(&fs_type, device, &staging, options, false);
                mount::run(&mut command)?;
            }
            Ok(())
        })
    }

    fn unstage<'a>(&'a self, _: &'a str, staging: &'a Path) -> DriverFuture<'a, ()> {
        let path = staging.to_owned();
        blocking(staging, move || Ok(hostfs::mounts::unmount(&path)?))
    }

    fn publish<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        let Request {
            volume,
            staging,
            target,
            ..
        } = request.clone();
        blocking(&request.target, move || {
            let is_staged = is_device(&volume)? && !volume.is_block;
            let source = match staging {
                Some(staging) if is_staged => staging,
                _ => volume.attribute("path").into(),
            };
            mount::bind(&source, &target, &volume.mount_options, volume.read_only)?;
            Ok(())
        })
    }

    fn expand<'a>(&'a self, request: &'a Request, _bytes: i64) -> DriverFuture<'a, ()> {
        let volume = request.volume.clone();
        let staging = request.staging.clone().unwrap_or_default();
        blocking(&staging.clone(), move || {
            // The administrator grows a directory or a raw device.
            if is_device(&volume)? && !volume.is_block {
                grow_file_system(volume.attribute("path"), &staging)?;
            }
            Ok(())
        })
    }
}

/// Returns whether the path is a block device, and fails if its disk is missing, or if it does not
/// suit the mode of the volume.
fn is_device(volume: &VolumeSpec) -> io::Result<bool> {
    let path = volume.attribute("path");
    hostfs::data_disks::require_mounted(Path::new(path))?;

    let problem = match fs::metadata(path).map(|metadata| metadata.file_type()) {
        Ok(file_type) if file_type.is_block_device() => return Ok(true),
        Ok(_) if volume.is_block => "is not a block device".to_owned(),
        Ok(file_type) if file_type.is_dir() => return Ok(false),
        Ok(_) => "is neither a directory nor a block device".to_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => "does not exist".to_owned(),
        Err(error) => format!("cannot be read: {error}"),
    };
    Err(io::Error::other(format!("path {path:?} {problem}")))
}

/// Grows a mounted file system to the size of its device.
fn grow_file_system(device: &str, mount_point: &Path) -> io::Result<()> {
    let fs_type =
        mount::run(Command::new("blkid").args(["-p", "-s", "TYPE", "-o", "value", "--", device]))?;

    let output = match fs_type.trim() {
        "ext3" | "ext4" => mount::run(Command::new("resize2fs").args(["--", device])),
        "xfs" => mount::run(Command::new("xfs_growfs").arg("-d").arg(mount_point)),
        "btrfs" => mount::run(
            Command::new("btrfs")
                .args(["filesystem", "resize", "max"])
                .arg(mount_point),
        ),
        other => Err(io::Error::other(format!(
            "cannot grow a file system of type {other:?}; use ext4, XFS or Btrfs"
        ))),
    };
    output.map(drop)
}

/// Creates a file system on a device that has no known content, and returns the type to mount.
fn format_if_empty(volume: &VolumeSpec) -> io::Result<String> {
    let device = volume.attribute("path");
    let requested_type = volume.fs_type.as_str();

    // Check that the device is readable, because blkid reports an unreadable device as empty.
    io::Read::read_exact(&mut fs::File::open(device)?, &mut [0; 4096])?;
    let content = mount::run_accepting(
        Command::new("blkid").args(["-p", "-o", "export", "--", device]),
        NOTHING_FOUND,
    )?;

    // All other output counts as content: the blkid of BusyBox has another format.
    let is_empty = content
        .lines()
        .all(|line| line.starts_with("DEVNAME=") || line.starts_with("PART_ENTRY_"));
    if !is_empty {
        let fs_type = if requested_type.is_empty() {
            "auto"
        } else {
            requested_type
        };
        return Ok(fs_type.to_owned());
    }

    let fs_type = if requested_type.is_empty() {
        "ext4"
    } else {
        requested_type
    };
    if !fs_type.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(io::Error::other(format!(
            "fsType {fs_type:?} is not the name of a file system"
        )));
    }
    let mut mkfs = Command::new(format!("mkfs.{fs_type}"));
    mount::run(mkfs.arg("--").arg(device))?;
    Ok(fs_type.to_owned())
}
