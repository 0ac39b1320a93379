//! Takes volumes from a pod, and from the node when its last pod has released them.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use atomic_file::ignore_not_found;
use nodeagent_core::lifecycle::ReleaseVolumesError;
use nodeagent_core::volume::mount_table::{MountTable, Phase, Record};
use nodeagent_core::volume::spec;

use super::driver::blocking;
use super::{MountError, TABLE_FILE, VolumeManager, load_table, with_timeout};
use crate::config::KubeletConfig;
use crate::kubelet_dir::KubeletDir;

impl VolumeManager {
    /// Unpublishes all volumes of a pod whose containers have stopped. Needs only the drivers, not
    /// the API.
    pub(crate) async fn release(&self, pod_uid: &str) -> Result<(), ReleaseVolumesError> {
        let records: Vec<_> = {
            let mut state = self.state();
            state.published.retain(|(uid, _), _| uid != pod_uid);
            state.snapshot_delays.remove(pod_uid);
            state
                .table
                .records()
                .filter(|record| record.pod_uid == pod_uid)
                .cloned()
                .collect()
        };

        // Release all volumes concurrently, so that one failure does not hold up the others.
        let releases = records.iter().map(|record| async move {
            let outcome = self.release_volume(record).await;
            outcome.map_err(|error| ReleaseVolumesError::Volume {
                unique_name: record.unique_name(),
                cause: Arc::new(error),
            })
        });
        let outcome = futures::future::join_all(releases)
            .await
            .into_iter()
            .collect();

        // Wake the tasks that wait for these volumes.
        if records.iter().any(|record| record.attach) {
            self.released.notify_one();
        }
        if records
            .iter()
            .any(|record| self.state().table.is_awaited_by_another_pod(record))
        {
            self.became_available.notify_one();
        }
        self.replication_changed.notify_one();
        outcome
    }

    /// Unpublishes one volume of a pod, and unstages it unless another pod needs it.
    async fn release_volume(&self, record: &Record) -> Result<(), MountError> {
        let _lock = self.lock_volume(record.unique_name()).await?;
        let Some(record) = self.state().table.get(&record.paths.target).cloned() else {
            return Ok(());
        };

        let root = self.dir.path();
        let target = &record.paths.target;
        // Only the last mount of an export is flushed. If the server is away, a flush must be
        // aborted, which would also fail the writes of the other pods.
        if record.phase >= Phase::Published && !self.export_stays_mounted(&record).await? {
            let driver = self.driver(&record.driver).await?;
            with_timeout(driver.unpublish(&record.handle, &root.join(target))).await?;
            self.record_undone_step(|table| table.set_phase(target, Phase::Staged));
        }
        self.remove_path(target).await?;

        let staging = self.state().table.unshared_staging(&record);
        if let Some(staging) = staging {
            if record.phase >= Phase::Staged {
                let driver = self.driver(&record.driver).await?;
                let path = root.join(staging);
                self.state().staged.remove(&path);
                with_timeout(driver.unstage(&record.handle, &path)).await?;
                self.record_undone_step(|table| table.set_phase(target, Phase::InUse));
            }
            self.remove_path(staging).await?;
        }

        self.record_undone_step(|table| table.remove(target));
        Ok(())
    }

    async fn remove_path(&self, path: &Path) -> Result<(), MountError> {
        let root = self.dir.path().to_owned();
        let path = path.to_owned();
        let removal = blocking(&root.join(&path), move || {
            Ok(remove_mount_point(&root, &path)?)
        });
        Ok(with_timeout(removal).await?)
    }

    /// Records that a step was undone. A failure to save is only logged: a full disk must not keep
    /// pods from being deleted, and a stale file only repeats idempotent calls.
    fn record_undone_step(&self, change: impl FnOnce(&mut MountTable)) {
        if let Err(error) = self.update_table(change) {
            tracing::warn!(%error, "cannot save the list of mounted volumes");
        }
    }
}

/// Unmounts the volumes that the node with this state directory has on a host of its own, without
/// their drivers. Forgets which volumes are replicated, but deletes none of their data. Blocks.
///
/// # Errors
/// If a volume cannot be unmounted.
pub fn unmount_volumes(state_dir: &Path) -> io::Result<()> {
    super::replicated::save(state_dir, &Default::default())?;

    // The runtime unmounts the directory of a node that shares its host.
    if state_dir.join(crate::config::OWN_KUBELET_DIR).exists() {
        return Ok(());
    }

    let dir = KubeletDir::new(&KubeletConfig::new("", state_dir, Vec::new()));
    let table = load_table(state_dir);
    let targets = table.records().map(|record| &record.paths.target);
    let staging_paths = table
        .records()
        .filter_map(|record| record.paths.staging.as_ref());
    for path in targets.chain(staging_paths) {
        match remove_mount_point(dir.path(), path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                tracing::debug!(%error, "a mount point contains files; leaving it");
            }
            Err(error) => return Err(error),
        }
    }

    ignore_not_found(fs::remove_file(state_dir.join(TABLE_FILE)))?;
    dir.remove()
}

/// Unmounts and removes a path below `root`, and the directories that were made for it. Never
/// deletes content.
fn remove_mount_point(root: &Path, path: &Path) -> io::Result<()> {
    let full_path = root.join(path);
    volume_store::nfs::stop(&super::shared::server_dir(&full_path))?;
    // Drivers should have done this, but a mount that stays would keep the disk busy.
    if hostfs::mounts::is_mount_point(&full_path)? {
        hostfs::mounts::unmount(&full_path)?;
    }

    let removed = match fs::symlink_metadata(&full_path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir(&full_path),
        Ok(_) => fs::remove_file(&full_path),
        Err(error) => Err(error),
    };
    ignore_not_found(removed).map_err(|error| {
        let message = format!(
            "cannot remove {}: {error}; move what it contains elsewhere",
            full_path.display()
        );
        io::Error::new(error.kind(), message)
    })?;

    for parent in spec::own_parents(path) {
        // This fails while the directory contains other volumes. The last volume removes it.
        let _ = fs::remove_dir(root.join(parent));
    }
    Ok(())
}
