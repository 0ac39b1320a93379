//! Gives the volumes of a pod the project files that its annotations `files.orlop.dev/VOLUME` name
//! (docs/adr/091-project-directories.md).
//!
//! Pods that share a claim can name different versions during a release. The newest pod counts. So
//! the restart of an old container does not undo an edit, and the files return when the task of a
//! failed release ends.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_typed::annotations::CONTAINER_OPTIONS;
use api_typed::app::APP_LABEL;
use api_typed::container_options::PodOptions;
use api_typed::object::Object as _;
use client::core::event_correlator::EventType;
use directory_core::{
    FILES, FILES_PREFIX, Layout, NO_VERSION, NOT_REPLACED, PACKED, skipped_prefix,
};
use directory_store::{Store, Switched};
use k8s_openapi::api::core::v1::{Pod, Volume};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nodeagent_core::lifecycle::CreateContainerError;
use nodeagent_core::pod;

use super::volume_dir;
use crate::context::KubeletContext;
use crate::volume_manager::driver::{self, DriverError};

/// Time after which a pod stops waiting for a switch. The switch goes on, and the pod retries.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether a pod has volumes with project files.
pub(crate) fn are_used(pod: &Pod) -> bool {
    annotated_volumes(pod).next().is_some()
}

/// Prepares the volumes before a container is created. `others` are the node's other running pods.
pub(crate) async fn prepare(
    node: &KubeletContext,
    pod: &Pod,
    others: &[Arc<Pod>],
) -> Result<(), CreateContainerError> {
    for (volume, own) in annotated_volumes(pod) {
        let result = if own == PACKED && volume.secret.is_some() {
            let root = volume_dir(&node.pod_dir(pod.uid()), &volume.name);
            in_thread(root, |root| confined(root, directory_store::unpack)).await
        } else {
            let version = match newest_user(pod, volume, others) {
                Some((other, version)) if other.creation_timestamp() > pod.creation_timestamp() => {
                    version
                }
                _ => own,
            };
            switch(node, pod, volume, version).await
        };
        result.map_err(|error| {
            let name = &volume.name;
            CreateContainerError::Runtime(format!(
                "cannot put the deployed files into the volume {name:?}: {error}"
            ))
        })?;
    }
    Ok(())
}

/// Returns the claims of a pod that has stopped to the version of the pods that still use them.
pub(crate) async fn hand_over(node: &KubeletContext, pod: &Pod, others: &[Arc<Pod>]) {
    for (volume, own) in annotated_volumes(pod) {
        // A newer pod switches by itself, when it is ready to start.
        if let Some((other, version)) = newest_user(pod, volume, others)
            && version != own
            && other.creation_timestamp() <= pod.creation_timestamp()
            && let Err(error) = switch(node, pod, volume, version).await
        {
            tracing::warn!(
                volume = volume.name,
                %error,
                "cannot return the deployed files; the next container that starts will"
            );
        }
    }
}

/// Returns the volumes with project files, each with the value of its annotation.
fn annotated_volumes(pod: &Pod) -> impl Iterator<Item = (&Volume, &str)> {
    let volumes = pod::spec(pod).volumes.iter().flatten();
    volumes.filter_map(move |volume| {
        match pod.annotation(&format!("{FILES_PREFIX}{}", volume.name)) {
            Some(value) => Some((volume, value)),
            None if is_seeded(pod, volume) => Some((volume, NO_VERSION)),
            None => None,
        }
    })
}

/// Returns whether the pod of an App fills a claim from the image of a project directory. Earlier
/// versions of Orlop wrote such templates, and a rollback can return to them.
fn is_seeded(pod: &Pod, volume: &Volume) -> bool {
    if pod.label(APP_LABEL).is_none() || volume.persistent_volume_claim.is_none() {
        return false;
    }
    // With an invalid annotation, no container runs.
    let Some(Ok(options)) = pod.annotation(CONTAINER_OPTIONS).map(PodOptions::parse) else {
        return false;
    };

    for container in pod::all_containers(pod) {
        for mount in container.volume_mounts.iter().flatten() {
            if mount.name == volume.name
                && let Some(options) = options.0.get(&container.name)
                && let Some(seed) = options.seed.get(&mount.mount_path)
                && seed
                    .volume
                    .as_ref()
                    .is_some_and(|image| image.starts_with("files-"))
            {
                return true;
            }
        }
    }
    false
}

/// Returns the newest of `others` that has the same claim, and the version that it names.
fn newest_user<'a>(
    pod: &Pod,
    volume: &Volume,
    others: &'a [Arc<Pod>],
) -> Option<(&'a Pod, &'a str)> {
    let claim = volume.persistent_volume_claim.as_ref()?;
    let mut users = Vec::new();
    for other in others.iter().map(Arc::as_ref) {
        for (used, version) in annotated_volumes(other) {
            if other.namespace() == pod.namespace()
                && used.persistent_volume_claim.as_ref() == Some(claim)
            {
                users.push((other, version));
            }
        }
    }
    users
        .into_iter()
        .max_by_key(|(user, _)| user.creation_timestamp())
}

fn layout(pod: &Pod, volume: &Volume) -> Layout {
    let mut mounts =
        pod::all_containers(pod).flat_map(|container| container.volume_mounts.iter().flatten());
    let is_nested = mounts.any(|mount| {
        let path = Path::new(mount.sub_path.as_deref().unwrap_or_default());
        mount.name == volume.name && path.starts_with(FILES)
    });
    if is_nested {
        Layout::Nested
    } else {
        Layout::Flat
    }
}

async fn switch(
    node: &KubeletContext,
    pod: &Pod,
    volume: &Volume,
    version: &str,
) -> Result<(), DriverError> {
    let name = &volume.name;
    let root = match node.volumes.published(pod.uid(), name) {
        Some(published)
            if volume.persistent_volume_claim.is_some() && !published.request.volume.read_only =>
        {
            published.request.target.clone()
        }
        _ => return Err(io::Error::other("it is not a mounted, writable claim").into()),
    };

    let layout = layout(pod, volume);
    let target = version.to_owned();
    let switched = in_thread(root, move |root| {
        if Store::new(root, layout).is_at(&target)? {
            return Ok(Switched::Done(Default::default()));
        }
        confined(root, |root| {
            directory_store::switch(&Store::new(root, layout), &target)
        })
    });

    let message = match switched.await? {
        Switched::Done(skipped) if skipped.is_empty() => return Ok(()),
        Switched::Done(skipped) => format!(
            "{}{}",
            skipped_prefix(name, version),
            Vec::from_iter(skipped).join(", ")
        ),
        Switched::UnknownVersion => format!(
            "The volume {name:?} lacks the files of this release, as after a restore, so its \
             files stay; `orlop deploy` copies them again"
        ),
    };
    node.recorder
        .event(pod, EventType::Warning, NOT_REPLACED, message);
    Ok(())
}

/// Runs blocking work on a volume, which may not respond.
async fn in_thread<T: Send + 'static>(
    root: PathBuf,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, DriverError> {
    let key = root.join(FILES);
    let running = driver::blocking(&key, move || Ok(work(&root)?));
    match tokio::time::timeout(TIMEOUT, running).await {
        Ok(result) => result,
        Err(_) => Err(DriverError::Uncertain(format!(
            "it takes more than {TIMEOUT:?}"
        ))),
    }
}

/// Runs work in a thread whose root directory is the volume, mounted without devices. Containers
/// can replace any file with a link or a device at any time.
fn confined<T: Send>(
    volume: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send,
) -> io::Result<T> {
    hostnet::netns::run_on_new_thread(move || {
        let root = Path::new("/");
        let change = |path: &Path, flags: MsFlags| {
            mount(Some(path), path, None::<&str>, flags, None::<&str>)
        };
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
        change(root, MsFlags::MS_REC | MsFlags::MS_SLAVE)?;
        change(volume, MsFlags::MS_BIND)?;
        change(
            volume,
            MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_NODEV | MsFlags::MS_NOSUID,
        )?;
        rustix::process::chroot(volume)?;
        rustix::process::chdir(root)?;
        work(root)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn template_from_before_the_versions_names_no_version() {
        let seeds = [
            (json!({"volume": "files-a"}), Some(NO_VERSION)),
            (json!({}), None),
        ];
        for (seed, expected) in seeds {
            let options = json!({"web": {"seed": {"/a": seed}}}).to_string();
            let mounts = json!([{"name": "a", "mountPath": "/a"}]);
            let pod = json!({
                "metadata": {
                    "labels": {APP_LABEL: "shop"},
                    "annotations": {CONTAINER_OPTIONS: options},
                },
                "spec": {
                    "containers": [{"name": "web", "volumeMounts": mounts}],
                    "volumes": [{"name": "a", "persistentVolumeClaim": {"claimName": "a"}}],
                },
            });
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let version = annotated_volumes(&pod).next().map(|(_, version)| version);
            assert_eq!(version, expected);
        }
    }
}
