//! Removes all leftovers of a node's runtime, based on its files alone.

use std::io;
use std::path::{Path, PathBuf};

use super::metadata::{RuntimePaths, read};
use super::{RuntimeStateFile, STATE_FILE};
use crate::cgroup::CgroupManager;
use crate::shim::{bundle, kill_if_running};
use pod_network::NetworkError;
use volume_store::loop_volume::{self, replication::Source};

/// Directory of the pods' volumes, below the state directory. Some volumes are mounts.
const PODS_DIR: &str = "pods";
/// `/var/lib/kubelet` of a node that shares its host, below the state directory. Persistent volumes
/// are mounted there.
const KUBELET_DIR: &str = "kubelet";

/// Error of a cleanup.
#[derive(Debug, thiserror::Error)]
pub enum PurgeError {
    /// A file, cgroup or mount could not be removed.
    #[error("cannot clean up {path}: {source}")]
    Io {
        /// State directory of the runtime.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// The pod network could not be removed.
    #[error(transparent)]
    Network(#[from] NetworkError),
}

/// Returns whether a runtime was opened in `state_dir` since the last [`purge`].
pub fn has_state(state_dir: &Path) -> bool {
    state_dir.join(STATE_FILE).exists()
}

/// Removes the leftovers of a node's runtime: processes, mounts, loop and network devices, cgroups,
/// sandboxes and containers, but not images. Works after a crash. Blocks, so it must not be called
/// in an async task.
///
/// # Errors
/// If a mount, device, cgroup or file cannot be removed.
pub fn purge(state_dir: &Path) -> Result<(), PurgeError> {
    let failed = |source| PurgeError::Io {
        path: state_dir.to_owned(),
        source,
    };
    volume_store::loop_volume::snapshot::recover(state_dir).map_err(failed)?;
    let Some(state_file) = read::<RuntimeStateFile>(&state_dir.join(STATE_FILE)) else {
        return release_volumes(state_dir).map_err(failed);
    };

    // Kill the processes first, because they keep the mounts busy.
    let paths = RuntimePaths::new(state_dir);
    kill_shims(&paths).map_err(failed)?;
    remove_cgroups(
        &CgroupManager::detect().map_err(failed)?,
        &state_file.cgroup_root,
    )
    .map_err(failed)?;

    hostfs::mounts::unmount_below(&paths.sandboxes()).map_err(failed)?;
    hostfs::mounts::unmount_below(&paths.containers()).map_err(failed)?;
    hostfs::mounts::unmount_below(&state_dir.join(PODS_DIR)).map_err(failed)?;
    release_volumes(state_dir).map_err(failed)?;

    if state_file
        .netns
        .as_ref()
        .is_none_or(|netns| is_namespace(netns))
    {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(failed)?;
        runtime.block_on(pod_network::remove_leftovers(state_file.netns.as_deref()))?;
    }

    // Delete the state file last, so that a failed purge can be repeated.
    for dir in [paths.sandboxes(), paths.containers()] {
        hostfs::remove_tree(&dir).map_err(failed)?;
    }
    std::fs::remove_file(state_dir.join(STATE_FILE)).map_err(failed)
}

/// Kills all processes that outlive the agent of a node, and keeps their records.
///
/// # Errors
/// If the cgroup of the node cannot be removed.
pub fn kill_processes(state_dir: &Path) -> io::Result<()> {
    let Some(state_file) = read::<RuntimeStateFile>(&state_dir.join(STATE_FILE)) else {
        return Ok(());
    };
    remove_cgroups(&CgroupManager::detect()?, &state_file.cgroup_root)
}

/// Unmounts the volumes of a node that shares its host, and detaches the loop devices of local
/// volumes.
fn release_volumes(state_dir: &Path) -> io::Result<()> {
    // This comes first: after the unmount, a device could not get its settings back.
    let is_replicating = loop_volume::directory(state_dir)
        .join(loop_volume::REPLICAS_DIR)
        .exists();
    let volumes = loop_volume::list(state_dir)?;
    for volume in &volumes {
        if is_replicating && volume.is_attached()? {
            // A source takes over the trace instance of an agent, and removes it when it is
            // dropped. After a failure, the next agent does that.
            let released = Source::open(state_dir, volume.id())
                .and_then(|source| source.around_release(&mut || Ok(())));
            if let Err(error) = released {
                tracing::debug!(volume = ?volume.id(), %error, "cannot stop tracing; continuing");
            }
        }
        volume.release(None)?;
    }

    match state_dir.join(KUBELET_DIR).canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        dir => hostfs::mounts::unmount_below(&dir?)?,
    }

    // An agent that is killed during a snapshot leaves its trace instance. Without tracefs,
    // there is none.
    if !volumes.is_empty()
        && let Err(error) = loop_volume::changes::remove_detached_trackers()
    {
        tracing::debug!(%error, "cannot remove unused trace instances; leaving them");
    }
    Ok(())
}

/// Whether a namespace is mounted at `path`. Without the mount, for example after a reboot, it is a
/// regular file.
fn is_namespace(path: &Path) -> bool {
    const NSFS_MAGIC: i128 = 0x6e73_6673;
    nix::sys::statfs::statfs(path)
        .is_ok_and(|stat| i128::from(stat.filesystem_type().0) == NSFS_MAGIC)
}

fn kill_shims(paths: &RuntimePaths) -> io::Result<()> {
    let (sandboxes, _) = paths.load_sandboxes()?;
    for (pid, start) in sandboxes.iter().filter_map(|sandbox| sandbox.pause) {
        kill_if_running(pid, start);
    }

    let (containers, _) = paths.load_containers()?;
    for container in containers {
        let started: Option<bundle::StartRecord> =
            read(&paths.container(&container.id).join(bundle::STARTED_FILE));
        if let Some(started) = started {
            kill_if_running(started.pid, started.pid_start);
            kill_if_running(started.shim, started.shim_start);
        }
    }
    Ok(())
}

/// Kills all processes in the node's cgroup, and removes the cgroup and its empty parents.
pub(super) fn remove_cgroups(cgroups: &CgroupManager, root: &str) -> io::Result<()> {
    cgroups.remove(root)?;
    let mut parent = Path::new(root).parent();
    while let Some(path) = parent.filter(|path| path.as_os_str().len() > 1) {
        for dir in cgroups.dirs(&path.to_string_lossy()) {
            // Fails if other nodes still use the parent.
            let _ = std::fs::remove_dir(dir);
        }
        parent = path.parent();
    }
    Ok(())
}
