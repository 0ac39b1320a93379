//! The node's `/var/lib/kubelet`, where plugins have their sockets and drivers mount volumes. It is
//! created when the first pod needs it.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount, umount};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::config::{KUBELET_DIR, KubeletConfig};

/// Directory in which plugins announce themselves with a socket.
pub(crate) const PLUGINS_REGISTRY: &str = "plugins_registry";
/// Directory with the sockets of device plugins.
pub(crate) const DEVICE_PLUGINS: &str = "device-plugins";
/// Directories that the manifests of plugins expect to exist.
const SUBDIRECTORIES: [&str; 4] = [DEVICE_PLUGINS, "plugins", PLUGINS_REGISTRY, "pods"];

/// File in the node's state directory that exists if the node has used the directory.
const USED_FILE: &str = "kubelet-dir.used";
/// File in the node's state directory that exists if the agent has bind-mounted the directory on
/// itself.
const BOUND_FILE: &str = "kubelet-dir.bound";

/// The node's `/var/lib/kubelet`.
pub(crate) struct KubeletDir {
    path: PathBuf,
    state_dir: PathBuf,
    /// One-time signal: the token is cancelled when the directory is prepared.
    prepared_signal: CancellationToken,
    preparing: Mutex<()>,
}

impl KubeletDir {
    pub(crate) fn new(config: &KubeletConfig) -> Self {
        Self {
            path: config
                .host_path(Path::new(KUBELET_DIR))
                .components()
                .collect(),
            state_dir: config.data_dir.clone(),
            prepared_signal: CancellationToken::new(),
            preparing: Mutex::default(),
        }
    }

    /// Returns the path of the directory on the host.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the name that containers use for a path of the host in this directory.
    pub(crate) fn node_path(&self, host_path: &Path) -> PathBuf {
        match host_path.strip_prefix(&self.path) {
            Ok(relative) => Path::new(KUBELET_DIR).join(relative),
            Err(_) => host_path.to_owned(),
        }
    }

    /// Creates the directory, and lets mounts in it propagate between the host and containers. Does
    /// that only once.
    pub(crate) fn prepare(&self) -> io::Result<()> {
        let _preparing = self.preparing.lock();
        if self.prepared_signal.is_cancelled() {
            return Ok(());
        }

        self.create().map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot prepare {}: {error}", self.path.display()),
            )
        })?;
        self.prepared_signal.cancel();
        Ok(())
    }

    fn create(&self) -> io::Result<()> {
        fs::write(self.state_dir.join(USED_FILE), "")?;
        for name in SUBDIRECTORIES {
            create_dirs(&self.path.join(name))?;
        }
        if hostfs::mounts::is_shared(&self.path)? {
            return Ok(());
        }

        // Only a mount point can be made shared, so bind the directory on itself if necessary.
        if !hostfs::mounts::is_mount_point(&self.path.canonicalize()?)? {
            fs::write(self.state_dir.join(BOUND_FILE), "")?;
            rustix::mount::mount_bind_recursive(&self.path, &self.path)?;
        }
        let flags = MsFlags::MS_SHARED | MsFlags::MS_REC;
        mount(None::<&str>, &self.path, None::<&str>, flags, None::<&str>)?;
        Ok(())
    }

    /// Prepares the directory if an earlier agent has used it, because its plugins may still run.
    pub(crate) fn restore(&self) -> io::Result<()> {
        if self.state_dir.join(USED_FILE).exists() {
            self.prepare()
        } else {
            Ok(())
        }
    }

    /// Prepares the directory without the mounts that need root.
    #[cfg(test)]
    pub(crate) fn prepare_unshared(&self) {
        SUBDIRECTORIES
            .iter()
            .for_each(|name| create_dirs(&self.path.join(name)).unwrap());
        self.prepared_signal.cancel();
    }

    /// Waits until the directory is prepared.
    pub(crate) async fn prepared(&self) {
        self.prepared_signal.cancelled().await;
    }

    /// Reverts [`prepare`](Self::prepare), but keeps what plugins have left in the directory.
    pub(crate) fn remove(&self) -> io::Result<()> {
        if !self.state_dir.join(USED_FILE).exists() {
            return Ok(());
        }

        let bound_marker = self.state_dir.join(BOUND_FILE);
        if bound_marker.exists() {
            // Fails while plugins have mounts of their own in the directory. They must keep
            // working.
            if let Err(error) = umount(&self.path) {
                tracing::debug!(path = ?self.path, %error, "cannot unmount; leaving the mount");
            }
            fs::remove_file(bound_marker)?;
        }

        // These removals fail, as intended, for directories that are not empty.
        for name in SUBDIRECTORIES {
            let _ = fs::remove_dir(self.path.join(name));
        }
        let _ = fs::remove_dir(&self.path);

        fs::remove_file(self.state_dir.join(USED_FILE))
    }
}

/// Creates a directory and its parents with the kubelet's mode: volumes are not for all users of
/// the host.
pub(crate) fn create_dirs(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o750)
        .create(path)
}
