//! Container lifecycle: create, start through a shim, detect the exit, and resize.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cri::build::PAUSE_IMAGE;
use cri::{
    CgroupResources, ContainerConfig, ContainerId, ContainerState, ContainerStatus,
    MountPropagation, RuntimeError, SandboxId, SeccompMode,
};
use hostfs::remove_tree;
use jiff::Timestamp;

use super::build_step::prepare_task_file;
use super::cdi::{self, ContainerEdits};
use super::metadata::{ContainerPhase, ContainerRecord, SandboxRecord, write};
use super::root_fs::RootFs;
use super::shim_client::{self, ShimConnection, ShimError};
use super::{
    ContainerEntry, EmbeddedRuntime, blocking, internal, oci_spec, seccomp, streaming,
    user_namespace,
};
use crate::shim::UserNamespace;
use crate::shim::bundle::{
    self, ExitRecord, ImageVolume, PidNamespace, ProcessSpec, Purpose, ShimConfig,
};
use crate::shim::protocol::FrameType;
use image_store::ImageRecord;

/// Returns the CRI status of a container.
pub(super) fn status(container: &ContainerEntry) -> ContainerStatus {
    let record = &container.record;
    ContainerStatus {
        id: ContainerId(record.id.clone()),
        sandbox: SandboxId(record.sandbox.clone()),
        name: record.name.clone(),
        attempt: record.attempt,
        image: record.image.clone(),
        image_id: record
            .image_digest
            .as_ref()
            .unwrap_or(&record.image_id)
            .clone(),
        state: state(&container.phase),
        log_path: record.log_path.clone(),
        labels: record.labels.clone(),
    }
}

fn timestamp(nanoseconds: i64) -> Timestamp {
    Timestamp::from_nanosecond(i128::from(nanoseconds)).unwrap_or(Timestamp::UNIX_EPOCH)
}

fn state(phase: &ContainerPhase) -> ContainerState {
    match phase {
        ContainerPhase::Created => ContainerState::Created,
        ContainerPhase::Running { started_at, .. } => ContainerState::Running {
            started_at: timestamp(*started_at),
        },
        ContainerPhase::Exited { started_at, exited } => {
            let reason = match exited {
                ExitRecord { lost: true, .. } => "ContainerStatusUnknown",
                ExitRecord {
                    start_error: Some(_),
                    ..
                } => "StartError",
                ExitRecord {
                    oom_killed: true, ..
                } => "OOMKilled",
                ExitRecord { code: 0, .. } => "Completed",
                _ => "Error",
            };
            let message = match exited {
                ExitRecord { lost: true, .. } => {
                    "The container could not be located when the pod was terminated".to_owned()
                }
                _ => exited.start_error.clone().unwrap_or_default(),
            };
            ContainerState::Exited {
                started_at: started_at.map(timestamp),
                finished_at: timestamp(exited.at),
                exit_code: exited.code,
                oom_killed: exited.oom_killed,
                reason: reason.to_owned(),
                message,
            }
        }
    }
}

/// Parses a signal such as `SIGTERM`, `TERM`, `15` or `RTMIN+3`. Returns SIGTERM if the name is
/// invalid.
fn signal_number(name: &str) -> i32 {
    let name = name.trim().to_ascii_uppercase();
    if let Ok(number) = name.parse::<i32>() {
        return if (1..=64).contains(&number) {
            number
        } else {
            libc::SIGTERM
        };
    }

    let full = if name.starts_with("SIG") {
        name
    } else {
        format!("SIG{name}")
    };
    if let Some(offset) = full
        .strip_prefix("SIGRTMIN+")
        .and_then(|offset| offset.parse::<i32>().ok())
    {
        return libc::SIGRTMIN() + offset;
    }
    full.parse::<nix::sys::signal::Signal>()
        .map_or(libc::SIGTERM, |signal| signal as i32)
}

impl EmbeddedRuntime {
    /// Creates a container without starting it.
    pub(super) async fn create_container_inner(
        &self,
        sandbox: &str,
        config: ContainerConfig,
    ) -> Result<ContainerId, RuntimeError> {
        let _image_use = self.image_use.read().await;
        let sandbox = self.ready_sandbox(sandbox)?;
        let root = if config.image_id == PAUSE_IMAGE {
            RootFs::of_pause()
        } else {
            RootFs::of_image(&*self.find_image(&config.image_id)?, &config.image)
        };
        self.create_with_root(sandbox, config, root).await
    }

    /// Creates a container with the given files.
    pub(super) async fn create_with_root(
        &self,
        sandbox: Arc<SandboxRecord>,
        config: ContainerConfig,
        root: RootFs,
    ) -> Result<ContainerId, RuntimeError> {
        let this = self.shared()?;
        let record = blocking(move || this.create_container_files(&sandbox, config, root)).await?;

        let id = record.id.clone();
        let pod_uid = record.pod_uid.clone();
        self.lock().containers.insert(
            id.clone(),
            ContainerEntry {
                record,
                phase: ContainerPhase::Created,
            },
        );
        self.notify_changed(&pod_uid);
        Ok(ContainerId(id))
    }

    /// Returns this runtime for a task or a thread.
    pub(super) fn shared(&self) -> Result<Arc<EmbeddedRuntime>, RuntimeError> {
        let stopped =
            || RuntimeError::Internal("the container runtime is shutting down".to_owned());
        self.weak_self.upgrade().ok_or_else(stopped)
    }

    pub(super) fn find_image(&self, reference: &str) -> Result<Arc<ImageRecord>, RuntimeError> {
        let image = self
            .config
            .images
            .find(reference)
            .map_err(|error| error.into_runtime(reference))?;
        image.ok_or_else(|| RuntimeError::NotFound {
            what: format!("image {reference:?}"),
        })
    }

    /// Finds the images among the mounts, and sets the paths in `dir` at which the shim provides
    /// them.
    fn image_volumes(
        &self,
        dir: &Path,
        mounts: &mut [cri::Mount],
    ) -> Result<Vec<ImageVolume>, RuntimeError> {
        let mut volumes = Vec::new();
        for mount in mounts {
            let Some(cri::ImageMount {
                reference,
                sub_path,
            }) = mount.image.clone()
            else {
                continue;
            };
            let image = self.find_image(&reference)?;
            self.config.images.mark_used(&image.id, Timestamp::now());
            mount.host_path = dir.join(format!("image-{}", volumes.len()));
            let layers = image.layers.iter().rev().cloned().collect();
            volumes.push(ImageVolume {
                reference,
                id: image.id.clone(),
                layers,
                sub_path,
                source: mount.host_path.clone(),
            });
        }
        Ok(volumes)
    }

    fn create_container_files(
        &self,
        sandbox: &SandboxRecord,
        mut config: ContainerConfig,
        mut image: RootFs,
    ) -> Result<ContainerRecord, RuntimeError> {
        let id = image.container_id.clone();
        let cgroup_path = format!("{}/{id}", sandbox.cgroup_path);

        // Complete and validate the configuration before anything is written.
        let edits = cdi::resolve(&config.cdi_devices)?;
        edits.configure(&mut config)?;
        oci_spec::check_mounts(&config)?;
        let mut process = oci_spec::process_spec(&config, &image.run, &sandbox.kernel_hostname())?;
        if sandbox.user_namespace.is_some() {
            user_namespace::check(&config, &process)?;
        }

        let dir = self.paths.container(&id);
        let volumes = if image.purpose.is_build_step() {
            std::mem::take(&mut image.volumes)
        } else {
            self.image_volumes(&dir, &mut config.mounts)?
        };
        process.seccomp = self.seccomp_filters(&config, &process, &id)?;
        if !config.security.privileged && !config.security.app_armor_unconfined {
            process.app_armor_profile = crate::app_armor::ensure_loaded()
                .map_err(internal("cannot load the AppArmor profile"))?;
        }

        let record = ContainerRecord {
            sandbox: sandbox.id.clone(),
            pod_uid: sandbox.pod_uid.clone(),
            name: config.name.clone(),
            attempt: config.attempt,
            image: image.name.clone(),
            image_id: image.id.clone(),
            image_digest: image.digest.clone(),
            is_build_step: image.purpose.is_build_step(),
            volume_images: volumes.iter().map(|volume| volume.id.clone()).collect(),
            log_path: config.log_path.clone(),
            labels: config.labels.clone(),
            cgroup_path: cgroup_path.clone(),
            stop_signal: config
                .process
                .stop_signal
                .unwrap_or_else(|| signal_number(&image.run.stop_signal)),
            created_at: Timestamp::now(),
            id,
        };

        let outcome = edits
            .add_device_nodes(&mut config, &dir, &process, sandbox.user_namespace)
            .map_err(RuntimeError::from)
            .and_then(|()| {
                self.write_bundle(
                    sandbox,
                    (&config, &edits),
                    &image,
                    volumes,
                    process,
                    &record,
                )
            });
        if let Err(error) = outcome {
            if let Err(error) = hostfs::mounts::unmount_below(&dir).and_then(|()| remove_tree(&dir))
            {
                tracing::debug!(?dir, %error, "cannot remove an incomplete container; leaving it");
            }
            if let Err(error) = self.cgroups.remove(&cgroup_path) {
                tracing::warn!(cgroup_path, %error, "cannot remove an unused cgroup; leaving it");
            }
            return Err(error);
        }

        self.config.images.mark_used(&image.id, Timestamp::now());
        Ok(record)
    }

    /// Creates the container's cgroup, and writes the files from which its shim starts it.
    fn write_bundle(
        &self,
        sandbox: &SandboxRecord,
        (config, edits): (&ContainerConfig, &ContainerEdits),
        image: &RootFs,
        image_volumes: Vec<ImageVolume>,
        process: ProcessSpec,
        record: &ContainerRecord,
    ) -> Result<(), RuntimeError> {
        let dir = self.paths.container(&record.id);
        let failed = || internal("cannot write the container directory");
        for part in ["rootfs", "upper", "work"] {
            fs::create_dir_all(dir.join(part)).map_err(failed())?;
        }

        // Root in a user namespace owns the device nodes of its image, so it must not be able to
        // use them.
        let all_devices = config.security.privileged && sandbox.user_namespace.is_none();
        let devices = if all_devices {
            None
        } else {
            Some(config.devices.as_slice())
        };
        self.cgroups
            .create_container(&record.cgroup_path, &config.resources, devices)?;
        if !config.process.single_process_oom_kill {
            self.cgroups.kill_together(&record.cgroup_path);
        }
        if let Some(parent) = config.log_path.parent() {
            fs::create_dir_all(parent).map_err(internal("cannot create the log directory"))?;
        }

        // Write the OCI spec for libcontainer.
        let sandbox_dir = self.paths.sandbox(&sandbox.id);
        let pid_namespace = self.pid_namespace(sandbox, config.target_container.as_deref())?;
        let procfs = match &pid_namespace {
            PidNamespace::New | PidNamespace::Host => None,
            PidNamespace::Pod(path) => Some(path.with_file_name(bundle::PROCFS_DIR)),
            PidNamespace::Container(_) => Some(dir.join(bundle::PROCFS_DIR)),
        };
        let own_pid_namespace = pid_namespace == PidNamespace::New;
        let mut runtime_spec = oci_spec::runtime_spec(
            config,
            sandbox,
            &sandbox_dir,
            &record.cgroup_path,
            own_pid_namespace,
            procfs.as_deref(),
        );
        edits.complete_spec(&mut runtime_spec);
        if image.purpose
            == (Purpose::BuildStep {
                without_network: true,
            })
        {
            oci_spec::unshare_network(&mut runtime_spec);
        }
        cdi::hooks::save_poststop(&dir, edits.hooks()).map_err(failed())?;
        write(&dir.join("config.json"), &runtime_spec).map_err(failed())?;

        let shim_config = ShimConfig {
            layers: image.layers.clone(),
            layers_dir: self.config.images.layers_dir(),
            declared_volumes: image.run.volumes.keys().map(PathBuf::from).collect(),
            image_volumes,
            process,
            cgroups: self.cgroups.dirs(&record.cgroup_path),
            cgroup_path: record.cgroup_path.clone(),
            oom_score_adj: config.resources.oom_score_adj,
            log_path: config.log_path.clone(),
            stdin: config.stdin,
            stdin_once: config.stdin_once,
            foreground: config.process.foreground,
            shared_mounts: config
                .mounts
                .iter()
                .any(|mount| mount.propagation == MountPropagation::Bidirectional),
            host_dev: oci_spec::host_dev(config),
            pid_namespace,
            read_only_root: config.security.read_only_root,
            read_only_cgroups: oci_spec::protects_cgroups(config),
            image_devices: all_devices,
            user_namespace: sandbox.user_namespace.map(|ids| UserNamespace {
                path: self.paths.namespaces_dir(&sandbox.id).join("user"),
                ids,
            }),
            boot_id: self.boot_id.clone(),
            purpose: image.purpose,
        };
        let task_file = prepare_task_file(&dir, image.purpose).map_err(failed())?;
        write(&task_file, &shim_config).map_err(failed())?;

        // Save the record last: a restarted agent deletes directories without a record.
        self.paths.save_container(record).map_err(failed())
    }

    /// Changes the limits of a pod, and the limits of its container unless the container has
    /// exited.
    ///
    /// # Errors
    /// If the container uses more memory than its new limit, among others. The caller tries again
    /// later.
    pub(super) async fn resize_container_inner(
        &self,
        id: &str,
        container: CgroupResources,
        pod: CgroupResources,
    ) -> Result<(), RuntimeError> {
        let record = self.container(id)?.record;
        let cgroups = self.cgroups.clone();
        let path = record.cgroup_path;
        let pod_shares = pod.cpu_shares;
        let exited = self.exited_cgroups(&record.pod_uid);

        blocking(move || {
            let pod_path = path.rsplit_once('/').map_or("", |(parent, _)| parent);
            for exited_path in &exited {
                cgroups.remove_cpu_limit(exited_path)?;
            }
            if exited.contains(&path) {
                return Ok(cgroups.set_limits(pod_path, &pod)?);
            }

            // A container's limit must not exceed the pod's. So try the pod's limit first (right
            // when growing); if that fails, set it again after the container's (right when
            // shrinking).
            let first_attempt = cgroups.set_limits(pod_path, &pod);
            cgroups.set_limits(&path, &container)?;
            if first_attempt.is_err() {
                cgroups.set_limits(pod_path, &pod)?;
            }
            Ok(())
        })
        .await?;

        // Record the pod's new CPU shares, which count towards the weight of its QoS class.
        let resized = self
            .lock()
            .sandboxes
            .get_mut(&record.sandbox)
            .map(|sandbox| {
                sandbox.cpu_shares = pod_shares.unwrap_or(0);
                sandbox.clone()
            });
        if let Some(sandbox) = resized
            && let Err(error) = self.paths.save_sandbox(&sandbox)
        {
            tracing::warn!(container = id, %error, "cannot save the CPU shares of a pod");
        }
        self.update_class_weights().await;
        Ok(())
    }

    /// Returns the cgroups of a pod's exited containers, which stay until the containers are
    /// removed.
    fn exited_cgroups(&self, pod_uid: &str) -> Vec<String> {
        let state = self.lock();
        let containers = state
            .containers
            .values()
            .filter(|container| container.record.pod_uid == pod_uid);
        let exited =
            containers.filter(|container| matches!(container.phase, ContainerPhase::Exited { .. }));
        exited
            .map(|container| container.record.cgroup_path.clone())
            .collect()
    }

    /// Returns the PID namespace of a new container. `target` is the name of the container whose
    /// namespace it joins.
    fn pid_namespace(
        &self,
        sandbox: &SandboxRecord,
        target: Option<&str>,
    ) -> Result<PidNamespace, RuntimeError> {
        if sandbox.host_pid {
            return Ok(PidNamespace::Host);
        }
        if sandbox.share_pid {
            return Ok(PidNamespace::Pod(
                self.paths.namespaces_dir(&sandbox.id).join("pid"),
            ));
        }
        let Some(target) = target else {
            return Ok(PidNamespace::New);
        };

        let state = self.lock();
        let running = state.containers.values().find(|container| {
            container.record.sandbox == sandbox.id
                && container.record.name == target
                && container.is_running()
        });
        running
            .map(|container| PidNamespace::Container(self.paths.container(&container.record.id)))
            .ok_or_else(|| {
                RuntimeError::InvalidConfig(format!("target container {target:?} is not running"))
            })
    }

    fn seccomp_filters(
        &self,
        config: &ContainerConfig,
        process: &ProcessSpec,
        id: &str,
    ) -> Result<Vec<PathBuf>, RuntimeError> {
        if config.security.privileged {
            return Ok(Vec::new());
        }

        let filters = match &config.security.seccomp {
            SeccompMode::Unconfined => return Ok(Vec::new()),
            SeccompMode::RuntimeDefault => {
                seccomp::runtime_default(&self.paths.seccomp(), process.capabilities)
            }
            SeccompMode::Localhost(path) => {
                seccomp::from_profile(&self.paths.container(id), path, "profile")
            }
        };
        filters.map_err(|error| RuntimeError::InvalidConfig(error.to_string()))
    }

    /// Starts a created container.
    pub(super) async fn start_container_inner(&self, id: &str) -> Result<(), RuntimeError> {
        match self.container(id)?.phase {
            ContainerPhase::Created => {}
            ContainerPhase::Running { .. } => return Ok(()),
            ContainerPhase::Exited { .. } => {
                return Err(RuntimeError::InvalidConfig(format!(
                    "container {id} has already exited"
                )));
            }
        }

        let outcome = self.request_start(id).await.map(drop);
        self.update_phase(id, None);
        match self.container(id)?.phase {
            ContainerPhase::Created if outcome.is_err() => outcome,
            ContainerPhase::Created | ContainerPhase::Running { .. } => {
                self.watch_exit(id.to_owned());
                Ok(())
            }
            ContainerPhase::Exited { exited, .. } => match exited.start_error {
                Some(message) => Err(RuntimeError::Start(message)),
                None => Ok(()),
            },
        }
    }

    /// Asks the container's shim to start it, and launches the shim if there is none. A previous
    /// agent may have launched it already: a second shim would disturb the running container.
    pub(super) async fn request_start(&self, id: &str) -> Result<ShimConnection, RuntimeError> {
        let dir = self.paths.container(id);
        let mut response = shim_client::request(&dir, FrameType::Start, b"").await;
        let is_absent = matches!(&response, Err(error) if error.is_absent());
        if is_absent && self.paths.phase(id, &self.boot_id) == Some(ContainerPhase::Created) {
            let this = self.shared()?;
            let shim_dir = dir.clone();
            blocking(move || {
                this.zygote
                    .start_shim(&shim_dir)
                    .map_err(internal("cannot start the container's shim"))
            })
            .await?;
            response = shim_client::request(&dir, FrameType::Start, b"").await;
        }

        match response {
            Ok(connection) => Ok(connection),
            Err(ShimError::Refused(text)) => Err(RuntimeError::Start(text)),
            Err(error) => Err(error.into()),
        }
    }

    /// Updates the container's phase from its files and reports a change. `exit_code` comes from
    /// the shim's connection, because on a full disk the shim cannot write the exit record.
    pub(super) fn update_phase(&self, id: &str, exit_code: Option<i32>) {
        let Ok(container) = self.container(id) else {
            return;
        };
        let phase = match (self.paths.phase(id, &self.boot_id), exit_code) {
            (Some(phase @ ContainerPhase::Exited { .. }), _) | (Some(phase), None) => phase,
            (_, Some(code)) => self.record_exit(&container.record, code, false),
            (None, None) => self.handle_lost_shim(&container.record),
        };
        self.set_phase(&container, phase);
    }

    /// Stores a container's phase and reports a change.
    pub(super) fn set_phase(&self, container: &ContainerEntry, phase: ContainerPhase) {
        if phase == container.phase {
            return;
        }

        self.remove_task_file(&container.record.id, &phase);
        if let Some(entry) = self.lock().containers.get_mut(&container.record.id) {
            entry.phase = phase;
        }
        self.notify_changed(&container.record.pod_uid);
    }

    /// Removes the configuration of a container's shim once the shim has read it, because its
    /// environment can have Secrets.
    pub(super) fn remove_task_file(&self, id: &str, phase: &ContainerPhase) {
        if *phase != ContainerPhase::Created {
            let path = self.paths.container(id).join(bundle::TASK_FILE);
            if let Err(error) = atomic_file::ignore_not_found(fs::remove_file(&path)) {
                tracing::warn!(?path, %error, "cannot remove a task file; the next agent retries");
            }
        }
    }

    /// Kills the remaining processes of a container whose shim is lost, and records it as exited.
    pub(super) fn handle_lost_shim(&self, record: &ContainerRecord) -> ContainerPhase {
        self.cgroups.kill(&record.cgroup_path);
        self.record_exit(record, 128 + libc::SIGKILL, true)
    }

    /// Writes the exit record that the shim did not write, and returns the new phase. On a full
    /// disk, only this agent knows the exit code.
    pub(super) fn record_exit(
        &self,
        record: &ContainerRecord,
        code: i32,
        lost: bool,
    ) -> ContainerPhase {
        let dir = self.paths.container(&record.id);
        let started: Option<bundle::StartRecord> =
            super::metadata::read(&dir.join(bundle::STARTED_FILE));
        let exited = ExitRecord {
            lost,
            ..ExitRecord::now(code)
        };
        if let Err(error) = write(&dir.join(bundle::EXITED_FILE), &exited) {
            tracing::warn!(container = record.id, %error, "cannot write the exit record of a container");
        }

        ContainerPhase::Exited {
            started_at: started.map(|started| started.at),
            exited,
        }
    }

    /// Starts a task that waits until a running container exits.
    pub(super) fn watch_exit(&self, id: String) {
        let this = self.weak_self.clone();
        let dir = self.paths.container(&id);
        tokio::spawn(hostfs::blocking::may_block(async move {
            loop {
                // If the connection broke, `update_phase` finds the phase in the container's files.
                let exit_code = shim_client::wait(&dir).await;
                let Some(this) = this.upgrade() else { return };
                this.update_phase(&id, exit_code);
                if !this.is_running(&id) {
                    break;
                }
                drop(this);
                // A killed shim closes its socket shortly before its process disappears: check
                // again.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            cdi::hooks::run_poststop(&dir, &id).await;
        }));
    }

    /// Makes the shim reopen the log file after a log rotation.
    pub(super) async fn reopen_log_inner(&self, id: &str) -> Result<(), RuntimeError> {
        let dir = self.running_dir(id)?;
        shim_client::request(&dir, FrameType::ReopenLog, b"").await?;
        Ok(())
    }

    /// Returns the directory of a running container, or an error if it is not running.
    pub(super) fn running_dir(&self, id: &str) -> Result<PathBuf, RuntimeError> {
        match self.container(id)?.phase {
            ContainerPhase::Running { .. } => Ok(self.paths.container(id)),
            _ => Err(streaming::container_exited_error()),
        }
    }

    pub(super) fn container(&self, id: &str) -> Result<ContainerEntry, RuntimeError> {
        let entry = self.lock().containers.get(id).cloned();
        entry.ok_or_else(|| RuntimeError::NotFound {
            what: format!("container {id}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_signal_is_parsed_from_name_or_number() {
        for (name, expected) in [
            ("", libc::SIGTERM),
            ("SIGQUIT", libc::SIGQUIT),
            ("quit", libc::SIGQUIT),
            ("9", libc::SIGKILL),
            ("SIGRTMIN+3", libc::SIGRTMIN() + 3),
            ("99", libc::SIGTERM),
        ] {
            assert_eq!(signal_number(name), expected, "{name:?}");
        }
    }

    #[test]
    fn exit_reasons_match_kubernetes() {
        let exited = |code, oom_killed, start_error: Option<&str>, lost| {
            let exited = ExitRecord {
                code,
                at: 0,
                oom_killed,
                start_error: start_error.map(str::to_owned),
                lost,
            };
            match state(&ContainerPhase::Exited {
                started_at: None,
                exited,
            }) {
                ContainerState::Exited { reason, .. } => reason,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(exited(0, false, None, false), "Completed");
        assert_eq!(exited(1, false, None, false), "Error");
        assert_eq!(exited(137, true, None, false), "OOMKilled");
        assert_eq!(
            exited(128, false, Some("no such file"), false),
            "StartError"
        );
        assert_eq!(exited(137, false, None, true), "ContainerStatusUnknown");
    }
}
