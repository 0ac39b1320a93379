//! Compares one project directory with its claim, and copies the difference.
//!
//! Reading a claim needs a pod. To keep a deployment without changes quick, the App remembers a
//! *fingerprint*: a keyed hash of the local files, of the version, and of the identity of the data.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use api_typed::app::AppObjects;
use api_typed::backup::data_identity;
use api_typed::object::Object as _;
use api_typed::storage::{selected_node, volume_name};
use api_typed::volume_transfer::IMPORTING;
use compose_core::seeded_claims::{claim_layout, seed_digest, seed_record};
use compose_core::{Cluster, HashedSecret, LocalPath, MountSource};
use compose_model::Project;
use directory_core::{ANY_VERSION, Choices, Current, Merge, NO_VERSION, Record, Tree, Version};
use image_commands::pack::PackedImage;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kubectl::report;
use oci::Digest;
use tokio::task::spawn_blocking;
use volume_files::claims;

use super::messages;
use super::volume::{self, Volume};
use crate::draft::{Deployment, Uploaded};
use crate::local_files::LocalFiles;
use crate::output::progress;

/// Size up to which each deployment reads all files. Beyond it, sizes and times show changes.
const ALWAYS_READ_BYTES: u64 = 64 << 20;

/// Arguments of a comparison.
pub struct Comparison<'a, 'b> {
    pub deployment: &'a Deployment<'b>,
    pub project: &'a Project,
    pub cluster: &'a Cluster,
    pub mount: &'a MountSource,
    /// Whether the claim gets its files in another way.
    pub is_filled: bool,
}

/// Result of a comparison.
pub struct ClaimCopy {
    pub mount: MountSource,
    /// Version to upload.
    pub next: Option<Version>,
    /// Paths that both sides have changed.
    pub conflicts: Vec<String>,
    /// Version that the pods name. `None` leaves them as they are.
    id: Option<String>,
    pub files: LocalFiles,
    /// The part of the fingerprint that describes the local files.
    summary: String,
}

/// Returns a text that changes when a claim can have lost versions.
fn identity(claim: &PersistentVolumeClaim) -> String {
    let volume = volume_name(claim).unwrap_or_default();
    let node = selected_node(claim).unwrap_or_default();
    format!("{} {volume} {node}", data_identity(&claim.metadata))
}

/// Without the key, those who can read the App could guess a password in a file.
fn fingerprint(
    deployment: &Deployment<'_>,
    claim: &PersistentVolumeClaim,
    id: &str,
    summary: &str,
) -> String {
    let data = BTreeMap::from([(identity(claim), summary.as_bytes().to_vec())]);
    HashedSecret::new(id, id, &deployment.state.hash_key, data).name
}

/// Returns the files with their summary, which is equal for equal checkouts of a small directory.
fn summarize(mut files: LocalFiles) -> Result<(LocalFiles, String)> {
    let is_small = files.bytes() <= ALWAYS_READ_BYTES;
    if is_small {
        files.hash(&Record::default())?;
    }
    let mut tree = files.checkout.files.clone();
    if is_small {
        for entry in tree.values_mut() {
            entry.mtime = 0;
        }
    }
    Ok((files, Digest::of(&serde_json::to_vec(&tree)?).to_string()))
}

// === impl Comparison ===

impl Comparison<'_, '_> {
    /// Decides what to copy. Changes no file.
    ///
    /// # Errors
    /// If the local files or the claim cannot be read.
    pub async fn run(self, files: LocalFiles) -> Result<ClaimCopy> {
        let name = &self.mount.claim;
        let (files, summary) = spawn_blocking(move || summarize(files)).await??;
        let mut copy = ClaimCopy {
            mount: self.mount.clone(),
            next: None,
            conflicts: Vec::new(),
            id: self.cluster.files_version(name).map(str::to_owned),
            files,
            summary,
        };
        let Some(claim) = self.cluster.bound_claim(name) else {
            return self.merge(copy, None).await;
        };
        // An interrupted move from Docker has locked the claim before its first version.
        if self.is_filled && claim.annotation(IMPORTING).is_some() {
            return self.merge(copy, None).await;
        }
        let choices = self.choices();
        if choices.local.is_empty()
            && choices.cluster.is_empty()
            && self.is_unchanged(claim, &mut copy)
        {
            return Ok(copy);
        }

        // After `compose down`, only the project knows the user of the service.
        let options = self.deployment.options()?;
        let outline = compose_core::translate(self.project, &options, &Default::default())?.spec;
        let mut service = None;
        for spec in self.cluster.previous.iter().chain([&outline]) {
            service = service.or(volume::service(&AppObjects::parse(spec)?, name));
        }

        let volume = Volume::open(
            &self.deployment.target,
            name,
            claim_layout(Some(claim)),
            service.as_ref(),
        )
        .await?;
        let merged = self.merge(copy, Some(&volume)).await;
        volume.close().await;
        merged.with_context(|| format!("cannot compare {} with the claim {name}", self.mount.name))
    }

    fn choices(&self) -> Choices {
        let flags = self.deployment.flags;
        let own = |paths: &[String]| {
            Vec::from_iter(
                paths
                    .iter()
                    .filter_map(|path| messages::path_in(self.mount, path)),
            )
        };
        Choices {
            local: own(&flags.use_local),
            cluster: own(&flags.use_cluster),
        }
    }

    /// Returns whether a claim was filled from an image of exactly these files.
    async fn is_seed_of(&self, claim: &PersistentVolumeClaim) -> Result<bool> {
        let Some(seed) = seed_digest(claim) else {
            return Ok(false);
        };
        let path = self.mount.path.clone();
        // A directory that cannot be packed has changed since it was packed.
        let packed = spawn_blocking(move || PackedImage::new(&path, "")).await?;
        Ok(packed.is_ok_and(|image| image.digest().as_str() == seed))
    }

    /// Returns whether the files are known to be deployed, without a look at the claim's files.
    fn is_unchanged(&self, claim: &PersistentVolumeClaim, copy: &mut ClaimCopy) -> bool {
        let Some(id) = &copy.id else {
            return false;
        };
        let last = self.deployment.record.directories.get(&self.mount.claim);
        for summary in [copy.summary.clone(), copy.summary_of_checkout()] {
            if last == Some(&fingerprint(self.deployment, claim, id, &summary)) {
                copy.summary = summary;
                return true;
            }
        }
        false
    }

    async fn merge(&self, mut copy: ClaimCopy, volume: Option<&Volume>) -> Result<ClaimCopy> {
        let claim = self.cluster.bound_claim(&self.mount.claim);
        let mut current = match volume {
            Some(volume) => volume.current().await?,
            None => Current {
                id: NO_VERSION.to_owned(),
                record: Record::default(),
            },
        };

        let record = current.record.clone();
        let project = self.project.directory.clone();
        let mut files = copy.files;
        let hashed = spawn_blocking(move || {
            if !files.is_file {
                files.checkout.git = files.git_statuses(&project);
                files.checkout.ignored = files.newly_ignored(&record);
            }
            files.hash(&record).map(|()| files)
        });
        copy.files = hashed.await??;

        // Docker leaves data that only root can read. Once it is in the cluster, nobody needs to.
        if let Err(error) = copy.files.check_readable() {
            if current.id == NO_VERSION && !self.is_filled && claim.and_then(seed_digest).is_none()
            {
                return Err(error);
            }
            report!("warning: changes are left out: {error}");
        }

        let checkout = &copy.files.checkout;
        let seeded = claim.filter(|claim| current.id == NO_VERSION && seed_digest(claim).is_some());
        let is_filled = match seeded {
            Some(claim) if !self.is_filled => self.is_seed_of(claim).await?,
            _ => self.is_filled,
        };
        let mut choices = self.choices();
        if is_filled {
            choices.cluster.push(String::new());
        }

        let choices = &choices;
        let paths = Merge {
            record: &current.record,
            checkout,
            choices,
        }
        .paths();
        let live = match volume {
            Some(volume) if !paths.is_empty() && (!is_filled || !choices.local.is_empty()) => {
                volume.observe(&paths).await?
            }
            _ => Tree::new(),
        };
        if let Some(claim) = seeded
            && !is_filled
        {
            current.record = seed_record(claim, &checkout.files, &live);
        }
        let merged = Merge {
            record: &current.record,
            checkout,
            choices,
        }
        .decide(&live);

        if !merged.absent.is_empty() {
            progress(
                self.deployment.flags,
                &messages::absent(self.mount, &merged.absent),
            );
            copy.summary = copy.summary_of_checkout();
        }
        copy.conflicts = merged.conflicts;
        let Some(record) = merged.record else {
            copy.id = Some(current.id);
            return Ok(copy);
        };

        // The same version gets the same ID, so that an upload can continue. After a restore it
        // needs another ID, so that the pods are replaced.
        let version = Version {
            parent: current.id,
            changes: merged.changes,
            record,
        };
        let mut id = Digest::of(&serde_json::to_vec(&version)?);
        if copy.id.as_deref() == Some(id.short()) {
            id = Digest::of(id.as_str().as_bytes());
        }
        copy.id = Some(id.short().to_owned());
        copy.next = Some(version);
        Ok(copy)
    }
}

// === impl ClaimCopy ===

impl ClaimCopy {
    /// Returns the input of the translation.
    pub fn local_path(&self) -> LocalPath {
        LocalPath::Claim {
            version: self.id.as_deref().unwrap_or(ANY_VERSION).to_owned(),
            is_file: self.files.is_file,
        }
    }

    /// Returns a summary that only this checkout has. It is for a checkout that lacks deployed
    /// files, because the same lack can be a deletion in another checkout.
    fn summary_of_checkout(&self) -> String {
        format!("{} {}", self.summary, self.files.checkout.id)
    }

    /// Uploads the next version, and remembers the fingerprint.
    ///
    /// # Errors
    /// If the claim cannot be created, or the upload fails.
    pub async fn copy(
        &self,
        deployment: &mut Deployment<'_>,
        objects: &AppObjects<'_>,
    ) -> Result<()> {
        let name = &self.mount.claim;
        let (Some(id), Some(entry)) = (&self.id, objects.claim(name)) else {
            return Ok(());
        };
        let target = &deployment.target;

        if let Some(version) = &self.next {
            progress(deployment.flags, &format!("Copying {}", self.mount.name));
            volume::make_room(target, entry, version).await?;
            let is_unused = claims::users(&target.client, &target.namespace, name)
                .await?
                .is_empty()
                && version.parent == NO_VERSION;
            let service = volume::service(objects, name);
            let volume =
                Volume::open(target, name, claim_layout(Some(entry)), service.as_ref()).await?;
            let uploaded = volume.upload(id, version, &self.files, is_unused).await;
            volume.close().await;
            uploaded?;
            deployment.uploaded.push(Uploaded {
                mount: self.mount.clone(),
                id: id.clone(),
            });
        }

        if let Some(claim) = claims::find(&target.client, &target.namespace, name).await? {
            let fingerprint = fingerprint(deployment, &claim, id, &self.summary);
            deployment
                .record
                .directories
                .insert(name.clone(), fingerprint);
        }
        Ok(())
    }
}
