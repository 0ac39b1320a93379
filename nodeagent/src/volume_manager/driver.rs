//! Node side of a storage driver, with the operations of CSI's Node service. Built-in drivers
//! implement it directly, external ones are reached through gRPC.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use futures::FutureExt;
use futures::future::BoxFuture;
use nodeagent_core::volume::policy::DriverPolicy;
use nodeagent_core::volume::spec::VolumeSpec;
use nodeagent_core::volume::usage::{Amount, VolumeUsage};
use parking_lot::Mutex;

/// Pending result of a call to a driver.
pub(crate) type DriverFuture<'a, T> = BoxFuture<'a, Result<T, DriverError>>;

/// Node side of a storage driver.
///
/// Every operation must be idempotent: it is repeated after errors and after each restart of the
/// agent, whether or not its mounts still exist. Calls for one volume are made one after the other.
/// A call that takes longer than two minutes is dropped, so blocking work belongs in [`blocking`].
pub(crate) trait NodeDriver: Send + Sync {
    /// Returns the optional operations that the driver has.
    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    /// Returns how the node treats the driver's volumes, or `None` if its CSIDriver object decides.
    fn policy(&self) -> Option<DriverPolicy> {
        Some(DriverPolicy::BUILT_IN)
    }

    /// Prepares a volume once for all pods of the node, usually by mounting it at
    /// [`Request::staging`].
    fn stage<'a>(&'a self, _request: &'a Request) -> DriverFuture<'a, ()> {
        async { Ok(()) }.boxed()
    }

    /// Reverts [`stage`](Self::stage), even if staging failed.
    fn unstage<'a>(&'a self, _handle: &'a str, _staging: &'a Path) -> DriverFuture<'a, ()> {
        async { Ok(()) }.boxed()
    }

    /// Makes a volume available to one pod at [`Request::target`], for example with
    /// [`super::mount::bind`].
    fn publish<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()>;

    /// Reverts [`publish`](Self::publish), even if publishing failed.
    fn unpublish<'a>(&'a self, _handle: &'a str, target: &'a Path) -> DriverFuture<'a, ()> {
        let path = target.to_owned();
        blocking(target, move || Ok(hostfs::mounts::unmount(&path)?))
    }

    /// Grows a published volume to the capacity of its PersistentVolume.
    fn expand<'a>(&'a self, _request: &'a Request, _bytes: i64) -> DriverFuture<'a, ()> {
        async { Ok(()) }.boxed()
    }

    /// Returns the usage of a published volume. `None` if it is not known.
    fn usage<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, Option<VolumeUsage>> {
        if request.volume.is_block {
            return async { Ok(None) }.boxed();
        }

        let target = request.target.clone();
        // Use another path than `unpublish`, so that a measurement that hangs on a file server does
        // not prevent the unmount.
        blocking(&request.target.join("usage"), move || {
            Ok(Some(file_system_usage(&target)?))
        })
    }
}

/// Optional operations and features of a driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Capabilities {
    /// Whether the driver needs [`NodeDriver::stage`] and [`NodeDriver::unstage`].
    pub(crate) stage: bool,
    /// Whether the driver gives the files to [`Request::fs_group`]. Otherwise the agent does.
    pub(crate) mount_group: bool,
}

/// Arguments of a call to a driver. All paths are paths on the host.
#[derive(Clone, Default)]
pub(crate) struct Request {
    /// The volume. For staging, `read_only` reflects only the PersistentVolume, and not the pod.
    pub(crate) volume: VolumeSpec,
    /// Existing directory for the volume on this node. `None` for drivers that do not stage, and
    /// for inline volumes.
    pub(crate) staging: Option<PathBuf>,
    /// Path for one pod. Its parent exists; the driver creates a directory there, or a file for a
    /// block volume.
    pub(crate) target: PathBuf,
    /// `fsGroup` of the pod, for drivers with [`Capabilities::mount_group`].
    pub(crate) fs_group: Option<u32>,
    /// What the driver has returned when it attached the volume.
    pub(crate) publish_context: BTreeMap<String, String>,
    /// Content of the Secret that the volume names for this operation.
    pub(crate) secrets: BTreeMap<String, String>,
}

/// Error of a driver.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DriverError {
    /// The operation has ended and left nothing behind. It is retried.
    #[error("{0}")]
    Failed(String),
    /// The operation may still be running, or may have had an effect. It is retried or reverted.
    #[error("{0}")]
    Uncertain(String),
    /// The arguments can never succeed. An expansion is not retried until the claim changes.
    #[error("{0}")]
    Infeasible(String),
}

impl From<io::Error> for DriverError {
    fn from(error: io::Error) -> Self {
        Self::Uncertain(error.to_string())
    }
}

/// Runs blocking work on a path in a thread. Fails while earlier work on the same path has not
/// returned, so that a file system that hangs occupies only one thread.
///
/// `path` only identifies the work. It is not accessed, and need not exist.
pub(crate) fn blocking<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> Result<T, DriverError> + Send + 'static,
) -> DriverFuture<'static, T> {
    let path = path.to_owned();
    async move {
        let busy = BusyPath::take(path)?;
        let span = tracing::Span::current();
        let thread = tokio::task::spawn_blocking(move || {
            let _busy = busy;
            span.in_scope(work)
        });
        thread
            .await
            .map_err(|error| DriverError::Uncertain(error.to_string()))?
    }
    .boxed()
}

/// Path on which a thread of [`blocking`] works.
struct BusyPath(PathBuf);

static BUSY_PATHS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

impl BusyPath {
    fn take(path: PathBuf) -> Result<Self, DriverError> {
        if BUSY_PATHS.lock().insert(path.clone()) {
            return Ok(Self(path));
        }
        Err(DriverError::Uncertain(format!(
            "an earlier operation on {} has not returned",
            path.display()
        )))
    }
}

impl Drop for BusyPath {
    fn drop(&mut self) {
        BUSY_PATHS.lock().remove(&self.0);
    }
}

/// Measures the file system that contains `path`.
pub(crate) fn file_system_usage(path: &Path) -> io::Result<VolumeUsage> {
    let stat = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    Ok(VolumeUsage {
        bytes: Some(Amount {
            total: bytes(stat.f_blocks),
            used: bytes(stat.f_blocks.saturating_sub(stat.f_bfree)),
            available: bytes(stat.f_bavail),
        }),
        inodes: Some(Amount {
            total: stat.f_files,
            used: stat.f_files.saturating_sub(stat.f_ffree),
            available: stat.f_ffree,
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dropped_work_blocks_its_path_until_it_returns() {
        let path = Path::new("/hanging");
        let (release, released) = std::sync::mpsc::channel::<()>();
        assert!(
            blocking(path, move || Ok(released.recv()))
                .now_or_never()
                .is_none()
        );
        let refused = blocking(path, || Ok(())).await.unwrap_err();
        assert_eq!(
            refused.to_string(),
            "an earlier operation on /hanging has not returned"
        );
        drop(release);
        while blocking(path, || Ok(())).await.is_err() {
            tokio::task::yield_now().await;
        }
    }
}
