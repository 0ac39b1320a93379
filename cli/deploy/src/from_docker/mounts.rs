//! Matches the mounts of Docker's containers with the claims of an App.
//!
//! They are matched by service and path, not by name. So named volumes, anonymous volumes and
//! directories follow one rule: a service finds at each path what it had there under Docker.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use api_typed::app::{AppObjects, PodOwner};
use api_typed::object::Object as _;
use compose_core::object_name;
use directory_core::DIRECTORY;
use k8s_openapi::api::core::v1::Container as PodContainer;
use kubectl::report;
use volume_files::archive::{Entry, Summary, Visitor};
use volume_files::import::measure;
use volume_files::volume::{Volume, find_container};

use super::engine::{Container, Engine, Mount};

/// Number of attempts to measure files that a running container changes.
const MEASURE_ATTEMPTS: u32 = 3;

/// Mount whose files are copied into a claim.
#[derive(Clone)]
pub struct Transfer {
    pub container: Container,
    pub mount: Mount,
    pub volume: Volume,
}

/// What happens with the mounts that can have data.
#[derive(Default)]
pub struct Matching {
    /// Ordered by claim, and in a claim with each directory before the directories in it.
    pub transfers: Vec<Transfer>,
    /// A sentence about each mount that is not copied.
    pub left_out: BTreeSet<String>,
}

/// Decides about each mount of the containers.
pub fn match_mounts(containers: &[Container], objects: &AppObjects<'_>) -> Matching {
    let mut matching = Matching::default();
    let mut candidates = Vec::new();
    for (index, container) in containers.iter().enumerate() {
        let service = container.service();
        let ordinal = containers
            .iter()
            .take(index)
            .filter(|other| other.service() == service)
            .count();
        let found = find_container(objects, &object_name(service));
        for mount in &container.mounts {
            let path = &mount.destination;
            if found.is_some_and(|(owner, _)| is_node_path(owner, mount)) {
                let reason = format!(
                    "it mounts {} of its node; unless that node is Docker's host, copy the files there",
                    mount.source.display()
                );
                matching.leave_out(container, mount, &reason);
                continue;
            }
            if mount.kind != "volume" && mount.kind != "bind" {
                continue;
            }

            let volume = found.and_then(|(owner, own)| {
                let volume = Volume::at(owner, own, path, ordinal)?;
                let is_copied =
                    mount.kind == "volume" || is_bind_copied(objects, own, mount, &volume);
                is_copied.then_some(volume)
            });
            match volume {
                Some(volume) => candidates.push(Transfer {
                    container: container.clone(),
                    mount: mount.clone(),
                    volume,
                }),
                None if mount.kind == "bind" && !mount.is_writable => {}
                None if mount.kind == "bind" => matching.leave_out(
                    container,
                    mount,
                    "the service gets what the project mounts there",
                ),
                None => matching.leave_out(container, mount, "the service has no claim there"),
            }
        }
    }

    // If containers share a volume, read from the container that covers the least of it.
    candidates.sort_by_cached_key(|transfer| {
        let Volume {
            claim, directory, ..
        } = &transfer.volume;
        (
            claim.clone(),
            directory.clone(),
            transfer.covered_paths().len(),
        )
    });
    for candidate in candidates {
        matching.add(candidate);
    }
    matching
}

/// Returns whether a bind mount has the data for `volume`. What a service only reads from the
/// project comes from the project, as in every deployment.
fn is_bind_copied(
    objects: &AppObjects<'_>,
    container: &PodContainer,
    mount: &Mount,
    volume: &Volume,
) -> bool {
    let mut own_mounts = container.volume_mounts.iter().flatten();
    let Some(own) = own_mounts.find(|own| Path::new(&own.mount_path) == mount.destination) else {
        return false;
    };

    let claim = objects.claim(&volume.claim);
    let is_project_path = claim.is_some_and(|claim| claim.annotation(DIRECTORY).is_some());
    !is_project_path || (mount.is_writable && own.read_only != Some(true))
}

fn is_node_path(owner: &PodOwner<'_>, mount: &Mount) -> bool {
    let mut paths = owner
        .volumes()
        .iter()
        .filter_map(|volume| volume.host_path.as_ref());
    paths.any(|host| Path::new(&host.path) == mount.source)
}

fn without_first_component(path: &Path) -> PathBuf {
    path.components().skip(1).collect()
}

// === impl Matching ===

impl Matching {
    /// Adds a transfer, unless an earlier transfer has its files or its destination.
    fn add(&mut self, transfer: Transfer) {
        let mut is_taken = false;
        for earlier in &self.transfers {
            if earlier.volume.claim == transfer.volume.claim
                && let Ok(rest) = transfer
                    .volume
                    .directory
                    .strip_prefix(&earlier.volume.directory)
            {
                let is_covered = earlier
                    .covered_paths()
                    .iter()
                    .any(|path| rest.starts_with(path));
                if earlier.mount.source.join(rest) == transfer.mount.source && !is_covered {
                    return;
                }
                is_taken |= rest.as_os_str().is_empty();
            }
        }

        if is_taken {
            let reason = "its claim gets the files of another container";
            self.leave_out(&transfer.container, &transfer.mount, reason);
        } else {
            self.transfers.push(transfer);
        }
    }

    fn leave_out(&mut self, container: &Container, mount: &Mount, reason: &str) {
        let path = mount.destination.display();
        self.left_out
            .insert(format!("do not copy {}:{path}: {reason}", container.name()));
    }
}

// === impl Transfer ===

impl Transfer {
    /// Returns the source as `docker cp` names it.
    pub fn label(&self) -> String {
        format!(
            "{}:{}",
            self.container.name(),
            self.mount.destination.display()
        )
    }

    /// Reads the files once. Docker has no other way to tell the size of every type of mount.
    pub async fn measure(&self, engine: &Engine) -> Result<Summary> {
        let mut attempt = 1;
        loop {
            let transfer = self.clone();
            let engine = engine.clone();
            match measure(Box::new(move |visit| transfer.read(&engine, visit))).await {
                Err(error)
                    if error.kind() == io::ErrorKind::InvalidData && attempt < MEASURE_ATTEMPTS =>
                {
                    report!("warning: {} is measured again: {error}", self.label());
                    attempt += 1;
                }
                result => return result.with_context(|| format!("cannot read {}", self.label())),
            }
        }
    }

    /// Visits the files of the mount, without the files of other mounts in it. Blocks.
    pub fn read(&self, engine: &Engine, visit: &mut Visitor<'_>) -> io::Result<()> {
        let covered = self.covered_paths();
        engine.read(
            &self.container.id,
            &self.mount.destination,
            &mut |entry, content| {
                let mut entry = Entry {
                    path: without_first_component(&entry.path),
                    ..entry.clone()
                };
                if entry.is_root() && !entry.kind.is_dir() {
                    return Err(io::Error::other(
                        "it is a file that the project lacks; copy it into the project's directory",
                    ));
                }
                if entry.kind.is_hard_link() {
                    entry.link = entry.link.as_deref().map(without_first_component);
                }

                // A mount point stays, without content: a read-only volume could not get it later.
                if covered.contains(&entry.path.as_path()) {
                    entry.size = 0;
                } else if covered.iter().any(|path| entry.path.starts_with(path)) {
                    return Ok(());
                }
                visit(&entry, content)
            },
        )
    }

    /// Returns the paths in the mount at which the container has other mounts.
    fn covered_paths(&self) -> Vec<&Path> {
        let others = self.container.mounts.iter();
        others
            .filter_map(|other| other.destination.strip_prefix(&self.mount.destination).ok())
            .filter(|path| !path.as_os_str().is_empty())
            .collect()
    }
}
