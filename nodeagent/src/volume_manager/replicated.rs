//! Keeps the assignments of replicated volumes next to the mount table, and applies them to pods:
//! which pod gets a volume, and which may use the network.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use api_typed::local_volume::{DRIVER, NODE_ATTRIBUTE};
use atomic_file::{Durability, ignore_not_found};
use nodeagent_core::replication::assignments::{Assignments, MountRefusal, mounts_of_volume};
use nodeagent_core::replication::{Access, ReplicatedVolume, Saved};
use nodeagent_core::volume::mount_table::{MountTable, Phase, Record};
use nodeagent_core::volume::spec::VolumeSpec;
use volume_store::loop_volume::{Content, LoopVolume};

use super::{MountError, VolumeManager};
use crate::config::{KubeletConfig, PodAccess};

/// File in the node's state directory with a [`Saved`] for each replicated volume.
const ASSIGNMENTS_FILE: &str = "volume-assignments.json";

fn read_saved(path: &Path) -> io::Result<BTreeMap<String, Saved>> {
    let content = fs::read(path)?;
    Ok(serde_json::from_slice(&content)?)
}

/// Reads the assignments that an earlier agent has saved.
pub(super) fn load(config: &KubeletConfig) -> Assignments {
    let path = config.data_dir.join(ASSIGNMENTS_FILE);
    let mut assignments = Assignments::default();
    match read_saved(&path) {
        Ok(volumes) => {
            for (name, saved) in volumes {
                let volume = ReplicatedVolume::new(&config.node_name, saved, Duration::ZERO);
                assignments.volumes.insert(name, volume);
            }
        }
        // A node without replicated volumes has no file.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            tracing::warn!(
                ?path,
                %error,
                "cannot read which volumes are replicated; pods wait for a server"
            );
            assignments.is_unknown = true;
        }
    }
    assignments
}

/// Writes the assignments to the state directory of a node.
pub(crate) fn save(state_dir: &Path, saved: &BTreeMap<String, Saved>) -> io::Result<()> {
    let path = state_dir.join(ASSIGNMENTS_FILE);
    if saved.is_empty() {
        return ignore_not_found(
            fs::remove_file(path).and_then(|()| atomic_file::sync_dir(state_dir)),
        );
    }

    atomic_file::write(
        &path,
        &serde_json::to_vec(saved)?,
        atomic_file::Access::Owner,
        Durability::Synced,
    )
}

impl VolumeManager {
    /// Runs `work` with the assignments, the mounts, and the time since [`VolumeManager::started`].
    /// It must not block.
    pub(crate) fn with_assignments<T>(
        &self,
        work: impl FnOnce(&mut Assignments, &MountTable, Duration) -> T,
    ) -> T {
        let state = &mut *self.state();
        work(&mut state.assignments, &state.table, self.started.elapsed())
    }

    /// Tells the fence which pods with replicated volumes may use the network. Blocks, but not on
    /// the disk.
    pub(crate) fn enforce_access(&self) -> io::Result<()> {
        let _serialized = self.fence_update.lock();
        let pods = self.with_assignments(|assignments, mounts, _| {
            if assignments.is_unknown {
                return None;
            }
            Some(assignments.pod_access(mounts))
        });
        let (Some(fence), Some(pods)) = (&self.config.pod_fence, pods) else {
            return Ok(());
        };

        let mut access_by_pod = BTreeMap::new();
        for (uid, access) in pods {
            let access = match access {
                Access::Denied => PodAccess::Denied,
                Access::Leased(until) => PodAccess::Leased(until.map(|until| self.started + until)),
                Access::Unlimited => PodAccess::Unlimited,
            };
            access_by_pod.insert(uid, access);
        }
        fence.set(&access_by_pod)
    }

    /// Returns whether the fence covers every pod that has a local volume.
    pub(crate) fn can_isolate_pods(&self, volume: &str) -> bool {
        let has_unfenced_pod = mounts_of_volume(&self.state().table, volume)
            .any(|record| record.cannot_be_isolated && record.phase >= Phase::Published);
        self.config.pod_fence.is_some() && !has_unfenced_pod
    }

    /// Returns whether a local volume may be mounted for a pod. The table alone cannot tell,
    /// because it outlives a reboot. Blocks.
    pub(crate) fn is_local_volume_published(&self, volume: &str) -> bool {
        let targets: Vec<_> = mounts_of_volume(&self.state().table, volume)
            .map(|record| self.dir.path().join(&record.paths.target))
            .collect();

        targets
            .iter()
            .any(|target| match hostfs::mounts::is_mount_point(target) {
                Ok(is_mounted) => is_mounted,
                // The mount of a failed volume may not even be inspected.
                Err(error) => error.kind() != io::ErrorKind::NotFound,
            })
    }

    /// Checks that a pod may get a local volume, and that the fence knows the pod. The table must
    /// have its record.
    pub(super) fn check_local_volume(
        &self,
        volume: &VolumeSpec,
        record: &Record,
    ) -> Result<(), MountError> {
        if volume.driver != DRIVER {
            return Ok(());
        }

        // After a restart of the agent, the containers that have the volume do not wait for the
        // first cut.
        let target = self.dir.path().join(&record.paths.target);
        let is_in_use =
            self.phase(record) == Phase::Ready && hostfs::mounts::is_mount_point(&target)?;

        let (mount_check, access) = self.with_assignments(|assignments, _, now| {
            let state = assignments.volumes.get(&record.handle);
            let access = state.map(ReplicatedVolume::access);
            (assignments.check_mount(record, now), access)
        });
        if !is_in_use {
            mount_check.map_err(|refusal| MountError::Refused(refusal.to_string()))?;

            // A node that was lost during a move or a restore still has an outdated file.
            if let Some(node) = volume.attributes.get(NODE_ATTRIBUTE)
                && *node != self.config.node_name
            {
                let refusal = MountRefusal::Elsewhere(node.clone());
                return Err(MountError::Refused(refusal.to_string()));
            }
            self.check_takeover(volume)?;
        }

        // The fence must know a pod with limited access before its containers start.
        if access.is_some_and(|access| access != Access::Unlimited) {
            self.enforce_access()?;
        }
        Ok(())
    }

    /// Refuses a volume whose replica this node has not promoted yet. The driver would advise a
    /// restore of the missing file.
    fn check_takeover(&self, volume: &VolumeSpec) -> Result<(), MountError> {
        let is_taking_over = self.with_assignments(|assignments, _, _| {
            assignments
                .volumes
                .get(&volume.handle)
                .is_some_and(|state| state.saved().assignment.record.takeover.is_some())
        });
        if !is_taking_over {
            return Ok(());
        }

        let content = if volume.is_block {
            Content::Block
        } else {
            Content::Ext4
        };
        let file = LoopVolume::new(&self.config.data_dir, &volume.handle, content)?;
        if file.size()?.is_none() {
            return Err(MountError::Refused(
                "waiting until this node has taken over the volume".to_owned(),
            ));
        }
        Ok(())
    }
}
