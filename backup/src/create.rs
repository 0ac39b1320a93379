//! Creates a backup: reads the images, then the volumes group by group, and then writes the
//! manifest.
//!
//! A *group* consists of the volumes that must show the same moment. Their node *freezes* them,
//! which makes writes wait, only while it lists their files. The files are read afterwards, and the
//! group is listed again if a file has changed by then.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::size::human_size;
use api_typed::storage::bound_volume_name;
use backup_core::image::Selected;
use backup_core::manifest::{ClusterId, Manifest, VolumeBackup};
use backup_core::retention::Retention;
use backup_core::selection::{Group, ephemeral, groups, is_excluded};
use bytes::Bytes;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use parking_lot::Mutex;
use tracing::{debug, error_span, warn};
use transfer::Size;

use crate::chunk_reader::read_chunks;
use crate::cluster::{Cluster, MOVING_FROM, claim_name, require_no_takeover, volume_id};
use crate::image_data;
use crate::namespace_lock::locked_backups;
use crate::registry::{ClusterRegistry, Registry};
use crate::repository::{Archived, Backup, Damaged, Files, REPAIR_ADVICE, Repository, Verifier};

/// Maximum number of times that a group is listed. The first attempt succeeds if no pod writes. The
/// second attempt succeeds unless a pod renames a directory and changes its files at the wrong
/// moment.
const MAX_ATTEMPTS: usize = 4;
/// Maximum number of times that a backup starts again because it has found damage. A damaged
/// directory hides the damage below it until it is stored again.
const MAX_REPAIRS: usize = 3;

/// Connection to a node, which the readers of all files share.
struct Connection {
    client: transfer::Client,
    /// First error other than a changed file.
    error: Option<io::Error>,
}

/// Settings of a backup.
#[derive(Clone, Copy, Debug)]
pub struct CreateOptions {
    /// Maximum time for which writes to a volume wait.
    pub freeze_timeout: Duration,
    /// Backups of the cluster to keep; `None` keeps all.
    pub keep: Option<Retention>,
}

/// Backs up the objects, images and local volumes of a cluster.
///
/// `state` is a backup file of the store that was made at `time`, and `images` are the images that
/// it lists. If the storage refuses a write, this function frees the space of expired backups and
/// of the failed attempt, and tries once more.
///
/// # Errors
/// When the repository or the API fails. Volumes and images that cannot be read are listed in the
/// manifest instead.
pub fn create(
    cluster: &Cluster,
    identity: &ClusterId,
    repository: &mut Repository,
    (state, images, time): (Bytes, &[Selected], Timestamp),
    options: CreateOptions,
) -> Result<Backup> {
    let write = |repository: &mut Repository, has_lacked_data: bool| {
        let catalog = repository.catalog();
        repository.avoid_damage(has_lacked_data)?;
        let earlier = catalog.manifests();
        let mut manifest = Manifest {
            cluster: identity.clone(),
            ..Manifest::default()
        };
        // Images are first: they must still have the content that `state` lists.
        for image in images {
            let registry: Arc<dyn Registry> = Arc::new(ClusterRegistry::new(cluster, &image.name));
            let report =
                image_data::back_up(&registry, repository, image, time, &mut manifest, &earlier)?;
            (cluster.report)(&report);
        }

        read_volumes(
            cluster,
            repository,
            options.freeze_timeout,
            &mut manifest,
            &earlier,
        )?;
        require_data(repository, &manifest)?;
        repository.write_backup(state.clone(), manifest, time)
    };
    let attempt = |repository: &mut Repository| {
        for repairs in 0..MAX_REPAIRS {
            match write(repository, repairs > 0) {
                Err(error) if error.is::<Damaged>() => {
                    (cluster.report)(&format!("{error:#}; storing the data again"));
                }
                result => return result,
            }
        }
        write(repository, true).map_err(|error| anyhow!("{error:#}; {REPAIR_ADVICE}"))
    };

    repository.needed_by_restores = locked_backups(cluster)?;
    let backup = repository.write_or_free_space(identity, options.keep, attempt)?;
    if let Err(error) = repository.finish_repair() {
        warn!(%error, "cannot delete the damaged packs; the next backup tries again");
    }

    // A restore may have begun meanwhile. An error leaves the earlier list, because the backup is
    // complete.
    match locked_backups(cluster) {
        Ok(ids) => repository.needed_by_restores = ids,
        Err(error) => {
            warn!(%error, "cannot list unfinished restores; using the list from before the backup")
        }
    }
    Ok(backup)
}

/// Writes all local volumes to the repository, and records each result in `manifest`.
fn read_volumes(
    cluster: &Cluster,
    repository: &mut Repository,
    freeze_timeout: Duration,
    manifest: &mut Manifest,
    earlier: &[&Manifest],
) -> Result<()> {
    let volumes = cluster.list::<PersistentVolume>(None)?;
    let claims = cluster.list(None)?;
    manifest.ephemeral = ephemeral(&claims);

    let pods = cluster.list(None)?;
    for group in groups(&volumes, &claims, &pods) {
        let _span = error_span!("backup", node = group.node).entered();
        let mut attempts = Vec::new();
        let result = read_group(cluster, repository, &group, freeze_timeout, &mut attempts);
        // A failure of the storage ends the backup. A failure of a node affects only this group.
        repository.check_writes()?;

        match result {
            Ok(backups) => {
                for (index, (volume, data)) in group.volumes.iter().zip(backups).enumerate() {
                    // Each attempt added one snapshot per volume, in the order of the group.
                    let volume_attempts = attempts.iter().skip(index).step_by(group.volumes.len());
                    let added = human_size(volume_attempts.map(Archived::added_bytes).sum());
                    (cluster.report)(&format!("backed up {}: {added} added", data.claim));
                    manifest.volumes.insert(volume.name().to_owned(), data);
                }
            }
            Err(error) => {
                for volume in &group.volumes {
                    (cluster.report)(&format!("cannot back up {}: {error:#}", claim_name(volume)));
                    manifest.add_failure(volume.name(), &format!("{error:#}"), earlier);
                }
            }
        }

        let used_trees: Vec<_> = manifest
            .volumes
            .values()
            .map(|data| data.tree.as_str())
            .collect();
        repository.delete_attempts(&attempts, &used_trees)?;
    }

    // Warn about the claims whose data a backup cannot contain.
    for claim in claims.iter().filter(|claim| !is_excluded(claim)) {
        let volume = volumes
            .iter()
            .find(|volume| Some(volume.name()) == bound_volume_name(claim));
        if volume.is_some_and(|volume| {
            node_of(volume).is_none() && !manifest.ephemeral.contains(volume.name())
        }) {
            (cluster.report)(&format!(
                "warning: the data of {} is not in the backup: it is not a local volume",
                claim.key()
            ));
        }
    }
    Ok(())
}

/// Fails unless the repository has the data of all volumes and images that were read.
fn require_data(repository: &mut Repository, manifest: &Manifest) -> Result<()> {
    // The backup skipped data that was in the index at its start, so check that this data still
    // exists.
    repository.reload()?;
    let mut verifier = Verifier::new(repository)?;

    // All parts are checked, so that the next attempt knows all damage.
    let mut result = Ok(());
    for (name, data) in &manifest.volumes {
        if !manifest.failed.contains_key(name) {
            let checked = verifier.check_volume(name, data).with_context(|| {
                format!("cannot find all data of {} in the repository", data.claim)
            });
            result = result.and(checked);
        }
    }
    for (name, data) in &manifest.images {
        if !manifest.failed_images.contains_key(name) {
            let checked = verifier
                .check_image(name, data)
                .with_context(|| format!("cannot find all data of image {name} in the repository"));
            result = result.and(checked);
        }
    }
    result
}

/// Reads the volumes of a group until no file changes between its listing and its read. Each
/// attempt reads only what the previous attempt lacks, and adds its snapshots to `attempts`.
fn read_group(
    cluster: &Cluster,
    repository: &mut Repository,
    group: &Group,
    freeze_timeout: Duration,
    attempts: &mut Vec<Archived>,
) -> Result<Vec<VolumeBackup>> {
    if let Some(volume) = group
        .volumes
        .iter()
        .find(|volume| volume.annotation(MOVING_FROM).is_some())
    {
        bail!(
            "{} is being moved; finish or cancel `orlop volume move`",
            claim_name(volume)
        );
    }
    for volume in &group.volumes {
        require_no_takeover(volume)?;
    }

    let connection = Arc::new(Mutex::new(Connection {
        client: cluster.connect(group.node)?,
        error: None,
    }));
    let ids: Vec<_> = group.volumes.iter().copied().map(volume_id).collect();
    for attempt in 1..=MAX_ATTEMPTS {
        let listings = connection.lock().client.list(&ids, freeze_timeout)?;
        let time = Timestamp::now();
        let mut backups = Vec::new();
        let mut is_complete = true;
        for (index, (volume, listing)) in group.volumes.iter().zip(listings).enumerate() {
            let sizes: Vec<_> = listing.entries.iter().map(|entry| entry.size).collect();
            let shared = connection.clone();
            let open = move |entry: usize| read_file(shared.clone(), index, entry, sizes[entry]);

            let files = Files {
                entries: listing.entries,
                open: Box::new(open),
            };
            let claim = claim_name(volume);
            let archived = repository.write_volume(volume.name(), &claim, time, files)?;
            is_complete &= archived.is_complete;

            let Size {
                bytes,
                journal_blocks,
                blocks_per_group,
                inodes_per_group,
            } = listing.size;
            backups.push(VolumeBackup {
                tree: archived.tree(),
                time,
                bytes,
                journal_blocks,
                blocks_per_group,
                inodes_per_group,
                claim,
            });
            attempts.push(archived);
            if let Some(error) = connection.lock().error.take() {
                return Err(error.into());
            }
        }

        if is_complete {
            return Ok(backups);
        }
        debug!(
            attempt,
            "files changed while they were read; the snapshot is incomplete"
        );
        repository.reload()?;
    }
    bail!("files have changed during each of {MAX_ATTEMPTS} attempts; try again")
}

/// Returns a reader for a file on a node. `volume` and `entry` are its indexes in the listing.
fn read_file(
    shared: Arc<Mutex<Connection>>,
    volume: usize,
    entry: usize,
    size: u64,
) -> Box<dyn Read + Send> {
    let mut received = 0;
    read_chunks(Box::new(move || {
        if received >= size {
            return Ok(Bytes::new());
        }

        let mut connection = shared.lock();
        // After the connection has failed, the remaining files fail without a request.
        if connection.error.is_none() {
            match connection.client.read(volume, entry, received) {
                Ok(Some(data)) => {
                    received += data.len() as u64;
                    return Ok(data.into());
                }
                // The file changed since it was listed. The next attempt reads it.
                Ok(None) => {}
                Err(error) => connection.error = Some(error),
            }
        }
        Err(io::Error::other("the file cannot be read"))
    }))
}
