//! Stops and removes containers.

use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cri::RuntimeError;
use hostfs::remove_tree;

use super::metadata::ContainerPhase;
use super::{ContainerEntry, EmbeddedRuntime, blocking, cdi, internal, shim_client, signals};

/// Maximum time between SIGKILL and the exit of a container.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time until a shim confirms a signal. It may be waiting for the container.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(5);

impl EmbeddedRuntime {
    /// Sends the stop signal, waits for `grace`, then kills.
    pub(super) async fn stop_container_inner(
        &self,
        id: &str,
        grace: Duration,
    ) -> Result<(), RuntimeError> {
        let Ok(container) = self.container(id) else {
            return Ok(());
        };
        let dir = self.paths.container(id);
        let skips_grace_period = match container.phase {
            ContainerPhase::Exited { .. } => return Ok(()),
            ContainerPhase::Created => {
                // Usually there is no shim. But a previous agent may have launched one, which may
                // be starting the container right now.
                if !shim_client::signal(&dir, libc::SIGKILL, SIGNAL_TIMEOUT).await {
                    self.cgroups.kill(&container.record.cgroup_path);
                }
                // Its program has not run, so it has not succeeded.
                let phase = self.record_exit(&container.record, 128 + libc::SIGKILL, false);
                self.set_phase(&container, phase);
                return Ok(());
            }
            ContainerPhase::Running { pid, .. } => self.is_grace_period_futile(pid, &container),
        };

        if !grace.is_zero() && !skips_grace_period {
            let signal = container.record.stop_signal;
            let is_delivered = shim_client::signal(&dir, signal, SIGNAL_TIMEOUT.min(grace)).await;
            if is_delivered && self.wait_for_exit(id, grace).await {
                return Ok(());
            }
        }

        if !shim_client::signal(&dir, libc::SIGKILL, SIGNAL_TIMEOUT).await {
            // Also ends what the shim may be waiting for.
            self.cgroups.kill(&container.record.cgroup_path);
        }
        if self.wait_for_exit(id, KILL_TIMEOUT).await {
            return Ok(());
        }

        tracing::warn!(
            container = id,
            "no exit was reported after SIGKILL; treating the shim as lost"
        );
        let phase = self.handle_lost_shim(&container.record);
        self.set_phase(&container, phase);
        Ok(())
    }

    /// Whether waiting for a container's grace period is useless (see
    /// [`EmbeddedRuntime::kill_unresponsive_containers`]).
    fn is_grace_period_futile(&self, pid: i32, container: &ContainerEntry) -> bool {
        self.kills_unresponsive.load(Ordering::Relaxed)
            && signals::is_ignored(pid, container.record.stop_signal)
    }

    /// Waits until a container has exited. Returns false after the timeout.
    pub(super) async fn wait_for_exit(&self, id: &str, timeout: Duration) -> bool {
        let mut changes = self.changes.subscribe();
        let exited = changes.wait_for(|_| !self.is_running(id));
        tokio::time::timeout(timeout, exited).await.is_ok()
    }

    /// Kills and removes a container. Its log stays.
    pub(super) async fn remove_container_inner(&self, id: &str) -> Result<(), RuntimeError> {
        self.stop_container_inner(id, Duration::ZERO).await?;
        let Ok(container) = self.container(id) else {
            return Ok(());
        };

        let cgroups = self.cgroups.clone();
        let dir = self.paths.container(id);
        // The container may have exited while no agent ran.
        cdi::hooks::run_poststop(&dir, id).await;
        blocking(move || {
            // This comes first: `container_files` must not return a container of which files are
            // missing. If the file cannot be removed, `remove_tree` reports the error below.
            let _ = fs::remove_file(dir.join("config.json"));
            cgroups
                .remove(&container.record.cgroup_path)
                .map_err(internal("cannot remove the container's cgroup"))?;
            hostfs::mounts::unmount(&dir.join("rootfs"))
                .map_err(internal("cannot unmount the container's root file system"))?;
            if container.record.is_build_step || !container.record.volume_images.is_empty() {
                hostfs::mounts::unmount_below(&dir)
                    .map_err(internal("cannot unmount the container's image volumes"))?;
            }
            remove_tree(&dir).map_err(internal("cannot remove the container directory"))
        })
        .await?;
        self.lock().containers.remove(id);
        Ok(())
    }
}
