//! Brings the files and directories that a project mounts into the cluster
//! (docs/adr/091-project-directories.md).
//!
//! [`Directories::plan`] only reads. [`Directories::copy`] uploads, but no running service sees the
//! files before the revision that names them is rolled out.

mod claim;
mod messages;
pub mod skipped;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use api_typed::app::{AppObjects, AppSpec};
use command_plan::{Action, Object, Step};
use compose_core::{Cluster, LocalPath, MountSource};
use compose_model::Project;
use futures::future::join_all;
use image_commands::lookup;
use image_commands::pack::PackedImage;
use oci::ImageName;
use tokio::task::spawn_blocking;

use self::claim::{ClaimCopy, Comparison};
use crate::draft::Deployment;
use crate::local_files::{Carrier, LocalFiles};
use crate::output::progress;
use crate::watch::Root;

/// What a deployment does with the project paths.
#[derive(Default)]
pub struct Directories {
    /// Input of the translation.
    pub paths: BTreeMap<PathBuf, LocalPath>,
    images: Vec<Upload>,
    claims: Vec<ClaimCopy>,
}

/// Image with public, read-only files that the cluster lacks.
struct Upload {
    path: PathBuf,
    name: ImageName,
    image: PackedImage,
}

/// Returns whether a path is a read-only directory whose files the claim around it has.
fn is_part_of_claim(mount: &MountSource) -> bool {
    let Some(outer) = &mount.written_outer else {
        return false;
    };
    // A link can lead out of the claim.
    let mut between = mount
        .path
        .ancestors()
        .take_while(|path| *path != outer.as_path());
    !mount.is_written && between.all(|path| path.is_dir() && !path.is_symlink())
}

// === impl Directories ===

impl Directories {
    /// Compares the project paths with the cluster. The claims in `filled` get their files in
    /// another way, so the local files only count as deployed.
    ///
    /// # Errors
    /// If files cannot be read, or the user and a service have changed the same file.
    pub async fn plan(
        deployment: &Deployment<'_>,
        project: &Project,
        mounts: &[MountSource],
        cluster: &Cluster,
        filled: &BTreeSet<String>,
    ) -> Result<Self> {
        let mut plan = Self::default();
        let mut comparisons = Vec::new();
        for mount in mounts.iter().filter(|mount| !mount.stays_on_node(cluster)) {
            let path = mount.path.clone();
            let failed = || format!("cannot mount {}", mount.path.display());
            deployment.watcher.track(Root::Tree(path.clone()));
            if !path.try_exists().with_context(failed)? {
                plan.paths.insert(path, LocalPath::Missing);
                continue;
            }

            if is_part_of_claim(mount) {
                plan.paths.insert(path, LocalPath::Directory(None));
                continue;
            }

            // What services write must not get into an image through an overlapping mount.
            let emptied = if mount.is_written {
                Vec::new()
            } else {
                mount.written_inner.clone()
            };
            let directory = project.directory.clone();
            let mut files =
                spawn_blocking(move || LocalFiles::scan(&directory, &path, emptied)).await??;
            files.is_private |= mount.written_outer.is_some();

            let is_file = files.is_file;
            let carrier = if mount.is_written && !is_file {
                Carrier::Claim
            } else {
                files.carrier()
            };
            let local = match carrier {
                Carrier::Image => plan
                    .pack(deployment, mount, files)
                    .await
                    .with_context(failed)?,
                Carrier::Secret => LocalPath::Secret {
                    data: files.secret_data()?,
                    is_file,
                },
                Carrier::Claim => {
                    let is_filled = filled.contains(&mount.claim);
                    comparisons.push(
                        Comparison {
                            deployment,
                            project,
                            cluster,
                            mount,
                            is_filled,
                        }
                        .run(files),
                    );
                    continue;
                }
            };
            plan.paths.insert(mount.path.clone(), local);
        }

        for claim in join_all(comparisons).await {
            let claim = claim?;
            plan.paths
                .insert(claim.mount.path.clone(), claim.local_path());
            plan.claims.push(claim);
        }
        plan.check_conflicts(deployment)?;
        Ok(plan)
    }

    async fn pack(
        &mut self,
        deployment: &Deployment<'_>,
        mount: &MountSource,
        files: LocalFiles,
    ) -> Result<LocalPath> {
        let is_file = files.is_file;
        let image = spawn_blocking(move || files.image()).await??;
        let name = ImageName::new(&deployment.target.namespace, &mount.repository)?;
        let pinned = ImageName {
            digest: Some(image.digest().clone()),
            ..name.clone()
        };
        if lookup::find(&deployment.state.images, &pinned).is_none() {
            self.images.push(Upload {
                path: mount.path.clone(),
                name,
                image,
            });
        }

        let reference = Some(pinned.to_string());
        Ok(if is_file {
            LocalPath::File(reference)
        } else {
            LocalPath::Directory(reference)
        })
    }

    fn check_conflicts(&self, deployment: &Deployment<'_>) -> Result<()> {
        let flags = deployment.flags;
        for chosen in flags.use_local.iter().chain(&flags.use_cluster) {
            let mut mounts = self.claims.iter().map(|claim| &claim.mount);
            ensure!(
                mounts.any(|mount| messages::path_in(mount, chosen).is_some()),
                "{chosen} is not in a directory that a service writes to; write the path as the \
                 Compose file does, such as ./config/app.conf"
            );
        }

        let mut conflicts = Vec::new();
        for claim in self
            .claims
            .iter()
            .filter(|claim| !claim.conflicts.is_empty())
        {
            conflicts.push(claim);
        }
        if !conflicts.is_empty() {
            bail!(messages::refusal(deployment, &conflicts));
        }
        Ok(())
    }

    /// Returns the steps for the images that [`Self::copy`] uploads.
    pub fn image_steps(&self, namespace: &str) -> Vec<Step> {
        let mut steps = Vec::new();
        for upload in &self.images {
            let path = upload.path.display().to_string();
            let object = Object::new("Image", namespace, &path);
            steps.push(Step::new(Action::Upload, object, format!("upload {path}")));
        }
        steps
    }

    /// Returns the steps for the files that the release changes in claims.
    pub fn claim_steps(&self, namespace: &str) -> Vec<Step> {
        let mut steps = Vec::new();
        for claim in &self.claims {
            let Some(version) = &claim.next else {
                continue;
            };
            let object = Object::new("PersistentVolumeClaim", namespace, &claim.mount.claim);
            for message in messages::steps(&claim.mount, &version.changes) {
                steps.push(Step::new(Action::Upload, object.clone(), message));
            }
        }
        steps
    }

    /// Uploads the images and the versions that `spec` names, and creates the claims for them.
    ///
    /// # Errors
    /// If an upload fails. The next deployment continues it.
    pub async fn copy(&self, deployment: &mut Deployment<'_>, spec: &AppSpec) -> Result<()> {
        for Upload { path, name, image } in &self.images {
            progress(deployment.flags, &format!("Uploading {}", path.display()));
            let pushed = image.push(&deployment.target.client, name).await;
            pushed.with_context(|| format!("cannot upload {}", path.display()))?;
        }

        // The first claim of a service decides the node of its other claims, so they take turns.
        let objects = AppObjects::parse(spec)?;
        for claim in &self.claims {
            let copied = claim.copy(deployment, &objects).await;
            copied.with_context(|| {
                format!(
                    "cannot copy {}, so the App was not changed",
                    claim.mount.name
                )
            })?;
        }
        deployment
            .record
            .directories
            .retain(|name, _| objects.claim(name).is_some());
        Ok(())
    }
}
