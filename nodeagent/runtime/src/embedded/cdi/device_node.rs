//! Device nodes of CDI specs. Like all devices of a container, they are mounted into it and allowed
//! in its cgroup.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use cri::{Device, IdMapping};
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::sys::statvfs::{FsFlags, statvfs};
use serde::Deserialize;

use crate::shim::bundle::ProcessSpec;

/// Entry of `deviceNodes`. What it leaves out is taken from the host's node.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct DeviceNode {
    /// Path in the container.
    pub(super) path: PathBuf,
    /// Empty if it is the same as `path`.
    host_path: PathBuf,
    r#type: String,
    major: u32,
    minor: u32,
    file_mode: Option<u32>,
    /// Access that the cgroup allows. Empty for all.
    permissions: String,
    uid: Option<u32>,
    gid: Option<u32>,
}

/// User of a container, who owns its device nodes unless the spec names an owner.
#[derive(Clone, Copy)]
pub(super) struct NodeUser {
    uid: u32,
    gid: u32,
    /// Id on the host of the container's id 0.
    offset: u32,
}

impl NodeUser {
    /// Returns the user of a process. Names count as root: only the container's files can resolve
    /// them.
    pub(super) fn from_process(process: &ProcessSpec, user_namespace: Option<IdMapping>) -> Self {
        let (user, group) = process
            .image_user
            .split_once(':')
            .unwrap_or((process.image_user.as_str(), ""));
        Self {
            uid: process.uid.or(user.parse().ok()).unwrap_or(0),
            gid: process.gid.or(group.parse().ok()).unwrap_or(0),
            offset: user_namespace.map_or(0, |ids| ids.host_id),
        }
    }
}

// === impl DeviceNode ===

impl DeviceNode {
    /// Returns the device for a container. Uses the host's node if it matches the spec, and
    /// otherwise creates a node at `private_path`.
    pub(super) fn provide(
        &self,
        node_dirs: &[(PathBuf, PathBuf)],
        private_path: &Path,
        user: NodeUser,
    ) -> io::Result<Device> {
        let source = if self.host_path.as_os_str().is_empty() {
            &self.path
        } else {
            &self.host_path
        };
        let mut host_path = cri::host_path(node_dirs, source);
        let on_host = fs::metadata(&host_path);
        let (kind, number) = self.identity(&host_path, &on_host)?;

        let on_host = on_host
            .ok()
            .filter(|metadata| metadata.mode() & libc::S_IFMT == kind && metadata.rdev() == number);
        if !on_host
            .as_ref()
            .is_some_and(|metadata| self.accepts(metadata, user))
        {
            let mode = self
                .file_mode
                .or(on_host.map(|metadata| metadata.mode()))
                .unwrap_or(0o666);
            self.create(private_path, (kind, number), mode & 0o777, user)?;
            host_path = private_path.to_owned();
        }

        let permissions = if self.permissions.is_empty() {
            "rwm"
        } else {
            self.permissions.as_str()
        };
        Ok(Device {
            host_path,
            container_path: self.path.clone(),
            permissions: permissions.to_owned(),
        })
    }

    /// Returns the file type and the device number.
    fn identity(&self, host_path: &Path, on_host: &io::Result<Metadata>) -> io::Result<(u32, u64)> {
        let kind = match self.r#type.as_str() {
            "" => None,
            "c" | "u" => Some(libc::S_IFCHR),
            "b" => Some(libc::S_IFBLK),
            other => {
                return Err(io::Error::other(format!(
                    "the type {other:?} is not supported"
                )));
            }
        };
        let number = if self.major == 0 {
            None
        } else {
            Some(libc::makedev(self.major, self.minor))
        };
        if let (Some(kind), Some(number)) = (kind, number) {
            return Ok((kind, number));
        }

        // Take what the spec leaves out from the host's node.
        let path = host_path.display();
        let file = on_host
            .as_ref()
            .map_err(|error| io::Error::other(format!("{path}: {error}")))?;
        let host_kind = file.mode() & libc::S_IFMT;
        if ![libc::S_IFCHR, libc::S_IFBLK].contains(&host_kind)
            || kind.is_some_and(|kind| kind != host_kind)
        {
            return Err(io::Error::other(format!(
                "{path} is not a device of the type in the spec"
            )));
        }
        Ok((host_kind, number.unwrap_or(file.rdev())))
    }

    /// Whether the host's node has the mode and the owner that the container needs.
    fn accepts(&self, file: &Metadata, user: NodeUser) -> bool {
        let (uid, gid) = self.owner(user);
        let is_public = file.mode() & 0o666 == 0o666;
        let has_owner = file.uid() == uid && (self.gid.is_none() || file.gid() == gid);
        self.file_mode
            .is_none_or(|mode| mode & 0o777 == file.mode() & 0o777)
            && (is_public || has_owner)
    }

    /// Returns the user and the group of the node, as ids of the host.
    fn owner(&self, user: NodeUser) -> (u32, u32) {
        let on_host = |id: u32| id.saturating_add(user.offset);
        (
            on_host(self.uid.unwrap_or(user.uid)),
            on_host(self.gid.unwrap_or(user.gid)),
        )
    }

    fn create(
        &self,
        path: &Path,
        (kind, number): (u32, u64),
        mode: u32,
        user: NodeUser,
    ) -> io::Result<()> {
        let dir = path.parent().unwrap_or(path);
        fs::create_dir_all(dir)?;
        // Users of the host must not reach the device through this node.
        fs::set_permissions(dir, Permissions::from_mode(0o700))?;
        if statvfs(dir)?.flags().contains(FsFlags::ST_NODEV) {
            return Err(io::Error::other(format!(
                "it differs from the host's in owner or mode, and {} is mounted with nodev",
                dir.display()
            )));
        }

        mknod(path, SFlag::from_bits_truncate(kind), Mode::empty(), number)?;
        let (uid, gid) = self.owner(user);
        chown(path, Some(uid), Some(gid))?;
        fs::set_permissions(path, Permissions::from_mode(mode))
    }
}
