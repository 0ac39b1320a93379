//! Adds content to repositories: first nodes confirm their copies, then one write to the Image links it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use jiff::Timestamp;
use oci::manifest::{self, ManifestError};
use oci::{Descriptor, Digest, ImageName, Manifest, Platform, media_type};
use registry_core::health::Health;
use registry_core::image::ImageStatus;
use registry_core::placement::{self, COPIES, Redundancy};
use registry_core::repository::{self, Replicas};
use registry_core::{Image, repair, sweep};

use crate::clock::Instant;
use crate::copies::{Located, Source};
use crate::error::Error;
use crate::nodes::NodeError;
use crate::objects::{now, set_conditions};
use crate::registry::Registry;

/// Maximum number of blobs of one push that are replicated at the same time.
const PARALLEL_BLOBS: usize = 8;

/// Maximum size of a configuration that is read for its platform.
const MAX_CONFIG_SIZE: u64 = 1 << 20;

/// A manifest with its bytes.
pub(crate) struct Document {
    pub(crate) digest: Digest,
    pub(crate) bytes: Bytes,
    pub(crate) manifest: Manifest,
}

/// Where a manifest comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Build,
    Push,
    /// A backup, in which the manifest has this push time.
    Backup(Timestamp),
}

/// Blobs whose copies were confirmed after `since`.
struct Stored {
    blobs: Vec<Replicas>,
    redundancy: Redundancy,
    since: Instant,
    /// Number of copies that each must have if the cluster has several nodes.
    minimum: usize,
}

impl Registry {
    /// Replicates an image whose manifest and blobs a node has in a namespace, and gives it these names. A name without
    /// a tag gets `latest`. The caller must have authorized that. There is one write per repository.
    ///
    /// One copy is enough, so that a release can be built while a node is down. Returns whether a blob lacks a copy that
    /// maintenance has to make.
    pub async fn adopt(
        &self,
        namespace: &str,
        node: &str,
        manifest: &Digest,
        names: &[ImageName],
    ) -> Result<bool, Error> {
        let mut repositories: BTreeMap<ImageName, Vec<String>> = BTreeMap::new();
        for name in names {
            let tags = repositories
                .entry(ImageName::new(&name.namespace, &name.repository)?)
                .or_default();
            tags.push(name.tag_or_default().to_owned());
        }
        let size = self.copies.nodes.touch(node, namespace, manifest).await;
        let size = size.map_err(|error| {
            Error::unavailable(format!("cannot read the manifest {manifest}: {error}"))
        })?;
        if size > manifest::MAX_SIZE as u64 {
            return Err(ManifestError::TooLarge.into());
        }
        let origin = Located {
            namespace: namespace.into(),
            digest: manifest.clone(),
            size,
            nodes: vec![node.into()],
        };
        let bytes = self.copies.read(&origin).await?;
        let document = Document {
            digest: manifest.clone(),
            manifest: Manifest::parse(&bytes, None)?,
            bytes,
        };
        let adoptions = repositories
            .iter()
            .map(|(name, tags)| self.adopt_into(name, tags, &origin, &document));
        Ok(try_join_all(adoptions).await?.contains(&true))
    }

    async fn adopt_into(
        &self,
        name: &ImageName,
        tags: &[String],
        origin: &Located,
        document: &Document,
    ) -> Result<bool, Error> {
        let status = self.objects.image(name).await?.status;
        let at_origin = |blob: &Descriptor| Located {
            digest: blob.digest.clone(),
            size: blob.size,
            ..origin.clone()
        };
        let mut blobs = BTreeMap::new();
        for descriptor in document.manifest.blobs() {
            let holders = status
                .blobs
                .get(&descriptor.digest)
                .into_iter()
                .flat_map(|entry| entry.holders.clone());
            let mut blob =
                Located::new(name, &descriptor.digest, descriptor.size, holders.collect());
            let source = if name.namespace == origin.namespace {
                blob.nodes.extend(origin.nodes.clone());
                Source::Existing
            } else {
                Source::Other(at_origin(descriptor))
            };
            blobs.insert(&descriptor.digest, (blob, source));
        }
        let config = document.manifest.config.as_ref().map(at_origin);
        self.link_manifest(
            name,
            document,
            (tags, Origin::Build),
            blobs.into_values().collect(),
            config,
        )
        .await
    }

    /// Adds a manifest whose blobs and children are in the repository.
    pub(crate) async fn push_manifest(
        &self,
        name: &ImageName,
        document: &Document,
        tags: &[String],
        origin: Origin,
    ) -> Result<(), Error> {
        let status = self.objects.image(name).await?.status;
        let entry =
            repository::manifest_entry(&status, &document.manifest, document.bytes.len() as u64)?;
        let located =
            |digest: &Digest| Some(Located::linked(name, digest, status.blobs.get(digest)?));
        let mut content = status.content_of_all(&entry.children);
        content.extend(&entry.blobs);
        // A holder may have been lost since these were linked, and the answer promises two copies of the whole image.
        let blobs = content
            .into_iter()
            .filter_map(located)
            .map(|blob| (blob, Source::Existing))
            .collect();
        let config = document
            .manifest
            .config
            .as_ref()
            .and_then(|config| located(&config.digest));
        self.link_manifest(name, document, (tags, origin), blobs, config)
            .await
            .map(drop)
    }

    /// Adds a blob.
    pub(crate) async fn push_blob(
        &self,
        name: &ImageName,
        blob: Located,
        source: Source,
    ) -> Result<(), Error> {
        let stored = self.store(name, vec![(blob, source)], COPIES).await?;
        self.link(name, stored, |_| Ok(())).await
    }

    /// Returns whether a blob has fewer copies than the cluster should keep.
    async fn link_manifest(
        &self,
        name: &ImageName,
        document: &Document,
        (tags, origin): (&[String], Origin),
        mut blobs: Vec<(Located, Source)>,
        config: Option<Located>,
    ) -> Result<bool, Error> {
        // A fix must be released also while a node is down.
        let minimum = if origin == Origin::Build { 1 } else { COPIES };
        let Document {
            digest,
            bytes,
            manifest,
        } = document;
        blobs.push((
            Located::new(name, digest, bytes.len() as u64, Vec::new()),
            Source::Bytes(bytes.clone()),
        ));
        let (stored, platform) = tokio::try_join!(
            self.store(name, blobs, minimum),
            self.platform(manifest, config)
        )?;
        let add = |status: &mut ImageStatus| -> Result<(), Error> {
            let previous = status.manifests.get(digest).map(|entry| entry.push_time);
            repository::link_manifest(status, digest, manifest, platform.as_deref(), tags, now())?;

            // A restored image is not the newest one, and its tags must not make others expire.
            if let Origin::Backup(time) = origin {
                let push_time = previous.unwrap_or(time).max(time);
                status
                    .manifests
                    .entry(digest.clone())
                    .and_modify(|entry| entry.push_time = push_time);
            } else {
                repository::record_tags(status, tags, origin == Origin::Build);
            }
            Ok(())
        };
        let lacks_copy = stored.redundancy != Redundancy::SingleNode
            && stored.blobs.iter().any(|blob| blob.holders.len() < COPIES);
        self.link(name, stored, add).await.map(|()| lacks_copy)
    }

    async fn platform(
        &self,
        manifest: &Manifest,
        config: Option<Located>,
    ) -> Result<Option<String>, Error> {
        let is_image = manifest
            .config
            .as_ref()
            .is_some_and(|config| media_type::is_config(&config.media_type));
        let Some(config) = config.filter(|config| is_image && config.size <= MAX_CONFIG_SIZE)
        else {
            return Ok(None);
        };

        // A registry stores any configuration, even if it is not JSON.
        let bytes = self.copies.read(&config).await?;
        let platform = serde_json::from_slice::<Platform>(&bytes)
            .inspect_err(|error| {
                tracing::debug!(%error, %config.digest, "invalid image config; no platform is set");
            })
            .ok();
        Ok(platform
            .filter(|platform| !platform.os.is_empty())
            .map(|platform| platform.to_string())
            .filter(|text| text.len() <= 64))
    }

    /// Gives each blob as many copies as the cluster needs. Fails if it has several nodes, and a blob gets fewer than
    /// `minimum`.
    async fn store(
        &self,
        name: &ImageName,
        blobs: Vec<(Located, Source)>,
        minimum: usize,
    ) -> Result<Stored, Error> {
        let since = Instant::now();
        let redundancy = self.objects.redundancy().await?;
        let pending: Vec<_> = blobs
            .iter()
            .map(|(blob, source)| self.store_blob(name, blob, source, &redundancy, minimum))
            .collect();
        let blobs = stream::iter(pending)
            .buffer_unordered(PARALLEL_BLOBS)
            .try_collect()
            .await?;
        Ok(Stored {
            blobs,
            redundancy,
            since,
            minimum,
        })
    }

    async fn store_blob(
        &self,
        name: &ImageName,
        blob: &Located,
        source: &Source,
        redundancy: &Redundancy,
        minimum: usize,
    ) -> Result<Replicas, Error> {
        if minimum == COPIES {
            self.check_nodes(redundancy)?;
        }
        let (replicas, errors) = self
            .copies
            .replicate(name, blob, source, self.cluster.connected_nodes())
            .await;
        let required = if matches!(redundancy, Redundancy::Required(_)) {
            minimum
        } else {
            1
        };
        if replicas.holders.len() >= required {
            return Ok(replicas);
        }
        let nodes = if required == 1 { "a node" } else { "two nodes" };
        let cause = if errors.is_empty() {
            "a node has disconnected".to_owned()
        } else {
            NodeError::join(&errors)
        };
        let error = Error::unavailable(format!("cannot store {} on {nodes}: {cause}", blob.digest));
        let is_full = errors
            .iter()
            .any(|error| error.status == Some(StatusCode::INSUFFICIENT_STORAGE));
        Err(if is_full {
            Error {
                status: StatusCode::INSUFFICIENT_STORAGE,
                ..error
            }
        } else {
            error
        })
    }

    /// Fails if too few nodes are connected to acknowledge a push.
    pub(crate) fn check_nodes(&self, redundancy: &Redundancy) -> Result<(), Error> {
        let connected = self.cluster.connected_nodes().len();
        match redundancy {
            Redundancy::Required(missing) if connected < COPIES && !missing.is_empty() => {
                Err(Error::unavailable(format!(
                    "an image must be stored on two nodes, but these are not reachable: {}; start them, delete them with \
                 `orlop delete node`, or wait until they have been NotReady for 5 minutes",
                    placement::list(missing)
                )))
            }
            _ if connected == 0 => Err(Error::unavailable(
                "images are stored on nodes, but none is reachable; start one",
            )),
            _ => Ok(()),
        }
    }

    /// Links stored blobs, and makes another change in the same write.
    async fn link(
        &self,
        name: &ImageName,
        mut stored: Stored,
        change: impl Fn(&mut ImageStatus) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let deadline = sweep::link_deadline(self.options.grace_period);
        // While a large blob was copied, a sweep may have taken the others.
        if stored.since.elapsed() > deadline / 2 {
            let located = |replicas: Replicas| {
                Located::new(
                    name,
                    &replicas.digest,
                    replicas.size,
                    replicas.holders.into_iter().collect(),
                )
            };
            let blobs = stored
                .blobs
                .into_iter()
                .map(|replicas| (located(replicas), Source::Existing))
                .collect();
            stored = self.store(name, blobs, stored.minimum).await?;
        }
        let _turn = self.admit(name, &stored.blobs).await?;
        let link = |image: &mut Image| {
            if stored.since.elapsed() > deadline {
                return Err(Error::unavailable(format!(
                    "the write to {} has waited too long; try again",
                    name.path()
                )));
            }
            stored
                .blobs
                .iter()
                .for_each(|blob| repository::link_blob(&mut image.status, blob, now()));
            change(&mut image.status)?;
            let conditions = repair::conditions_after_push(&image.status, &stored.redundancy);
            set_conditions(&mut image.status, conditions);
            Ok(repository::check_size(image)?)
        };
        let image = self.objects.update(name, link).await?;
        // Only maintenance can declare a repository healthy again.
        if !matches!(Health::of(&image.status), Health::Replicated(_)) {
            self.copies.needs_repair.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Keeps a blob or a manifest from being collected while a client that has been told of it finishes its push.
    pub(crate) async fn renew(&self, name: &ImageName, digest: &Digest) -> Result<(), Error> {
        let renew = |image: &mut Image| {
            repository::renew(&mut image.status, digest, now());
            Ok(())
        };
        if self
            .objects
            .update(name, renew)
            .await?
            .status
            .blobs
            .contains_key(digest)
        {
            return Ok(());
        }
        Err(repository::ChangeError::UnknownBlob(digest.clone()).into())
    }
}
