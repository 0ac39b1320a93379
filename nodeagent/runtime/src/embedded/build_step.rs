//! Runs the commands of builds, each in a container of its own in the pod of the build.
//!
//! Such a container has no log, so that no secret is stored, and does not outlive its caller.

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use cri::build::{StepConfig, StepExit, StepMount, StepMountSource};
use cri::{CgroupResources, ContainerConfig, IdMapping, ImageMount, Mount, RuntimeError};
use futures::SinkExt;
use futures::channel::mpsc;
use image_store::{EMPTY_LAYER, ImageConfig};
use nix::mount::{MsFlags, mount};
use tokio::sync::oneshot;
use tracing::Instrument;

use super::metadata::{ContainerPhase, new_id};
use super::root_fs::RootFs;
use super::shim_client::{ShimConnection, ShimError, next_frame};
use super::{EmbeddedRuntime, blocking, internal};
use crate::shim::bundle::{ImageVolume, Purpose, TASK_FILE};
use crate::shim::protocol::FrameType;

/// Maximum time between the end of a command's output and the record of its exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// `oom_score_adj` of a command: if the node runs out of memory, the kernel kills builds first.
const OOM_SCORE_ADJ: i32 = 1000;

impl EmbeddedRuntime {
    /// Runs a command, and removes its container afterwards.
    pub(super) async fn run_build_step_inner(
        &self,
        sandbox: &str,
        step: StepConfig,
        files: Vec<Mount>,
        output: mpsc::Sender<Bytes>,
    ) -> Result<StepExit, RuntimeError> {
        let this = self.shared()?;
        let sandbox = sandbox.to_owned();
        let (mut sender, outcome) = oneshot::channel();

        // A task of its own removes the container even if the caller stops waiting.
        let task = async move {
            let id = new_id();
            let changes = step.changes.clone();
            let run = async {
                let connection = this.start_step(&id, &sandbox, step, files).await?;
                tokio::select! {
                    exit = this.finish_step(&id, connection, output, &changes) => exit,
                    () = sender.closed() => Err(RuntimeError::Internal("the build was cancelled".to_owned())),
                }
            };
            let result = run.await;
            this.remove_step(&id).await;
            // Fails if the caller has stopped waiting.
            let _ = sender.send(result);
        };
        tokio::spawn(hostfs::blocking::may_block(task.in_current_span()));
        outcome.await.map_err(internal("cannot run the command"))?
    }

    /// Removes the containers of all commands. The builds of a previous agent have ended with it.
    pub(super) async fn remove_build_steps(&self) {
        for id in self.container_ids(|record| record.is_build_step) {
            self.remove_step(&id).await;
        }
    }

    async fn remove_step(&self, id: &str) {
        let dir = self.paths.container(id);
        // Without a record, there may still be the directory with the mounts.
        let remove_dir = move || {
            if !dir.exists() {
                return Ok(());
            }
            let removed =
                hostfs::mounts::unmount_below(&dir).and_then(|()| hostfs::remove_tree(&dir));
            removed.map_err(internal("cannot remove the container directory"))
        };

        let removed = async {
            self.remove_container_inner(id).await?;
            blocking(remove_dir).await
        };
        if let Err(error) = removed.await {
            tracing::warn!(container = id, %error, "cannot remove the container of a build step");
        }
    }

    /// Creates and starts the container. Returns the connection with its output.
    async fn start_step(
        &self,
        id: &str,
        sandbox: &str,
        step: StepConfig,
        files: Vec<Mount>,
    ) -> Result<ShimConnection, RuntimeError> {
        let sandbox = self.ready_sandbox(sandbox)?;
        let dir = self.paths.container(id);
        let empty = self.config.images.layers_dir().join(EMPTY_LAYER);

        let mut root = RootFs {
            container_id: id.to_owned(),
            layers: topmost_first(&step.layers, &empty),
            run: ImageConfig {
                user: step.user,
                ..ImageConfig::default()
            },
            purpose: Purpose::BuildStep {
                without_network: step.without_network,
            },
            ..RootFs::default()
        };
        let mut config = ContainerConfig {
            name: format!("step-{id}"),
            command: step.args.into_iter().map(Into::into).collect(),
            working_dir: Some(step.working_dir),
            env: step
                .env
                .into_iter()
                .map(|(name, value)| (name, value.into()))
                .collect(),
            mounts: files,
            log_path: "/dev/null".into(),
            resources: CgroupResources {
                oom_score_adj: Some(OOM_SCORE_ADJ),
                ..CgroupResources::default()
            },
            ..ContainerConfig::default()
        };

        // Prepare the source of each mount in the container's directory.
        let ids = sandbox.user_namespace;
        let (config, root) = blocking(move || {
            for (index, StepMount { source, target }) in step.mounts.into_iter().enumerate() {
                let path = dir.join(format!("mount-{index}"));
                if let StepMountSource::Layers { layers, sub_path } = &source {
                    root.volumes.push(ImageVolume {
                        reference: target.display().to_string(),
                        id: String::new(),
                        layers: topmost_first(layers, &empty),
                        sub_path: sub_path.clone(),
                        source: path.clone(),
                    });
                }
                let context = format!("cannot prepare the mount at {}", target.display());
                config
                    .mounts
                    .push(prepare_mount(source, target, path, ids).map_err(internal(&context))?);
            }
            Ok((config, root))
        })
        .await?;

        self.create_with_root(sandbox, config, root).await?;
        let started = self.request_start(id).await;
        self.update_phase(id, None);
        if started.is_ok() {
            self.watch_exit(id.to_owned());
        }
        started
    }

    /// Forwards the output until the command has exited. If it has succeeded, moves its upper
    /// directory to `changes`.
    async fn finish_step(
        &self,
        id: &str,
        mut connection: ShimConnection,
        mut output: mpsc::Sender<Bytes>,
        changes: &Path,
    ) -> Result<StepExit, RuntimeError> {
        loop {
            match next_frame(&mut connection.stream, &mut connection.rest)
                .await
                .map_err(ShimError::from)?
            {
                // Fails if the caller needs no more output.
                Some((FrameType::Stdout | FrameType::Stderr, bytes)) => {
                    let _ = output.send(bytes.into()).await;
                }
                Some((FrameType::Exit, _)) | None => break,
                Some(_) => {}
            }
        }

        self.wait_for_exit(id, EXIT_TIMEOUT).await;
        let exit = match self.container(id)?.phase {
            ContainerPhase::Exited { exited, .. } if !exited.lost => StepExit {
                code: exited.code,
                oom_killed: exited.oom_killed,
            },
            _ => {
                return Err(RuntimeError::Internal(
                    "the shim of the command has exited unexpectedly".to_owned(),
                ));
            }
        };

        if exit.code == 0 {
            let upper = self.paths.container(id).join("upper");
            fs::rename(upper, changes).map_err(internal(
                "cannot keep the files that the command has written",
            ))?;
        }
        Ok(exit)
    }
}

/// Returns the layers as overlayfs needs them: topmost first, at least one, and none twice.
fn topmost_first(layers: &[PathBuf], empty: &Path) -> Vec<String> {
    if layers.is_empty() {
        return vec![empty.to_string_lossy().into_owned()];
    }

    let mut ordered = Vec::new();
    for layer in layers.iter().rev() {
        let layer = layer.to_string_lossy().into_owned();
        if !ordered.contains(&layer) {
            ordered.push(layer);
        }
    }
    ordered
}

/// Creates the source of a mount at `path`, in the container's directory, if it needs one.
fn prepare_mount(
    source: StepMountSource,
    target: PathBuf,
    path: PathBuf,
    ids: Option<IdMapping>,
) -> io::Result<Mount> {
    let mut mount = Mount::bind(path.clone(), target, true);
    match source {
        StepMountSource::Path { path, read_only } => {
            mount.host_path = path;
            mount.read_only = read_only;
        }
        StepMountSource::Layers { sub_path, .. } => {
            mount.image = Some(ImageMount {
                reference: String::new(),
                sub_path,
            });
        }
        StepMountSource::Secret {
            data,
            uid,
            gid,
            mode,
        } => {
            mount_tmpfs(&path, "mode=0700")?;
            mount.host_path = path.join("secret");
            fs::write(&mount.host_path, data)?;
            chown(
                &mount.host_path,
                Some(to_host(uid, ids)?),
                Some(to_host(gid, ids)?),
            )?;
            fs::set_permissions(&mount.host_path, fs::Permissions::from_mode(mode & 0o777))?;
        }
        StepMountSource::Tmpfs { size } => {
            let root = to_host(0, ids)?;
            let size = size.map(|size| format!(",size={size}")).unwrap_or_default();
            mount_tmpfs(&path, &format!("mode=1777,uid={root},gid={root}{size}"))?;
            mount.read_only = false;
        }
    }
    Ok(mount)
}

/// Returns where to write the task file of the container in `dir`. The task file of a build step
/// stays in memory, behind a symlink, because its environment can have secrets.
pub(super) fn prepare_task_file(dir: &Path, purpose: Purpose) -> io::Result<PathBuf> {
    if !purpose.is_build_step() {
        return Ok(dir.join(TASK_FILE));
    }

    let memory = Path::new("task");
    mount_tmpfs(&dir.join(memory), "mode=0700")?;
    symlink(memory.join(TASK_FILE), dir.join(TASK_FILE))?;
    Ok(dir.join(memory).join(TASK_FILE))
}

fn mount_tmpfs(path: &Path, options: &str) -> io::Result<()> {
    fs::create_dir_all(path)?;
    Ok(mount(
        Some("tmpfs"),
        path,
        Some("tmpfs"),
        MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
        Some(options),
    )?)
}

/// Converts a user or group id of the build to the id on the host.
fn to_host(id: u32, ids: Option<IdMapping>) -> io::Result<u32> {
    let Some(ids) = ids else {
        return Ok(id);
    };
    ids.to_host(id).ok_or_else(|| {
        io::Error::other(format!(
            "a build has only the users and groups 0 to {}, not {id}",
            IdMapping::LENGTH - 1
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlay_gets_each_layer_once_and_never_none() {
        let layers = ["/a", "/b", "/a"].map(PathBuf::from);
        assert_eq!(topmost_first(&layers, Path::new("/empty")), ["/a", "/b"]);
        assert_eq!(topmost_first(&[], Path::new("/empty")), ["/empty"]);
    }
}
