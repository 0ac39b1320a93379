//! Selects the images of a backup, and decides what a restore pushes to the cluster's registry.
//!
//! An image is a whole repository here, like the object of the kind `Image`. Its name is
//! `NAMESPACE/REPOSITORY`.

use std::collections::{BTreeMap, BTreeSet};

use oci::{Digest, ImageName};
use registry_core::Image;
use registry_core::image::{BlobEntry, ImageStatus};
use serde::Deserialize as _;

use crate::manifest::{ClusterId, ImageBackup, Manifest};
use crate::namespace::StoredObject;

/// Image whose content belongs in a backup.
#[derive(Clone, Debug, PartialEq)]
pub struct Selected {
    /// Name of the repository.
    pub name: ImageName,
    /// Its tags, manifests and blobs, without the state of their copies.
    pub content: ImageStatus,
}

/// Part of an image that a restore pushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The blobs that the cluster's Image links. Tags and manifests that were deleted stay deleted.
    Linked,
    /// Also the tags and manifests that the cluster lacks.
    All,
}

/// Steps that restore an image, in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Blobs to upload unless a node stores them. A blob that the Image links can still be missing
    /// on all nodes.
    pub blobs: BTreeSet<Digest>,
    /// Manifests to push, each after its children.
    pub manifests: Vec<Digest>,
    /// Tags to create.
    pub tags: BTreeMap<String, Digest>,
    /// Tags that were moved since the backup, with the manifests that they had. They stay as they
    /// are.
    pub moved: BTreeMap<String, Digest>,
}

/// Returns the content of a stored object, or `None` unless the object is an Image with blobs.
///
/// # Errors
/// When it is an Image that cannot be decoded.
pub fn select(stored: &StoredObject) -> Result<Option<Selected>, serde_json::Error> {
    if !stored.is_image() {
        return Ok(None);
    }
    let image = Image::deserialize(&stored.object)?;
    if image.status.blobs.is_empty() {
        return Ok(None);
    }
    let Some(name) = image.name() else {
        return Ok(None);
    };

    let ImageStatus {
        tags,
        manifests,
        blobs,
        ..
    } = image.status;
    let blobs = blobs.into_iter().map(|(digest, blob)| {
        (
            digest,
            BlobEntry {
                size: blob.size,
                ..BlobEntry::default()
            },
        )
    });
    let content = ImageStatus {
        tags,
        manifests,
        blobs: blobs.collect(),
        ..ImageStatus::default()
    };
    Ok(Some(Selected { name, content }))
}

/// Returns the steps that restore the `stored` content into a repository that has the `present`
/// content.
pub fn plan(stored: &ImageStatus, present: &ImageStatus, scope: Scope) -> Plan {
    let linked = stored
        .blobs
        .keys()
        .filter(|digest| present.blobs.contains_key(digest));
    let mut plan = Plan {
        blobs: linked.cloned().collect(),
        ..Plan::default()
    };

    for (tag, digest) in &stored.tags {
        match present.tags.get(tag) {
            None if scope == Scope::All => {
                plan.tags.insert(tag.clone(), digest.clone());
            }
            Some(present_digest) if present_digest != digest => {
                plan.moved.insert(tag.clone(), digest.clone());
            }
            _ => {}
        }
    }

    if scope == Scope::All {
        plan.blobs.extend(
            stored
                .manifests
                .values()
                .flat_map(|entry| entry.blobs.iter().cloned()),
        );
        let missing = stored
            .manifests
            .keys()
            .filter(|digest| !present.manifests.contains_key(digest));
        plan.manifests = missing.cloned().collect();
        // An index has more content than each of its children, so this sorts the children first.
        plan.manifests
            .sort_by_cached_key(|digest| stored.content(digest).len());
    }
    plan
}

/// Maps each image in the newest backup of a cluster to the index of the newest backup in which its
/// data is intact.
///
/// Unlike a volume, an image that was deleted keeps no backup: repositories come and go with their
/// applications.
pub fn newest_intact<'a>(
    backups: &[&'a Manifest],
    cluster: &ClusterId,
    mut is_intact: impl FnMut(&str, &ImageBackup) -> bool,
) -> BTreeMap<&'a str, usize> {
    let mut indexes = BTreeMap::new();
    let Some(newest) = backups
        .iter()
        .copied()
        .rfind(|backup| backup.is_of(cluster))
    else {
        return indexes;
    };

    for name in newest.images.keys() {
        let index = backups.iter().rposition(|backup| {
            backup.is_of(cluster)
                && backup
                    .images
                    .get(name)
                    .is_some_and(|data| is_intact(name, data))
        });
        if let Some(index) = index {
            indexes.insert(name.as_str(), index);
        }
    }
    indexes
}

#[cfg(test)]
mod tests {
    use registry_core::image::ManifestEntry;
    use serde_json::json;

    use super::*;

    fn digest(name: &str) -> Digest {
        Digest::of(name.as_bytes())
    }

    /// Parses `TAG=MANIFEST ...`. Each manifest has a layer, except `index`, whose children are `a`
    /// and `b`.
    fn status(text: &str) -> ImageStatus {
        let mut status = ImageStatus::default();
        for (tag, name) in text
            .split_whitespace()
            .filter_map(|word| word.split_once('='))
        {
            let mut entry = ManifestEntry::default();
            if name == "index" {
                entry.children = vec![digest("a"), digest("b")];
            } else {
                entry.blobs = vec![digest(&format!("layer of {name}"))];
            }
            let blobs = entry.blobs.iter().cloned().chain([digest(name)]);
            status
                .blobs
                .extend(blobs.map(|digest| (digest, BlobEntry::default())));
            status.manifests.insert(digest(name), entry);
            status
                .tags
                .extend((!tag.is_empty()).then(|| (tag.to_owned(), digest(name))));
        }
        status
    }

    #[test]
    fn images_with_content_are_selected_without_their_holders() {
        let select = |api_version: &str, status| {
            let object = json!({
                "apiVersion": api_version, "kind": "Image", "metadata": {"namespace": "shop", "name": "web"},
                "spec": {"repository": "web"}, "status": status,
            });
            select(&StoredObject {
                resource: "images".to_owned(),
                object,
            })
        };
        let content = json!({"blobs": {digest("a").as_str(): {"size": 1, "holders": ["node-1"]}}});
        let selected = select("orlop.dev/v1", content.clone()).unwrap().unwrap();
        assert_eq!(selected.name.path(), "shop/web");
        assert_eq!(
            selected.content.blobs[&digest("a")],
            BlobEntry {
                size: 1,
                ..BlobEntry::default()
            }
        );
        assert_eq!(select("example.com/v1", content).unwrap(), None);
        assert_eq!(select("orlop.dev/v1", json!({})).unwrap(), None);
        assert!(select("orlop.dev/v1", json!({"blobs": 1})).is_err());
    }

    #[test]
    fn everything_missing_is_pushed_and_no_tag_is_moved() {
        let plan = plan(
            &status("v1=index =a latest=b"),
            &status("latest=newer"),
            Scope::All,
        );
        assert_eq!(
            plan.blobs,
            [digest("layer of a"), digest("layer of b")].into()
        );
        assert_eq!(
            (plan.manifests.len(), plan.manifests.last()),
            (3, Some(&digest("index")))
        );
        assert_eq!(plan.tags, [("v1".to_owned(), digest("index"))].into());
        assert_eq!(plan.moved, [("latest".to_owned(), digest("b"))].into());
    }

    #[test]
    fn linked_blobs_are_checked_and_deletions_are_not_undone() {
        let plan = plan(
            &status("v1=a v2=b"),
            &status("v2=b v3=newer"),
            Scope::Linked,
        );
        assert_eq!(
            plan,
            Plan {
                blobs: [digest("b"), digest("layer of b")].into(),
                ..Plan::default()
            }
        );
    }
}
