//! Changes that clients make to a repository.
//!
//! Invariant: all that a tag or a manifest refers to is in the repository. Only the subject of a manifest may be missing.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use formats::units::format_size;
use jiff::{SignedDuration, Timestamp};
use oci::{Descriptor, Digest, Manifest, media_type};

use crate::image::{BASES, Image, ImageStatus, ManifestEntry};
use crate::workloads::Use;

/// Maximum size of an Image as JSON. Each push rewrites the whole object.
pub const MAX_OBJECT_SIZE: usize = 1 << 20;

/// Number of tags in [`ImageStatus::tag_list`].
const LISTED_TAGS: usize = 3;

/// A blob and the nodes that have just confirmed a copy of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replicas {
    /// Digest of the blob.
    pub digest: Digest,
    /// Size in bytes.
    pub size: u64,
    /// The nodes.
    pub holders: BTreeSet<String>,
}

/// Why a repository cannot be changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// A manifest refers to something that is not in the repository.
    #[error("the manifest refers to {0}, which is not in the repository; push that first")]
    MissingReference(Digest),
    /// A descriptor has the wrong size.
    #[error("the manifest says that {digest} has {declared} bytes, but it has {actual}")]
    WrongSize {
        /// The blob.
        digest: Digest,
        /// Size in the descriptor.
        declared: u64,
        /// Size of the blob.
        actual: u64,
    },
    /// The tag or manifest does not exist.
    #[error("the repository has no manifest {0}")]
    UnknownManifest(String),
    /// The blob does not exist.
    #[error("the repository has no blob {0}")]
    UnknownBlob(Digest),
    /// Something needs what was to be deleted.
    #[error("cannot delete {digest}: {user} uses it; change or delete that first")]
    InUse {
        /// What was to be deleted.
        digest: Digest,
        /// A workload or a manifest.
        user: String,
    },
    /// The object would exceed [`MAX_OBJECT_SIZE`].
    #[error(
        "the repository is full: its list of tags, manifests and blobs would exceed 1 MiB; delete images that are no \
         longer needed with `orlop image prune --all`, or push to another repository"
    )]
    Full,
}

/// Adds a blob, or renews it and replaces its holders.
pub fn link_blob(status: &mut ImageStatus, replicas: &Replicas, now: Timestamp) {
    let entry = status.blobs.entry(replicas.digest.clone()).or_default();
    entry.size = replicas.size;
    entry.holders.clone_from(&replicas.holders);
    renew(status, &replicas.digest, now);
}

/// Restarts the grace period of a blob or a manifest.
pub fn renew(status: &mut ImageStatus, digest: &Digest, now: Timestamp) {
    if let Some(entry) = status.blobs.get_mut(digest) {
        // Garbage collection looks for a change of the time, so there must be one even if the clock stands still.
        let later = now
            .checked_add(SignedDuration::from_millis(1))
            .unwrap_or(Timestamp::UNIX_EPOCH);
        entry.link_time = if entry.link_time == now { later } else { now };
        entry.push_complete = false;
    }
}

/// Returns whether a blob must be [renewed](renew) before a client is told that it need not upload it. Otherwise,
/// garbage collection could unlink it before the client sends its manifest.
pub fn needs_renewal(
    status: &ImageStatus,
    digest: &Digest,
    now: Timestamp,
    grace_period: Duration,
) -> bool {
    let is_old = |time: Timestamp| now.duration_since(time).unsigned_abs() > grace_period / 4;
    status
        .blobs
        .get(digest)
        .is_some_and(|entry| entry.push_complete || is_old(entry.link_time))
}

/// Returns the entry of a manifest of this size, if the repository has all that it refers to.
pub fn manifest_entry(
    status: &ImageStatus,
    manifest: &Manifest,
    size: u64,
) -> Result<ManifestEntry, ChangeError> {
    let check = |descriptor: &Descriptor, actual: Option<u64>| {
        let digest = descriptor.digest.clone();
        let declared = descriptor.size;
        match actual {
            None => Err(ChangeError::MissingReference(digest)),
            Some(actual) if actual != declared => Err(ChangeError::WrongSize {
                digest,
                declared,
                actual,
            }),
            Some(_) => Ok(digest),
        }
    };
    let is_stored = |blob: &&Descriptor| {
        status.blobs.contains_key(&blob.digest)
            || !media_type::is_non_distributable(&blob.media_type)
    };
    let blob_size = |blob: &Descriptor| status.blobs.get(&blob.digest).map(|entry| entry.size);
    let child_size =
        |child: &Descriptor| status.manifests.get(&child.digest).map(|entry| entry.size);
    let config_type = manifest
        .config
        .as_ref()
        .map(|config| config.media_type.clone());
    let is_referrer = manifest.subject.is_some();
    let artifact_type = manifest
        .artifact_type
        .clone()
        .filter(|artifact_type| !artifact_type.is_empty());
    let bases = manifest
        .annotations
        .get(BASES)
        .into_iter()
        .flat_map(|bases| bases.split(','));
    Ok(ManifestEntry {
        media_type: manifest.media_type.clone(),
        size,
        blobs: manifest
            .blobs()
            .filter(is_stored)
            .map(|blob| check(blob, blob_size(blob)))
            .collect::<Result<_, _>>()?,
        children: manifest
            .manifests
            .iter()
            .map(|child| check(child, child_size(child)))
            .collect::<Result<_, _>>()?,
        subject: manifest
            .subject
            .as_ref()
            .map(|subject| subject.digest.clone()),
        artifact_type: artifact_type
            .or(config_type
                .filter(|config_type| is_referrer || !media_type::is_config(config_type))),
        annotations: if is_referrer {
            manifest.annotations.clone()
        } else {
            Default::default()
        },
        bases: bases.map(str::to_owned).collect(),
        ..ManifestEntry::default()
    })
}

/// Adds a manifest whose bytes are linked as a blob, and points tags at it.
pub fn link_manifest(
    status: &mut ImageStatus,
    digest: &Digest,
    manifest: &Manifest,
    platform: Option<&str>,
    tags: &[String],
    now: Timestamp,
) -> Result<(), ChangeError> {
    let size = status
        .blobs
        .get(digest)
        .ok_or_else(|| ChangeError::UnknownBlob(digest.clone()))?
        .size;
    let entry = manifest_entry(status, manifest, size)?;
    let platform = platform.map(str::to_owned);
    status.manifests.insert(
        digest.clone(),
        ManifestEntry {
            platform,
            push_time: now,
            ..entry
        },
    );
    status
        .tags
        .extend(tags.iter().map(|tag| (tag.clone(), digest.clone())));
    // The tag may be gone again before garbage collection sees it.
    for digest in status
        .content(digest)
        .into_iter()
        .cloned()
        .collect::<Vec<_>>()
    {
        renew(status, &digest, now);
        // An index may follow a manifest without a tag.
        status
            .blobs
            .entry(digest)
            .and_modify(|blob| blob.push_complete = !tags.is_empty());
    }
    Ok(())
}

/// Records tags as the newest ones. The order decides which expire, so no clock does.
pub fn record_tags(status: &mut ImageStatus, tags: &[String], is_built: bool) {
    status.built_tags.retain(|tag| !tags.contains(tag));
    status.pushed_tags.retain(|tag| !tags.contains(tag));
    let order = if is_built {
        &mut status.built_tags
    } else {
        &mut status.pushed_tags
    };
    order.extend_from_slice(tags);
}

/// Removes a tag. Its manifest stays until it is collected.
pub fn delete_tag(status: &mut ImageStatus, tag: &str) -> Result<(), ChangeError> {
    status
        .tags
        .remove(tag)
        .map(drop)
        .ok_or_else(|| ChangeError::UnknownManifest(tag.to_owned()))
}

/// Removes a manifest and its tags, unless a workload or an index needs it. `uses` are the uses of
/// this repository.
pub fn delete_manifest(
    status: &mut ImageStatus,
    digest: &Digest,
    uses: &[Use],
) -> Result<(), ChangeError> {
    if !status.manifests.contains_key(digest) {
        return Err(ChangeError::UnknownManifest(digest.to_string()));
    }
    let needs = |used: &&Use| {
        status
            .resolve(&used.reference)
            .is_some_and(|(manifest, _)| status.content(manifest).contains(digest))
    };
    let workload = uses.iter().find(needs).map(|used| used.workload.clone());
    let index = status
        .manifests
        .iter()
        .find(|(_, entry)| entry.children.contains(digest));
    if let Some(user) = workload.or_else(|| index.map(|(index, _)| format!("the index {index}"))) {
        return Err(ChangeError::InUse {
            digest: digest.clone(),
            user,
        });
    }
    status.manifests.remove(digest);
    status.tags.retain(|_, tagged| tagged != digest);
    if !status
        .manifests
        .values()
        .any(|entry| entry.blobs.contains(digest))
    {
        status.blobs.remove(digest);
    }
    Ok(())
}

/// Removes a blob, unless a manifest needs it.
pub fn delete_blob(status: &mut ImageStatus, digest: &Digest) -> Result<(), ChangeError> {
    let mut manifests = status.manifests.iter();
    if let Some((manifest, _)) =
        manifests.find(|(manifest, entry)| *manifest == digest || entry.blobs.contains(digest))
    {
        return Err(ChangeError::InUse {
            digest: digest.clone(),
            user: format!("the manifest {manifest}"),
        });
    }
    status
        .blobs
        .remove(digest)
        .map(drop)
        .ok_or_else(|| ChangeError::UnknownBlob(digest.clone()))
}

/// Returns descriptors of the manifests that refer to a subject.
pub fn referrers(
    status: &ImageStatus,
    subject: &Digest,
    artifact_type: Option<&str>,
) -> Vec<Descriptor> {
    let manifests = status
        .manifests
        .iter()
        .filter(|(_, entry)| entry.subject.as_ref() == Some(subject));
    manifests
        .filter(|(_, entry)| {
            artifact_type.is_none() || entry.artifact_type.as_deref() == artifact_type
        })
        .map(|(digest, entry)| Descriptor {
            artifact_type: entry.artifact_type.clone(),
            annotations: entry.annotations.clone(),
            ..Descriptor::new(&entry.media_type, digest.clone(), entry.size)
        })
        .collect()
}

/// Updates the fields for table columns, and forgets the order of tags that are gone.
pub fn summarize(status: &mut ImageStatus) {
    status
        .built_tags
        .retain(|tag| status.tags.contains_key(tag));
    status
        .pushed_tags
        .retain(|tag| status.tags.contains_key(tag));

    let mut tags: Vec<_> = status.tags.iter().collect();
    tags.sort_by_key(|(_, digest)| {
        Reverse(status.manifests.get(digest).map(|entry| entry.push_time))
    });
    let listed: Vec<&str> = tags
        .iter()
        .take(LISTED_TAGS)
        .map(|(tag, _)| tag.as_str())
        .collect();
    status.tag_list = match tags.len() - listed.len() {
        0 => listed.join(","),
        more => format!("{} + {more} more", listed.join(",")),
    };
    status.size = format_size(
        status
            .blobs
            .values()
            .fold(0, |sum, blob| sum.saturating_add(blob.size)),
    );
}

/// Fails if a push has made the object too large.
pub fn check_size(image: &Image) -> Result<(), ChangeError> {
    let fits = serde_json::to_vec(image).is_ok_and(|json| json.len() <= MAX_OBJECT_SIZE);
    if fits { Ok(()) } else { Err(ChangeError::Full) }
}

#[cfg(test)]
pub(crate) mod tests {
    use oci::Reference;

    use super::*;

    pub(crate) const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

    pub(crate) fn add_blob(status: &mut ImageStatus, bytes: &[u8]) -> Descriptor {
        let blob = Descriptor::of(media_type::OCI_CONFIG, bytes);
        let holders = ["a".to_owned(), "b".to_owned()].into();
        link_blob(
            status,
            &Replicas {
                digest: blob.digest.clone(),
                size: blob.size,
                holders,
            },
            NOW,
        );
        blob
    }

    pub(crate) fn add_manifest(
        status: &mut ImageStatus,
        manifest: &Manifest,
        tags: &[&str],
    ) -> Descriptor {
        let blob = add_blob(status, &manifest.to_bytes());
        let tags: Vec<String> = tags.iter().map(|tag| (*tag).to_owned()).collect();
        link_manifest(status, &blob.digest, manifest, None, &tags, NOW).unwrap();
        blob
    }

    pub(crate) fn add_image(status: &mut ImageStatus, config: &str, tags: &[&str]) -> Descriptor {
        let config = add_blob(status, config.as_bytes());
        add_manifest(status, &Manifest::image(config, vec![]), tags)
    }

    #[test]
    fn a_manifest_needs_its_blobs_except_non_distributable_layers() {
        let mut status = ImageStatus::default();
        let config = add_blob(&mut status, b"config");
        let entry =
            |layer| manifest_entry(&status, &Manifest::image(config.clone(), vec![layer]), 1);
        let missing = Descriptor::of(media_type::OCI_LAYER, b"layer");
        assert_eq!(
            entry(missing.clone()),
            Err(ChangeError::MissingReference(missing.digest))
        );
        assert!(matches!(
            entry(Descriptor {
                size: 1,
                ..config.clone()
            }),
            Err(ChangeError::WrongSize { .. })
        ));
        let foreign = Descriptor::of(
            "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip",
            b"layer",
        );
        assert_eq!(entry(foreign).unwrap().blobs.len(), 1);
        assert!(
            manifest_entry(&status, &Manifest::index(vec![config]), 1).is_err(),
            "a blob is not a manifest"
        );
    }

    #[test]
    fn what_is_needed_cannot_be_deleted() {
        let mut status = ImageStatus::default();
        let child = add_image(&mut status, "config", &[]);
        let index =
            add_manifest(&mut status, &Manifest::index(vec![child.clone()]), &["v1"]).digest;
        let uses = [Use {
            workload: "Deployment shop".into(),
            reference: Reference::Tag("v1".into()),
        }];
        let error = delete_manifest(&mut status, &index, &uses).unwrap_err();
        assert!(
            error.to_string().contains("Deployment shop uses it"),
            "{error}"
        );
        assert!(delete_manifest(&mut status, &child.digest, &[]).is_err());
        assert!(delete_blob(&mut status, &Digest::of(b"config")).is_err());
        assert!(delete_blob(&mut status, &index).is_err());
        delete_manifest(&mut status, &index, &[]).unwrap();
        delete_manifest(&mut status, &child.digest, &[]).unwrap();
        delete_blob(&mut status, &Digest::of(b"config")).unwrap();
        assert_eq!(status, ImageStatus::default());
    }

    #[test]
    fn the_summary_and_the_object_are_bounded() {
        let mut image = Image::default();
        let digest = add_image(&mut image.status, "config", &["a", "b", "c", "d", "e"]).digest;
        summarize(&mut image.status);
        assert_eq!(image.status.tag_list, "a,b,c + 2 more");
        assert_eq!(check_size(&image), Ok(()));
        image
            .status
            .tags
            .extend((0..6000).map(|number| (format!("{number:0128}"), digest.clone())));
        assert_eq!(check_size(&image), Err(ChangeError::Full));
    }
}
